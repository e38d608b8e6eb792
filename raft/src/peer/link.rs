//! A connection to one peer on which many questions are in flight.
//!
//! A link connects when it is first used and again after it broke. Frames that wait are written
//! together. Whoever gives up waiting takes nothing from the others, and an attempt to connect goes on for the next one:
//! it takes several times as long as an answer, and over a long line longer than most callers wait. A connection that
//! swallows questions and gives no answer at all gets no more of them after [`SILENCE_MAX`].

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::codec;
use crate::peer::connect::{ConnectError, Connection};
use crate::peer::frame::{self, ALIVE, SILENCE_MAX};
use crate::peer::hello::HelloV1;
use crate::peer::members::Processes;
use crate::peer::message::{RequestV1, ResponseV1};

/// Frames that wait to be written; beyond it callers wait.
const QUEUE_FRAMES: usize = 1024;

/// Why a call got no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The request did not leave this node, or the other one says that it did not take it on: it is safe to send it again.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have arrived and been acted on.
    #[error("no answer: {0}")]
    Unanswered(String),
    /// It was not sent: a node of an earlier release would end the connection, and all that others wait for on it.
    #[error("{0}: it runs an earlier release, which does not know this")]
    TooOld(String),
}

impl From<ConnectError> for CallError {
    fn from(error: ConnectError) -> Self {
        Self::NotSent(error.to_string())
    }
}

/// The way to one peer, for one lane.
pub(crate) struct Link {
    address: String,
    hello: HelloV1,
    processes: Arc<Processes>,
    slot: tokio::sync::Mutex<Slot>,
    next_id: AtomicU64,
}

/// What a link has of a connection.
#[derive(Default)]
struct Slot {
    live: Option<Arc<Live>>,
    attempt: Option<JoinHandle<Result<Arc<Live>, ConnectError>>>,
}

/// A connection that works, as far as is known.
struct Live {
    /// The version of the protocol that both sides speak.
    version: u16,
    frames: mpsc::Sender<Bytes>,
    waiting: Arc<Waiting>,
    tasks: [AbortHandle; 2],
}

impl Drop for Live {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Who waits for which answer.
struct Waiting(Mutex<Questions>);

struct Questions {
    /// `None` once the connection broke.
    waiting: Option<HashMap<u64, oneshot::Sender<ResponseV1>>>,
    /// When the first question was sent of those that were given up since the last answer.
    in_vain_since: Option<Instant>,
    /// Whether it gives no answers. Who waits may still get one; who comes now is not sent there.
    is_silent: bool,
    /// Whether the other node has said that it stops: what it has not answered it has not taken on.
    is_stopped: bool,
}

impl Waiting {
    fn new() -> Self {
        Self(Mutex::new(Questions {
            waiting: Some(HashMap::new()),
            in_vain_since: None,
            is_silent: false,
            is_stopped: false,
        }))
    }

    fn with<T>(&self, f: impl FnOnce(&mut Questions) -> T) -> T {
        // Map operations do not panic half-way.
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// False when the connection broke.
    fn add(&self, id: u64, answer: oneshot::Sender<ResponseV1>) -> bool {
        self.with(|questions| questions.waiting.as_mut().map(|waiting| waiting.insert(id, answer)).is_some())
    }

    fn remove(&self, id: u64) -> Option<oneshot::Sender<ResponseV1>> {
        self.with(|questions| questions.waiting.as_mut()?.remove(&id))
    }

    /// Whoever waits for the answer to `id`, which has come.
    fn answered(&self, id: u64) -> Option<oneshot::Sender<ResponseV1>> {
        self.with(|questions| {
            questions.in_vain_since = None;
            questions.waiting.as_mut()?.remove(&id)
        })
    }

    /// A question that was sent at `asked` is given up.
    fn gave_up(&self, asked: Instant) {
        self.with(|questions| {
            let since = *questions.in_vain_since.get_or_insert(asked);
            questions.is_silent |= since.elapsed() >= SILENCE_MAX;
        });
    }

    fn is_open(&self) -> bool {
        self.with(|questions| questions.waiting.is_some() && !questions.is_silent)
    }

    /// The other node stops.
    fn stop(&self) {
        self.with(|questions| questions.is_stopped = true);
    }

    fn is_stopped(&self) -> bool {
        self.with(|questions| questions.is_stopped)
    }

    /// Everyone who waits learns that there will be no answer.
    fn close(&self) {
        drop(self.with(|questions| questions.waiting.take()));
    }
}

/// Removes the entry of a caller that gave up, until there is an answer.
struct Entry<'a> {
    waiting: &'a Waiting,
    id: u64,
    is_answered: bool,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.waiting.remove(self.id);
        }
    }
}

