//! Changes the membership while nodes are killed, paused and partitioned, and checks that no write
//! is lost.
//!
//! Each [`Churn::step`] makes one change, usually with a concurrent fault. It then removes the
//! fault and waits until the cluster is healthy again. Writers run continuously, and their recorded
//! outcomes are checked periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hearth_client::cluster::{ClusterStatus, Role};
use hearth_client::error::{Error, Outcome as WriteOutcome};
use hearth_client::membership::MembershipChange;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::cluster::READY_TIMEOUT;
use crate::http::Outcome;
use crate::membership::{
    change_membership, ensure_settled, leaders_by_term, status_from_leader, voters,
};
use crate::workload::{Workload, WriteHistory};
use crate::{Cluster, Node, Options, wait};

/// Number of steps between two checks of the writes.
const STEPS_PER_ROUND: usize = 10;
const WRITERS_PER_NODE: usize = 1;
/// Minimum and maximum number of members.
const MEMBER_COUNT_RANGE: std::ops::RangeInclusive<usize> = 3..=6;
/// Maximum duration of a fault. It exceeds the leader stickiness period of the followers.
const FAULT_MS_MAX: u64 = 1500;

/// An action of an operator.
#[derive(Debug, Clone)]
enum OperatorAction {
    /// Starts a new node that joins, optionally replacing an existing member.
    Join { replaces: Option<String> },
    /// Requests a membership change through the API.
    Request(MembershipChange),
    /// Restarts a node at a new address.
    ChangeAddress(usize),
}

/// A fault that affects one node during a change.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Kill(usize),
    Pause(usize),
    Partition(usize),
}

/// A cluster under continuous membership changes, and the record of its writes.
#[derive(Debug)]
pub struct Churn {
    cluster: Cluster,
    rng: StdRng,
    writes: Option<Workload>,
    steps: usize,
    /// Number of nodes created so far.
    nodes_created: usize,
    changes_applied: usize,
    changes_unknown: usize,
    writes_acknowledged: usize,
    /// Number of rejections by error code.
    rejections: BTreeMap<String, usize>,
}

impl fmt::Display for Churn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} changes applied, {} with an unknown outcome, rejected: {:?}; {} writes \
             acknowledged, none lost",
            self.changes_applied, self.changes_unknown, self.rejections, self.writes_acknowledged
        )
    }
}

impl Churn {
    /// Starts three nodes under load. `rng` determines all changes and faults.
    ///
    /// # Errors
    /// Fails if the nodes do not start.
    pub async fn start(rng: StdRng) -> Result<Self> {
        let options = Options::default().simulated_network();
        let cluster = Cluster::start(options).await?;
        let mut churn = Self {
            cluster,
            rng,
            writes: None,
            steps: 0,
            nodes_created: 3,
            changes_applied: 0,
            changes_unknown: 0,
            writes_acknowledged: 0,
            rejections: BTreeMap::new(),
        };
        churn.start_writers();
        Ok(churn)
    }

    /// Returns the number of changes applied so far.
    pub fn changes_applied(&self) -> usize {
        self.changes_applied
    }

    /// Preserves the data and logs, and returns their directory.
    pub fn preserve_data_dir(&mut self) -> &std::path::Path {
        self.cluster.preserve_data_dir()
    }

    /// Makes one change with one fault, and waits until the cluster is healthy again.
    ///
    /// # Errors
    /// Fails if a rejection has no explanation, the cluster does not recover, or a write is lost.
    pub async fn step(&mut self) -> Result<()> {
        let before = status_from_leader(&self.cluster).await?;
        let (action, fault) = (self.choose_action(&before), self.choose_fault());
        let description = format!("step {}: {action:?} with {fault:?}", self.steps);
        let started = Instant::now();
        self.run_action(action, fault).await.with_context(|| description.clone())?;
        let change_time = started.elapsed();
        self.wait_healthy().await.with_context(|| description.clone())?;
        println!("{description}: {change_time:.1?}, healthy after {:.1?}", started.elapsed());
        self.steps += 1;
        if self.steps.is_multiple_of(STEPS_PER_ROUND) {
            self.check().await?;
            self.start_writers();
        }
        Ok(())
    }

