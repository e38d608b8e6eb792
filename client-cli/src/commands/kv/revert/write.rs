//! The conditional writes of a revert.
//!
//! One request makes as many steps as fit into a transaction, and writes each key once. A request that
//! is refused is halved, until the step that causes it is found and kept.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_client::batch::BODY_BYTES_MAX;
use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::history::{KeyEvent, KeyVersion, RevertedTransaction};
use hearth_client::list::ListOptions;
use hearth_client::txn::{Condition, Op, Txn};
use hearthdb_api::changes::REVERT_KEY;
use hearthdb_model::limits::BULK_PAGE_ROWS_MAX;

use super::plan::{Direction, Exclusion, Plan, Record, Write, now_ms, only_key};
use super::unique;
use crate::commands::kv::changes::ChangeStream;
use crate::support::bulk_write::{BUSY_PAGE_KEYS, BulkWriter, Refusal};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::{Progress, counter};

/// Maximum number of steps in a request, and the size of the list that names them, in Base64.
const STEPS_MAX: usize = 2000;
const STEP_LIST_BYTES_MAX: usize = 96 * STEPS_MAX;

/// The keys whose earlier changes must be kept.
#[derive(Default)]
struct Blocks {
    /// The first step that each key affects, and the revision that is kept, if it is known.
    keys: HashMap<Arc<str>, (usize, Option<u64>)>,
}

impl Blocks {
    fn add(&mut self, key: &Arc<str>, step: usize, revision: Option<u64>) {
        let block = self.keys.entry(Arc::clone(key)).or_insert((step, revision));
        *block = (*block).min((step, revision));
    }

    /// Excludes the edits of `step` whose keys are blocked, and unless the plan is by key, the others.
    fn exclude(&mut self, plan: &mut Plan, step: usize) {
        let mut is_kept = false;
        for edit in &plan.steps[step].edits {
            let edit = &mut plan.edits[*edit];
            let block = self.keys.get(&edit.key).filter(|(first_step, _)| *first_step <= step);
            if let Some((_, revision)) = block.filter(|_| edit.is_pending()) {
                edit.exclusion = Some(Exclusion::Overwritten(*revision));
                is_kept = true;
            }
        }
        if is_kept && !plan.header.request.by_key {
            let edits = plan.steps[step].edits.clone();
            self.keep(plan, &Unit { step, edits }, Exclusion::Transaction);
        }
    }

    /// Excludes the pending edits of `unit`, and blocks their keys for the later steps.
    fn keep(&mut self, plan: &mut Plan, unit: &Unit, exclusion: Exclusion) {
        for edit in &unit.edits {
            let edit = &mut plan.edits[*edit];
            if edit.is_pending() {
                edit.exclusion = Some(exclusion);
                self.add(&edit.key, unit.step + 1, Some(plan.steps[unit.step].revision));
            }
        }
    }
}

/// Excludes the edits whose keys other clients have written since the last check. No condition reveals
/// that a missing key was created and deleted again.
pub(super) async fn exclude_later_writes(
    plan: &mut Plan,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    if plan.pending_steps().next().is_none() {
        return Ok(());
    }
    let after = plan.checked_revision;
    let mut stream = ChangeStream::new(plan.header.scope.ranges(), Some(after), None);
    let mut blocks = Blocks::default();
    let bar = counter("later changes read");
    loop {
        let part = match stream.next(client).await {
            Ok(Some((_, part))) => part,
            Ok(None) => break,
            Err(Failure::Client(error)) if error.has_code(Code::Compacted) => {
                bar.finish_and_clear();
                output.note(&format!(
                    "revision {after} has been compacted. Later values are still kept, but a \
                     missing key is restored even if it was deleted again"
                ));
                break;
            }
            Err(failure) => return Err(failure),
        };
        bar.inc(part.changes.len() as u64);
        let is_own = plan.own_revisions.contains(&part.revision);
        for change in part.changes.iter().filter(|it| !is_own && it.key_base64.is_none()) {
            let Some((key, number)) = plan.key_numbers.get_key_value(&*change.key) else {
                continue;
            };
            if change.event != KeyEvent::Expire {
                blocks.add(key, 0, Some(part.revision));
            } else if plan.key_revisions[*number] < Some(part.revision) {
                plan.key_revisions[*number] = None;
            }
        }
    }
    plan.checked_revision = stream.until().unwrap_or(after);
    for step in Vec::from_iter(plan.pending_steps()) {
        blocks.exclude(plan, step);
    }
    Ok(())
}

