//! The reads of a revert, which decide which keys to write.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, SystemTime};

use hearth_client::client::Client;
use hearth_client::error::Error;
use hearth_client::list::{Item, ListOptions, PAGE_KEYS_MAX};
use hearth_client::watch::{Change, WatchOptions};
use hearthdb_store::queue::layout;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::plan::{Entry, Header, Plan, State};
use crate::commands::kv::export::to_line;
use crate::commands::kv::export_format::Line;
use crate::support::failure::Failure;
use crate::support::output::{Output, progress_style};

/// Maximum difference between deadlines that count as equal. The API has only relative TTLs.
const DEADLINE_TOLERANCE: Duration = Duration::from_secs(1);

/// A key at one revision.
struct Version {
    key: Vec<u8>,
    revision: u64,
    expires_at: Option<SystemTime>,
    line: Line,
}

impl Version {
    /// Converts an item that was received at `now`.
    fn new(mut item: Item, now: SystemTime) -> Result<Self, Failure> {
        let text = std::mem::take(&mut item.key);
        Ok(Self {
            key: item.binary_key.take().map_or(text.into_bytes(), Vec::from),
            revision: item.revision,
            expires_at: item.expires_in.map(|ttl| now + ttl),
            line: Line { key: None, ..to_line(item, now)? },
        })
    }
}

/// The keys of a prefix at one revision. A task fetches the next page in the meantime.
struct Listing {
    pages: mpsc::Receiver<Result<(Vec<Item>, SystemTime), Error>>,
    versions: VecDeque<Version>,
}

impl Listing {
    fn start(prefix: &str, revision: u64, client: &Client) -> Self {
        let mut paginator = client.kv_paginate(ListOptions {
            prefix: prefix.to_owned(),
            revision: Some(revision),
            page_keys_max: Some(PAGE_KEYS_MAX),
            values: true,
            ..ListOptions::default()
        });
        let (sender, pages) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(page) = paginator.next_page().await.transpose() {
                if sender.send(page.map(|page| (page.items, SystemTime::now()))).await.is_err() {
                    return;
                }
            }
        });
        Self { pages, versions: VecDeque::new() }
    }

    /// Returns the next key without consuming it.
    async fn peek(&mut self) -> Result<Option<&[u8]>, Failure> {
        while self.versions.is_empty()
            && let Some(page) = self.pages.recv().await
        {
            let (items, now) = page?;
            for item in items {
                self.versions.push_back(Version::new(item, now)?);
            }
            // Lets the task send its next request before this page is processed.
            tokio::task::yield_now().await;
        }
        Ok(self.versions.front().map(|version| &version.key[..]))
    }

    /// Skips to `key`, and returns its version if it has one.
    async fn take(&mut self, key: &[u8]) -> Result<Option<Version>, Failure> {
        while self.peek().await?.is_some_and(|next| next < key) {
            self.versions.pop_front();
        }
        Ok(self.versions.pop_front_if(|version| version.key == key))
    }
}

/// Returns the revision of a linearizable read.
pub(super) async fn current_revision(prefixes: &[String], client: &Client) -> Result<u64, Failure> {
    let prefix = prefixes.first().cloned().unwrap_or_default();
    let options = ListOptions { prefix, page_keys_max: Some(1), ..ListOptions::default() };
    Ok(client.kv_list(&options).await?.revision)
}

/// Adds every key that differs from its target. No listing includes `Once` records.
pub(super) async fn add_differences(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    let Header { to, until, revision, .. } = plan.header;
    let bar = ProgressBar::no_length().with_style(progress_style("{pos} keys compared"));
    for prefix in plan.header.prefixes.clone() {
        let mut targets = Listing::start(&prefix, to, client);
        let mut currents = Listing::start(&prefix, revision, client);
        let mut mistakes = (until != revision).then(|| Listing::start(&prefix, until, client));
        if let Some(mistakes) = &mut mistakes {
            // Fails if that revision does not exist.
            mistakes.peek().await?;
        }
        loop {
            let next = [targets.peek().await?, currents.peek().await?].into_iter().flatten().min();
            let Some(key) = next.map(<[u8]>::to_vec) else { break };
            let (target, current) = (targets.take(&key).await?, currents.take(&key).await?);
            bar.inc(1);
            if is_unchanged(target.as_ref(), current.as_ref()) {
                continue;
            }
            let written = current.as_ref().map(|current| current.revision);
            let written_by_until = match &mut mistakes {
                Some(mistakes) if written.is_none_or(|written| written > until) => {
                    mistakes.take(&key).await?.map(|version| version.revision)
                }
                _ => written,
            };
            plan.push(to_entry(key, target, current, written_by_until, until))?;
        }
    }
    Ok(())
}

