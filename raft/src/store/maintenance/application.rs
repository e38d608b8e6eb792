//! Records the name of the cluster's application, and stops a node that runs another.
//!
//! A new cluster gets the name that most of its voters have. A cluster that has data gets a name, or
//! another one, only when all members run that application. Neither an upgrade nor a rolling rename
//! therefore stops a member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::consensus::state_machine::latest_membership;
use crate::membership::application::Application;
use crate::store::leader_router::LeaderRouter;
use crate::store::read_barrier::ReadBarrier;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum interval while writes and readiness wait for the first result.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::store) struct ApplicationMonitor {
    pub(in crate::store) own: Application,
    pub(in crate::store) node_id: u64,
    pub(in crate::store) router: Arc<LeaderRouter>,
    pub(in crate::store) reads: Arc<ReadBarrier>,
    /// Whether this node may write to the cluster.
    pub(in crate::store) is_checked: Arc<AtomicBool>,
}

impl ApplicationMonitor {
    pub(in crate::store) async fn run(self, failure: watch::Sender<Option<String>>) {
        let mut applied = self.reads.state.subscribe();
        loop {
            applied.mark_unchanged();
            if let Err(reason) = self.check().await {
                self.is_checked.store(false, Ordering::Relaxed);
                failure.send_replace(Some(reason));
                return;
            }
            if self.is_checked.load(Ordering::Relaxed) {
                sleep(CHECK_INTERVAL).await;
            } else {
                // The next entry is likely to be a new leader's first, or the name.
                tokio::select! {
                    biased;
                    Ok(()) = applied.changed() => {}
                    () = sleep(FIRST_CHECK_INTERVAL) => {}
                }
            }
        }
    }

    /// Returns whether `state` has this node's name, or cannot have a name.
    fn is_settled(&self, state: &State) -> bool {
        state.application() == Some(&self.own.name)
    }

    async fn check(&self) -> Result<(), String> {
        if self.reads.state.with_state(|state| self.is_settled(state)) == Some(true) {
            self.is_checked.store(true, Ordering::Relaxed);
            return Ok(());
        }
        // A node that is catching up may have applied only an earlier name.
        let Some(view) = self.reads.view().await else {
            self.router.wait_before_retry().await;
            return Ok(());
        };
        if self.is_settled(&view) {
            self.is_checked.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.own.check(view.application())?;
        let previous = view.application().map(str::to_owned);
        let is_new = previous.is_none() && view.revision() <= 1;
        drop(view);
        let is_leader = self.router.leadership.borrow().is_leader;
        if is_leader && let Some(name) = self.agreed_name(is_new).await {
            return self.record(name, previous).await;
        }
        if previous.is_some() && self.router.peers.registry.log_throttle.should_log("rename") {
            tracing::warn!(
                recorded = previous,
                "the cluster is renamed once all members are running this application. Until then, \
                 this node runs no singleton jobs"
            );
        }
        self.is_checked.store(!is_new, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the name to record, if enough members have reported it.
    async fn agreed_name(&self, is_new: bool) -> Option<String> {
        let membership = latest_membership(&self.router.raft);
        let counts =
            |id: u64| id != self.node_id && (!is_new || membership.voter_ids().any(|it| it == id));
        let others = membership.nodes().filter(|(id, it)| counts(**id) && !it.reserved);
        let reports = join_all(others.map(|(id, it)| self.router.fetch_application(*id, it))).await;
        let members = reports.len() + 1;
        let names =
            Vec::from_iter(reports.iter().flatten().map(|it| &it.name).chain([&self.own.name]));
        let count = |name: &&&String| names.iter().filter(|it| it == name).count();
        // In a tie, this is the last one, which is the leader's.
        let name = names.iter().max_by_key(count)?;
        let is_agreed = match is_new {
            true => 2 * count(&name) > members || names.len() == members,
            false => count(&name) == members,
        };
        is_agreed.then(|| (*name).clone())
    }

    async fn record(&self, name: String, previous: Option<String>) -> Result<(), String> {
        if previous.is_some() {
            tracing::info!(name, previous, "renaming the cluster's application");
        }
        let op = Op::SetApplication { name, previous };
        let command = Command::encode(&op).map_err(|error| error.to_string())?;
        // The next check sees the result, and tries again if necessary.
        if let Err(error) = self.router.try_write(command, Instant::now() + WRITE_TIMEOUT).await {
            tracing::debug!(?error, "failed to record the application's name");
        }
        Ok(())
    }
}
