//! Follows the jobs of a revert through the history of the queues.
//!
//! A transaction removes some rows of jobs, and adds others. Those of a worker or an operator change no
//! other keys, and so differ from those of an application:
//!
//! | The row of a job is | The job |
//! |---|---|
//! | added in a waiting state, along with other keys or for the first time | is enqueued |
//! | added otherwise | moves, or returns |
//! | only removed, from a waiting state | is replaced, cancelled or deleted |
//! | only removed, from another state | has finished, or is deleted |
//!
//! The jobs of schedules are ignored: their slots have come, whatever the mistake was.

use std::collections::{BTreeSet, HashMap, HashSet};

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::history::{KeyVersion, Transaction};
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX};
use hearthdb_model::keys::{QUEUE_PREFIX, SCHEDULE_PREFIX};
use hearthdb_store::queue::layout::{JobRow, JobState, QueueKeys};
use ring::digest::{SHA256, digest};

use super::jobs::{Identity, Job, Location, Removal};
use super::plan::Plan;
use crate::commands::kv::changes::ChangeStream;
use crate::commands::kv::format::preview_value;
use crate::support::failure::Failure;
use crate::support::progress::counter;

/// One version of the row of a job.
pub(super) struct Row {
    pub(super) identity: Identity,
    pub(super) key: Option<String>,
    location: Location,
    preview: String,
    /// Absent unless it may have to be saved.
    json: Option<String>,
}

/// The changes of jobs in one transaction.
#[derive(Default)]
struct JobChanges {
    revision: u64,
    /// Whether the revert includes the transaction.
    is_included: bool,
    /// Whether it has also changed an application's keys.
    has_rows: bool,
    removed: Vec<Row>,
    added: Vec<Row>,
}

impl Row {
    /// Returns `None` if no worker would run it, or if it is the job of a schedule.
    pub(super) fn parse(key: &str, json: &[u8]) -> Option<Self> {
        let queue = QueueKeys::of(key.as_bytes())?;
        let location = queue.parse(key.as_bytes())?;
        let row = JobRow::decode(json).ok()?;
        if row.key.iter().chain(&row.former_key).any(|key| key.starts_with(SCHEDULE_PREFIX)) {
            return None;
        }
        let payload = row.payload.get().as_bytes();
        let payload_hash = u64::from_le_bytes(*digest(&SHA256, payload).as_ref().first_chunk()?);
        Some(Self {
            identity: Identity { queue: queue.0.to_owned(), id: location.id, payload_hash },
            key: row.key,
            location: Location(location),
            preview: preview_value(payload),
            json: None,
        })
    }

    fn state(&self) -> JobState {
        self.location.0.state
    }

    fn to_job(&self) -> Job {
        Job::new(self.identity.clone(), self.key.clone(), self.preview.clone())
    }
}

fn all_queues() -> ListOptions {
    ListOptions { prefix: QUEUE_PREFIX.to_owned(), ..ListOptions::default() }
}

/// Adds the jobs of a new plan, which has its steps. Returns the revisions that have affected them.
///
/// `with_jobs` has the selected revisions of which the node says that they have changed jobs. Fails if one
/// of them is to be undone, but the client may not read the queues.
pub(super) async fn add_jobs(
    plan: &mut Plan,
    with_jobs: &BTreeSet<u64>,
    client: &Client,
) -> Result<BTreeSet<u64>, Failure> {
    let header = plan.header.clone();
    let steps = HashSet::<_>::from_iter(plan.steps.iter().map(|step| step.revision));
    // A transaction that has only enqueued a job is under no narrower prefix.
    let is_everything = header.scope.contains("");
    if steps.is_empty() && !is_everything {
        return Ok(BTreeSet::new());
    }
    let includes =
        |revision| steps.contains(&revision) || is_everything && header.is_selected(revision);
    plan.jobs.revision = header.to;
    match read(plan, Some(header.revision), includes, client).await {
        Err(Failure::Client(error)) if error.has_code(Code::Forbidden) => {
            let kept = plan.kept_revisions();
            let is_undone =
                |revision: &&u64| steps.contains(*revision) && !kept.contains(*revision);
            match with_jobs.iter().find(is_undone) {
                None => Ok(BTreeSet::new()),
                Some(revision) => Err(Failure::Failed(format!(
                    "no key was changed: revision {revision} also enqueued or cancelled a job, which \
                     this client may not read. Use a token that may read and write {QUEUE_PREFIX} too"
                ))),
            }
        }
        result => result,
    }
}