    /// Checks that every write since the last check is present exactly once on every member, that
    /// the members have the same state, and that each term had at most one leader.
    ///
    /// # Errors
    /// Fails if any of these checks fails.
    pub async fn check(&mut self) -> Result<()> {
        let Some(writes) = self.writes.take() else {
            return Ok(());
        };
        let write_history: WriteHistory = writes.stop().await?;
        write_history.verify_on_all(&mut self.cluster).await?;
        self.writes_acknowledged += write_history.count(Outcome::Acknowledged);
        leaders_by_term(&self.cluster).map(drop)
    }

    fn start_writers(&mut self) {
        let present = self.cluster.active_indexes();
        let clients: Vec<_> = present.iter().map(|i| self.cluster.client(*i)).collect();
        self.writes =
            Some(Workload::start(&clients, WRITERS_PER_NODE, &format!("step{}", self.steps)));
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.rng.random_range(0..from.len().max(1)))
    }

    fn choose_action(&mut self, status: &ClusterStatus) -> OperatorAction {
        let names: Vec<String> = status.members.iter().map(|member| member.name.clone()).collect();
        let random_member = self.pick(&names).cloned().unwrap_or_default();
        let can_grow = names.len() < *MEMBER_COUNT_RANGE.end();
        let can_shrink = names.len() > *MEMBER_COUNT_RANGE.start();
        let learners = status.members.iter().filter(|member| member.role == Role::Learner);
        let learners: Vec<String> = learners.map(|member| member.name.clone()).collect();
        let learner = self.pick(&learners).cloned();
        if let Some(learner) =
            learner.as_ref().filter(|_| voters(status).len() < *MEMBER_COUNT_RANGE.start())
        {
            return OperatorAction::Request(MembershipChange::Promote(learner.clone()));
        }
        match self.rng.random_range(0..10) {
            0..3 if can_grow => OperatorAction::Join { replaces: None },
            3..5 if can_grow => OperatorAction::Join { replaces: Some(random_member) },
            0..5 if can_shrink => OperatorAction::Request(MembershipChange::Remove(random_member)),
            5 => OperatorAction::Request(MembershipChange::Demote(random_member)),
            6 => {
                OperatorAction::Request(MembershipChange::Promote(learner.unwrap_or(random_member)))
            }
            7 => OperatorAction::Request(MembershipChange::TransferLeadership(None)),
            8 => OperatorAction::Request(MembershipChange::TransferLeadership(Some(random_member))),
            _ => {
                let present = self.cluster.active_indexes();
                OperatorAction::ChangeAddress(self.pick(&present).copied().unwrap_or(0))
            }
        }
    }

    fn choose_fault(&mut self) -> Fault {
        let present = self.cluster.active_indexes();
        let node = self.pick(&present).copied().unwrap_or(0);
        match self.rng.random_range(0..4) {
            0 => Fault::None,
            1 => Fault::Kill(node),
            2 => Fault::Pause(node),
            _ => Fault::Partition(node),
        }
    }

    async fn run_action(&mut self, action: OperatorAction, fault: Fault) -> Result<()> {
        let (delay_ms, duration_ms) =
            (self.rng.random_range(0..300), self.rng.random_range(0..FAULT_MS_MAX));
        if let OperatorAction::ChangeAddress(i) = action {
            self.cluster.kill(i)?;
            self.cluster.change_addresses(&[i])?;
            self.cluster.spawn(i)?;
            self.changes_applied += 1;
        }
        if let OperatorAction::Join { replaces } = &action {
            self.nodes_created += 1;
            let name = format!("n{}", self.nodes_created);
            let flags = replaces.as_ref().map(|old| ["--replace", old.as_str()]);
            let node =
                self.cluster.add_node(&name, flags.as_ref().map_or(&[], |flags| &flags[..]))?;
            self.cluster.spawn(node)?;
            self.changes_applied += 1;
        }
        // The fault can start before, during or after the change.
        let injection = inject_fault(&self.cluster, fault, delay_ms, duration_ms);
        let outcome = match action {
            OperatorAction::Request(requested) => {
                let accept_risk = self.rng.random_range(0..2) == 0;
                let (result, injected) =
                    tokio::join!(request_change(&self.cluster, &requested, accept_risk), injection);
                injected?;
                Some(result)
            }
            OperatorAction::Join { .. } | OperatorAction::ChangeAddress(_) => {
                injection.await?;
                None
            }
        };
        if let Fault::Kill(i) = fault {
            self.cluster.kill(i)?;
            self.cluster.spawn(i)?;
        }
        outcome.map_or(Ok(()), |result| self.record_result(result))
    }

    /// Records the result of a change. Every rejection must have a code and an explanation.
    fn record_result(&mut self, result: Result<(), Error>) -> Result<()> {
        match result {
            Ok(()) => self.changes_applied += 1,
            Err(Error::Api(problem)) if problem.outcome == WriteOutcome::NotApplied => {
                println!("  rejected: {problem}");
                let is_explained =
                    !problem.code.is_empty() && !problem.detail.is_empty() && problem.status != 500;
                ensure!(is_explained, "rejection without an explanation: {problem:?}");
                *self.rejections.entry(problem.code).or_default() += 1;
            }
            Err(error) if error.outcome() == WriteOutcome::Unknown => {
                println!("  unknown: {error}");
                self.changes_unknown += 1;
            }
            Err(error) => println!("  not sent: {error}"),
        }
        Ok(())
    }

    /// Waits until every member is running and ready, and every other running node reports that it
    /// was removed. Then retires the removed nodes.
    async fn wait_healthy(&mut self) -> Result<()> {
        let cluster = &self.cluster;
        let members = wait::until(READY_TIMEOUT, "the cluster is healthy", async || {
            let status = status_from_leader(cluster).await?;
            ensure_settled(&status)?;
            let members: BTreeSet<String> =
                status.members.iter().map(|member| member.name.clone()).collect();
            for node in cluster.running_nodes() {
                let is_ready =
                    node.client.get("readyz").await.is_ok_and(|reply| reply.status == 200);
                match members.contains(&node.name) {
                    true if !is_ready => bail!("{} is not ready", node.name),
                    // The node may still be joining.
                    false if !is_removed(node).await => {
                        bail!(
                            "{} is not a member but does not report that it was removed",
                            node.name
                        );
                    }
                    _ => {}
                }
            }
            ensure!(!voters(&status).is_empty(), "no voters");
            Ok(members)
        });
        let members = members.await?;
        for i in self.cluster.active_indexes() {
            if !members.contains(&self.cluster.node(i).name) {
                self.cluster.retire(i)?;
            }
        }
        Ok(())
    }
}

