//! Watches of an application.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::event::{Change, EventId};
use hearthdb_state::state::policy::Action;
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};
use hearthdb_store::backend::{self, Changes};
use hearthdb_store::{Error, Event};

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::node_state::NodeState;
use crate::request::problem::Problem;
use crate::request::streams::StreamPermit;
use crate::transactions::convert::{key_text, new_entry};
use crate::transactions::local_store::LocalStore;
use crate::transactions::position::Position;

/// Maximum number of events read from the history at once. They keep inline values in memory.
const EVENT_BATCH_MAX: usize = 64;

impl LocalStore {
    pub(super) async fn watch(
        &self,
        prefix: String,
        after: Option<u64>,
    ) -> Result<Changes, Problem> {
        let (caller, range) = (self.caller().await?, KeyRange::prefix(prefix));
        let permit = LocalStore::admit_stream(&caller)?;
        let revision = self.authorized_view(&caller, &range, false, None).await?.revision();
        let watch = LocalWatch {
            watcher: open_watcher(&caller, range, EventId::end_of(after.unwrap_or(revision)))
                .await?,
            access_changes: self.authorization.changes(&caller.node).boxed(),
            node: self.scheduler.node.clone(),
            authorization: self.authorization.clone(),
            position: self.position(),
            events: VecDeque::new(),
            _permit: permit,
        };
        let next = async |mut watch: LocalWatch| Ok(Some((watch.next().await?, watch)));
        Ok(stream::try_unfold(watch, next).boxed())
    }
}

/// A watch. It reads the history at the pace of its consumer.
struct LocalWatch {
    node: Weak<NodeState>,
    authorization: Authorization,
    access_changes: BoxStream<'static, ()>,
    watcher: Watcher,
    /// A handler may wait for an event, and then respond with it.
    position: Option<Arc<Position>>,
    /// The events that were read but not delivered.
    events: VecDeque<hearthdb_state::state::event::Event>,
    _permit: StreamPermit,
}

impl LocalWatch {
    async fn next(&mut self) -> Result<Event<Bytes>, Error> {
        let mut outcome = WatchOutcome::Events;
        loop {
            let (caller, range) =
                (Caller::upgrade(&self.node, &self.authorization)?, self.watcher.range().clone());
            caller.authorize(Action::Read, "prefix", &range)?;
            match outcome {
                WatchOutcome::Events => {}
                WatchOutcome::Stopped => return Err(Problem::stopped().into()),
                // This waits for a leader, or reports the compaction.
                WatchOutcome::Stale | WatchOutcome::Overflow => {
                    if outcome == WatchOutcome::Overflow {
                        caller.node.streams.record_overflow();
                    }
                    self.watcher = open_watcher(&caller, range, self.watcher.position()).await?;
                }
            }
            self.events.retain(|event| !event.key.is_internal());
            if let Some(event) = self.events.pop_front() {
                let (name, revision) = (key_text(&event.key)?, event.id.revision());
                if let Some(position) = &self.position {
                    position.record_read(revision);
                }
                let Change::Put(record) = event.change else {
                    let is_expired = matches!(event.change, Change::Expired);
                    return Ok(backend::deletion(name, revision, is_expired));
                };
                let value = caller.value(&record).await?;
                return Ok(Event::Put(new_entry(caller.store().await?, name, &record, value)));
            }
            drop(caller);
            let Self { watcher, events, access_changes, .. } = self;
            outcome = tokio::select! {
                biased;
                outcome = poll_fn(|cx| watcher.poll_events(cx, EVENT_BATCH_MAX, events)) => outcome,
                _ = access_changes.next() => WatchOutcome::Events,
            };
        }
    }
}

async fn open_watcher(
    caller: &Caller,
    range: KeyRange,
    after: EventId,
) -> Result<Watcher, Problem> {
    let store = caller.store().await?;
    let watcher = store.watch(range, Some(after)).await;
    watcher.map_err(|error| Problem::from_watch_error(error, store.revision()))
}