/// Finds out where the jobs of `plan` are now.
pub(super) async fn follow(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    if plan.jobs.all.is_empty() {
        return Ok(());
    }
    match read(plan, None, |_| false, client).await {
        Err(Failure::Client(error)) if error.has_code(Code::Compacted) => {
            find_in_queues(plan, client).await
        }
        result => result.map(drop),
    }
}

/// Applies the changes up to `until`, or up to now. Returns those of the revisions that the revert
/// `includes` which have affected a job.
async fn read(
    plan: &mut Plan,
    until: Option<u64>,
    includes: impl Fn(u64) -> bool,
    client: &Client,
) -> Result<BTreeSet<u64>, Failure> {
    let mut stream = ChangeStream::new(vec![all_queues()], Some(plan.jobs.revision), until);
    let mut affecting = BTreeSet::new();
    let mut open = JobChanges::default();
    let bar = counter("changes of jobs read");
    loop {
        let part = stream.next(client).await?.map(|(_, part)| part);
        if part.as_ref().is_none_or(|part| part.revision != open.revision) {
            let changes = std::mem::take(&mut open);
            let revision = changes.revision;
            if changes.apply(plan)? {
                affecting.insert(revision);
            }
        }
        let Some(part) = part else { break };
        // Whatever follows the period concerns only the jobs that are known by then.
        if part.revision > plan.header.until && plan.jobs.all.is_empty() {
            break;
        }
        bar.inc(part.changes.len() as u64);
        open.is_included = includes(part.revision);
        open.add_part(part);
    }
    plan.jobs.revision = stream.until().unwrap_or(plan.jobs.revision);
    plan.record_jobs()?;
    Ok(affecting)
}

impl JobChanges {
    fn add_part(&mut self, part: Transaction) {
        self.revision = part.revision;
        self.has_rows |= part.other_changes > 0;
        for change in part.changes {
            let parse = |version: &KeyVersion| Row::parse(&change.key, version.bytes());
            self.added.extend(change.after.as_ref().and_then(parse));
            if let Some(before) = &change.before
                && let Some(mut row) = parse(before)
            {
                let may_be_saved = row.key.is_some() || row.state() == JobState::Running;
                row.json =
                    may_be_saved.then(|| String::from_utf8_lossy(before.bytes()).into_owned());
                self.removed.push(row);
            }
        }
    }

    /// Updates the jobs of `plan`. Returns whether the transaction is included, and has affected one.
    fn apply(mut self, plan: &mut Plan) -> Result<bool, Failure> {
        let removed = std::mem::take(&mut self.removed);
        let old_identities = HashSet::<_>::from_iter(removed.iter().map(|row| &row.identity));
        let old_ids = HashSet::<_>::from_iter(removed.iter().map(|row| row.identity.id));
        let (enqueued, moved): (Vec<_>, Vec<_>) = self.added.iter().partition(|row| {
            let is_move = old_identities.contains(&row.identity);
            let is_return =
                !old_ids.contains(&row.identity.id) && plan.jobs.find(&row.identity).is_some();
            row.state().is_pending() && (self.has_rows || !is_move && !is_return)
        });
        for row in &moved {
            add_move(plan, row, old_identities.contains(&row.identity));
        }
        let mut running = removed.iter().filter(|row| row.state() == JobState::Running);
        let parent = running.find_map(|row| plan.jobs.find(&row.identity));
        let is_traced = self.is_included || parent.is_some();

        // A job precedes its successor, so these come first.
        let stayed = HashSet::<_>::from_iter(moved.iter().map(|row| &row.identity));
        let mut displaced = HashMap::new();
        for row in removed.iter().filter(|row| !stayed.contains(&row.identity)) {
            let Some(index) = self.add_removal(plan, row, is_traced)? else { continue };
            displaced.extend(row.key.as_ref().map(|key| ((&row.identity.queue, key), index)));
        }
        let has_effect = !enqueued.is_empty() || self.has_rows && !displaced.is_empty();
        for row in enqueued {
            let queue = &row.identity.queue;
            if !is_traced && !row.key.as_ref().is_some_and(|key| plan.jobs.has_key(queue, key)) {
                continue;
            }
            let cause = self.is_included.then_some(self.revision);
            let job = Job { cause, parent, location: Some(row.location), ..row.to_job() };
            let successor = plan.jobs.push(job);
            if let Some(index) = row.key.as_ref().and_then(|key| displaced.get(&(queue, key))) {
                let job = plan.jobs.edit(*index);
                job.removal = Some(Removal::Replaced(successor));
                job.cancelled_for = None;
            }
        }
        Ok(self.is_included && has_effect)
    }

