//! Faults of all kinds at once, and the proof that the cluster keeps its promises meanwhile.
//!
//! Each [`Storm::round`] has the clients and the judge of `hearth check` on the same cluster, while [`Kind`]s of faults begin
//! and end on its nodes at random, several at a time. Then all of them end. Every node has to be ready again by itself, or as
//! an operator would bring it back, the nodes' states have to be equal, and every answer has to be right. Some contend for a
//! lock and for a semaphore as well, which never too many may hold. The clients in [`crate::misbehaving`] run alongside them.
//!
//! A fault that nothing noticed proves nothing: each says whether it bit, and [`Storm::never_bit`] which kinds never did.
//!
//! Known shortcomings: needs root and `/dev/fuse`, as [`crate::power_loss`] does. What a seed decides is which faults come
//! and when, not how the processes are scheduled.

mod kind;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hearth_cli::check::clients;
use hearth_cli::check::record::{FORGOTTEN, Record};
use hearth_cli::client::Client;
use hearth_cli::kv::Consistency;
use hearth_cli::membership::Change;
use hearth_cli::options::{Options as ClientOptions, Token};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};

pub use self::kind::Kind;
use crate::cluster::READY_BOUND;
use crate::cluster::options::Links;
use crate::contention::{contend, judge};
use crate::membership::{change, wait_members};
use crate::misbehaving::{self, Invariant, Misbehaving};
use crate::power_loss::Disk;
use crate::power_loss::rules::{Loss, Names};
use crate::process::log_tail;
use crate::{Cluster, Options, wait};

/// Clients for each node.
const CLIENTS_PER_NODE: u32 = 4;
/// Contenders for the lock, and as many for the semaphore, unless told otherwise.
pub const CONTENDERS: usize = 4;
/// Who may hold the semaphore at once.
const PERMITS: u32 = 2;
/// How long contenders may wait for their last turn when nothing disturbs them any more.
const LAST_TURN_BOUND: Duration = Duration::from_secs(60);
/// From the beginning of a fault to that of the next one.
const PAUSE_MS: std::ops::Range<u64> = 200..3000;
/// How long a fault lasts. Longer than followers are loyal to a silent leader.
const LASTING_MS: std::ops::Range<u64> = 100..5000;
const _: () = assert!(LASTING_MS.end <= misbehaving::LONG_PARTITION.as_secs() * 1000);
/// How long a line may delay each 64 KiB, and a disk each fsync.
const DELAY_MS: std::ops::Range<u64> = 5..300;
/// A wall clock is wrong by up to so many seconds.
const CLOCK_SECONDS: i64 = 86_400;
/// Without a majority no leader can hand over.
const HANDOVER_BOUND: Duration = Duration::from_secs(2);
/// Checkpoints often, and as much log as a stream may have to be resumed from: only who joins gets a snapshot.
const FLAGS: [&str; 4] = [
    misbehaving::HEARTBEAT_FLAG,
    "--storage-checkpoint-entries=2000",
    "--storage-checkpoint-interval=3s",
    "--raft-log-keep-entries=100000",
];
const REJOIN: &str = "--rejoin";

/// A cluster that is not left in peace.
pub struct Storm {
    cluster: Cluster,
    client: Client,
    random: StdRng,
    now: Vec<Fault>,
    seen: BTreeMap<Kind, Times>,
    operations: usize,
    rounds: usize,
    contenders: usize,
}

/// One that has begun.
#[derive(Debug)]
struct Fault {
    kind: Kind,
    node: usize,
    until: Instant,
    /// What was noticed before it.
    before: u64,
}

/// How often there was a fault, and how often something noticed it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Times {
    /// How often it came.
    pub came: usize,
    /// How often it bit.
    pub bit: usize,
}