impl Link {
    /// A way to `address`; nothing is connected yet.
    pub(crate) fn new(address: String, hello: HelloV1, processes: Arc<Processes>) -> Self {
        Self { address, hello, processes, slot: tokio::sync::Mutex::default(), next_id: AtomicU64::new(1) }
    }

    /// Asks and waits for the answer, `timeout` in all.
    ///
    /// # Errors
    /// [`CallError`], which tells whether the request may have arrived.
    pub(crate) async fn call(
        &self,
        request: &RequestV1<'_>,
        timeout: Duration,
    ) -> Result<ResponseV1, CallError> {
        self.call_frame(request.version(), |id| frame::encode("request", id, request), timeout).await
    }

    /// [`Link::call`] for a request that `encode` makes a frame of, given its id, and that is known from `version` on.
    pub(crate) async fn call_frame(
        &self,
        version: u16,
        encode: impl FnOnce(u64) -> io::Result<Bytes>,
        timeout: Duration,
    ) -> Result<ResponseV1, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = encode(id).map_err(|error| CallError::NotSent(error.to_string()))?;
        let begun = Instant::now();
        let deadline = begun + timeout;
        let late = |_| CallError::NotSent(format!("{}: no connection in {timeout:?}", self.address));

        // Nearly always there is a connection with room: a timer is made only where there is not.
        let live = match self.live_already() {
            Some(live) => live,
            None => tokio::time::timeout_at(deadline, self.live()).await.map_err(late)??,
        };
        if live.version < version {
            return Err(CallError::TooOld(self.address.clone()));
        }
        let permit = match live.frames.try_reserve() {
            Ok(permit) => Ok(permit),
            Err(_) => tokio::time::timeout_at(deadline, live.frames.reserve()).await.map_err(late)?,
        };
        let Ok(permit) = permit else {
            return Err(CallError::NotSent(format!("{}: connection broke", self.address)));
        };
        let (answer_to, answer) = oneshot::channel();
        if !live.waiting.add(id, answer_to) {
            return Err(CallError::NotSent(format!("{}: connection broke", self.address)));
        }
        let mut entry = Entry { waiting: &live.waiting, id, is_answered: false };
        permit.send(frame);

