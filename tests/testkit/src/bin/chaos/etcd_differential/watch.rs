//! The same watches on one stream to each server.
//!
//! Events arrive at each server's own pace and in its own batches. They are collected per watch,
//! and compared at checkpoints, when both servers have reported progress up to the same revision.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::stream;
use hearthdb_etcd_api::proto::{
    Event, WatchCancelRequest, WatchCommand, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use hearthdb_etcd_api::{Client, Status};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::normalise;
use super::request::ensure_equal;

/// Maximum time to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// etcd drops a progress request while a watch is catching up, so the request is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of queued messages per direction, far more than arrive between two checkpoints.
const MESSAGES_MAX: usize = 1 << 16;
/// Watch ID of a progress notification for the whole stream, and of a refusal.
const NO_WATCH_ID: i64 = -1;

/// A stream to each server. Both have the same watches.
pub struct Watches {
    /// The request of each open watch, by ID.
    pub open: BTreeMap<i64, WatchCreateRequest>,
    etcd: Stream,
    hearth: Stream,
}

impl Watches {
    pub fn new(etcd: &Client, hearth: &Client) -> Self {
        Self {
            open: BTreeMap::new(),
            etcd: Stream::open(etcd.clone()),
            hearth: Stream::open(hearth.clone()),
        }
    }

    /// Creates a watch, and returns the outcome for the coverage table.
    pub async fn create(
        &mut self,
        request: WatchCreateRequest,
        compacted_revision: i64,
    ) -> Result<String> {
        self.send(WatchCommand::Create(request.clone())).await?;
        let created = self.compare_next_response().await?;
        let watch_id = created.watch_id;
        if created.canceled {
            return Ok(created.cancel_reason);
        }
        if !(1..compacted_revision).contains(&request.start_revision) {
            self.open.insert(watch_id, request);
            return Ok("ok".to_owned());
        }
        self.compare_next_response().await?;
        // Until its client cancels it, etcd reserves the ID of a compacted watch and drops the
        // stream's progress requests.
        let cancel = WatchCommand::Cancel(WatchCancelRequest { watch_id });
        self.etcd.send(cancel).await?;
        self.etcd.next_response().await.context("etcd")?;
        Ok("ok: compacted".to_owned())
    }

    /// Cancels a watch, and returns the outcome for the coverage table. This must follow a
    /// checkpoint, because a server may drop the events that it has not sent yet.
    pub async fn cancel(&mut self, watch_id: i64) -> Result<&'static str> {
        self.send(WatchCommand::Cancel(WatchCancelRequest { watch_id })).await?;
        if self.open.remove(&watch_id).is_none() {
            // No response is due. If one arrives, it fails a later comparison.
            return Ok("ok: unknown ID");
        }
        self.compare_next_response().await?;
        self.etcd.last_revisions.remove(&watch_id);
        self.hearth.last_revisions.remove(&watch_id);
        Ok("ok")
    }

    /// Compares the events up to `revision`, which is the current one, and returns their number. At
    /// least one watch must be open, and none may start after `revision`.
    pub async fn compare_events(&mut self, revision: i64) -> Result<usize> {
        let (etcd, hearth) =
            tokio::join!(self.etcd.events_up_to(revision), self.hearth.events_up_to(revision));
        let (etcd, hearth) = (etcd.context("etcd")?, hearth.context("Hearth")?);
        ensure_equal(&self.etcd.responses, &self.hearth.responses)?;
        for id in etcd.keys().chain(hearth.keys()) {
            let [expected, actual] = [&etcd, &hearth].map(|events| events.get(id));
            for i in 0..expected.map_or(0, Vec::len).max(actual.map_or(0, Vec::len)) {
                let [expected, actual] = [expected, actual].map(|events| events?.get(i));
                let [expected, actual] = normalise::events(expected.cloned(), actual.cloned());
                ensure_equal(&expected, &actual)
                    .with_context(|| format!("an event of watch {id}, {:?}", self.open.get(id)))?;
            }
        }
        Ok(etcd.values().map(Vec::len).sum())
    }

    async fn send(&self, command: WatchCommand) -> Result<()> {
        self.etcd.send(command.clone()).await.context("etcd")?;
        self.hearth.send(command).await.context("Hearth")
    }

    async fn compare_next_response(&mut self) -> Result<WatchResponse> {
        let etcd = self.etcd.next_response().await.context("etcd")?;
        let hearth = self.hearth.next_response().await;
        let hearth = hearth.with_context(|| format!("etcd sent {etcd:?}, but Hearth did not"))?;
        ensure_equal(&etcd, &hearth)?;
        Ok(etcd)
    }
}

