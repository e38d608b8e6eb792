//! Acquiring a lock, waiting for it, and cancelling the wait.
//!
//! The state machine grants locks and cancels waits; this module only reports its decisions. The
//! node watches the queue entry in its own state, and confirms a change with a linearizable read.
//! It reports a wait as cancelled only after the cancellation was applied.

use std::time::Duration;

use bytes::Bytes;
use hearthdb_raft::{RaftStore, WriteError};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::streams::Listener;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::locks::lock_entry_key;
use hearthdb_state::types::write_outcome::CommittedWrite;
use hearthdb_state::watch::watcher::WatchOutcome;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::extract::session;
use crate::extract::write::WriteOptions;

/// A cancellation that failed is retried in the background for this long.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);
const CANCEL_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A request is considered abandoned if the node first processes it this long after its wait would
/// have expired.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// A validated request for a lock.
pub(super) struct AcquireRequest {
    pub(super) lock: String,
    pub(super) session: u64,
    pub(super) permits: u32,
    pub(super) value: Bytes,
    /// Zero if the request does not wait.
    pub(super) wait: Duration,
    /// Whether the queue entry outlives the request.
    pub(super) keep_queue_entry: bool,
}

/// A queue entry as of `revision`.
#[derive(Clone, Copy)]
pub(super) struct QueueTicket {
    pub(super) token: u64,
    pub(super) revision: u64,
}

/// The ticket of a granted lock, or the error response.
type AcquireResult = Result<QueueTicket, Problem>;

/// Acquires a lock, waiting for up to `request.wait`.
pub(super) async fn acquire(
    caller: Caller,
    options: WriteOptions,
    request: AcquireRequest,
) -> AcquireResult {
    let waiter = Waiter { deadline: Instant::now() + request.wait, caller, request };
    if waiter.request.wait.is_zero() {
        return match waiter.enqueue(options).await? {
            (ticket, true) => Ok(ticket),
            (_, false) => Err(Problem::new(
                Code::LockTaken,
                "lock: held by another session; this session's earlier queue entry is kept",
            )),
        };
    }
    // The client may already have retried the request on another node, which reported its wait as
    // cancelled.
    if options.sent_at.elapsed() > waiter.request.wait + ABANDONED_AFTER {
        return Err(Problem::new(
            Code::NoLeader,
            "this node was paused for longer than the requested wait. Retry the request",
        ));
    }
    let permit =
        waiter.caller.node.streams.acquire_on(Listener::Api, waiter.caller.principal_name())?;
    let (respond, response) = oneshot::channel();
    // A disconnect drops the handler, even while its write is in flight. The task survives to
    // cancel the wait.
    tokio::spawn(async move {
        waiter.run(options, respond).await;
        drop(permit);
    });
    response.await.unwrap_or_else(|_| Err(wait_interrupted("this node is stopping")))
}

struct Waiter {
    caller: Caller,
    request: AcquireRequest,
    deadline: Instant,
}

impl Waiter {
    /// Waits and responds. Sending fails only if the client has disconnected.
    async fn run(&self, options: WriteOptions, mut respond: oneshot::Sender<AcquireResult>) {
        // Retries under an idempotency key share this wait, so a broken connection must not cancel
        // it.
        let has_idempotency_key = options.idempotency_key.is_some();
        let enqueued = async { Ok((self.caller.store().await?, self.enqueue(options).await?)) };
        let (store, ticket) = match enqueued.await {
            Ok((store, (ticket, false))) => (store, ticket),
            result => return drop(respond.send(result.map(|(_, (ticket, _))| ticket))),
        };
        let unauthorized = tokio::select! {
            result = self.wait_for_decision(store, ticket) => return drop(respond.send(result)),
            problem = self.caller.authorization.revoked(&self.caller.node) => Some(problem),
            () = sleep_until(self.deadline) => None,
            () = respond.closed(), if !has_idempotency_key => None,
        };
        if self.request.keep_queue_entry && unauthorized.is_none() {
            return drop(respond.send(Err(self.timeout_problem("the queue entry is kept"))));
        }

        let mut cancelled = self.cancel(store, ticket).await;
        drop(respond.send(match &cancelled {
            Ok(CommittedWrite {
                reply: Reply::Lock { token, granted: true }, revision, ..
            }) => Ok(QueueTicket { token: *token, revision: *revision }),
            Ok(CommittedWrite { reply: Reply::Lock { .. }, .. }) => {
                Err(wait_interrupted("a later request of the session has taken over the wait"))
            }
            Ok(_) => {
                // A retry with the same idempotency key would get `lock_lost`.
                let timeout = self.timeout_problem("the wait was cancelled");
                Err(unauthorized.unwrap_or(timeout.with_retryable(!has_idempotency_key)))
            }
            Err(error) => Err(wait_interrupted(&format!("failed to cancel the wait: {error}"))),
        }));
        let deadline = Instant::now() + CANCEL_TIMEOUT;
        while let Err(error) = cancelled {
            if Instant::now() >= deadline {
                tracing::warn!(%error, "failed to cancel a lock wait; the queue entry is removed when its session \
                    closes or expires");
                return;
            }
            sleep(CANCEL_RETRY_PAUSE).await;
            cancelled = self.cancel(store, ticket).await;
        }
    }

