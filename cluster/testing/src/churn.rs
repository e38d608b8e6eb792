//! Members that change while nodes are killed, stopped and cut off, and the proof that this lost nothing.
//!
//! Each [`Churn::step`] makes one change, mostly with a fault in the middle of it, ends the fault, and waits until the
//! cluster is whole again. Writers write all the time. From time to time everything that they were told is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_cli::cluster::{ClusterStatus, Role};
use hearth_cli::error::{Error, Outcome as WriteOutcome};
use hearth_cli::membership::Change;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::cluster::READY_BOUND;
use crate::cluster::options::Links;
use crate::http::Outcome;
use crate::membership::{change, leaders_by_term, seen_by, seen_by_leader, voters};
use crate::workload::{Ledger, Workload};
use crate::{Cluster, Node, Options, wait};

/// Steps between two checks of all that was written.
const STEPS_PER_ROUND: usize = 10;
const WRITERS_PER_NODE: usize = 1;
/// Members that there are at least and at most.
const MEMBERS: std::ops::RangeInclusive<usize> = 3..=6;
/// How long a fault lasts at most. Longer than followers are loyal to a silent leader.
const FAULT_MS_MAX: u64 = 1500;

/// What an operator does.
#[derive(Debug, Clone)]
enum Task {
    /// A new node joins, perhaps for an old one.
    Join { replaces: Option<String> },
    /// Anything that is a request.
    Ask(Change),
    /// A node starts again elsewhere.
    Move(usize),
}

/// What happens meanwhile to one node.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Kill(usize),
    Pause(usize),
    Cut(usize),
}

/// A cluster whose members change, and all that it ever acknowledged.
#[derive(Debug)]
pub struct Churn {
    cluster: Cluster,
    random: StdRng,
    writes: Option<Workload>,
    steps: usize,
    /// Nodes that were ever there.
    named: usize,
    made: usize,
    unknown: usize,
    acknowledged: usize,
    /// How often each refusal was met, by its code.
    refused: BTreeMap<String, usize>,
}

impl fmt::Display for Churn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} changes made, {} with an unknown outcome, refused: {:?}; {} writes acknowledged, none lost",
            self.made, self.unknown, self.refused, self.acknowledged
        )
    }
}

impl Churn {
    /// Three nodes under load. `random` decides everything that happens to them.
    ///
    /// # Errors
    /// When they do not start.
    pub async fn start(random: StdRng) -> Result<Self> {
        let options = Options { links: Links::Cuttable, ..Options::default() };
        let cluster = Cluster::start(options).await?;
        let mut churn = Self {
            cluster,
            random,
            writes: None,
            steps: 0,
            named: 3,
            made: 0,
            unknown: 0,
            acknowledged: 0,
            refused: BTreeMap::new(),
        };
        churn.write_on();
        Ok(churn)
    }

    /// Changes that were made so far.
    #[must_use]
    pub fn made(&self) -> usize {
        self.made
    }

    /// Keeps data and logs, and gives their directory.
    pub fn keep(&mut self) -> &std::path::Path {
        self.cluster.keep()
    }