/// Decides about a key that differs. `written_by_until` is the revision that it had at `until`.
fn to_entry(
    key: Vec<u8>,
    target: Option<Version>,
    current: Option<Version>,
    written_by_until: Option<u64>,
    until: u64,
) -> Entry {
    let revision = current.as_ref().map_or(until, |current| current.revision);
    let deadline = target.as_ref().and_then(|target| target.expires_at);
    // An earlier cursor would repeat a slot of its schedule.
    let prefixes = [layout::PREFIX, layout::SCHEDULE_PREFIX];
    let state = if prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
        State::Queue
    } else if target.iter().chain(&current).any(|version| version.line.session.is_some()) {
        State::Session
    } else if deadline.is_some_and(|deadline| deadline <= SystemTime::now()) {
        State::Expired
    } else if written_by_until == target.as_ref().map(|target| target.revision) {
        State::Newer
    } else if revision > until {
        State::Kept
    } else if str::from_utf8(&key).is_err() {
        State::Binary
    } else {
        State::Pending
    };
    let key =
        String::from_utf8(key).unwrap_or_else(|key| key.as_bytes().escape_ascii().to_string());
    let [current, target] = [current, target].map(|version| version.map(|version| version.line));
    Entry { key, state, revision, current, target }
}

fn is_unchanged(target: Option<&Version>, current: Option<&Version>) -> bool {
    target.zip(current).is_some_and(|(target, current)| {
        let deadlines = target.expires_at.zip(current.expires_at);
        let is_close = deadlines.is_none_or(|(a, b)| a.max(b) <= a.min(b) + DEADLINE_TOLERANCE);
        target.revision == current.revision
            || (is_close && has_same_content(&target.line, &current.line))
    })
}

fn has_same_content(a: &Line, b: &Line) -> bool {
    (&a.text, &a.value_base64, &a.content_type, a.session, a.expires_at.is_some())
        == (&b.text, &b.value_base64, &b.content_type, b.session, b.expires_at.is_some())
}

/// Finds out which writes of an interrupted run were applied without being recorded.
pub(super) async fn resolve_unknown(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    let mut states = Vec::new();
    for index in plan.select(|state| state == State::Sent) {
        let entry = plan.entry(index)?;
        // Unlike a get, a list distinguishes a missing content type from the default.
        let options = ListOptions {
            prefix: entry.key.clone(),
            page_keys_max: Some(1),
            values: true,
            ..ListOptions::default()
        };
        let mut page = client.kv_list(&options).await?;
        let item = page.items.pop().filter(|item| item.key == entry.key);
        let found = item.map(|item| Version::new(item, SystemTime::now())).transpose()?;
        let state = match (found, &entry.target) {
            (None, None) => State::Done(page.revision),
            (Some(found), Some(target))
                if found.revision > entry.revision && has_same_content(&found.line, target) =>
            {
                State::Done(found.revision)
            }
            _ => State::Pending,
        };
        states.push((index, state));
    }
    plan.set_states(&states)
}

/// Replays the changes since the revision `after`, and keeps the keys that were written. No listing
/// or condition reveals the later delete of a key. Returns the last revision that was checked.
pub(super) async fn keep_later_writes(
    plan: &mut Plan,
    after: u64,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<u64, Failure> {
    let revision = current_revision(&plan.header.prefixes, client).await?;
    let rows = &plan.rows;
    let unfinished = plan.unfinished();
    let by_key = LazyCell::new(|| -> HashMap<&str, usize> {
        unfinished.iter().map(|index| (rows[*index].key.as_str(), *index)).collect()
    });
    let mut kept = BTreeMap::new();
    for prefix in plan.header.prefixes.iter().filter(|_| !unfinished.is_empty()) {
        let mut watch = client.watch(WatchOptions {
            prefix: prefix.clone(),
            after: Some(after.to_string()),
            values: false,
            reconnect_timeout: client.options().request_timeout,
            ..WatchOptions::default()
        });
        while let Some(event) = watch.next_event_through(revision).await.transpose() {
            if let Err(Error::Compacted { .. }) = event {
                output.note(&format!(
                    "revision {after} has been compacted. Later values are still kept, but a \
                     missing key under {prefix:?} is restored even if it was deleted again"
                ));
                break;
            }
            let event = event?;
            if let Some(&index) = by_key.get(event.key.as_str())
                && event.binary_key.is_none()
                && event.revision > rows[index].revision
                // An expiry is no decision of a client. The TTL may be the mistake.
                && event.change != Change::Expire
            {
                kept.insert(index, State::Kept);
            }
        }
    }
    drop(by_key);
    plan.set_states(&Vec::from_iter(kept))?;
    Ok(revision)
}
