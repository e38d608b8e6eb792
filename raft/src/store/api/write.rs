//! Writes and their retries.
//!
//! A write reaches the leader at most once. It is proposed locally if this node is the leader, and
//! forwarded over the peer connection otherwise. A write that was definitely not proposed is
//! retried against the current leader until the caller's deadline. A write that may have been
//! proposed is never retried unless it has an idempotency key.

use std::sync::atomic::Ordering;
use std::time::Duration;

use hearthdb_io::codec::CodecError;
use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::{Rejection, Reply};
use hearthdb_state::types::write_outcome::{CommittedWrite, ProposeError, ProposeResult};
use tokio::time::Instant;

use crate::store::RaftStore;
use crate::store::errors::WriteError;

/// The retry policy for a command whose outcome is unknown.
pub(super) enum Delivery {
    AtMostOnce,
    Idempotent,
}

/// The result of sending a command to the leader once.
enum Attempt {
    Applied(CommittedWrite),
    /// The command had no effect, and a retry would be refused too.
    Refused(WriteError),
    /// The command did not reach a leader, so a retry is safe.
    NotProposed,
    /// The command may have been applied. Contains the reason why that is unknown.
    OutcomeUnknown(String),
}

impl From<ProposeResult> for Attempt {
    fn from(result: ProposeResult) -> Self {
        let error = match result {
            Ok(CommittedWrite { reply: Reply::Rejected(rejection), .. }) => {
                WriteError::Rejected(rejection)
            }
            Ok(written) => return Self::Applied(written),
            Err(ProposeError::NotLeader(_)) => return Self::NotProposed,
            Err(ProposeError::OutcomeUnknown(reason)) => return Self::OutcomeUnknown(reason),
            Err(ProposeError::Invalid { field, reason }) => {
                WriteError::Invalid(format!("{field}: {reason}"))
            }
            Err(ProposeError::Unreadable(reason)) => WriteError::Unreadable(reason),
            Err(ProposeError::Overloaded) => WriteError::Overloaded,
            Err(ProposeError::StorageFull { data_bytes_max }) => {
                WriteError::Rejected(Rejection::QuotaExceeded(data_bytes_max))
            }
            Err(ProposeError::MemoryFull { memory_bytes_max }) => {
                WriteError::MemoryFull { memory_bytes_max }
            }
            Err(ProposeError::LowDiskSpace { free_bytes, free_min }) => {
                WriteError::LowDiskSpace { free_bytes, disk_free_min: free_min }
            }
            Err(ProposeError::IdempotencyTableFull { cached_responses, expires_in_ms }) => {
                let retry_after = Duration::from_millis(expires_in_ms);
                WriteError::IdempotencyTableFull { cached_responses, retry_after }
            }
        };
        Self::Refused(error)
    }
}

impl RaftStore {
    /// Performs a write through the current leader.
    ///
    /// # Errors
    /// Every [`WriteError`] except [`WriteError::OutcomeUnknown`] means that the write was not
    /// applied.
    pub async fn write(&self, op: &Op) -> Result<CommittedWrite, WriteError> {
        self.write_with_context(&WriteContext::default(), op).await
    }

    /// Performs a write with a [`WriteContext`], which may carry a principal and fences.
    ///
    /// # Errors
    /// The errors of [`RaftStore::write`].
    pub async fn write_with_context(
        &self,
        context: &WriteContext,
        op: &Op,
    ) -> Result<CommittedWrite, WriteError> {
        self.submit(
            || Command::encode_with_context(context, op),
            Delivery::AtMostOnce,
            self.options.request_timeout,
        )
        .await
    }

    /// Fails every later write with [`WriteError::NoLeader`]. A node that is killed within a process
    /// needs this, because its tasks do not all end at the same instant.
    pub fn stop_writes(&self) {
        self.has_stopped_writes.store(true, Ordering::Relaxed);
    }

    /// Returns the number of commands applied since startup that were not [`WriteContext::bulk`].
    pub fn non_bulk_write_count(&self) -> u64 {
        self.state.ordinary_writes()
    }

    /// Sends a command to the leader, with retries. The command is encoded again for each attempt,
    /// because the leader stamps it in place and a shared buffer would have to be copied.
    pub(super) async fn submit(
        &self,
        encode: impl Fn() -> Result<Command, CodecError>,
        delivery: Delivery,
        timeout: Duration,
    ) -> Result<CommittedWrite, WriteError> {
        let started = Instant::now();
        let deadline = started + timeout;
        // Set once an attempt may have been applied. A later rejection does not make the outcome
        // known again.
        let mut unknown_outcome_reason = None;
        let shift_ms = self.clock_shift().as_ms();
        let error = loop {
            if self.has_stopped_writes.load(Ordering::Relaxed) {
                break WriteError::NoLeader { waited: started.elapsed() };
            }
            let command = encode().map_err(|error| WriteError::Invalid(error.to_string()))?;
            let attempt = match delivery {
                _ if !self.is_application_checked.load(Ordering::Relaxed) => Attempt::NotProposed,
                Delivery::AtMostOnce => self.router.try_write(command, deadline).await.into(),
                // Boxed, so that it does not enlarge the future of every write.
                Delivery::Idempotent => {
                    Box::pin(self.router.try_idempotent_write(command, deadline)).await.into()
                }
            };
            match attempt {
                Attempt::Applied(CommittedWrite { reply: Reply::IndexViolated(cause), .. }) => {
                    return Err(WriteError::Index(*cause));
                }
                Attempt::Applied(written) => return Ok(written),
                Attempt::Refused(error) => break error,
                Attempt::NotProposed => {}
                Attempt::OutcomeUnknown(reason) => match delivery {
                    Delivery::AtMostOnce => return Err(WriteError::OutcomeUnknown { reason }),
                    Delivery::Idempotent => unknown_outcome_reason = Some(reason),
                },
            }
            let waited = tokio::time::timeout_at(deadline, self.router.wait_before_retry()).await;
            if let Some(reason) = self.membership.removal_reason() {
                break WriteError::Removed(reason);
            }
            // If a test has skipped that much time, the first response may no longer be cached.
            let skipped = Duration::from_millis(self.clock_shift().as_ms() - shift_ms);
            if waited.is_err() || unknown_outcome_reason.is_some() && skipped > timeout {
                break WriteError::NoLeader { waited: started.elapsed() };
            }
        };
        Err(unknown_outcome_reason.map_or(error, |reason| WriteError::OutcomeUnknown { reason }))
    }
}