/// Edits of one step that are made together or not at all.
#[derive(Clone)]
struct Unit {
    step: usize,
    edits: Vec<usize>,
}

/// The units of one request.
#[derive(Default)]
struct Batch {
    units: Vec<Unit>,
    /// The size of the last edit of each key, by its number.
    keys: HashMap<usize, usize>,
    /// The sum of the sizes in `keys`.
    bytes: usize,
}

impl Batch {
    /// Adds `unit`, or returns it if it does not fit. The first unit is added in any case.
    fn add(&mut self, plan: &Plan, unit: Unit) -> Result<(), Unit> {
        let edits = unit.edits.iter().map(|edit| &plan.edits[*edit]);
        let mut sizes = edits.clone().map(|edit| (&edit.key_number, edit.request_bytes));
        let (mut keys, mut bytes) = (self.keys.len(), self.bytes);
        let is_fitting = sizes.all(|(key, size)| {
            let replaced = self.keys.get(key).copied();
            keys += usize::from(replaced.is_none());
            bytes += size.saturating_sub(replaced.unwrap_or(0));
            fits(keys, bytes)
        });
        if !self.units.is_empty() && !is_fitting {
            return Err(unit);
        }
        for edit in edits {
            // The last edit of a key replaces the earlier ones.
            let replaced = self.keys.insert(edit.key_number, edit.request_bytes);
            self.bytes = self.bytes + edit.request_bytes - replaced.unwrap_or(0);
        }
        self.units.push(unit);
        Ok(())
    }
}

fn fits(keys: usize, bytes: usize) -> bool {
    keys <= BULK_PAGE_ROWS_MAX && bytes + STEP_LIST_BYTES_MAX <= BODY_BYTES_MAX
}

/// Returns whether one request can make all edits of `step`.
fn is_atomic(plan: &Plan, step: usize) -> bool {
    let edits = &plan.steps[step].edits;
    let bytes = edits.iter().map(|edit| plan.edits[*edit].request_bytes).sum();
    edits.len() == 1 || fits(edits.len(), bytes)
}

struct Writer<'a, 'o> {
    plan: &'a mut Plan,
    client: &'a Client,
    bulk: BulkWriter<'a>,
    /// Number of edits that are made.
    done: u64,
    progress: Progress,
    output: &'a mut Output<'o>,
    blocks: Blocks,
    /// Whether the requests put [`REVERT_KEY`].
    writes_marker: bool,
}

/// Makes the pending edits of a saved plan.
pub(super) async fn apply(
    plan: &mut Plan,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut steps = VecDeque::from_iter(plan.open_steps());
    let total = plan.steps.iter().flat_map(|step| &step.edits);
    let total = total.filter(|edit| plan.edits[**edit].exclusion.is_none()).count() as u64;
    let mut writer = Writer {
        done: plan.edits.iter().filter(|edit| edit.is_done).count() as u64,
        progress: Progress::new(total, "changes"),
        plan,
        client,
        bulk: BulkWriter::new(client, STEPS_MAX),
        output,
        blocks: Blocks::default(),
        writes_marker: true,
    };
    // The units that come before the remaining steps.
    let mut units = VecDeque::new();
    while !units.is_empty() || !steps.is_empty() {
        let batch = writer.next_batch(&mut units, &mut steps);
        if batch.is_empty() {
            if let Some(step) = steps.pop_front() {
                units = writer.write_large(step).await?;
            }
            continue;
        }
        let retried = match (writer.send(&batch, Direction::Forward).await?, &batch[..]) {
            (Ok(()), _) => Vec::new(),
            (Err(exclusion), [unit]) => writer.split_or_keep(unit, exclusion).await?,
            (Err(_), _) => batch,
        };
        retried.into_iter().rev().for_each(|unit| units.push_front(unit));
    }
    Ok(())
}

