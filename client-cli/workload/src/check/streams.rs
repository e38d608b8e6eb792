//! Collects changes from watch streams, one stream per endpoint.

use std::time::{Duration, Instant};

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::watch;
use hearth_client::watch::{Watch, WatchOptions, WatchUpdate};

use super::{Change, Key};

/// An open watch stream. It receives every write made after it was opened.
pub struct WatchStream {
    /// The endpoint that serves the stream for as long as it is available.
    pub endpoint: Endpoint,
    watch: Watch,
    prefix: String,
    /// Start time of the check.
    started: Instant,
}

impl WatchStream {
    /// Watches all keys under `prefix`, using the first endpoint of `client` for as long as it is
    /// available.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened.
    pub async fn open(client: &Client, prefix: &str, started: Instant) -> Result<Self, Error> {
        let options = WatchOptions { prefix: prefix.to_owned(), ..WatchOptions::default() };
        let mut watch = client.watch(options);
        loop {
            if let WatchUpdate::Opened { endpoint, .. } = watch.next().await? {
                return Ok(Self { endpoint, watch, prefix: prefix.to_owned(), started });
            }
        }
    }

    /// Reads all changes until [`Key::End`] is written. Returns `None` if the stream was
    /// interrupted and its next events have been compacted.
    ///
    /// # Errors
    /// Fails if the stream cannot be resumed for any other reason, or contains a change that no
    /// client made.
    pub async fn read_changes(mut self) -> Result<Option<Vec<Change>>, String> {
        let mut changes = Vec::new();
        loop {
            let event = match self.watch.next_event().await {
                Ok(event) => event,
                Err(Error::Compacted { .. }) => return Ok(None),
                Err(error) => return Err(error.to_string()),
            };
            let arrived = self.started.elapsed();
            let change = parse_change(&event, &self.prefix, arrived).ok_or_else(|| {
                format!(
                    "unexpected change that no client made: {} at revision {}",
                    event.key, event.revision
                )
            })?;
            if change.key == Key::End {
                return Ok(Some(changes));
            }
            changes.push(change);
        }
    }
}

fn parse_change(event: &watch::Event, prefix: &str, arrived: Duration) -> Option<Change> {
    let value = match &event.change {
        watch::Change::Put(set) => Some(parse_number(set.value.as_ref()?)?),
        watch::Change::Delete | watch::Change::Expire => None,
    };
    Some(Change {
        revision: event.revision,
        key: Key::parse(event.key.strip_prefix(prefix)?)?,
        value,
        is_expiry: event.change == watch::Change::Expire,
        arrived_at: arrived,
    })
}

/// Parses a key's value as a number.
pub(super) fn parse_number(bytes: &[u8]) -> Option<i64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Describes the first point at which two streams differ because of a missing, duplicated or
/// reordered change. Returns `None` if they match.
pub fn describe_difference(left: &[Change], right: &[Change]) -> Option<String> {
    let fields = |change: &Change| (change.revision, change.key, change.value, change.is_expiry);
    let common =
        left.iter().zip(right).take_while(|(left, right)| fields(left) == fields(right)).count();
    let next = |stream: &[Change]| match stream.get(common) {
        Some(Change { revision, key, value: Some(value), .. }) => {
            format!("{key} = {value} at revision {revision}")
        }
        Some(Change { revision, key, .. }) => format!("{key} removed at revision {revision}"),
        None => "no more changes".to_owned(),
    };
    (left.len().max(right.len()) > common).then(|| {
        format!(
            "after {common} changes, the first has {} and the second has {}",
            next(left),
            next(right)
        )
    })
}