/// A watch stream to one server, and what it has delivered.
struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    messages: mpsc::Receiver<Result<WatchResponse, Status>>,
    /// Responses that are neither events nor progress notifications, and are not compared yet.
    responses: VecDeque<WatchResponse>,
    /// Events since the last checkpoint, by watch ID.
    events: BTreeMap<i64, Vec<Event>>,
    /// Revision of the last event, by watch ID.
    last_revisions: BTreeMap<i64, i64>,
    /// Revision of the last progress notification.
    progress_revision: i64,
    /// Highest revision in the header of a message with events.
    header_revision: i64,
    /// Reads continuously, so that flow control never blocks the connection's other calls.
    _reader: JoinSet<()>,
}

impl Stream {
    fn open(client: Client) -> Self {
        let (requests, mut outgoing) = mpsc::channel(MESSAGES_MAX);
        let (incoming, messages) = mpsc::channel(MESSAGES_MAX);
        let mut reader = JoinSet::new();
        // etcd sends the response headers only with its first message, so the call starts here.
        reader.spawn(async move {
            let outgoing = stream::poll_fn(move |context| outgoing.poll_recv(context));
            let forward = async {
                let mut stream = client.watch(outgoing).await?;
                while let Some(message) = stream.message().await?
                    && incoming.send(Ok(message)).await.is_ok()
                {}
                Ok::<(), Status>(())
            };
            if let Err(status) = forward.await {
                // Without a receiver, the round is over.
                drop(incoming.send(Err(status)).await);
            }
        });
        Self {
            requests,
            messages,
            responses: VecDeque::new(),
            events: BTreeMap::new(),
            last_revisions: BTreeMap::new(),
            progress_revision: 0,
            header_revision: 0,
            _reader: reader,
        }
    }

    async fn send(&self, command: WatchCommand) -> Result<()> {
        let request = Some(command);
        let sent = self.requests.send(WatchRequest { request }).await;
        sent.context("the watch stream has ended")
    }

    /// Waits for the next response to a create or cancel request.
    async fn next_response(&mut self) -> Result<WatchResponse> {
        let next = timeout(RESPONSE_TIMEOUT, async {
            loop {
                if let Some(response) = self.responses.pop_front() {
                    return anyhow::Ok(response);
                }
                self.receive().await?;
            }
        });
        next.await.context("no watch response")?
    }

    /// Waits for a progress notification at `revision`, and takes the events that preceded it.
    async fn events_up_to(&mut self, revision: i64) -> Result<BTreeMap<i64, Vec<Event>>> {
        let progress = timeout(RESPONSE_TIMEOUT, async {
            let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
            while self.progress_revision < revision {
                tokio::select! {
                    received = self.receive() => received?,
                    _ = interval.tick() => {
                        self.send(WatchCommand::Progress(WatchProgressRequest {})).await?;
                    }
                }
            }
            anyhow::Ok(())
        });
        progress.await.with_context(|| {
            let responses = &self.responses;
            format!("no progress notification at revision {revision}, after {responses:?}")
        })??;
        let reported = self.progress_revision.max(self.header_revision);
        ensure!(
            reported == revision,
            "a header has revision {reported}, but the store is at {revision}"
        );
        Ok(std::mem::take(&mut self.events))
    }

    /// Receives one message. Cancelling this loses nothing.
    async fn receive(&mut self) -> Result<()> {
        let message = self.messages.recv().await;
        let mut message = message.context("the watch stream has ended")??;
        normalise::header(message.header.as_mut());
        let (id, header) = (message.watch_id, message.header.as_ref());
        let header_revision = header.map_or(0, |header| header.revision);
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let is_control = message.created || message.canceled || message.fragment;
        match (message.events.first(), message.events.last()) {
            (Some(first), Some(last)) if !is_control => {
                let previous = self.last_revisions.insert(id, revision(last));
                ensure!(
                    previous < Some(revision(first)),
                    "a revision is split over messages or out of order: {message:?}"
                );
                ensure!(
                    header_revision >= revision(last),
                    "the header is older than an event: {message:?}"
                );
                self.header_revision = self.header_revision.max(header_revision);
                self.events.entry(id).or_default().extend(message.events);
            }
            _ if !is_control && id == NO_WATCH_ID => self.progress_revision = header_revision,
            _ => self.responses.push_back(message),
        }
        Ok(())
    }
}