impl Writer<'_, '_> {
    /// Takes the units for a request. It ends before a step that is too large for one.
    fn next_batch(&mut self, units: &mut VecDeque<Unit>, steps: &mut VecDeque<usize>) -> Vec<Unit> {
        let mut batch = Batch::default();
        let mut checked_step = None;
        let keys_max = if self.bulk.is_cluster_busy() { BUSY_PAGE_KEYS } else { usize::MAX };
        while batch.units.len() < self.bulk.units() && batch.keys.len() < keys_max {
            let plan = &mut *self.plan;
            let next = units.pop_front().or_else(|| {
                let step = steps.pop_front_if(|step| is_atomic(plan, *step))?;
                Some(Unit { step, edits: plan.steps[step].edits.clone() })
            });
            let Some(mut unit) = next else { break };
            if checked_step.replace(unit.step) != Some(unit.step) {
                self.blocks.exclude(plan, unit.step);
            }
            unit.edits.retain(|edit| plan.edits[*edit].is_pending());
            if !unit.edits.is_empty()
                && let Err(unit) = batch.add(plan, unit)
            {
                units.push_front(unit);
                break;
            }
        }
        batch.units
    }

    /// Returns the smallest parts of `unit` that can be written alone, in order.
    async fn split(&self, unit: &Unit) -> Result<Vec<Unit>, Failure> {
        let groups = unique::order(self.plan, &unit.edits, &self.client.indexes().await?)?;
        Ok(groups.into_iter().map(|edits| Unit { step: unit.step, edits }).collect())
    }

    /// Handles the refusal of `unit`, and returns the parts to try instead.
    async fn split_or_keep(&mut self, unit: &Unit, cause: Exclusion) -> Result<Vec<Unit>, Failure> {
        if self.plan.header.request.by_key && unit.edits.len() > 1 {
            let parts = self.split(unit).await?;
            if parts.len() > 1 {
                return Ok(parts);
            }
        }
        self.blocks.keep(self.plan, unit, cause);
        Ok(Vec::new())
    }

    /// Handles a step that is too large for a request. If the plan is by key, returns its parts.
    /// Otherwise writes them, and takes them back if one is refused.
    async fn write_large(&mut self, step: usize) -> Result<VecDeque<Unit>, Failure> {
        self.blocks.exclude(self.plan, step);
        let mut whole = Unit { step, edits: self.plan.steps[step].edits.clone() };
        whole
            .edits
            .retain(|edit| self.plan.edits[*edit].is_done || self.plan.edits[*edit].is_pending());
        let parts = self.split(&whole).await?;
        if self.plan.header.request.by_key {
            return Ok(parts.into());
        }
        let mut refusal =
            self.plan.is_kept(&self.plan.steps[step]).then_some(Exclusion::Transaction);
        let mut batches = self.batches(parts.iter(), Direction::Forward).into_iter();
        while refusal.is_none()
            && let Some(batch) = batches.next()
        {
            refusal = self.send(&batch, Direction::Forward).await?.err();
        }
        if let Some(cause) = refusal {
            for batch in self.batches(parts.iter().rev(), Direction::Rollback) {
                // Rows that a client has written meanwhile stay, and the report shows the split.
                _ = self.send(&batch, Direction::Rollback).await?;
            }
            self.blocks.keep(self.plan, &whole, cause);
        }
        Ok(VecDeque::new())
    }

