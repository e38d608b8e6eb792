//! Imports the source's changes until the cut-over.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::{FutureExt, StreamExt, stream};
use hearthdb_etcd_api::proto::{
    EventType, WatchCommand, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use hearthdb_etcd_api::{Client, Status, Streaming};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};

use super::connection::{Connection, RETRY_PAUSE, RETRY_TIMEOUT, ZERO_KEY, compacted};
use super::copy::{Batch, Migration};
use crate::support::failure::Failure;

/// Interval between reads of the source's revision.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between synchronizations of leases and users, and between reports of the lag to a log.
const LEASE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the source may be ahead without delivering a change.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Maximum number of watch responses that are combined into one batch.
const RESPONSES_MAX: usize = 1000;

/// The position in the source's history.
struct Position {
    /// All changes up to this revision have been received.
    complete: i64,
    /// The revision of the newest change received. Above `complete` in a fragmented response.
    newest: i64,
}

/// A watch of all keys.
struct Watch {
    requests: mpsc::Sender<()>,
    responses: Streaming<WatchResponse>,
}

/// Imports the changes after `revision` until `cut_over` is set and the target has caught up.
/// Returns the revision of the source that the target's keys then correspond to.
pub(super) async fn follow(
    migration: &Migration<'_, '_, '_>,
    revision: i64,
    cut_over: &Cell<bool>,
) -> Result<i64, Failure> {
    migration.progress.start("following", None);
    let mut follower = Follower::start(migration, revision).await?;
    while !cut_over.get() {
        if follower.receive_or_poll().await? == Step::Polled {
            follower.synchronize_if_due().await?;
        } else if !cut_over.get() && !migration.policy.pause().is_zero() {
            sleep(migration.policy.pause()).await;
        }
    }
    // Revoking a lease deletes its keys ahead of their events. The last revision must include those
    // events, so it is read after the last synchronization.
    migration.leases.synchronize_all().await?;
    let last_revision = migration.source.revision().await?;
    follower.check_lag().await?;
    while follower.position.complete < follower.position.newest.max(last_revision) {
        follower.receive_or_poll().await?;
    }
    Ok(follower.position.complete)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The watch has delivered changes, or has failed.
    Received,
    /// The source's revision was read.
    Polled,
}

/// A watch of the source that is reopened after a failure, and fails if it stalls.
struct Follower<'a, 'b, 'c, 'd> {
    migration: &'a Migration<'b, 'c, 'd>,
    /// Separate, because unread events would use up the flow-control window of other requests.
    connection: Connection,
    watch: Watch,
    position: Position,
    poll: Interval,
    previous_step: Step,
    /// The first failure of the watch, and the first sign of a stall, since it last advanced.
    failing_since: Option<Instant>,
    stalled_since: Option<Instant>,
    synchronized_at: Instant,
    /// The current lag, and the last one that was logged.
    status: String,
    logged_status: String,
}

impl<'a, 'b, 'c, 'd> Follower<'a, 'b, 'c, 'd> {
    async fn start(migration: &'a Migration<'b, 'c, 'd>, revision: i64) -> Result<Self, Failure> {
        let connection = migration.source.separate();
        let watch = Watch::open(&connection, revision).await?;
        let mut poll = interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            migration,
            connection,
            watch,
            position: Position { complete: revision, newest: revision },
            poll,
            previous_step: Step::Received,
            failing_since: None,
            stalled_since: None,
            synchronized_at: Instant::now(),
            status: String::new(),
            logged_status: String::new(),
        })
    }

    async fn receive_or_poll(&mut self) -> Result<Step, Failure> {
        self.previous_step = tokio::select! {
            received = self.watch.next() => self.import(received).await.map(|()| Step::Received)?,
            _ = self.poll.tick() => self.check_lag().await.map(|()| Step::Polled)?,
        };
        Ok(self.previous_step)
    }

    async fn import(&mut self, received: Result<WatchResponse, Status>) -> Result<(), Failure> {
        let before = self.position.complete;
        let result =
            import_ready(self.migration, &mut self.watch, &mut self.position, received).await?;
        if self.position.complete > before {
            self.failing_since = None;
            self.stalled_since = None;
        }
        let Err(status) = result else { return Ok(()) };
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if !self.connection.is_transient(&status) || failing_for >= RETRY_TIMEOUT {
            return Err(self.connection.error("watch", status).into());
        }
        self.migration.progress.note(&format!("reconnecting to the source: {}", status.message()));
        sleep(RETRY_PAUSE).await;
        self.watch = Watch::open(&self.connection, self.position.complete).await?;
        Ok(())
    }

    async fn check_lag(&mut self) -> Result<(), Failure> {
        let complete = self.position.complete;
        let current = self.migration.source.revision().await?;
        let lag = current - complete;
        let is_waiting = lag > 0 && self.previous_step == Step::Polled;
        let is_stalled =
            is_waiting && self.stalled_since.get_or_insert_with(Instant::now).elapsed() > STALL_MAX;
        if lag < 0 || is_stalled {
            return Err(Failure::Failed(format!(
                "the source is at revision {current}, but has stopped delivering changes after \
                 revision {complete}. Check that it is healthy, and was not restored or replaced"
            )));
        }
        self.status = format!("at revision {complete}, {lag} behind the source");
        self.migration.progress.bar.set_message(format!("following: {}", self.status));
        if lag == 0 {
            self.failing_since = None;
        } else if is_waiting {
            // If the source is a Hearth cluster, some revisions have no events. If the queue is
            // full, a request is already pending; if it is closed, the next response is an error.
            let _ = self.watch.requests.try_send(());
        }
        Ok(())
    }

    /// Copies the leases and users, which the watch does not show, and reports the lag to a log.
    async fn synchronize_if_due(&mut self) -> Result<(), Failure> {
        if self.synchronized_at.elapsed() < LEASE_INTERVAL {
            return Ok(());
        }
        let progress = self.migration.progress;
        self.migration.policy.synchronize(progress).await?;
        self.migration.leases.synchronize().await?;
        self.synchronized_at = Instant::now();
        if progress.bar.is_hidden() && self.status != self.logged_status {
            progress.note(&self.status);
            self.logged_status.clone_from(&self.status);
        }
        Ok(())
    }
}

