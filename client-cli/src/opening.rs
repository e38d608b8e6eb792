//! The attempts to get a stream: at which endpoint, when, and for how long.

use std::time::Duration;

use hyper::HeaderMap;
use tokio::time::{Instant, sleep_until};

use crate::attempts::Attempts;
use crate::client::{Call, Client, Unanswered};
use crate::connection::Streaming;
use crate::endpoint::Endpoint;
use crate::error::{Error, Problem};
use crate::retry::{Kind, Next, Turns};

/// What a stream was, looking back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    /// It gave something, or lasted.
    Good,
    /// It ended as soon as it was open.
    Useless,
}

impl Stream {
    /// One that lasted this long is good, whatever it gave.
    const GOOD_AFTER: Duration = Duration::from_secs(1);

    /// What a stream was that was opened then, and gave something or not.
    pub(crate) fn was(opened: Instant, gave: bool) -> Self {
        if gave || opened.elapsed() >= Self::GOOD_AFTER { Self::Good } else { Self::Useless }
    }
}

/// The attempts so far since there was a stream, or since the beginning.
pub(crate) struct Opening {
    turns: Turns,
    attempts: Attempts,
    /// When the first one was about to be made.
    begun: Option<Instant>,
    /// How long after that to give up.
    timeout: Duration,
    /// The same, if not one endpoint can be connected to.
    unreachable_timeout: Duration,
    /// A node that no longer has the events to resume after, and the oldest revision that any such node has.
    compacted: Option<(Box<Problem>, Option<u64>)>,
}

impl Opening {
    /// For the first stream: as patient as any call.
    pub(crate) fn first(client: &Client) -> Self {
        let options = client.options();
        Self {
            turns: Turns::new(client.endpoints().len(), client.preferred(), Instant::now()),
            attempts: Attempts::default(),
            begun: None,
            timeout: options.request_timeout,
            unreachable_timeout: options.unreachable_timeout,
            compacted: None,
        }
    }

    /// After the end of a stream of the endpoint at `index`: all endpoints may be asked at once, that one last. But when
    /// the stream was no good, as one that ends as soon as it is open, its endpoint has to wait, longer each time.
    pub(crate) fn resume(&mut self, index: usize, was: Stream, timeout: Duration) {
        let now = Instant::now();
        match was {
            Stream::Good => self.turns = self.turns.anew((index + 1) % self.turns.count().max(1), now),
            Stream::Useless => self.turns.again(index, now, None, rand::random()),
        }
        self.begin(timeout);
    }

    /// Tries the endpoints in turn until one sends the stream. Returns its index and address, and the response.
    pub(crate) async fn open(
        &mut self,
        client: &Client,
        call: &Call,
        reconnect_timeout: Duration,
    ) -> Result<(usize, Endpoint, HeaderMap, Streaming), Error> {
        while let Some((index, at)) = self.next() {
            let Some(endpoint) = client.endpoints().nth(index).cloned() else { break };
            sleep_until(at).await;
            let now = Instant::now();
            let deadline = now + client.options().request_timeout;
            let until = Kind::Read.share(now, deadline, client.endpoints().len());
            match client.open(&endpoint, call, until).await {
                Ok((headers, body)) => {
                    client.prefer(index);
                    return Ok((index, endpoint, headers, body));
                }
                Err(failed) => self.failed(index, &endpoint, failed)?,
            }
        }
        Err(self.give_up(client, reconnect_timeout))
    }

    /// Which endpoint to ask next, by index, and when; `None` when it is time to give up.
    pub(crate) fn next(&mut self) -> Option<(usize, Instant)> {
        // Another node's history may be longer: each is asked once.
        if self.compacted.is_some() && self.turns.all_asked() {
            return None;
        }
        let (index, at) = self.turns.next()?;
        let hopeless = self.turns.all_asked() && !self.attempts.worth_waiting();
        // The time runs from the first attempt, not from when the watch was made.
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let waits = at.saturating_duration_since(begun);
        let patience = if hopeless { self.unreachable_timeout.min(self.timeout) } else { self.timeout };
        (waits.is_zero() || waits < patience).then_some((index, at))
    }

    /// An attempt failed. An error when asking on would be wrong.
    pub(crate) fn failed(
        &mut self,
        index: usize,
        endpoint: &Endpoint,
        failed: Unanswered,
    ) -> Result<(), Error> {
        let next = failed.next(Kind::Read);
        match next {
            Next::Again(after) => self.turns.again(index, Instant::now(), after, rand::random()),
            Next::Elsewhere | Next::Stop => self.turns.never(index),
        }
        match failed {
            Unanswered::NotANode(error) => return Err(error),
            Unanswered::Refused(problem) if problem.code == "compacted" => {
                let before = self.compacted.take().and_then(|(_, oldest)| oldest);
                let oldest = [before, problem.oldest_revision].into_iter().flatten().min();
                self.compacted = Some((problem, oldest));
            }
            Unanswered::Refused(problem) if next == Next::Stop => return Err(Error::Api(problem)),
            Unanswered::Refused(problem) => self.attempts.refused(endpoint, problem),
            Unanswered::NotSent(reason) => self.attempts.not_sent(endpoint, reason),
            Unanswered::Lost(reason) => self.attempts.lost(endpoint, reason, false),
        }
        Ok(())
    }

    /// The error when there is no endpoint to ask any more. Begins anew, for a caller who does not give up.
    pub(crate) fn give_up(&mut self, client: &Client, timeout: Duration) -> Error {
        let (attempts, compacted) = (std::mem::take(&mut self.attempts), self.compacted.take());
        self.turns = self.turns.anew(client.preferred(), Instant::now());
        self.begin(timeout);
        match compacted {
            Some((problem, oldest)) => Error::Compacted { oldest, problem },
            None => attempts.given_up(None),
        }
    }

    fn begin(&mut self, timeout: Duration) {
        self.attempts = Attempts::default();
        self.compacted = None;
        self.begun = None;
        self.timeout = timeout;
        self.unreachable_timeout = timeout;
    }
}