    /// Divides those of `units` that can be written in `direction` into requests.
    fn batches<'u>(
        &self,
        units: impl Iterator<Item = &'u Unit>,
        direction: Direction,
    ) -> Vec<Vec<Unit>> {
        let is_done = direction == Direction::Rollback;
        let (mut batches, mut batch) = (Vec::new(), Batch::default());
        for unit in units.filter(|unit| self.plan.edits[unit.edits[0]].is_done == is_done) {
            let mut rest = batch.add(self.plan, unit.clone());
            while let Err(unit) = rest {
                batches.push(std::mem::take(&mut batch).units);
                rest = batch.add(self.plan, unit);
            }
        }
        batches.extend(Some(batch.units).filter(|units| !units.is_empty()));
        batches
    }

    /// Makes all edits of `units` or takes them back, or else changes nothing and returns why.
    async fn send(
        &mut self,
        units: &[Unit],
        direction: Direction,
    ) -> Result<Result<(), Exclusion>, Failure> {
        let mut edits = Vec::new();
        for unit in units {
            let start = edits.len();
            edits.extend(&unit.edits);
            if direction == Direction::Rollback {
                edits[start..].reverse();
            }
        }
        let edit_count = edits.len() as u64;
        let write = Write { edits, direction, time_ms: now_ms() };
        let mut txn = to_txn(self.plan, &write)?;
        self.plan.record(Record::Sending(write))?;
        self.plan.file.sync()?;
        let result = loop {
            let marker = self.writes_marker.then(|| self.marker(units, direction));
            let marker = marker.into_iter().flatten();
            txn.then.splice(..0, marker);
            match self.bulk.commit(&txn, units.len()).await {
                // The keys themselves may be allowed, and may free space.
                Err(Failure::Client(error))
                    if self.writes_marker
                        && (error.has_code(Code::Forbidden)
                            || error.has_code(Code::StorageFull)) =>
                {
                    let warning = format!(
                        "cannot write {REVERT_KEY}, so a later revert will take this one's writes \
                         for those of a client: {error}"
                    );
                    self.progress.note(&warning, self.output);
                    self.writes_marker = false;
                    txn.then.drain(..2);
                }
                result => break result,
            }
        };
        let outcome = result?.map_err(|refusal| match refusal {
            Refusal::Condition => Exclusion::Overwritten(None),
            Refusal::Row(problem) if problem.has_code(Code::Duplicate) => Exclusion::Duplicate,
            Refusal::Row(_) => Exclusion::Invalid,
        });
        self.plan.record(Record::Sent(outcome.ok()))?;
        self.plan.file.flush()?;
        match (outcome, direction) {
            (Ok(_), Direction::Forward) => self.done += edit_count,
            (Ok(_), Direction::Rollback) => self.done -= edit_count,
            (Err(_), _) => {}
        }
        self.progress.set(self.done, self.output);
        Ok(outcome.map(drop))
    }

    /// Returns the operations that name the transactions of `units` in the history, and leave no key.
    fn marker(&self, units: &[Unit], direction: Direction) -> [Op; 2] {
        let reverted = units.chunk_by(|a, b| a.step == b.step).map(|units| {
            let step = &self.plan.steps[units[0].step];
            let edits = units.iter().map(|unit| unit.edits.len()).sum();
            RevertedTransaction {
                revision: step.revision,
                is_redone: self.plan.header.is_redo != (direction == Direction::Rollback),
                is_partial: !self.plan.is_whole(step, edits),
            }
        });
        let json = serde_json::json!(Vec::from_iter(reverted)).to_string();
        let put = Op::put(REVERT_KEY.to_owned(), json.into(), None, None, None);
        [put, Op::Delete { key: REVERT_KEY.to_owned() }]
    }
}

/// Returns the last edit of each key in `write`.
fn last_edits(plan: &Plan, write: &Write) -> Vec<usize> {
    let mut seen = HashSet::with_capacity(write.edits.len());
    let edits = write.edits.iter().rev().copied();
    edits.filter(|edit| seen.insert(plan.edits[*edit].key_number)).collect()
}

