//! Notices when the application's runtime is blocked.
//!
//! The runtime is *blocked* if for five seconds it has polled no handler, no job and no probe. A runtime
//! that is only busy keeps polling, however long its queue is. A long computation looks like a deadlock,
//! so being blocked counts against no job.
//!
//! The runtime of the tasks that are spawned behind a `Role` also has the timers of those handlers. It counts
//! as blocked if its probe waits for as long.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hearthdb_server::request::hosted::HostedApplication;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::application_health::{ApplicationState, Progress};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::jobs::members::{MemberHealth, query_members};

const TICK: Duration = Duration::from_millis(500);
/// Ticks are counted instead of time, so that a pause of the whole process counts as one.
const SILENT_TICKS_MAX: u32 = 10;

/// Counts each poll of `task` as progress.
pub(super) async fn observe<F: Future>(progress: Progress, task: F) -> F::Output {
    let mut task = pin!(task);
    poll_fn(|context| {
        progress.record();
        task.as_mut().poll(context)
    })
    .await
}

/// Runs `job` on the application's runtime, and returns its error or panic. Dropping this aborts it.
pub(super) async fn run_on_application_runtime(
    hosted: &HostedApplication,
    job: impl Future<Output = hearthdb_store::Result<()>> + Send + 'static,
) -> Result<(), String> {
    let mut task = JoinSet::new();
    task.spawn_on(observe(hosted.health.progress.clone(), job), &hosted.runtime);
    match task.join_next().await {
        Some(Ok(result)) => result.map_err(|error| error.to_string()),
        Some(Err(error)) if error.is_panic() => Err(error.to_string()),
        // The application's runtime has ended, and the node's is next.
        _ => std::future::pending().await,
    }
}

/// Runs on the node's runtime, until the node stops or the application's setup fails.
pub(crate) async fn run(node: Arc<NodeState>) {
    let health = &node.hosted.health;
    let spawn_probe = || {
        let progress = health.progress.clone();
        node.hosted.runtime.spawn(async move { progress.record() })
    };
    let mut probe = spawn_probe();
    let mut silent_ticks = 0_u32;
    let mut role_probe: Option<JoinHandle<()>> = None;
    let mut role_ticks = 0_u32;
    while !node.is_stopping() {
        sleep(TICK).await;
        silent_ticks = if health.progress.take() { 0 } else { silent_ticks.saturating_add(1) };
        if probe.is_finished() {
            probe = spawn_probe();
        }
        role_ticks = role_ticks.saturating_add(1);
        if role_probe.as_ref().is_none_or(JoinHandle::is_finished) {
            role_probe = node.hosted.role_runtime.get().map(|runtime| runtime.spawn(async {}));
            role_ticks = 0;
        }
        match (health.state(), silent_ticks.max(role_ticks) >= SILENT_TICKS_MAX) {
            (ApplicationState::Running, false) => {}
            (ApplicationState::Running, true) => {
                tracing::error!(
                    "the application is blocked: none of its threads has made progress for {:?}. This \
                     node hands over its jobs, and is not ready while another one can serve. If it does \
                     not recover, restart it. Look for a deadlock, and move blocking calls to \
                     tokio::task::spawn_blocking",
                    TICK * SILENT_TICKS_MAX
                );
                health.has_substitute.store(false, Relaxed);
                health.set_state(ApplicationState::Blocked);
            }
            (ApplicationState::Blocked, true) => {
                health.has_substitute.store(has_substitute(&node).await, Relaxed);
            }
            (ApplicationState::Blocked, false) => {
                tracing::info!("the application makes progress again");
                health.set_state(ApplicationState::Running);
            }
            (
                ApplicationState::SetupFailed
                | ApplicationState::Stale
                | ApplicationState::StoreOnly,
                _,
            ) => return,
        }
    }
}

/// Returns whether another node can serve the application. If all are blocked, all stay ready,
/// because a slow response is better than none.
async fn has_substitute(node: &NodeState) -> bool {
    // The members can serve whatever a compute-only node does.
    let Some(store) = node.store.get() else { return true };
    query_members(store).await.iter().any(MemberHealth::is_serving)
}