    /// Records that a job has left its queue. Returns its index if it was waiting, and matters to the plan.
    fn add_removal(
        &self,
        plan: &mut Plan,
        row: &Row,
        is_traced: bool,
    ) -> Result<Option<usize>, Failure> {
        let is_waiting = row.state().is_pending();
        let is_restorable = is_traced && is_waiting && row.key.is_some();
        let index = match plan.jobs.find(&row.identity) {
            Some(index) => index,
            None if is_restorable => plan.jobs.push(row.to_job()),
            None => return Ok(None),
        };
        let job = plan.jobs.edit(index);
        job.location = None;
        let reverted_removal = job.reverted_removal.take();
        if is_waiting && self.has_rows {
            job.removal = Some(Removal::Cancelled(self.is_included.then_some(self.revision)));
            job.cancelled_for = None;
            job.row = None;
        } else if job.cancelled_for.is_some() {
            job.removal = Some(Removal::Deleted);
        } else if row.state() != JobState::Running {
            job.removal = reverted_removal.or(Some(Removal::Deleted));
        }
        // A running job may have recorded more progress since the revert has saved it.
        let has_progressed = job.cancelled_for.is_some() && row.state() == JobState::Running;
        if let Some(json) = row.json.as_ref().filter(|_| is_restorable || has_progressed) {
            plan.save_job_row(index, row.location, json.clone())?;
        }
        Ok(is_waiting.then_some(index))
    }
}

/// Records that a job has moved to `row`, or else has returned there.
fn add_move(plan: &mut Plan, row: &Row, is_move: bool) {
    let Some(index) = plan.jobs.find(&row.identity) else { return };
    let job = plan.jobs.edit(index);
    if !is_move || job.row.as_ref().is_none_or(|saved| saved.location != row.location) {
        job.cancelled_for = None;
    }
    job.location = Some(row.location);
    job.reverted_removal = job.removal.take().filter(|_| !is_move);
    job.has_started |= row.state() == JobState::Running;
}

/// Like [`follow`], without the history. A job that has moved or left then counts as started.
async fn find_in_queues(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    let mut locations = HashMap::new();
    for job in plan.jobs.all.iter().filter(|job| job.location.is_some()) {
        locations.insert((job.identity.queue.clone(), job.identity.id), None);
    }
    let keys = ListOptions { page_keys_max: Some(PAGE_KEYS_MAX), ..all_queues() };
    let mut pages = client.kv_paginate(keys);
    let mut revision = plan.jobs.revision;
    while let Some(page) = pages.next_page().await? {
        revision = page.revision;
        for key in page.items.iter().map(|item| item.key.as_bytes()) {
            if let Some(queue) = QueueKeys::of(key)
                && let Some(location) = queue.parse(key)
                && let Some(found) = locations.get_mut(&(queue.0.to_owned(), location.id))
            {
                *found = Some(Location(location));
            }
        }
    }
    for index in 0..plan.jobs.all.len() {
        let job = &plan.jobs.all[index];
        let found =
            locations.get(&(job.identity.queue.clone(), job.identity.id)).copied().flatten();
        if job.location.is_none() || job.location == found {
            continue;
        }
        let job = plan.jobs.edit(index);
        job.location = found;
        job.has_started = true;
        job.cancelled_for = None;
    }
    plan.jobs.revision = revision;
    plan.record_jobs()
}