/// Returns the key of each of `edits`, with the version that `write` gives it. Its TTL counts from the
/// write.
fn targets(
    plan: &Plan,
    write: &Write,
    edits: &[usize],
) -> Result<Vec<(String, Option<KeyVersion>)>, Failure> {
    let targets = edits.iter().zip(plan.values_of(edits)?).map(|(edit, values)| {
        let version =
            if write.direction == Direction::Rollback { values.current } else { values.target };
        let ttl_ms = plan.edits[*edit].deadline_ms(write.direction).saturating_sub(write.time_ms);
        let version = version.filter(|_| ttl_ms > 0).map(|version| KeyVersion {
            expires_in_ms: version.expires_in_ms.map(|_| ttl_ms),
            ..version
        });
        (values.key, version)
    });
    Ok(targets.collect())
}

fn to_txn(plan: &Plan, write: &Write) -> Result<Txn, Failure> {
    let mut txn = Txn::default();
    let edits = last_edits(plan, write);
    for (edit, (key, target)) in edits.iter().zip(targets(plan, write, &edits)?) {
        let revision = plan.key_revisions[plan.edits[*edit].key_number];
        let exists = revision.is_none().then_some(false);
        txn.conditions.push(Condition {
            key: key.clone(),
            revision,
            exists,
            ..Condition::default()
        });
        txn.then.push(match target {
            None => Op::Delete { key },
            Some(version) => {
                let binary = version.value.map(|value| value.0);
                let value = version.text.map(Bytes::from).or(binary).unwrap_or_default();
                let ttl = version.expires_in_ms.map(Duration::from_millis);
                Op::put(key, value, version.content_type, ttl, None)
            }
        });
    }
    Ok(txn)
}

/// Finds out whether the last request of an interrupted run was applied.
pub(super) async fn resolve_last_request(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    let Some(write) = &plan.last_write else {
        return Ok(());
    };
    let mut targets =
        HashMap::<String, _>::from_iter(targets(plan, write, &last_edits(plan, write))?);
    // The delete of a missing key is not a change.
    targets.retain(|key, target| target.is_some() || plan.revision_of(key).is_some());
    let revision = match find_in_history(plan, &targets, client).await {
        Err(Failure::Client(error)) if error.has_code(Code::Compacted) => {
            find_in_keys(plan, &targets, client).await?
        }
        found => found?,
    };
    plan.record(Record::Sent(revision))
}

/// Returns the revision that has made all changes in `targets`.
async fn find_in_history(
    plan: &Plan,
    targets: &HashMap<String, Option<KeyVersion>>,
    client: &Client,
) -> Result<Option<u64>, Failure> {
    let after = plan.own_revisions.last().map_or(plan.header.revision, |revision| *revision);
    let mut stream = ChangeStream::new(plan.header.scope.ranges(), Some(after), None);
    let (mut revision, mut matches) = (0, 0);
    while let Some((_, part)) = stream.next(client).await? {
        if part.revision != revision {
            (revision, matches) = (part.revision, 0);
        }
        for change in &part.changes {
            let target = targets.get(&change.key).map(|it| it.as_ref().map(KeyVersion::bytes));
            matches += usize::from(target == Some(change.after.as_ref().map(KeyVersion::bytes)));
        }
        if matches > 0 && matches >= targets.len() {
            return Ok(Some(revision));
        }
    }
    Ok(None)
}

/// Like [`find_in_history`], but misses a write if a client has changed one of its keys since. Its steps
/// are then reported as kept.
async fn find_in_keys(
    plan: &Plan,
    targets: &HashMap<String, Option<KeyVersion>>,
    client: &Client,
) -> Result<Option<u64>, Failure> {
    let (mut put_revision, mut read_revision) = (None, None);
    for (key, target) in targets {
        let mut page = client.kv_list(&ListOptions { values: true, ..only_key(key) }).await?;
        read_revision = Some(page.revision);
        let is_applied = match (page.items.pop(), target) {
            (None, None) => true,
            (Some(item), Some(target)) => {
                Some(item.revision) > plan.revision_of(key)
                    && item.revision == *put_revision.get_or_insert(item.revision)
                    && item.value.as_deref() == Some(target.bytes())
            }
            _ => false,
        };
        if !is_applied {
            return Ok(None);
        }
    }
    Ok(put_revision.or(read_revision))
}
