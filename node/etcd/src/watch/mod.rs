//! The Watch service: any number of watches on one stream.
//!
//! **Design.** Each watch is a [`Watcher`](hearthdb_state::watch::watcher::Watcher), which reads the store's history
//! at the client's pace, so a stream has no queue of events. The requests, the progress timer and
//! the watches take turns in the order in which they were woken ([`ready_queue`]). A turn produces
//! at most one message with events, and an idle watch costs nothing.
//!
//! **Progress.** A progress response tells the client that it has received all events up to a
//! revision, and no later one. Each round waits until every watch has reached the revision that
//! the store had when the round began. If some watches have passed that revision by then, the round
//! moves on to the latest revision sent, and holds later events back until it ends. A watch that is
//! far behind therefore does not delay the others, and constant writes do not starve the round.
//!
//! **Invariants.**
//! - The events of a revision share a message, or consecutive fragments with no other message
//!   between them. etcd's client would discard interrupted fragments.
//! - A client that resumes after the header revision of an event or progress message misses
//!   nothing.

mod events;
mod ready_queue;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use hearthdb_etcd_api::proto::{WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse};
use hearthdb_raft::WatchError;
use hearthdb_server::request::streams::StreamPermit;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::policy::Action;
use hearthdb_state::watch::watcher::WatchOutcome;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::Code;

use crate::call::Call;
use crate::convert::key_range;
use crate::error::{Error, EtcdError};
use crate::leader::LeaderContact;
use crate::watch::events::{Delivery, Watch};
use crate::watch::ready_queue::{Input, ReadyQueue, Signal};

/// The watch ID of a response that is about no single watch.
const NO_WATCH_ID: i64 = -1;

// The reasons for refusing a watch that etcd defines. Clients recognize them by their text.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const PERMISSION_DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

type Requests = BoxStream<'static, Result<WatchRequest, Error>>;

/// Serves a watch stream. The watches outlive the end of `requests`.
pub(super) async fn watch(
    call: Arc<Call>,
    requests: Requests,
) -> Result<BoxStream<'static, Result<WatchResponse, Error>>, Error> {
    let permit = call.node.streams.acquire(call.principal_name())?;
    let ready = ReadyQueue::new();
    let state = Box::new(WatchStream {
        access_changes: (
            call.authorization.changes(&call.node).boxed(),
            ready.add(Input::AccessChanges),
        ),
        call,
        requests: Some((requests, ready.add(Input::Requests))),
        timer: None,
        ready,
        watches: BTreeMap::new(),
        permits: vec![permit],
        next_id: 0,
        responses: VecDeque::new(),
        fragmented_id: None,
        sent_revision: 0,
        progress_requests: 0,
        is_notification_due: false,
        round: None,
    });
    let responses = stream::try_unfold(state, |mut state| async move {
        let response = state.next_response().await?;
        Ok::<_, Error>(Some((response, state)))
    });
    Ok(responses.boxed())
}