/// What a round came to.
#[derive(Debug)]
pub struct Round {
    /// How often the lock and the semaphore were held.
    pub held: usize,
    /// Number of times the misbehaving clients checked each invariant.
    pub checks: BTreeMap<Invariant, usize>,
    /// Operations whose answers were judged.
    pub operations: usize,
    /// Those of them that were done for certain.
    pub answered: usize,
    /// The log index at which all nodes had the same state, and its hash.
    pub state: (u64, String),
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { held, checks, operations, answered, state } = self;
        if *operations == 0 {
            return write!(
                f,
                "nothing judged: every stream broke; all states equal at log index {}",
                state.0
            );
        }
        write!(
            f,
            "{answered} answers of {operations} are right; locks were held {held} times, never by too many; checked {checks:?}; all states equal at log index {}",
            state.0
        )
    }
}

impl Storm {
    /// A cluster of `nodes` that are ready, with as many `contenders` for each lock. `random` decides all that happens to them.
    ///
    /// # Errors
    /// When it does not start, or its disks cannot be mounted.
    pub async fn start(nodes: usize, contenders: usize, random: StdRng) -> Result<Self> {
        let flags = FLAGS.map(str::to_owned).to_vec();
        let options = Options {
            nodes,
            flags,
            power_loss: Some(Names::Ext4),
            links: Links::Cuttable,
            authentication: true,
            ..Options::default()
        };
        let cluster = Cluster::start(options).await?;
        let token = cluster.node(0).client.token().map(Token::new);
        let client = Client::new(cluster.endpoints(), ClientOptions { token, ..ClientOptions::default() })?;
        Ok(Self {
            cluster,
            client,
            random,
            now: Vec::new(),
            seen: BTreeMap::new(),
            operations: 0,
            rounds: 0,
            contenders,
        })
    }

    /// Faults and clients for so long, and everything judged.
    ///
    /// # Errors
    /// When a node does not come back, the states differ, or an answer was wrong; says which.
    pub async fn round(&mut self, lasting: Duration) -> Result<Round> {
        let endpoints = self.cluster.endpoints();
        let options = clients::Options {
            clients: CLIENTS_PER_NODE * u32::try_from(endpoints.len())?,
            duration: lasting,
            consistency: Consistency::Linearizable,
            compute: false,
            seed: self.random.random(),
            prefix: format!("storm/{}/", self.rounds),
        };
        self.rounds += 1;
        let (client, began) = (self.client.clone(), Instant::now());
        let done = Arc::new(AtomicBool::new(false));
        let contending = self.contend(&done);
        let misbehaving =
            Misbehaving::start(&self.cluster, &format!("misbehaving-{}", self.rounds), &mut self.random);
        let mut raged = Ok(());
        let raging = async {
            raged = self.rage(began + lasting).await;
            done.store(true, Ordering::Relaxed);
        };
        let recorded = Record::make(&client, &endpoints, &options, began, Arc::default(), raging).await;
        // It says why nobody answers.
        self.cluster.explain(raged)?;
        let checks = self.cluster.explain(misbehaving.finish().await)?;
        let held = timeout(LAST_TURN_BOUND, contending).await.context("a contender waits for a lock")??;
        let held = self.cluster.explain(held)?;
        let record = match recorded {
            Ok((record, ())) => record,
            // All lost their power while a stream was broken.
            Err(error) if error.to_string().contains(FORGOTTEN) => {
                let state = self.cluster.wait_equal().await?;
                return Ok(Round { held, checks, operations: 0, answered: 0, state });
            }
            Err(error) => return self.cluster.explain(Err(error).context("what was seen")),
        };
        let violations = record.violations();
        if let Some(first) = violations.first() {
            let shown: Vec<_> = first.operations.iter().map(|i| &record.operations[*i]).collect();
            bail!(
                "{} answers are wrong; {}\n{}",
                violations.len(),
                first.what,
                hearth_cli::check::timeline::text(&shown)
            );
        }
        let state = self.cluster.wait_equal().await?;
        let answered = record.operations.iter().filter(|operation| operation.at().is_some()).count();
        ensure!(answered > 0, "nobody was answered anything: nothing was proven");
        self.operations += record.operations.len();
        Ok(Round { held, checks, operations: record.operations.len(), answered, state })
    }