/// Requests a change. If it is rejected as risky and `accept_risk` is set, repeats the request with
/// the risk accepted.
async fn request_change(
    cluster: &Cluster,
    requested: &MembershipChange,
    accept_risk: bool,
) -> Result<(), Error> {
    match change_membership(&cluster.running_nodes(), requested, None).await {
        Err(Error::Api(problem)) if accept_risk && problem.risk.is_some() => {
            println!("  accepted: {}", problem.detail);
            change_membership(&cluster.running_nodes(), requested, problem.risk.as_deref())
                .await
                .map(drop)
        }
        result => result.map(drop),
    }
}

async fn is_removed(node: &Node) -> bool {
    node.client.cluster_status().await.is_ok_and(|status| status.removed.is_some())
}

/// Injects the fault after `delay_ms` and removes it `duration_ms` later. A killed node is not
/// restarted.
async fn inject_fault(
    cluster: &Cluster,
    fault: Fault,
    delay_ms: u64,
    duration_ms: u64,
) -> Result<()> {
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    match fault {
        Fault::None => {}
        Fault::Kill(i) => cluster.signal(i, Signal::KILL)?,
        Fault::Pause(i) => cluster.pause(i)?,
        Fault::Partition(i) => cluster.partition(&[i])?,
    }
    tokio::time::sleep(Duration::from_millis(duration_ms)).await;
    match fault {
        Fault::None | Fault::Kill(_) => Ok(()),
        Fault::Pause(i) => cluster.resume(i),
        Fault::Partition(_) => cluster.partition(&[]),
    }
}
