//! Golden scripts that describe cluster behaviour. Each script is stored next to the module that it
//! tests and includes the expected output of each command.
//!
//! - `elect`: waits for all powered nodes and for a leader, then names the nodes `leader`,
//!   `follower` and `other`.
//! - `put NODE KEY=VALUE… [idempotency_key=ID] [repeat=N]`: writes the keys sequentially through
//!   the node. Each value is repeated N times.
//! - `put_concurrent NODE COUNT`: performs concurrent writes and reports the number of log fsyncs.
//! - `flood NODE`: writes 18 MB, and reports the largest backlog of the node's log.
//! - `get NODE KEY`: performs a linearizable read.
//! - `get_local NODE KEY`: reads from the node's applied state.
//! - `check_value NODE KEY`: reports whether the node's own copy of the value is intact.
//! - `corrupt NODE PREFIX TEXT [keep=N]`: damages the text in the checkpoint files with that prefix,
//!   or cuts them off N bytes after its start. The prefix `log` stands for the log segments.
//! - `spare_files NODE`: reports whether the node has spare value files.
//! - `wait_open NODE`: waits until the node has opened its store.
//! - `log_status NODE`: reports whether the node's log has been purged.
//! - `checkpoint_unreported NODE`: writes a checkpoint without telling openraft.
//! - `remove NODE MEMBER`: makes the node append the member's removal, without any safety check.
//! - `claim NODE MEMBER`: repeats the member's claim of its ID, as `--rejoin` does.
//! - `create_token NODE NAME`, `revoke_token NODE NAME`: writes that operation through the node.
//! - `tokens`: reports the tokens that each node accepts.
//! - `expiring_keys NODE COUNT`: writes keys of which one expires in each of the next seconds.
//! - `open_session NODE TTL`, `renew NODE`, `sessions NODE`: opens the one session, renews it, or counts it.
//! - `term`: reports whether the term of `follower` has changed since `elect`.
//! - `hold NODE NODE`, `release NODE NODE`: holds or releases the messages between two nodes.
//! - `block FROM TO`, `unblock FROM TO`: blocks or unblocks the connections that one node opens.
//! - `round_trip TIME`: sets the round-trip time between all nodes.
//! - `fsync_delay TIME NODE…`: slows down each fsync of the nodes' logs.
//! - `power_off NODE…`, `power_on NODE…`: cuts or restores power.
//! - `wipe NODE`: deletes the data directory of a node that is powered off.
//! - `failover ROUNDS LIMIT`: kills the leader in each round, and reports those in which the next
//!   write took longer than the limit.
//! - `wait TIME`: advances the simulated time.
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p hearthdb-raft --lib scripts` regenerates the expected output.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::error::Error;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use goldenscript::{Command, Context, Runner};
use hearthdb_state::command::op::{Expiry, Op};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::types::write_outcome::CommittedWrite;
use hearthdb_storage::disk::data_dir::{LOG_DIR, STATE_DIR};
use hearthdb_storage::log::simulated::set_fsync_delay;
use hearthdb_storage::spare::SpareFiles;
use turmoil::Sim;

use crate::simulation::cluster::{Cluster, Workload};
use crate::simulation::history::read_label;
use crate::simulation::world::{NODES, StoreTask};
use crate::simulation::{net, new_simulation};
use crate::store::RaftStore;
use crate::store::errors::WriteError;

/// The ID of the session of a script.
const SESSION: u64 = 1 << 50;
/// Timeout for a command. It exceeds the request timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an entry to commit if it can. It is shorter than an election timeout.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for `elect`.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for all nodes to learn of a new leader.
const SETTLE_TIME: Duration = Duration::from_millis(500);

struct Script {
    sim: Sim<'static>,
    cluster: Rc<Cluster>,
    /// Names of the nodes in the roles `leader`, `follower` and `other`.
    roles: [&'static str; 3],
    powered_off: BTreeSet<&'static str>,
    /// The leader's term at the end of the last `elect`.
    term: u64,
}

type ScriptResult<T> = Result<T, Box<dyn Error>>;

impl Script {
    fn new() -> Self {
        let (sim, cluster) = new_simulation(1, Workload::Script);
        Self { sim, cluster, roles: NODES, powered_off: BTreeSet::new(), term: 0 }
    }

    fn node(&self, role: Option<&str>) -> ScriptResult<&'static str> {
        let role = role.ok_or("missing node argument")?;
        let index = ["leader", "follower", "other"].iter().position(|known| *known == role);
        Ok(self.roles[index
            .ok_or_else(|| format!("unknown node {role}: expected leader, follower or other"))?])
    }

    fn wait(&mut self, time: Duration) -> ScriptResult<()> {
        Ok(self.cluster.advance(&mut self.sim, time)?)
    }

    fn elect(&mut self) -> ScriptResult<()> {
        let deadline = self.sim.elapsed() + ELECTION_TIMEOUT;
        loop {
            if self.sim.elapsed() > deadline {
                return Err(format!("no leader was elected within {ELECTION_TIMEOUT:?}").into());
            }
            self.wait(Duration::from_millis(10))?;
            let stores = self.cluster.world.stores.borrow();
            let states = stores
                .iter()
                .filter_map(|(name, store)| Some((*name, store.upgrade()?.internals())));
            let states: Vec<_> = states.collect();
            if states.len() + self.powered_off.len() < NODES.len() {
                continue;
            }
            let newest = states.into_iter().max_by_key(|(_, state)| (state.term, state.is_leader));
            if let Some((leader, _)) = newest.filter(|(_, state)| state.is_leader) {
                let mut others = NODES.into_iter().filter(|name| *name != leader);
                self.roles = [leader, others.next().unwrap(), others.next().unwrap()];
                break;
            }
        }
        self.wait(SETTLE_TIME)?;
        self.term = self.inspect(self.roles[0], RaftStore::internals)?.term;
        Ok(())
    }

    /// Kills and restarts the leader. Returns the time until a write through a follower succeeded.
    fn measure_failover(&mut self) -> ScriptResult<Duration> {
        self.elect()?;
        let ([leader, follower, _], killed_at) = (self.roles, self.sim.elapsed());
        self.sim.crash(leader);
        self.run_on_node(
            follower,
            async |store| {
                while store.write(&Op::put("failover", "")).await.is_err() {}
            },
        )?;
        self.sim.bounce(leader);
        Ok(self.sim.elapsed() - killed_at)
    }

    /// Runs `task` against a node's store and returns its result.
    fn run_on_node<T: 'static, F: Future<Output = T> + 'static>(
        &mut self,
        node: &'static str,
        task: impl FnOnce(Arc<RaftStore>) -> F + 'static,
    ) -> ScriptResult<T> {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        let task: StoreTask = Box::new(move |store| {
            Box::pin(async move { *slot.borrow_mut() = Some(task(store).await) })
        });
        self.cluster.world.script_tasks.borrow_mut().entry(node).or_default().push(task);
        let until = self.sim.elapsed() + COMMAND_TIMEOUT;
        while result.borrow().is_none() && self.sim.elapsed() < until {
            self.wait(Duration::from_millis(1))?;
        }
        result.take().ok_or_else(|| "the node did not respond. Check that it is powered on".into())
    }

    fn inspect<T>(
        &self,
        node: &'static str,
        read: impl FnOnce(&RaftStore) -> T,
    ) -> ScriptResult<T> {
        let store = self.cluster.store(node);
        Ok(read(&*store.ok_or("the node is powered off")?))
    }
}

fn describe_write(written: Result<CommittedWrite, WriteError>) -> String {
    match written {
        Ok(CommittedWrite { reply: Reply::KeyReused, .. }) => {
            "rejected: the idempotency key was used for another write".into()
        }
        Ok(CommittedWrite { replayed: true, .. }) => "replayed".into(),
        Ok(_) => "written".into(),
        Err(WriteError::OutcomeUnknown { .. }) => "outcome unknown".into(),
        Err(error) => format!("not written: {error}"),
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut arguments = command.consume_args();
        let mut output = Vec::new();
        match command.name.as_str() {
            "elect" => self.elect()?,
            "put" => {
                let node = self.node(arguments.next_pos())?;
                let idempotency_key = arguments.take_key("idempotency_key").map(str::to_owned);
                let repeat = arguments.take_key("repeat").map_or(Ok(1), str::parse)?;
                while let Some((key, value)) = arguments.next_key() {
                    let (op, idempotency_key) =
                        (Op::put(key, value.repeat(repeat)), idempotency_key.clone());
                    output.push(describe_write(self.run_on_node(
                        node,
                        move |store| async move {
                            match idempotency_key {
                                Some(id) => {
                                    store
                                        .write_idempotent(
                                            &Default::default(),
                                            &op,
                                            &id.parse().unwrap(),
                                            Duration::ZERO,
                                        )
                                        .await
                                }
                                None => store.write(&op).await,
                            }
                        },
                    )?));
                }
            }
            "put_concurrent" => {
                let node = self.node(arguments.next_pos())?;
                let count: usize = arguments.next_pos().ok_or("missing count argument")?.parse()?;
                // A write is acknowledged without waiting for the slowest node's fsync.
                let settle = |_| tokio::time::sleep(Duration::from_secs(1));
                self.run_on_node(node, settle)?;
                let before = self.inspect(node, RaftStore::log_sync_count)?;
                let written = self.run_on_node(node, move |store| async move {
                    let ops: Vec<Op> =
                        (0..count).map(|number| Op::put(format!("many/{number}"), "x")).collect();
                    join_all(ops.iter().map(|op| store.write(op)))
                        .await
                        .into_iter()
                        .filter(Result::is_ok)
                        .count()
                })?;
                self.run_on_node(node, settle)?;
                let groups = self.inspect(node, RaftStore::log_sync_count)? - before;
                output.push(format!("{written} written, log fsyncs: {groups}"));
            }
            "get" => {
                let (node, key) = (
                    self.node(arguments.next_pos())?,
                    arguments.next_pos().ok_or("missing key argument")?.to_owned(),
                );
                output.push(self.run_on_node(node, move |store| async move {
                    match store.linearizable_view().await {
                        Ok(view) => format_value(&view, &key),
                        Err(error) => format!("read failed: {error}"),
                    }
                })?);
            }
            "get_local" => {
                let (node, key) = (
                    self.node(arguments.next_pos())?,
                    arguments.next_pos().ok_or("missing key argument")?,
                );
                output.push(
                    self.inspect(node, |store| {
                        format_value(&store.unchecked_view().unwrap(), key)
                    })?,
                );
            }
            "check_value" => {
                let node = self.node(arguments.next_pos())?;
                let key = arguments.next_pos().ok_or("missing key argument")?;
                let record =
                    self.inspect(node, |store| store.unchecked_view().unwrap().pin(key))?;
                let read = record.ok_or("the key does not exist")?.read_uncached();
                output.push(read.map_or("damaged", |_| "intact").to_owned());
            }
            "corrupt" => {
                let dir = self.cluster.data_dir(self.node(arguments.next_pos())?);
                let prefix = arguments.next_pos().ok_or("missing prefix argument")?;
                let text = arguments.next_pos().ok_or("missing text argument")?;
                let keep = arguments.take_key("keep").map(str::parse).transpose()?;
                match prefix {
                    "log" => corrupt(&dir.join(LOG_DIR), "0", text, keep)?,
                    _ => corrupt(&dir.join(STATE_DIR), prefix, text, keep)?,
                }
            }
            "wipe" => {
                std::fs::remove_dir_all(self.cluster.data_dir(self.node(arguments.next_pos())?))?
            }
            "spare_files" => {
                let dir = self.cluster.data_dir(self.node(arguments.next_pos())?);
                let files = SpareFiles::new(&dir).list()?;
                output.push(if files.is_empty() { "none" } else { "some" }.to_owned());
            }
            "wait_open" => {
                let node = self.node(arguments.next_pos())?;
                while self.inspect(node, |_| ()).is_err() {
                    self.wait(Duration::from_millis(1))?;
                }
            }
            "flood" => {
                let node = self.node(arguments.next_pos())?;
                let mut frames_max = 0;
                for _ in 0..20 {
                    let op = Op::put("flood", vec![1; 900_000]);
                    self.run_on_node(node, async move |store| store.write(&op).await)??;
                    frames_max = frames_max.max(self.inspect(node, RaftStore::log_backlog_frames)?);
                }
                output.push(format!("unwritten frames: {frames_max}"));
            }
            "log_status" => {
                let node = self.node(arguments.next_pos())?;
                output.push(match self.inspect(node, RaftStore::internals)?.purged_index {
                    0 => "not purged".to_owned(),
                    _ => "purged".to_owned(),
                });
            }
            "checkpoint_unreported" => {
                let node = self.node(arguments.next_pos())?;
                self.run_on_node(node, async |store| store.write_unreported_checkpoint().await)??;
            }
            "remove" => {
                let (node, member) =
                    (self.node(arguments.next_pos())?, self.node(arguments.next_pos())?);
                let removed = self.run_on_node(node, async move |store| {
                    tokio::time::timeout(COMMIT_TIMEOUT, store.remove_unchecked(member)).await
                })?;
                output.push(removed.map_or("uncommitted", |()| "committed").to_owned());
            }
            "claim" => {
                let (node, member) =
                    (self.node(arguments.next_pos())?, self.node(arguments.next_pos())?);
                let claim = async move |store: Arc<RaftStore>| store.repeat_claim(member).await;
                output.push(format!("{:?}", self.run_on_node(node, claim)?));
            }
            "term" => {
                let term = self.inspect(self.roles[1], RaftStore::internals)?.term;
                output.push(if term == self.term { "unchanged" } else { "changed" }.to_owned());
            }
            "hold" | "release" => {
                let pair = (self.node(arguments.next_pos())?, self.node(arguments.next_pos())?);
                match command.name.as_str() {
                    "hold" => self.sim.hold(pair.0, pair.1),
                    _ => self.sim.release(pair.0, pair.1),
                }
            }
            "block" | "unblock" => {
                let (from, to) =
                    (self.node(arguments.next_pos())?, self.node(arguments.next_pos())?);
                net::set_blocked(&self.sim, from, to, command.name == "block");
            }
            "round_trip" => {
                let time = parse_duration(arguments.next_pos())?;
                for (a, b) in [(0, 1), (0, 2), (1, 2)] {
                    net::set_round_trip(&self.sim, NODES[a], NODES[b], time);
                }
            }
            "fsync_delay" => {
                let delay = parse_duration(arguments.next_pos())?;
                while let Some(role) = arguments.next_pos() {
                    set_fsync_delay(&self.cluster.data_dir(self.node(Some(role))?), delay);
                }
            }
            "power_off" | "power_on" => {
                while let Some(role) = arguments.next_pos() {
                    let node = self.node(Some(role))?;
                    if command.name == "power_off" {
                        self.powered_off.insert(node);
                        self.sim.crash(node);
                    } else if self.powered_off.remove(node) {
                        self.sim.bounce(node);
                    }
                }
            }
            "failover" => {
                let rounds: u32 = arguments.next_pos().ok_or("missing rounds argument")?.parse()?;
                let limit = parse_duration(arguments.next_pos())?;
                for round in 1..=rounds {
                    let time = self.measure_failover()?;
                    if time > limit {
                        output.push(format!("round {round} took {time:?}"));
                    }
                }
            }
            "create_token" | "revoke_token" => {
                let node = self.node(arguments.next_pos())?;
                let name = arguments.next_pos().ok_or("missing name argument")?.to_owned();
                let op = match command.name.as_str() {
                    "revoke_token" => Op::RevokeToken { name_or_id: name },
                    _ => {
                        Op::CreateToken { id: name.clone(), name, ttl_ms: None, data: "{}".into() }
                    }
                };
                self.run_on_node(node, async move |store| store.write(&op).await)??;
            }
            "tokens" => {
                for (role, node) in ["leader", "follower", "other"].into_iter().zip(self.roles) {
                    let ids =
                        |store: &RaftStore| Vec::from_iter(store.policy().tokens.keys().cloned());
                    output.push(format!("{role}: {:?}", self.inspect(node, ids)?));
                }
            }
            "expiring_keys" => {
                let node = self.node(arguments.next_pos())?;
                for seconds in 1..=arguments.next_pos().ok_or("missing count argument")?.parse()? {
                    let mut op = Op::put(format!("expiring/{seconds}"), "");
                    if let Op::Put { expiry, .. } = &mut op {
                        *expiry = Expiry::new(None, NonZeroU64::new(seconds * 1000));
                    }
                    self.run_on_node(node, async move |store| store.write(&op).await)??;
                }
            }
            "open_session" => {
                let node = self.node(arguments.next_pos())?;
                let ttl_ms = parse_duration(arguments.next_pos())?.as_millis().try_into()?;
                let op = Op::open_session(Some(SESSION), ttl_ms);
                self.run_on_node(node, async move |store| store.write(&op).await)??;
            }
            "renew" => {
                let renew = async |store: Arc<RaftStore>| {
                    store.session_view().await?;
                    assert_eq!(store.leader_contact_error().await, None);
                    store.renew_session(SESSION).await
                };
                output.push(format!(
                    "{:?}",
                    self.run_on_node(self.node(arguments.next_pos())?, renew)?
                ));
            }
            "sessions" => {
                let count = |store: &RaftStore| store.peek(|state| state.session_count());
                output.push(self.inspect(self.node(arguments.next_pos())?, count)??.to_string());
            }
            "wait" => self.wait(parse_duration(arguments.next_pos())?)?,
            other => return Err(format!("unknown command {other}").into()),
        }
        arguments.reject_next()?;
        Ok(output.join("\n"))
    }
}

fn corrupt(dir: &Path, prefix: &str, text: &str, keep: Option<usize>) -> ScriptResult<()> {
    let mut result = Err(format!("no {prefix} file contains {text}").into());
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(prefix) {
            continue;
        }
        let mut bytes = std::fs::read(entry.path())?;
        if let Some(start) = bytes.windows(text.len()).position(|it| it == text.as_bytes()) {
            match keep {
                Some(keep) => bytes.truncate(start + keep),
                None => bytes[start] ^= 1,
            }
            std::fs::write(entry.path(), bytes)?;
            result = Ok(());
        }
    }
    result
}

fn parse_duration(argument: Option<&str>) -> ScriptResult<Duration> {
    Ok(humantime::parse_duration(argument.ok_or("missing duration argument")?)?)
}

fn format_value(view: &hearthdb_state::state::contents::View, key: &str) -> String {
    read_label(view, key).map_or("not found".into(), |(_, value)| value)
}

/// Environment variable with the path of the script that a child process runs.
const SCRIPT_VAR: &str = "HEARTH_SCRIPT";

/// Executes itself once per script, because a simulation is deterministic only in a new process.
#[test]
fn golden_scripts() {
    match std::env::var(SCRIPT_VAR) {
        Ok(path) => goldenscript::run(&mut Script::new(), path).unwrap(),
        Err(_) => run_each_in_a_child(),
    }
}

fn run_each_in_a_child() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let scripts = [
        "consensus/read_index.txt",
        "consensus/batcher.txt",
        "membership/reconfiguration/removal_truncated.txt",
        "membership/reconfiguration/removal_of_leader.txt",
        "../storage/src/log/recovery.txt",
        "../storage/src/log/salvage.txt",
        "../storage/src/spare.txt",
        "../state/src/state/idempotency.txt",
        "membership/join/slow_replacement.txt",
        "store/api/access.txt",
        "store/failover/slow_disks.txt",
        "store/failover/slow_links.txt",
        "store/failover/failure_detector.txt",
        "store/failover/leader_placement.txt",
        "store/maintenance/purge_log.txt",
        "store/sessions/slow_removals.txt",
        "store/startup/checkpoint_repair.txt",
    ];
    let failed: Vec<String> = scripts
        .iter()
        .map(|script| source.join(script))
        .filter_map(|script: PathBuf| {
            let output = super::run_test_in_child(
                "simulation::scripts::golden_scripts",
                SCRIPT_VAR,
                script.to_str().unwrap(),
            );
            (!output.1).then_some(output.0)
        })
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