    /// Contenders for a lock and a semaphore until `done`. Gives how often they were held.
    fn contend(&self, done: &Arc<AtomicBool>) -> JoinHandle<Result<usize>> {
        let (client, contenders, done) = (self.client.clone(), self.contenders, Arc::clone(done));
        let name = |kind: &str| format!("storm/{}/{kind}", self.rounds);
        let (lock, semaphore) = (name("lock"), name("semaphore"));
        tokio::spawn(async move {
            let (one, some) = tokio::try_join!(
                contend(&client, &lock, 1, contenders, Arc::clone(&done)),
                contend(&client, &semaphore, PERMITS, contenders, Arc::clone(&done)),
            )?;
            Ok(judge(&one, 1)?.0 + judge(&some, PERMITS)?.0)
        })
    }

    /// How often each kind came and bit so far.
    #[must_use]
    pub fn seen(&self) -> &BTreeMap<Kind, Times> {
        &self.seen
    }

    /// Operations of all rounds.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.operations
    }

    /// The kinds that nothing ever noticed: of them nothing is proven.
    #[must_use]
    pub fn never_bit(&self) -> Vec<Kind> {
        let has_bitten = |kind: &Kind| self.seen.get(kind).is_some_and(|times| times.bit > 0);
        Kind::ALL.into_iter().filter(|kind| !has_bitten(kind)).collect()
    }

    /// Keeps data and logs, and gives their directory.
    pub fn keep(&mut self) -> &Path {
        self.cluster.keep()
    }

    /// Lets faults begin and end until then, and has every node ready in the end.
    async fn rage(&mut self, until: Instant) -> Result<()> {
        let mut next = Instant::now() + self.draw(PAUSE_MS);
        while next < until {
            let ending = self.now.iter().map(|fault| fault.until).min();
            match ending.filter(|ending| *ending < next) {
                Some(ending) => {
                    sleep_until(ending.into()).await;
                    self.end_due(ending).await?;
                }
                None => {
                    sleep_until(next.into()).await;
                    self.begin().await?;
                    next = Instant::now() + self.draw(PAUSE_MS);
                }
            }
        }
        // Those too that began late, because another one took long to end.
        self.end_due(Instant::now() + misbehaving::LONG_PARTITION).await?;
        self.recover().await
    }

    fn draw(&mut self, range_ms: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range_ms))
    }

    /// Begins any fault that can be, on any node.
    async fn begin(&mut self) -> Result<()> {
        let (kind, node) =
            (Kind::any(&mut self.random), self.random.random_range(0..self.cluster.nodes().len()));
        let is_long = kind == Kind::Cut && self.random.random_ratio(1, 3);
        let until =
            Instant::now() + if is_long { misbehaving::LONG_PARTITION } else { self.draw(LASTING_MS) };
        let is_of_process = |fault: &Fault| fault.kind.is_of_process();
        let is_in_the_way = |fault: &Fault| {
            let is_same =
                fault.node == node && (fault.kind == kind || kind.is_of_process() && is_of_process(fault));
            is_same
                || kind == Kind::PowerLossOfAll && is_of_process(fault)
                || kind.is_of_process() && fault.kind == Kind::PowerLossOfAll
                || kind.loses_data() && fault.kind.loses_data()
        };
        if self.now.iter().any(is_in_the_way) {
            return Ok(());
        }
        let before = self.noticed(kind, node);
        let fault = Fault { kind, node, until, before };
        self.strike(&fault).await.with_context(|| format!("{kind}, node {}", node + 1))?;
        self.now.push(fault);
        self.apply_to_network();
        Ok(())
    }

    /// What does not depend on the faults of other nodes.
    async fn strike(&mut self, fault: &Fault) -> Result<()> {
        let node = fault.node;
        match fault.kind {
            Kind::Kill => self.cluster.kill(node)?,
            Kind::Pause => self.cluster.pause(node)?,
            Kind::PowerLoss | Kind::PowerLossOfAll => {
                let losses = [Loss::All, Loss::Pages, Loss::Sectors, Loss::Names];
                let loss = losses[self.random.random_range(0..losses.len())];
                let all: Vec<usize> = (0..self.cluster.nodes().len()).collect();
                let nodes = if fault.kind == Kind::PowerLoss { &all[node..=node] } else { &all[..] };
                self.cluster.lose_power(nodes, loss, &mut self.random)?;
            }
            Kind::SlowSync => {
                let delay = self.draw(DELAY_MS);
                self.disk(node)?.set_sync_delay(delay);
            }
            Kind::HungDisk => self.disk(node)?.cut(),
            Kind::FailedSync => {
                // Always a file of the log: nothing else is synced all the time.
                let newest = files(&self.cluster.node(node).data_dir.join("log"))?.into_iter().max();
                let name = newest.and_then(|path| path.file_name()?.to_str().map(str::to_owned));
                self.disk(node)?.fail_next_sync(&name.context("no file of the log")?);
            }
            Kind::WrongClock => {
                self.cluster.kill(node)?;
                let seconds = self.random.random_range(-CLOCK_SECONDS..CLOCK_SECONDS);
                self.cluster.set_wall_clock_ahead(node, seconds)?;
                self.cluster.spawn(node)?;
            }
            Kind::Rot => {
                self.cluster.kill(node)?;
                self.change_bit(node)?;
                self.cluster.spawn(node)?;
            }
            Kind::Wipe => {
                self.cluster.kill(node)?;
                self.cluster.wipe(node)?;
                self.cluster.add_flag(node, REJOIN);
                self.cluster.spawn(node)?;
            }
            Kind::Handover => {
                let running = self.cluster.running();
                let handed = timeout(HANDOVER_BOUND, change(&running, &Change::Transfer(None), None)).await;
                self.note(Kind::Handover, matches!(handed, Ok(Ok(_))));
            }
            Kind::Cut | Kind::OneWay | Kind::Starved | Kind::SlowLine | Kind::Resets => {}
        }
        Ok(())
    }

    /// Ends all faults that are to end until then.
    async fn end_due(&mut self, until: Instant) -> Result<()> {
        while let Some(due) = self.now.iter().position(|fault| fault.until <= until) {
            let fault = self.now.remove(due);
            self.end_and_note(fault).await?;
        }
        self.apply_to_network();
        Ok(())
    }

    async fn end_and_note(&mut self, fault: Fault) -> Result<()> {
        let kind = fault.kind;
        let has_bitten =
            self.end(&fault).await.with_context(|| format!("end of: {kind}, node {}", fault.node + 1))?;
        // That was known as it began.
        if kind != Kind::Handover {
            self.note(kind, has_bitten);
        }
        Ok(())
    }

    /// Ends one, and answers whether anything noticed it.
    async fn end(&mut self, fault: &Fault) -> Result<bool> {
        let node = fault.node;
        match fault.kind {
            Kind::Kill | Kind::PowerLoss => self.cluster.spawn(node)?,
            Kind::PowerLossOfAll => {
                (0..self.cluster.nodes().len()).try_for_each(|i| self.cluster.spawn(i))?
            }
            Kind::Pause => self.cluster.resume(node)?,
            Kind::SlowSync => self.disk(node)?.set_sync_delay(Duration::ZERO),
            Kind::HungDisk => self.disk(node)?.resume(),
            Kind::FailedSync => {
                let has_failed = self.disk(node)?.fail_no_sync();
                if has_failed {
                    // It cannot know what it has on disk, and says so.
                    self.wait_ended(node).await?;
                    self.cluster.spawn(node)?;
                }
                return Ok(has_failed);
            }
            Kind::Rot | Kind::Wipe => return self.bring_back(node).await,
            _ => {}
        }
        Ok(match fault.kind {
            Kind::Kill | Kind::Pause | Kind::PowerLoss | Kind::PowerLossOfAll | Kind::WrongClock => true,
            _ => self.noticed(fault.kind, node) > fault.before,
        })
    }

    /// As an operator does it: a node that says that its data cannot be used is started with `--rejoin`, until it is ready.
    /// Answers whether that was needed.
    async fn bring_back(&mut self, node: usize) -> Result<bool> {
        // That needs the others, and a disk: whatever else there is ends.
        while let Some(fault) = self.now.pop() {
            Box::pin(self.end_and_note(fault)).await?;
        }
        self.apply_to_network();
        let mut was_refused = self.cluster.node(node).arguments.iter().any(|flag| flag == REJOIN);
        let began = Instant::now();
        while began.elapsed() < READY_BOUND {
            if let Some(status) = self.cluster.ended(node) {
                let said = log_tail(&self.cluster.node(node).log);
                ensure!(said.contains("rejoin"), "ended with {status}, and does not say what to do: {said}");
                self.cluster.kill(node)?;
                if !was_refused {
                    self.cluster.add_flag(node, REJOIN);
                }
                was_refused = true;
                self.cluster.spawn(node)?;
            }
            if self.cluster.node(node).client.get("readyz").await.is_ok_and(|reply| reply.status == 200) {
                self.cluster.remove_flag(node, REJOIN);
                // As long as it only listens, the votes of the others are needed.
                let names: Vec<&str> = self.cluster.nodes().iter().map(|node| node.name.as_str()).collect();
                wait_members(&self.cluster, &names, &[], READY_BOUND).await?;
                return Ok(was_refused);
            }
            sleep(Duration::from_millis(50)).await;
        }
        bail!("not ready after {READY_BOUND:?}: {}", log_tail(&self.cluster.node(node).log))
    }

    async fn wait_ended(&mut self, node: usize) -> Result<()> {
        let cluster = &mut self.cluster;
        let ended = wait::until(READY_BOUND, "the node ends", async || {
            cluster.ended(node).ok_or_else(|| "it runs".to_owned())
        });
        ended.await?;
        self.cluster.kill(node)
    }

    /// Waits until all nodes are ready: nothing keeps them from it any more.
    async fn recover(&mut self) -> Result<()> {
        self.cluster.restart_all().await
    }

    /// Everything between nodes is as all faults together say.
    fn apply_to_network(&self) {
        let of = |kind| {
            let such = self.now.iter().filter(move |fault| fault.kind == kind);
            such.map(|fault| self.cluster.node(fault.node).name.clone())
        };
        let Some(network) = self.cluster.network() else { return };
        network.partition(of(Kind::Cut));
        network.mute(of(Kind::OneWay));
        network.starve(of(Kind::Starved));
        network.slow_down(of(Kind::SlowLine).map(|name| (name, Duration::from_millis(DELAY_MS.end / 4))));
        // Once more with each change of anything.
        of(Kind::Resets).for_each(|name| network.reset(&name));
    }

    /// What counts the effects of such a fault.
    fn noticed(&self, kind: Kind, node: usize) -> u64 {
        match kind {
            Kind::SlowSync | Kind::HungDisk => self.disk(node).map_or(0, Disk::delayed),
            _ => self.cluster.network().map_or(0, crate::network::Network::hindered),
        }
    }

    fn note(&mut self, kind: Kind, has_bitten: bool) {
        let times = self.seen.entry(kind).or_default();
        times.came += 1;
        times.bit += usize::from(has_bitten);
    }

    fn disk(&self, node: usize) -> Result<&Disk> {
        self.cluster.node(node).disk.as_ref().context("the disk has power for ever")
    }

    /// Changes one bit of one file of a node that does not run.
    fn change_bit(&mut self, node: usize) -> Result<()> {
        let files = files(&self.cluster.node(node).data_dir)?;
        ensure!(!files.is_empty(), "there is nothing to damage");
        let path = &files[self.random.random_range(0..files.len())];
        let mut bytes = std::fs::read(path)?;
        // What was never written is not looked at.
        let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if written > 0 {
            bytes[self.random.random_range(0..written)] ^= 1 << self.random.random_range(0..8);
            std::fs::write(path, bytes)?;
        }
        Ok(())
    }
}

/// All files below a directory.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let (mut files, mut directories) = (Vec::new(), vec![directory.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).with_context(|| format!("read {}", directory.display()))? {
            let entry = entry?;
            let found = if entry.file_type()?.is_dir() { &mut directories } else { &mut files };
            found.push(entry.path());
        }
    }
    files.sort_unstable();
    Ok(files)
}