    /// One change, one fault, and a whole cluster again.
    ///
    /// # Errors
    /// When a refusal explains nothing, the cluster does not recover, or a write is lost.
    pub async fn step(&mut self) -> Result<()> {
        let before = seen_by_leader(&self.cluster).await?;
        let (task, fault) = (self.task(&before), self.fault());
        let what = format!("step {}: {task:?} with {fault:?}", self.steps);
        let began = Instant::now();
        self.run(task, fault).await.with_context(|| what.clone())?;
        let answered = began.elapsed();
        self.settle().await.with_context(|| what.clone())?;
        println!("{what}: {answered:.1?}, whole after {:.1?}", began.elapsed());
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_ROUND) {
            self.check().await?;
            self.write_on();
        }
        Ok(())
    }

    /// Checks everything that was written since the last check: it is there on every member, once, and the members are
    /// equal. And that there was one leader a term.
    ///
    /// # Errors
    /// When that does not hold.
    pub async fn check(&mut self) -> Result<()> {
        let Some(writes) = self.writes.take() else { return Ok(()) };
        let ledger: Ledger = writes.stop().await?;
        self.cluster.wait_equal().await?;
        for i in self.cluster.present() {
            let node = self.cluster.node(i);
            ledger.check(&node.client).await.with_context(|| format!("read from {}", node.name))?;
        }
        self.acknowledged += ledger.count(Outcome::Acknowledged);
        leaders_by_term(&self.cluster).map(drop)
    }

    fn write_on(&mut self) {
        let present = self.cluster.present();
        let clients: Vec<_> = present.iter().map(|i| self.cluster.node(*i).client.clone()).collect();
        self.writes = Some(Workload::start(&clients, WRITERS_PER_NODE, &format!("step{}", self.steps)));
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.random.random_range(0..from.len().max(1)))
    }

    fn task(&mut self, status: &ClusterStatus) -> Task {
        let names: Vec<String> = status.members.iter().map(|member| member.name.clone()).collect();
        let any = self.pick(&names).cloned().unwrap_or_default();
        let grows = names.len() < *MEMBERS.end();
        let shrinks = names.len() > *MEMBERS.start();
        let learners = status.members.iter().filter(|member| member.role == Role::Learner);
        let learners: Vec<String> = learners.map(|member| member.name.clone()).collect();
        let learner = self.pick(&learners).cloned();
        if let Some(learner) = learner.as_ref().filter(|_| voters(status).len() < *MEMBERS.start()) {
            return Task::Ask(Change::Promote(learner.clone()));
        }
        match self.random.random_range(0..10) {
            0..3 if grows => Task::Join { replaces: None },
            3..5 if grows => Task::Join { replaces: Some(any) },
            0..5 if shrinks => Task::Ask(Change::Remove(any)),
            5 => Task::Ask(Change::Demote(any)),
            6 => Task::Ask(Change::Promote(learner.unwrap_or(any))),
            7 => Task::Ask(Change::Transfer(None)),
            8 => Task::Ask(Change::Transfer(Some(any))),
            _ => {
                let present = self.cluster.present();
                Task::Move(self.pick(&present).copied().unwrap_or(0))
            }
        }
    }

    fn fault(&mut self) -> Fault {
        let present = self.cluster.present();
        let node = self.pick(&present).copied().unwrap_or(0);
        match self.random.random_range(0..4) {
            0 => Fault::None,
            1 => Fault::Kill(node),
            2 => Fault::Pause(node),
            _ => Fault::Cut(node),
        }
    }

    async fn run(&mut self, task: Task, fault: Fault) -> Result<()> {
        let (before_ms, lasting_ms) =
            (self.random.random_range(0..300), self.random.random_range(0..FAULT_MS_MAX));
        if let Task::Move(i) = task {
            self.cluster.kill(i)?;
            self.cluster.move_nodes(&[i])?;
            self.cluster.spawn(i)?;
            self.made += 1;
        }
        if let Task::Join { replaces } = &task {
            self.named += 1;
            let name = format!("n{}", self.named);
            let flags = replaces.as_ref().map(|old| ["--replace", old.as_str()]);
            let node = self.cluster.add_node(&name, flags.as_ref().map_or(&[], |flags| &flags[..]))?;
            self.cluster.spawn(node)?;
            self.made += 1;
        }
        // The fault comes at any moment of the change, also before and behind it.
        let fault_lasts = endure(&self.cluster, fault, before_ms, lasting_ms);
        let asked = match task {
            Task::Ask(wanted) => {
                let accepts = self.random.random_range(0..2) == 0;
                let (answer, ended) = tokio::join!(ask(&self.cluster, &wanted, accepts), fault_lasts);
                ended?;
                Some(answer)
            }
            Task::Join { .. } | Task::Move(_) => {
                fault_lasts.await?;
                None
            }
        };
        if let Fault::Kill(i) = fault {
            self.cluster.kill(i)?;
            self.cluster.spawn(i)?;
        }
        asked.map_or(Ok(()), |answer| self.note(answer))
    }

    /// Counts an answer. Every refusal has a code and says why.
    fn note(&mut self, answer: Result<(), Error>) -> Result<()> {
        match answer {
            Ok(()) => self.made += 1,
            Err(Error::Api(problem)) if problem.outcome == WriteOutcome::NotApplied => {
                println!("  refused: {problem}");
                let is_explained =
                    !problem.code.is_empty() && !problem.detail.is_empty() && problem.status != 500;
                ensure!(is_explained, "a refusal without an explanation: {problem:?}");
                *self.refused.entry(problem.code).or_default() += 1;
            }
            Err(error) if error.outcome() == WriteOutcome::Unknown => {
                println!("  unknown: {error}");
                self.unknown += 1;
            }
            Err(error) => println!("  not sent: {error}"),
        }
        Ok(())
    }

    /// Waits until the members are those that run, each of them is ready, and every node that is none says so. Those are
    /// retired.
    async fn settle(&mut self) -> Result<()> {
        let cluster = &self.cluster;
        let members = wait::until(READY_BOUND, "a whole cluster", async || {
            let status = seen_by_leader(cluster).await.map_err(|error| format!("{error:#}"))?;
            if status.changing {
                return Err("a change is not done".to_owned());
            }
            let open = status.members.iter().find(|member| member.awaited || member.replaces.is_some());
            if let Some(open) = open {
                return Err(format!("{} is not there yet, or replaces {:?}", open.name, open.replaces));
            }
            let members: BTreeSet<String> = status.members.iter().map(|member| member.name.clone()).collect();
            for node in cluster.nodes().iter().filter(|node| node.is_started()) {
                let is_ready = node.client.get("readyz").await.is_ok_and(|reply| reply.status == 200);
                match members.contains(&node.name) {
                    true if !is_ready => return Err(format!("{} is not ready", node.name)),
                    // It may be on its way in.
                    false if !is_removed(node).await => {
                        return Err(format!("{} is no member, and does not say so", node.name));
                    }
                    _ => {}
                }
            }
            if voters(&status).is_empty() { Err("no voters".to_owned()) } else { Ok(members) }
        });
        let members = members.await?;
        for i in self.cluster.present() {
            if !members.contains(&self.cluster.node(i).name) {
                self.cluster.retire(i)?;
            }
        }
        Ok(())
    }
}

