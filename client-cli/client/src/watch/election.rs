//! Watches the leader of an election: `GET /v1/elections/{name}?watch=true`.

use std::fmt;

use hyper::header::ACCEPT;

use super::event::ReadOutcome;
use super::stream::{EVENT_BYTES_MAX, EventStream, IDLE_TIMEOUT, RECONNECT_TIMEOUT};
use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::locks::Contender;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;
use crate::stream_opener::StreamOpener;

/// An update from an [`ElectionWatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionUpdate {
    /// The current leader, if any. Sent after each connection and each change.
    Leader(Option<Contender>),
    /// The stream ended. The leader is unknown until the next call has reconnected.
    Disconnected {
        /// The node that sent the stream.
        endpoint: Endpoint,
        /// A description of the error that ended the stream.
        reason: String,
    },
}

/// A watch on an election. It reconnects to another endpoint when its stream ends.
pub struct ElectionWatch {
    name: String,
    stream: Option<Box<EventStream>>,
    opener: StreamOpener,
}

impl fmt::Debug for ElectionWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ElectionWatch").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Client {
    /// Watches the leader of an election, or the oldest holder of the lock of the same name.
    pub fn watch_election(&self, name: &str) -> ElectionWatch {
        ElectionWatch {
            name: name.to_owned(),
            stream: None,
            opener: StreamOpener::new(self, RECONNECT_TIMEOUT),
        }
    }
}

impl ElectionWatch {
    /// Waits for the next update. Cancel safe.
    ///
    /// # Errors
    /// Fails if no endpoint provides a valid stream in time. A later call tries again.
    pub async fn next(&mut self) -> Result<ElectionUpdate, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                let path = Query::new(resource_path("/v1/elections", "election", &self.name)?)
                    .with("watch", "true");
                let call = Call::get(RequestKind::Read, path.finish())
                    .header(ACCEPT, "text/event-stream")?;
                let (endpoint, _, body) = self.opener.open(&call).await?;
                self.stream = Some(Box::new(EventStream::new(endpoint, body, EVENT_BYTES_MAX)));
                continue;
            };
            let endpoint = stream.endpoint.clone();
            let result = match stream.read(IDLE_TIMEOUT).await {
                ReadOutcome::Leader(leader) => return Ok(ElectionUpdate::Leader(leader)),
                ReadOutcome::Event(_) | ReadOutcome::Skipped => continue,
                ReadOutcome::End(reason) | ReadOutcome::Overflow(reason) => {
                    Ok(ElectionUpdate::Disconnected { endpoint, reason })
                }
                ReadOutcome::Malformed(reason) => Err(Error::protocol(endpoint, reason)),
            };
            self.opener.prepare_reconnect(stream.has_delivered());
            self.stream = None;
            return result;
        }
    }
}
