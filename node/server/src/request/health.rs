//! The readiness checks, which the health endpoints of both APIs report.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_raft::{Encoding, Topic};

use crate::request::node_state::NodeState;
use crate::status::application_health::{ApplicationState, STALE_REASON};
use crate::status::unready::{BLOCKED_REASON, SETTING_UP_REASON, Unready};

/// The topic of the query that [`readiness`] responds to.
pub const READINESS_TOPIC: Topic<(), Bytes> = Topic::report("readiness", Encoding::RAW);
pub const READY: &str = "ready";
pub const STOPPING: &str = "stopping";
pub const UNREADY: &str = "unready";

/// The reason why the application waits while it is neither admitted nor refused.
pub(crate) const UNCONFIRMED_REASON: &str =
    "the cluster has yet to confirm that this release is not stale. That needs a quorum";

/// The names of the `/readyz` checks: those of [`ready_checks`] in order, and [`application_check`].
pub const CHECK_NAMES: [&str; 10] = [
    "running",
    "store",
    "member",
    "leader",
    "caught_up",
    "fsync",
    "state",
    "disk",
    "setup",
    "application",
];

/// Returns a failing check if this node should get no requests for the application. It is not one of
/// the [`ready_checks`], because the node is a healthy member meanwhile.
pub fn application_check(node: &NodeState) -> Option<Check> {
    let health = &node.hosted.health;
    let is_withdrawn = health.state() == ApplicationState::Blocked
        && health.has_substitute.load(Ordering::Relaxed);
    setup_check(node)
        .or_else(|| (!health.is_admitted()).then(|| ("setup", Err(UNCONFIRMED_REASON.to_owned()))))
        .or_else(|| is_withdrawn.then(|| ("application", Err(BLOCKED_REASON.to_owned()))))
}

/// Returns a failing check until the application's setup has succeeded. The probes are public, so it
/// omits the setup's error, which may name a row.
pub fn setup_check(node: &NodeState) -> Option<Check> {
    Some(("setup", Err(unfinished_setup(node)?.into_detail())))
}

/// Returns the reason why the application serves no requests, for the status of the cluster. Unlike
/// [`application_check`], it has the setup's error, and includes a blocked node without a substitute.
pub fn unready_application(node: &NodeState) -> Option<Unready> {
    let health = &node.hosted.health;
    if health.state() == ApplicationState::Blocked {
        return Some(Unready::new(BLOCKED_REASON));
    }
    let unconfirmed = || (!health.is_admitted()).then(|| Unready::new(UNCONFIRMED_REASON));
    let unready = unfinished_setup(node).or_else(unconfirmed)?;
    Some(match health.setup_error.get() {
        Some(error) => {
            unready.with_detail(format!("{error}. Correct the cause, and restart the node"))
        }
        None => unready,
    })
}

fn unfinished_setup(node: &NodeState) -> Option<Unready> {
    let hosted = &node.hosted;
    Some(match hosted.health.state() {
        ApplicationState::SetupFailed => Unready::new(
            "the application's setup failed. See this node's log, correct the cause, and restart the \
             node",
        ),
        ApplicationState::Stale => Unready::new(STALE_REASON),
        ApplicationState::StoreOnly => Unready::new("store_only is set, so the application is off"),
        _ if !hosted.is_setting_up.load(Ordering::Relaxed) => return None,
        _ if !hosted.health.is_admitted() => {
            Unready::new(format!("{SETTING_UP_REASON}: {UNCONFIRMED_REASON}"))
        }
        _ => {
            let view = node.store.get().and_then(|store| store.unchecked_view().ok());
            view.and_then(|view| hosted.indexes.unready_reason(&view))
                .or_else(|| hosted.table_scans.unready_reason())
                .or_else(|| hosted.search_indexes.unready_reason())
                .unwrap_or_else(|| Unready::new(SETTING_UP_REASON))
        }
    })
}

/// Waits until the [`ready_checks`] pass, except those in `excluded`. Returns false if the node
/// stops first.
pub async fn wait_until_ready(node: &Weak<NodeState>, excluded: &[&str]) -> bool {
    let mut delay = Duration::from_millis(5);
    while let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) {
        if unready_reason(&node, excluded).await.is_none() {
            return true;
        }
        drop(node);
        tokio::time::sleep(delay).await;
        delay = (delay + delay / 16).min(Duration::from_secs(1));
    }
    false
}

/// Runs the checks of the node and its store.
pub async fn ready_checks(node: &NodeState) -> Vec<Check> {
    let running = if node.is_stopping() { Err("the node is stopping".to_owned()) } else { Ok(()) };
    let mut checks = vec![("running", running)];
    if let Some(follower) = &node.access.follower {
        checks.push(("caught_up", follower.unready_reason().map_or(Ok(()), |it| Err(it.into()))));
    }
    if node.store.is_compute_only {
        return checks;
    }
    let Some(store) = node.store.get() else {
        let starting =
            "waiting for cluster bootstrap (see `hearth cluster bootstrap`), or loading the state";
        let reason = node.store.wait_reason.borrow().clone();
        checks.push(("store", Err(reason.unwrap_or_else(|| starting.to_owned()))));
        return checks;
    };
    checks.extend(store.ready_checks().await);
    checks
}

/// Returns the reason of the first failing readiness check that is not in `excluded`.
pub async fn unready_reason(node: &NodeState, excluded: &[&str]) -> Option<String> {
    let checks = ready_checks(node).await.into_iter();
    checks.filter(|(name, _)| !excluded.contains(name)).find_map(|(_, result)| result.err())
}

/// Returns this node's state as a member, for a voter that is about to stop or to run a job.
pub async fn readiness(node: &NodeState) -> &'static str {
    match unready_reason(node, &["running", "disk"]).await {
        // An operator who restarts a broken node does not mean to stop the cluster.
        Some(_) => UNREADY,
        None if node.is_stopping() => STOPPING,
        None => READY,
    }
}

/// Returns the reason why an open store cannot reach a leader, or `None` if it can.
pub async fn leader_contact_error(node: &NodeState) -> Option<String> {
    node.store.get()?.leader_contact_error().await
}

pub type Check = (&'static str, Result<(), String>);

pub fn format_check((name, result): &Check) -> String {
    match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[-]{name} failed: {reason}\n"),
    }
}