/// The state of one stream.
struct WatchStream {
    call: Arc<Call>,
    /// `None` once the client has sent its last request.
    requests: Option<(Requests, Arc<Signal>)>,
    /// `None` until a watch asks for progress notifications.
    timer: Option<(Interval, Arc<Signal>)>,
    access_changes: (BoxStream<'static, ()>, Arc<Signal>),
    ready: ReadyQueue,
    watches: BTreeMap<i64, Watch>,
    /// One permit for each watch, and at least one.
    permits: Vec<StreamPermit>,
    /// The lowest ID that may be assigned to the next watch.
    next_id: i64,
    /// The responses of the last turn. They are sent before the next one.
    responses: VecDeque<WatchResponse>,
    /// The watch whose last message was a fragment.
    fragmented_id: Option<i64>,
    /// The highest revision of any event sent.
    sent_revision: u64,
    /// Number of progress requests that await a response. Each gets its own round.
    progress_requests: u64,
    is_notification_due: bool,
    round: Option<ProgressRound>,
}

/// A wait for all watches to reach a revision.
struct ProgressRound {
    revision: u64,
    /// The watches with a lower ID have reached `revision`.
    next_id: i64,
    /// Whether events after `revision` are held back.
    holds_events: bool,
    /// Whether the round began after a progress request, and may therefore answer it.
    is_requested: bool,
}

impl WatchStream {
    async fn next_response(&mut self) -> Result<WatchResponse, Error> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            self.responses.shrink_to_fit();
            if let Some(id) = self.fragmented_id.take() {
                self.send_events(id).await?;
            } else if !self.advance_progress().await? {
                self.take_turn().await?;
            }
        }
    }

    /// Waits until an input is woken, and polls it.
    async fn take_turn(&mut self) -> Result<(), Error> {
        match self.ready.next().await {
            Input::Requests => {
                let Some((requests, signal)) = &mut self.requests else {
                    return Ok(());
                };
                signal.reset();
                match signal.poll(|cx| requests.poll_next_unpin(cx)) {
                    // Boxed, so that requests do not enlarge the future of every message.
                    Poll::Ready(Some(request)) => Box::pin(self.handle(request?)).await?,
                    Poll::Ready(None) => self.requests = None,
                    Poll::Pending => {}
                }
            }
            Input::ProgressTimer => {
                if let Some((timer, signal)) = &mut self.timer {
                    signal.reset();
                    self.is_notification_due |= signal.poll(|cx| timer.poll_tick(cx)).is_ready();
                }
            }
            Input::AccessChanges => {
                let (changes, signal) = &mut self.access_changes;
                signal.reset();
                if signal.poll(|cx| changes.poll_next_unpin(cx)).is_ready() {
                    for id in Vec::from_iter(self.watches.keys().copied()) {
                        self.cancel_if_denied(id)?;
                    }
                }
            }
            Input::Watch(id) => {
                if let Some(watch) = self.watches.get(&id) {
                    watch.signal.reset();
                }
                self.send_events(id).await?;
            }
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Error> {
        match request.request {
            Some(WatchCommand::Create(request)) => {
                self.create(&request).await.map_err(resumable)?;
            }
            Some(WatchCommand::Cancel(request)) => {
                let revision = self.call.store().await?.revision();
                // etcd does not respond if the watch is unknown.
                if self.remove(request.watch_id) {
                    self.respond(request.watch_id, revision).canceled = true;
                }
            }
            Some(WatchCommand::Progress(_)) => self.progress_requests += 1,
            // Like etcd, keep the watches of a newer client that sends an unknown command.
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: &WatchCreateRequest) -> Result<(), Error> {
        let call = Arc::clone(&self.call);
        let store = call.store().await?;
        let range = match self.admit(request) {
            Ok(range) => range,
            Err(reason) => {
                let response = self.respond(NO_WATCH_ID, store.revision());
                (response.created, response.canceled) = (true, true);
                response.cancel_reason = reason;
                return Ok(());
            }
        };
        let after = request.start_revision.cast_unsigned().checked_sub(1);
        // A new watch skips the writes that were acknowledged before it, but can also begin during an
        // outage.
        if after.is_none() {
            tokio::select! {
                _ = call.linearizable_view() => {}
                _ = call.listener.leader.wait_for(|it| it != LeaderContact::Confirmed) => {}
            }
        }
        let view = call.read_view(true, None).await?;
        let (revision, oldest_revision) = (view.revision(), view.oldest_complete_revision());
        drop(view);
        let watcher = store.watch_local(range, after);
        let id = self.assign_id(request.watch_id);
        let mut watcher = match watcher.await {
            Ok(watcher) => watcher,
            Err(WatchError::Read(error)) => return Err(error.into()),
            Err(WatchError::Compacted { oldest, .. }) => {
                self.respond(id, revision).created = true;
                self.cancel_as_compacted(id, oldest);
                return Ok(());
            }
        };
        if !call.requires_leader {
            watcher.outlive_outages();
        }
        let signal = self.ready.add(Input::Watch(id));
        // On etcd, such a watch would not have been compacted, so it gets every previous value.
        let is_resumed_quiet = after.is_some_and(|after| after + 1 < oldest_revision);
        let watch = Watch::new(
            request,
            watcher,
            signal,
            if is_resumed_quiet { 0 } else { oldest_revision },
        );
        let revision = after.map_or(watch.after, |_| revision);
        self.respond(id, revision).created = true;
        self.watches.insert(id, watch);
        // Progress applies to the new watch too, so the round must begin again.
        self.end_round();
        if request.progress_notify && self.timer.is_none() {
            let interval = call.listener.progress_notify_interval;
            let mut timer = tokio::time::interval_at(Instant::now() + interval, interval);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            self.timer = Some((timer, self.ready.add(Input::ProgressTimer)));
        }
        Ok(())
    }

    /// Validates a watch and acquires its permit. Returns its range, or the reason to refuse it.
    fn admit(&mut self, request: &WatchCreateRequest) -> Result<KeyRange, String> {
        let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
        let range = key_range(key, &request.range_end);
        if request.start_revision < 0 {
            return Err(EtcdError::Compacted.message().to_owned());
        }
        if let Err(denial) = self.call.authorize(Action::Read, "key", &range) {
            self.call.record.audit_outcome(&self.call.node, Error::from(denial).completion());
            return Err(PERMISSION_DENIED.to_owned());
        }
        if range.is_empty() && !request.range_end.is_empty() {
            return Err(EMPTY_RANGE.to_owned());
        }
        if request.watch_id == NO_WATCH_ID {
            return Err("watch ID -1 is reserved. Choose another, or 0 for any".to_owned());
        }
        if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            return Err(DUPLICATE_ID.to_owned());
        }
        if !self.watches.is_empty() {
            let permit = self.call.node.streams.acquire(self.call.principal_name());
            self.permits.push(permit.map_err(|problem| problem.into_parts().1)?);
        }
        Ok(range)
    }

    /// Returns `requested`, or the next free ID if it is 0.
    fn assign_id(&mut self, requested: i64) -> i64 {
        if requested != 0 {
            return requested;
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Removes a watch, releases its permit, and returns whether it existed.
    fn remove(&mut self, id: i64) -> bool {
        let existed = self.watches.remove(&id).is_some();
        self.permits.truncate(self.watches.len().max(1));
        existed
    }

    /// Cancels a watch because the events up to `compacted_revision` are gone.
    fn cancel_as_compacted(&mut self, id: i64, compacted_revision: u64) {
        self.remove(id);
        let response = self.respond(id, 0);
        response.canceled = true;
        // etcd reports the first revision whose events it still has.
        response.compact_revision = (compacted_revision + 1).cast_signed();
    }

    /// Cancels a watch if the client may no longer read its keys, and returns whether it did.
    fn cancel_if_denied(&mut self, id: i64) -> Result<bool, Error> {
        let check = |watch: &Watch| self.call.authorize(Action::Read, "key", watch.watcher.range());
        let Some(Err(denial)) = self.watches.get(&id).map(check) else { return Ok(false) };
        // Invalid credentials end the whole stream.
        self.call.check()?;
        self.call.record.audit_outcome(&self.call.node, Error::from(denial).completion());
        drop(self.call.take_reservation());
        self.remove(id);
        let response = self.respond(id, 0);
        (response.canceled, response.cancel_reason) = (true, PERMISSION_DENIED.to_owned());
        Ok(true)
    }

    /// Queues the next message of a watch, if it has one.
    async fn send_events(&mut self, id: i64) -> Result<(), Error> {
        let Some(watch) = self.watches.get_mut(&id) else {
            return Ok(());
        };
        let holding = self.round.as_ref().filter(|round| round.holds_events);
        let revision_max = holding.map_or(u64::MAX, |round| round.revision);
        let delivery = watch.read(&self.call, revision_max).await;
        match delivery.map_err(resumable)? {
            Delivery::Idle | Delivery::Ended(WatchOutcome::Events) => {}
            Delivery::Message(_) if self.cancel_if_denied(id)? => {}
            Delivery::Message(message) => {
                self.sent_revision = self.sent_revision.max(message.revision);
                self.fragmented_id = message.is_fragment.then_some(id);
                let complete_revision = message.revision - u64::from(message.is_fragment);
                let response = self.respond(id, complete_revision);
                response.fragment = message.is_fragment;
                response.events = message.events;
            }
            Delivery::Ended(WatchOutcome::Overflow) => {
                self.call.node.streams.record_overflow();
                let view = self.call.store().await?.unchecked_view()?;
                self.cancel_as_compacted(id, view.compacted_revision());
            }
            Delivery::Ended(WatchOutcome::Stale)
                if self.call.listener.leader.contact() >= LeaderContact::Lost =>
            {
                return Err(EtcdError::NoLeader.into());
            }
            Delivery::Ended(WatchOutcome::Stale | WatchOutcome::Stopped) => {
                let message = "this node is stopping or cannot confirm that it is current. \
                    Resume on another node";
                return Err(Error::new(Code::Unavailable, message));
            }
        }
        Ok(())
    }

    /// Begins or continues a progress round, if one is needed. Returns whether the round's state
    /// changed. Otherwise it waits for a watch that is certain to be woken.
    async fn advance_progress(&mut self) -> Result<bool, Error> {
        let Some(round) = &mut self.round else {
            if self.progress_requests > 0 || self.is_notification_due {
                self.round = Some(ProgressRound {
                    revision: self.call.store().await?.watched_revision(),
                    next_id: i64::MIN,
                    holds_events: false,
                    is_requested: self.progress_requests > 0,
                });
            }
            return Ok(self.round.is_some());
        };
        for (id, watch) in self.watches.range_mut(round.next_id..) {
            if watch.position() < round.revision {
                round.next_id = *id;
                return Ok(false);
            }
        }
        if round.revision < self.sent_revision {
            (round.revision, round.next_id) = (self.sent_revision, i64::MIN);
            round.holds_events = true;
        } else {
            let (revision, is_requested) = (round.revision, round.is_requested);
            self.send_progress(revision, is_requested);
            self.end_round();
        }
        Ok(true)
    }

    /// Queues the progress responses of a round that has reached `revision`.
    ///
    /// A watch that starts in the future gets none, because the client would then resume it from
    /// before its start.
    fn send_progress(&mut self, revision: u64, is_requested: bool) {
        let mut ids = Vec::new();
        if is_requested {
            self.progress_requests -= 1;
            if self.watches.values().all(|watch| watch.after <= revision) {
                ids.push(NO_WATCH_ID);
            }
        }
        if std::mem::take(&mut self.is_notification_due) {
            for (id, watch) in &mut self.watches {
                let is_idle = !std::mem::take(&mut watch.was_active);
                if watch.progress_notify && is_idle && watch.after <= revision {
                    ids.push(*id);
                }
            }
        }
        for id in ids {
            self.respond(id, revision);
        }
    }

    fn end_round(&mut self) {
        if self.round.take().is_some_and(|round| round.holds_events) {
            self.watches.values().for_each(Watch::resume);
        }
    }

    /// Queues a response, and returns it so that the caller can fill it in.
    fn respond(&mut self, watch_id: i64, revision: u64) -> &mut WatchResponse {
        let index = self.responses.len();
        self.responses.push_back(WatchResponse {
            header: self.call.header(revision),
            watch_id,
            ..WatchResponse::default()
        });
        &mut self.responses[index]
    }
}

/// Gives an overload the code `UNAVAILABLE`. After its own code, etcd's clients would abandon all
/// watches of the stream instead of resuming them.
fn resumable(error: Error) -> Error {
    if error.status().code() != Code::ResourceExhausted {
        return error;
    }
    error.with_code(Code::Unavailable)
}
