//! `hearth kv watch`, and `hearth watch`

use std::pin::pin;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::list::{Item, ListOptions, PAGE_KEYS_MAX};
use hearth_client::watch::{Change, Event, WatchOptions, WatchUpdate};
use serde::Serialize;

use super::format::{ValueOutput, preview_value, to_millis};
use super::list::{ItemOutput, item_output};
use crate::support::arguments::KeyRangeArgs;
use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};
use crate::support::text::format_size;

/// Streams every change to a key, a prefix or a range, in revision order and exactly once. Stop it
/// with Ctrl-C.
///
/// If a node becomes unavailable, the watch resumes on another node and prints a note to stderr.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exits with code 0 after Ctrl-C or when --limit is reached. Exits with code 5 if \
        changes were missed because their history has been compacted.\n\
        With -o json, one line per change: \
        {\"event\":\"put\"|\"delete\"|\"expire\",\"id\",\"key\",\"revision\"}. A put also has \
        \"created\", \"created_revision\", \"version\", \"content_type\", \"size\", \
        \"expires_in_ms\", and \"value\" (or \"value_base64\" if the value is not UTF-8). \
        --previous adds \"previous\": \
        {\"revision\",\"created_revision\",\"version\",\"content_type\",\"size\",\"value\"} if the \
        key existed. To resume, pass the last id to --after.\n\
        --initial first prints {\"event\":\"initial\"} with the fields of `hearth kv list` for \
        each key, and then {\"event\":\"synced\",\"id\",\"revision\"}. The listing is complete \
        only after that line."
)]
pub struct Watch {
    #[command(flatten)]
    keys: KeyRangeArgs,
    /// Watch only the key that equals PREFIX
    #[arg(long, requires = "prefix", conflicts_with_all = ["start", "end"])]
    pub exact: bool,
    /// Start after this revision or event ID [default: now]
    #[arg(long, value_name = "REVISION")]
    pub after: Option<String>,
    /// List the current keys first, then watch from exactly the revision of that listing
    #[arg(long, conflicts_with = "after")]
    pub initial: bool,
    /// Omit values from the events
    #[arg(long)]
    pub no_values: bool,
    /// Include the value that each key had before the change
    #[arg(long)]
    pub previous: bool,
    /// Exit after this many changes. The keys listed by --initial do not count
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Give up if no node can be reached for this long
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    pub reconnect_timeout: Duration,
}

/// The lines that `--initial` prints before the changes.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum ListingOutput<'a> {
    /// An existing key. It has no ID, because resuming in the middle of a listing would skip keys.
    Initial(ItemOutput<'a>),
    /// The end of the listing.
    Synced { id: String, revision: u64 },
}

#[derive(Serialize)]
struct EventOutput<'a> {
    event: &'static str,
    id: &'a str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    revision: u64,
    #[serde(flatten)]
    put: Option<PutEventOutput<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<PreviousOutput<'a>>,
}

#[derive(Serialize)]
struct PreviousOutput<'a> {
    revision: u64,
    created_revision: u64,
    version: u64,
    content_type: Option<&'a str>,
    size: usize,
    #[serde(flatten)]
    value: ValueOutput<'a>,
}

#[derive(Serialize)]
struct PutEventOutput<'a> {
    created: bool,
    created_revision: u64,
    version: u64,
    content_type: Option<&'a str>,
    size: u64,
    expires_in_ms: Option<u64>,
    #[serde(flatten)]
    value: ValueOutput<'a>,
}

impl Watch {
    /// Watches until Ctrl-C, the limit, or an unrecoverable error.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let (prefix, key) = if self.exact {
            (String::new(), Some(self.keys.prefix))
        } else {
            (self.keys.prefix, None)
        };
        let mut options = WatchOptions {
            prefix,
            key,
            start: self.keys.start,
            end: self.keys.end,
            previous: self.previous,
            after: self.after,
            values: !self.no_values,
            reconnect_timeout: self.reconnect_timeout,
            ..WatchOptions::default()
        };
        let event_width = if self.initial { "initial" } else { "delete" }.len();
        let mut table = StreamingTable::new(["REVISION", "EVENT", "KEY", "VALUE", "PREVIOUS"])
            .with_min_widths([8, event_width, 32, if self.previous { 32 } else { 0 }, 0]);
        if !self.previous {
            table.hide_last();
        }
        let (mut remaining, mut is_reconnecting) = (self.limit, false);
        let mut interrupted = pin!(tokio::signal::ctrl_c());
        if self.initial {
            let revision = tokio::select! {
                revision = write_listing(client, &options, &mut table, output) => revision?,
                signal = &mut interrupted => return Ok(signal?),
            };
            options.after = Some(revision.to_string());
        }
        let mut watch = client.watch(options);
        while remaining != Some(0) {
            let update = tokio::select! {
                update = watch.next() => update?,
                signal = &mut interrupted => return Ok(signal?),
            };
            match update {
                WatchUpdate::Event(event) => {
                    write_event(&event, &mut table, output)?;
                    remaining = remaining.map(|remaining| remaining - 1);
                }
                WatchUpdate::Opened { endpoint, .. } if is_reconnecting => {
                    is_reconnecting = false;
                    output.note(&format!("reconnected to {endpoint}"));
                }
                // Print the header to show that the watch has started.
                WatchUpdate::Opened { .. } if output.format == Format::Table => {
                    table.write(Vec::<[String; 5]>::new(), output)?
                }
                WatchUpdate::Opened { .. } => {}
                WatchUpdate::Disconnected { endpoint, reason } => {
                    is_reconnecting = true;
                    let after = watch.last_event_id().unwrap_or("now");
                    output.note(&format!(
                        "lost connection to {endpoint}: {reason}; resuming after {after}"
                    ));
                }
            }
            output.flush()?;
        }
        Ok(())
    }
}