/// Makes the change. When it is refused as risky, it is asked for again with the risk accepted, if `accepts`.
async fn ask(cluster: &Cluster, wanted: &Change, accepts: bool) -> Result<(), Error> {
    match change(&cluster.running(), wanted, None).await {
        Err(Error::Api(problem)) if accepts && problem.risk.is_some() => {
            println!("  accepted: {}", problem.detail);
            change(&cluster.running(), wanted, problem.risk.as_deref()).await.map(drop)
        }
        answer => answer.map(drop),
    }
}

async fn is_removed(node: &Node) -> bool {
    seen_by(node).await.is_ok_and(|status| status.removed.is_some())
}

/// Has the fault happen after `before_ms`, and end after `lasting_ms` more. Who was killed stays dead.
async fn endure(cluster: &Cluster, fault: Fault, before_ms: u64, lasting_ms: u64) -> Result<()> {
    tokio::time::sleep(Duration::from_millis(before_ms)).await;
    match fault {
        Fault::None => {}
        Fault::Kill(i) => cluster.node(i).process()?.signal(Signal::KILL)?,
        Fault::Pause(i) => cluster.pause(i)?,
        Fault::Cut(i) => cluster.partition(&[i])?,
    }
    tokio::time::sleep(Duration::from_millis(lasting_ms)).await;
    match fault {
        Fault::None | Fault::Kill(_) => Ok(()),
        Fault::Pause(i) => cluster.resume(i),
        Fault::Cut(_) => cluster.partition(&[]),
    }
}
