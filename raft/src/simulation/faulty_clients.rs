//! Clients that cancel lock waits too late, keep using revoked tokens, and assume that an open
//! watch is up to date.

use std::time::Duration;

use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::watch::watcher::WatchOutcome;
use tokio::time::{Instant, sleep, timeout_at};

use crate::simulation::clients::now;
use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::rng::{random_below, with_probability};
use crate::simulation::world::World;
use crate::store::RaftStore;
use crate::store::errors::WriteError;
use crate::testing::fixtures::{acquire, create_token, principal_context, put};

const LOCK: &str = "job";

/// Runs one client of each kind until the workload ends.
pub(super) async fn run(node: &str, pause_ms_max: u64, store: &RaftStore, world: &World) {
    let report = |op| {
        world.record_operation(
            node,
            &HistoryEntry { started: now(), ended: now(), known_revision: 0, op },
        )
    };
    tokio::join!(
        repeat(world, pause_ms_max, async || abandon_wait(store).await.map(report)),
        repeat(world, pause_ms_max, async || share_token(node, store, world).await.map(report)),
        repeat(world, pause_ms_max, async || {
            let mut watcher = store.watch(KeyRange::prefix("k"), None).await.ok()?;
            while !world.has_workload_ended.get() {
                let heartbeat = Instant::now() + Duration::from_millis(250);
                while let Ok(watched) = timeout_at(heartbeat, watcher.changed()).await {
                    (watched == WatchOutcome::Events).then_some(())?;
                }
                report(ClientOp::Watching { position: watcher.position().revision() });
            }
            Some(())
        }),
    );
}

/// Repeats `step` until the workload ends. Each run of `step` stops at its first error.
pub(super) async fn repeat(world: &World, pause_ms_max: u64, step: impl AsyncFn() -> Option<()>) {
    while !world.has_workload_ended.get() {
        sleep(Duration::from_millis(random_below(pause_ms_max))).await;
        step().await;
    }
}

/// Requests the lock, sometimes twice, and cancels the first request whether or not it was granted.
async fn abandon_wait(store: &RaftStore) -> Option<ClientOp> {
    let session = store.write(&Op::open_session(None, 1000)).await.ok()?.revision;
    let acquire = acquire(LOCK, session, 1);
    let Reply::Lock { token, .. } = store.write(&acquire).await.ok()?.reply else {
        return None;
    };
    if with_probability(30) {
        store.write(&acquire).await.ok()?;
    }
    sleep(Duration::from_millis(random_below(300))).await;
    let was_granted = store.unchecked_view().ok()?.holds_lock(LOCK, token) == Some(true);
    let cancel = Op::CancelWait { lock: LOCK.into(), session, revision: token };
    let cancelled = matches!(store.write(&cancel).await.ok()?.reply, Reply::Deleted { .. });
    let view = store.linearizable_view().await.ok()?;
    view.session(session)?;
    store.write(&Op::end_session(session)).await.ok()?;
    Some(ClientOp::AbandonedWait {
        token,
        was_granted,
        cancelled,
        granted: view.holds_lock(LOCK, token),
    })
}

/// Replaces, revokes or uses the token that the clients of all nodes share.
async fn share_token(node: &str, store: &RaftStore, world: &World) -> Option<ClientOp> {
    let id = world.token_id.borrow().clone();
    match random_below(4) {
        0 => {
            let id = format!("{node}@{}", now().as_nanos());
            store.write(&create_token(&id, 0)).await.ok()?;
            world.token_id.replace(id);
            None
        }
        1 => {
            let revision =
                store.write(&Op::RevokeToken { name_or_id: id.clone() }).await.ok()?.revision;
            Some(ClientOp::Revoked { id, revision })
        }
        _ => match store.write_with_context(&principal_context(&id), &put("secured", b"")).await {
            Ok(written) => Some(ClientOp::UsedToken { id, revision: written.revision }),
            Err(WriteError::Rejected(_)) => Some(ClientOp::RefusedToken { id }),
            Err(_) => None,
        },
    }
}