        match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(response)) => {
                entry.is_answered = true;
                Ok(response)
            }
            Ok(Err(_)) if live.waiting.is_stopped() => {
                Err(CallError::NotSent(format!("{}: the node stops", self.address)))
            }
            Ok(Err(_)) => Err(CallError::Unanswered(format!("{}: connection broke", self.address))),
            Err(_) => {
                live.waiting.gave_up(begun);
                Err(CallError::Unanswered(format!("{}: no answer in {timeout:?}", self.address)))
            }
        }
    }

    /// The live connection, when there is one and nobody is about to change that.
    fn live_already(&self) -> Option<Arc<Live>> {
        open(&self.slot.try_lock().ok()?.live)
    }

    /// The live connection; connects when there is none. Callers of that moment share one attempt.
    async fn live(&self) -> Result<Arc<Live>, CallError> {
        let mut slot = self.slot.lock().await;
        if let Some(live) = open(&slot.live) {
            return Ok(live);
        }
        slot.live = None;
        loop {
            // Nobody has waited for its end, which may be long ago.
            let is_old = slot.attempt.as_ref().is_some_and(JoinHandle::is_finished);
            let ended = slot.attempt.get_or_insert_with(|| tokio::spawn(self.attempt())).await;
            slot.attempt = None;
            let live = match ended {
                Ok(Ok(live)) => live,
                _ if is_old => continue,
                Ok(Err(error)) => return Err(error.into()),
                Err(ended) => return Err(CallError::NotSent(format!("{}: {ended}", self.address))),
            };
            if is_old && !live.is_open() {
                continue;
            }
            slot.live = Some(Arc::clone(&live));
            return Ok(live);
        }
    }

    /// Connects, whoever waits for it.
    fn attempt(&self) -> impl Future<Output = Result<Arc<Live>, ConnectError>> + use<> {
        let (address, hello, processes) =
            (self.address.clone(), self.hello.clone(), Arc::clone(&self.processes));
        async move { Ok(Arc::new(Live::start(processes.connect(&address, &hello).await?))) }
    }
}

/// The connection, unless it broke.
fn open(slot: &Option<Arc<Live>>) -> Option<Arc<Live>> {
    slot.as_ref().filter(|live| live.is_open()).map(Arc::clone)
}

impl Live {
    fn is_open(&self) -> bool {
        self.waiting.is_open() && !self.frames.is_closed()
    }

    fn start(connection: Connection) -> Self {
        let Connection { mut reader, mut writer, version, .. } = connection;
        let waiting = Arc::new(Waiting::new());
        let (frames, mut queue) = mpsc::channel::<Bytes>(QUEUE_FRAMES);

        let write = tokio::spawn(async move {
            let (mut buffer, mut alive) = (BytesMut::new(), frame::alive_interval());
            loop {
                let frame = tokio::select! {
                    biased;
                    frame = queue.recv() => frame,
                    _ = alive.tick() => Some(ALIVE),
                };
                let Some(frame) = frame else { break };
                // Whoever is about to send as well goes first: one system call, and one wake-up of the
                // other node, for all of them.
                tokio::task::yield_now().await;
                buffer.clear();
                frame::gather(frame, &mut queue, &mut buffer);
                // Whoever waits hears it from the reading side, behind what has come before the end.
                if writer.write_all(&buffer).await.is_err() {
                    break;
                }
            }
        });

        let answered = Arc::clone(&waiting);
        let read = tokio::spawn(async move {
            let broke = loop {
                match reader.next().await {
                    Ok(None) => break None,
                    Err(error) => break Some(error),
                    Ok(Some(frame)) => match codec::decode::<ResponseV1>("response", &frame.body) {
                        Ok(ResponseV1::Stopped) => {
                            answered.stop();
                            break None;
                        }
                        // Whoever gave up is not in the table any more.
                        Ok(response) => drop(answered.answered(frame.id).map(|answer| answer.send(response))),
                        Err(error) => break Some(io::Error::from(error)),
                    },
                }
            };
            if let Some(error) = broke {
                tracing::debug!(%error, "peer connection broke");
            }
            answered.close();
        });
        Self { version, frames, waiting, tasks: [write.abort_handle(), read.abort_handle()] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader without a majority answers no write, and may still.
    #[tokio::test]
    async fn who_waits_on_a_silent_connection_may_still_get_an_answer() {
        let waiting = Waiting::new();
        let (sender, answer) = oneshot::channel();
        assert!(waiting.add(7, sender) && waiting.is_open());
        waiting.gave_up(Instant::now());
        assert!(waiting.is_open());
        waiting.answered(1);
        waiting.gave_up(Instant::now().checked_sub(SILENCE_MAX).unwrap());
        assert!(!waiting.is_open(), "the next question goes over another one");
        waiting.answered(7).unwrap().send(ResponseV1::TransferLeader).unwrap();
        assert!(matches!(answer.await, Ok(ResponseV1::TransferLeader)));
    }
}
