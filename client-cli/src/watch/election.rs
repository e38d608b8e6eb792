//! Following the leader of an election: `GET /v1/elections/{name}?watch=true`.

use hyper::header::ACCEPT;

use super::stream::{EVENT_BYTES_MAX, RECONNECT_TIMEOUT, Read, SILENCE_MAX, Stream};
use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::locks::Party;
use crate::opening::Opening;
use crate::path::{Query, below};
use crate::retry::Kind;

/// An update from an [`ElectionWatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionStep {
    /// The current leader, if any. Sent after each connection and each change.
    Leader(Option<Party>),
    /// The stream ended. The leader is unknown until the next step has reconnected.
    Lost {
        /// The node that sent the stream.
        endpoint: Endpoint,
        /// A description of the error that ended the stream.
        reason: String,
    },
}

/// An election stream that resumes on another endpoint when it ends.
pub struct ElectionWatch {
    client: Client,
    name: String,
    stream: Option<Box<Stream>>,
    opening: Opening,
}

impl Client {
    /// Follows the leader of an election, or the oldest holder of the lock of the same name.
    pub fn watch_election(&self, name: &str) -> ElectionWatch {
        ElectionWatch {
            client: self.clone(),
            name: name.to_owned(),
            stream: None,
            opening: Opening::first(self),
        }
    }
}

impl ElectionWatch {
    /// Waits for the next update. Cancel safe.
    ///
    /// # Errors
    /// Fails if no endpoint provides a valid stream in time. A later call tries again.
    pub async fn next(&mut self) -> Result<ElectionStep, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                let path = Query::of(below("/v1/elections", "election", &self.name)?).with("watch", "true");
                let call = Call::get(Kind::Read, path.finish()).header(ACCEPT, "text/event-stream")?;
                let (index, endpoint, _, body) =
                    self.opening.open(&self.client, &call, RECONNECT_TIMEOUT).await?;
                self.stream = Some(Box::new(Stream::new(index, endpoint, body, EVENT_BYTES_MAX)));
                continue;
            };
            let endpoint = stream.endpoint.clone();
            let ended = match stream.read(SILENCE_MAX).await {
                Read::Leader(leader) => return Ok(ElectionStep::Leader(leader)),
                Read::Event(_) | Read::Nothing => continue,
                Read::End(reason) | Read::Overflow(reason) => Ok(ElectionStep::Lost { endpoint, reason }),
                Read::Broken(reason) => Err(Error::Protocol { endpoint, reason }),
            };
            self.opening.resume(stream.index, stream.was(), RECONNECT_TIMEOUT);
            self.stream = None;
            return ended;
        }
    }
}
