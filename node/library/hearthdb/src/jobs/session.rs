//! The session in which a node holds the locks of one singleton or queue.
//!
//! The state machine keeps clients away from such a session and its locks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use hearthdb_raft::RaftStore;
use hearthdb_server::request::caller::Caller;
use hearthdb_state::command::context::{Fence, WriteContext};
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::types::write_outcome::CommittedWrite;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::jobs::{JobHost, RETRY_DELAY};

const TTL_MS: u64 = 5000;
/// Time after the start of a renewal for which a job may run. The rest of the TTL is a margin. Safety does
/// not depend on it, because a paused process cannot stop its job.
pub(super) const LEASE: Duration = Duration::from_millis(TTL_MS - 500);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to spend on closing a session, which otherwise expires.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A session that is renewed until it is dropped.
pub(super) struct Session {
    pub(super) id: u64,
    caller: Caller,
    raft: Arc<RaftStore>,
    /// The reason why the session may have ended.
    loss: watch::Receiver<Option<String>>,
    _renewals: JoinSet<()>,
}

impl Session {
    pub(super) async fn open(JobHost { node, raft, .. }: &JobHost) -> anyhow::Result<Self> {
        let caller = Caller::new(Arc::clone(node), node.application.clone());
        let opened_at = Instant::now();
        let open = Op::OpenSession { id: None, ttl_ms: TTL_MS, metadata: node.name.clone().into() };
        let id = write(&caller, open).await?.revision;
        let (lose, loss) = watch::channel(None);
        let renewal = keep_alive(Arc::clone(raft), id, opened_at);
        let mut renewals = JoinSet::new();
        renewals.spawn(async move { _ = lose.send_replace(Some(renewal.await.to_string())) });
        Ok(Self { id, caller, raft: Arc::clone(raft), loss, _renewals: renewals })
    }

    /// Waits until the session may have ended, and returns the reason.
    pub(super) async fn lost(&self) -> anyhow::Error {
        let mut loss = self.loss.clone();
        let reason = loss.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        anyhow!(reason.unwrap_or_default())
    }

    /// Takes `lock` if no other job has it. This node's view then includes all that earlier holders wrote.
    pub(super) async fn try_lock(&self, lock: &str, value: &str) -> anyhow::Result<Option<Fence>> {
        let session = self.id;
        let value = value.to_owned().into();
        let op = Op::AcquireLock { lock: lock.to_owned(), session, permits: 1, value, wait: true };
        let written = write(&self.caller, op).await?;
        let Reply::Lock { token, granted } = written.reply else {
            bail!("cannot take the lock: {:?}", written.reply);
        };
        if !granted {
            // The next holder is chosen when the lock is free, and not by its queue.
            write(&self.caller, Op::ReleaseLock { lock: lock.to_owned(), session }).await?;
        }
        self.raft.wait_for_revision(written.revision).await?;
        Ok(granted.then(|| Fence { lock: lock.to_owned(), token }))
    }

    /// Releases `lock` if this session has it, and retries until that is done.
    pub(super) async fn unlock(&self, lock: &str) {
        let release = || Op::ReleaseLock { lock: lock.to_owned(), session: self.id };
        while let Err(error) = write(&self.caller, release()).await {
            tracing::warn!(lock, "cannot release the lock; retrying: {error:#}");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Releases all of its locks.
    pub(super) async fn close(self) {
        drop(timeout(CLOSE_TIMEOUT, write(&self.caller, Op::end_session(self.id))).await);
    }
}

/// Renews a session that was `renewed_at`, and returns the reason once it may have ended.
async fn keep_alive(raft: Arc<RaftStore>, session: u64, mut renewed_at: Instant) -> anyhow::Error {
    loop {
        let renew = async {
            sleep(RENEWAL_INTERVAL).await;
            let sent_at = Instant::now();
            ensure!(raft.renew_session(session).await?, "its session has ended");
            Ok(sent_at)
        };
        match timeout_at(renewed_at + LEASE, renew).await {
            Ok(Ok(sent_at)) => renewed_at = sent_at,
            Ok(Err(error)) => return error,
            Err(_) => return anyhow!("no leader renewed its session within {LEASE:?}"),
        }
    }
}

/// Writes without admission control, so that an overloaded node still takes its turn.
async fn write(caller: &Caller, op: Op) -> anyhow::Result<CommittedWrite> {
    let written = caller.write_admitted(&op, &WriteContext::default(), None).await;
    written.map_err(|problem| anyhow!(problem.into_parts().1))
}