    /// Joins the queue, and returns the entry and whether it is granted.
    async fn enqueue(&self, mut options: WriteOptions) -> Result<(QueueTicket, bool), Problem> {
        let AcquireRequest { ref lock, session, permits, ref value, wait, .. } = self.request;
        let op = Op::AcquireLock {
            lock: lock.clone(),
            session,
            permits,
            value: value.clone(),
            wait: !wait.is_zero(),
        };
        let (CommittedWrite { reply, revision, replayed }, _) =
            options.write(&self.caller, &op).await?;
        match reply {
            // The lock may have been released since the cached reply.
            Reply::Lock { token, .. } if replayed => {
                let view = self.caller.linearizable_view().await?;
                let detail = "Idempotency-Key: this request's wait was cancelled, or its lock \
                    released. Use a new key to request the lock again";
                let granted = view
                    .holds_lock(lock, token)
                    .ok_or_else(|| Problem::new(Code::LockLost, detail))?;
                Ok((QueueTicket { token, revision }, granted))
            }
            Reply::Lock { token, granted } => Ok((QueueTicket { token, revision }, granted)),
            Reply::SessionFailed(rejection) => {
                let problem = session::rejection_problem(session, rejection);
                // A retry with the same idempotency key would get the cached rejection.
                let retryable = problem.is_retryable() && options.idempotency_key.is_none();
                Err(problem.with_retryable(retryable))
            }
            _ => Err(Problem::unexpected_response()),
        }
    }

    /// Waits until the entry is granted or removed, or until this node can no longer observe it.
    async fn wait_for_decision(
        &self,
        store: &RaftStore,
        QueueTicket { token, .. }: QueueTicket,
    ) -> AcquireResult {
        let AcquireRequest { ref lock, session, .. } = self.request;
        loop {
            let watcher = store.watch(KeyRange::single(lock_entry_key(lock, token)), None).await;
            let mut watcher = watcher.map_err(|error| wait_interrupted(&error.to_string()))?;
            if !store.unchecked_view().is_ok_and(|view| view.holds_lock(lock, token) == Some(false))
            {
                // The local state may be stale. Waiters are bounded as streams, not by the read
                // budget.
                let view = store
                    .linearizable_view()
                    .await
                    .map_err(|error| wait_interrupted(&error.to_string()))?;
                match view.holds_lock(lock, token) {
                    Some(true) => {
                        return Ok(QueueTicket { token, revision: view.revision() });
                    }
                    Some(false) => {}
                    None => {
                        self.caller.check()?;
                        return Err(view
                            .session(session)
                            .map_or_else(|| session::not_found(session), |_| lock_lost(session)));
                    }
                }
            }
            match watcher.changed().await {
                WatchOutcome::Events | WatchOutcome::Overflow => {}
                WatchOutcome::Stopped => {
                    return Err(wait_interrupted("this node is stopping or quarantined"));
                }
                WatchOutcome::Stale => {
                    return Err(wait_interrupted("this node cannot confirm that it is up to date"));
                }
            }
        }
    }

    /// Cancels the wait. It needs neither credentials nor admission, so it works after a revocation
    /// and under load.
    async fn cancel(
        &self,
        store: &RaftStore,
        ticket: QueueTicket,
    ) -> Result<CommittedWrite, WriteError> {
        let (lock, session) = (self.request.lock.clone(), self.request.session);
        store.write(&Op::CancelWait { lock, session, revision: ticket.revision }).await
    }

    fn timeout_problem(&self, consequence: &str) -> Problem {
        Problem::new(
            Code::LockTaken,
            format!(
                "lock: still held by another session after {:?}; {consequence}",
                self.request.wait
            ),
        )
    }
}

fn wait_interrupted(reason: &str) -> Problem {
    let detail = format!(
        "{reason}. The session may still acquire the lock: retry the request on any node, or \
         release the lock"
    );
    Problem::new(Code::WaitInterrupted, detail)
}

/// Returns the error for a session without a queue entry.
pub(super) fn lock_lost(session: u64) -> Problem {
    Problem::new(
        Code::LockLost,
        format!("session: {session} is neither holding nor waiting for the lock"),
    )
}