/// Imports `first` and the responses that have arrived since, in as few requests as possible. The
/// inner error is the reason why the watch ended.
async fn import_ready(
    migration: &Migration<'_, '_, '_>,
    watch: &mut Watch,
    position: &mut Position,
    first: Result<WatchResponse, Status>,
) -> Result<Result<(), Status>, Failure> {
    let ready = std::iter::from_fn(|| watch.next().now_or_never());
    let (mut batch, mut result) = (Batch::default(), Ok(()));
    for received in std::iter::once(first).chain(ready).take(RESPONSES_MAX) {
        let response = match received {
            Ok(response) if response.compact_revision > 0 => {
                return Err(compacted(position.complete + 1));
            }
            Ok(response) => response,
            Err(status) => {
                result = Err(status);
                break;
            }
        };
        position.advance(&response);
        for event in response.events {
            let Some(entry) = event.kv else {
                let status = Status::data_loss("an event has no key");
                return Err(migration.source.error("watch", status).into());
            };
            let is_put = event.kind == i32::from(EventType::Put);
            let key = entry.key.clone();
            migration.add(&mut batch, key, is_put.then_some(entry)).await?;
        }
    }
    migration.flush(&mut batch).await?;
    Ok(result)
}

impl Position {
    fn advance(&mut self, response: &WatchResponse) {
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        let complete = match (last, &response.header) {
            // The header of a response with events can be ahead of them.
            (Some(last), _) => {
                self.newest = self.newest.max(last.mod_revision);
                last.mod_revision - i64::from(response.fragment)
            }
            (None, Some(header)) => header.revision,
            (None, None) => return,
        };
        self.complete = self.complete.max(complete);
    }
}

impl Watch {
    /// Starts a watch of the changes after `revision`.
    async fn open(connection: &Connection, revision: i64) -> Result<Self, Failure> {
        let open = async |client: &Client| {
            let create = WatchCommand::Create(WatchCreateRequest {
                key: ZERO_KEY,
                range_end: ZERO_KEY,
                start_revision: revision + 1,
                // Without fragments, a response can hold the values of 1,000 revisions.
                fragment: true,
                ..WatchCreateRequest::default()
            });
            let (requests, mut receiver) = mpsc::channel(1);
            let progress = stream::poll_fn(move |context| receiver.poll_recv(context))
                .map(|()| WatchCommand::Progress(WatchProgressRequest {}));
            let commands = stream::iter([create]).chain(progress);
            let commands = commands.map(|command| WatchRequest { request: Some(command) });
            let responses = client.watch(commands).await?;
            let mut watch = Self { requests, responses };
            // The first response confirms the watch. Its header is not a progress notification.
            watch.next().await?;
            Ok(watch)
        };
        Ok(connection.call("watch", open).await?)
    }

    /// Returns the next response. Every end of the watch other than a compaction is an error.
    /// Cancel safe.
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        match self.responses.message().await? {
            // etcd reports an expired token in this way, so a new connection can help.
            Some(response) if response.canceled && response.compact_revision == 0 => {
                let reason = response.cancel_reason;
                Err(Status::unavailable(format!("watch cancelled: {reason}")))
            }
            Some(response) => Ok(response),
            None => Err(Status::unavailable("the watch stream ended")),
        }
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_etcd_api::proto::{Event, KeyValue, ResponseHeader, WatchResponse};

    use super::Position;

    #[test]
    fn revision_is_complete_only_after_its_last_fragment() {
        let mut position = Position { complete: 3, newest: 3 };
        for (event_revision, fragment, expected) in [
            (Some(4), false, (4, 4)),
            (Some(7), true, (6, 7)),
            (Some(7), false, (7, 7)),
            (None, false, (20, 7)),
        ] {
            let event = event_revision.map(|mod_revision| Event {
                kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
                ..Event::default()
            });
            position.advance(&WatchResponse {
                header: Some(ResponseHeader { revision: 20, ..ResponseHeader::default() }),
                events: event.into_iter().collect(),
                fragment,
                ..WatchResponse::default()
            });
            assert_eq!((position.complete, position.newest), expected);
        }
    }
}