/// Prints the keys that `options` selects, all at one revision, and then the end marker. Returns
/// that revision.
async fn write_listing(
    client: &Client,
    options: &WatchOptions,
    table: &mut StreamingTable,
    output: &mut Output<'_>,
) -> Result<u64, Failure> {
    let key = options.key.as_ref();
    let mut paginator = client.kv_paginate(ListOptions {
        // A key sorts first among the keys that begin with it.
        prefix: key.unwrap_or(&options.prefix).clone(),
        page_keys_max: Some(if key.is_some() { 1 } else { PAGE_KEYS_MAX }),
        start: options.start.clone(),
        end: options.end.clone(),
        values: options.values,
        ..ListOptions::default()
    });
    let mut revision = 0;
    loop {
        let mut page = match paginator.next_page().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            // Starting again would repeat keys, and could not retract those deleted since.
            Err(error) if error.has_code(Code::Compacted) => {
                return Err(Failure::Compacted(format!(
                    "revision {revision} was compacted before its listing was complete. Discard \
                     the output and run the command again, or raise history.retention"
                )));
            }
            Err(error) => return Err(error.into()),
        };
        revision = page.revision;
        page.items.retain(|item| key.is_none_or(|key| item.key == *key));
        match output.format {
            Format::Json => page
                .items
                .iter()
                .try_for_each(|item| output.json(&ListingOutput::Initial(item_output(item))))?,
            Format::Table => table.write(page.items.iter().map(initial_row).collect(), output)?,
        }
        if key.is_some() {
            break;
        }
    }
    let id = revision.to_string();
    match output.format {
        Format::Json => output.json(&ListingOutput::Synced { id, revision })?,
        Format::Table => {
            let empty = String::new;
            table.write(vec![[id, "synced".to_owned(), empty(), empty(), empty()]], output)?;
        }
    }
    output.flush()?;
    Ok(revision)
}

fn write_event(
    event: &Event,
    table: &mut StreamingTable,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    match output.format {
        Format::Json => output.json(&event_output(event)),
        Format::Table => table.write(vec![row(event)], output),
    }
}

fn event_name(change: &Change) -> &'static str {
    match change {
        Change::Put(_) => "put",
        Change::Delete => "delete",
        Change::Expire => "expire",
    }
}

fn event_output(event: &Event) -> EventOutput<'_> {
    let put = match &event.change {
        Change::Put(put) => Some(PutEventOutput {
            created: put.created,
            created_revision: put.created_revision,
            version: put.version,
            content_type: put.content_type.as_deref(),
            size: put.size,
            expires_in_ms: to_millis(put.expires_in),
            value: ValueOutput::new(put.value.as_deref()),
        }),
        Change::Delete | Change::Expire => None,
    };
    EventOutput {
        event: event_name(&event.change),
        id: &event.id,
        key: &event.key,
        key_base64: event.binary_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
        revision: event.revision,
        put,
        previous: event.previous.as_ref().map(|previous| PreviousOutput {
            revision: previous.revision,
            created_revision: previous.created_revision,
            version: previous.version,
            content_type: previous.content_type.as_deref(),
            size: previous.size,
            value: ValueOutput::new(previous.value.as_ref().map(|value| &*value.0)),
        }),
    }
}

fn value_cell(value: Option<&[u8]>, size: u64) -> String {
    value.map_or_else(|| format!("({})", format_size(size)), preview_value)
}

fn initial_row(item: &Item) -> [String; 5] {
    [
        item.revision.to_string(),
        "initial".to_owned(),
        item.key.clone(),
        value_cell(item.value.as_deref(), item.size),
        String::new(),
    ]
}

fn row(event: &Event) -> [String; 5] {
    let value = match &event.change {
        Change::Put(put) => value_cell(put.value.as_deref(), put.size),
        Change::Delete | Change::Expire => String::new(),
    };
    let previous = event.previous.as_ref().map(|previous| {
        value_cell(previous.value.as_ref().map(|value| &*value.0), previous.size as u64)
    });
    [
        event.revision.to_string(),
        event_name(&event.change).to_owned(),
        event.key.clone(),
        value,
        previous.unwrap_or_default(),
    ]
}
