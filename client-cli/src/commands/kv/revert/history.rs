//! The reads of a revert, which decide which transactions to undo.
//!
//! A change is *live* until a revert undoes it. A revert names the transactions that it undoes, so
//! its own writes only switch their changes off, or on again. Going back from the newest transaction,
//! every live change that is not undone then *blocks* its key: earlier changes of that key are kept
//! too, and with them their transactions, which block further keys.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use hearth_client::client::Client;
use hearth_client::history::{Change, KeyEvent, KeyVersion, RevertedTransaction, Transaction};
use indicatif::ProgressBar;

use super::plan::{Exclusion, Plan, Record, Step, Values, now_ms};
use crate::commands::kv::changes::{ChangeStream, describe_others};
use crate::support::failure::Failure;
use crate::support::output::{Output, progress_style};
use crate::support::text::format_count;

/// A key that a selected transaction has changed.
#[derive(Default)]
struct KeyState {
    /// The revision of its last change.
    changed_at: u64,
    /// The hash of its content after that change, or `None` if it is absent.
    content: Option<u64>,
}

/// A change of such a key.
struct KeyChange {
    /// An index into [`History::keys`].
    key: usize,
    /// The edit that undoes it, if it is selected and has changed something.
    edit: Option<usize>,
    /// The hashes of the content, as in [`KeyState::content`].
    before: Option<u64>,
    after: Option<u64>,
    may_expire: bool,
    is_live: bool,
    /// A reason for keeping it that does not depend on other changes.
    exclusion: Option<Exclusion>,
}

struct Revision {
    number: u64,
    /// Indexes into [`History::changes`].
    changes: Range<usize>,
    /// If a revert wrote it, the changes that it made live or not.
    switched: Vec<(usize, bool)>,
    beyond: Option<String>,
}

/// The parts of a transaction that have been read so far.
#[derive(Default)]
struct OpenRevision {
    number: u64,
    first_change: usize,
    reverts: Vec<RevertedTransaction>,
    written_keys: HashSet<usize>,
    /// The range of the first part. The counts of its parts add up to all changes.
    first_range: usize,
    all_changes: u64,
    changes_in_scope: u64,
    other_keys: Vec<String>,
}

/// The changes that matter to a plan, oldest first.
#[derive(Default)]
struct History {
    hasher: RandomState,
    key_indexes: HashMap<Vec<u8>, usize>,
    keys: Vec<KeyState>,
    changes: Vec<KeyChange>,
    revisions: Vec<Revision>,
}

/// Reads the history of a new plan, and adds its steps.
pub(super) async fn add_steps(
    plan: &mut Plan,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let header = plan.header.clone();
    let bar = ProgressBar::no_length().with_style(progress_style("{pos} changes read"));
    let mut stream =
        ChangeStream::new(header.scope.ranges(), Some(header.to), Some(header.revision));
    let mut history = History::default();
    let mut open = OpenRevision::default();
    let mut missing = header.request.revisions.clone();
    let mut selected_reverts = BTreeSet::new();
    while let Some((range, part)) = stream.next(client).await? {
        bar.inc(part.changes.len() as u64);
        missing.remove(&part.revision);
        if !part.reverts.is_empty() && is_selected(plan, part.revision) {
            selected_reverts.insert(part.revision);
        }
        if part.revision != open.number {
            history.close(open, plan);
            let first_change = history.changes.len();
            let number = part.revision;
            open = OpenRevision { number, first_change, first_range: range, ..Default::default() };
        }
        history.add_part(&mut open, range, part, plan)?;
    }
    history.close(open, plan);
    drop(bar);
    if let Some(revision) = missing.first() {
        return Err(Failure::Usage(format!(
            "no key was changed: revision {revision} did not change a selected key. Check it with \
             `hearth kv changes`"
        )));
    }
    if let Some(revision) = selected_reverts.first() {
        output.note(&format!(
            "revision {revision} is from an earlier revert, and is undone too. That can bring back bad \
             values from before revision {}",
            header.to + 1
        ));
    }
    let undone = history.decide(plan)?;
    if undone > 0 {
        output.note(&format!(
            "earlier reverts have already undone {}. If one went back too far, --undo it first",
            format_count(undone, "selected transaction")
        ));
    } else if plan.steps.is_empty() && header.request.to.is_some() {
        output.note(
            "no transaction is selected. Check the prefix, and that --to is before the mistake",
        );
    }
    Ok(())
}

fn is_selected(plan: &Plan, revision: u64) -> bool {
    let chosen = &plan.header.request.revisions;
    revision <= plan.header.until && (chosen.is_empty() || chosen.contains(&revision))
}

impl History {
    fn add_part(
        &mut self,
        open: &mut OpenRevision,
        range: usize,
        part: Transaction,
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        open.changes_in_scope += part.changes.len() as u64;
        if range == open.first_range {
            open.all_changes += part.changes.len() as u64 + part.other_changes;
            open.other_keys.extend(part.other_keys);
        }
        // A revert that is itself selected is a mistake like any other.
        if open.reverts.is_empty() && !is_selected(plan, open.number) {
            open.reverts = part.reverts;
        }
        part.changes.into_iter().try_for_each(|change| self.add_change(open, change, plan))
    }

    fn add_change(
        &mut self,
        open: &mut OpenRevision,
        change: Change,
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        let Change { key: name, key_base64, event, before, after } = change;
        // An expiry is no decision of a client. The TTL may be the mistake.
        let is_selected = is_selected(plan, open.number);
        let is_attached = |version: &KeyVersion| version.session.is_some();
        // Neither is the end of a session, although that may count as a delete.
        let is_detached = after.is_none() && before.as_ref().is_some_and(is_attached);
        let is_write = event != KeyEvent::Expire && (is_selected || !is_detached);
        let is_edit = is_selected && is_write && before != after;
        let bytes = key_base64.as_ref().map_or(name.as_bytes(), |key| &key.0);
        let key = match self.key_indexes.get(bytes) {
            Some(key) => *key,
            None if is_edit => {
                self.key_indexes.insert(bytes.to_vec(), self.keys.len());
                self.keys.push(KeyState::default());
                self.keys.len() - 1
            }
            None => return Ok(()),
        };
        let hash = |it: &KeyVersion| self.hasher.hash_one((it.bytes(), &it.content_type));
        let [before_hash, after_hash] = [&before, &after].map(|version| version.as_ref().map(hash));
        self.keys[key] = KeyState { changed_at: open.number, content: after_hash };
        if !open.reverts.is_empty() {
            open.written_keys.insert(key);
            return Ok(());
        }
        if !is_write {
            return Ok(());
        }
        let has_session = before.iter().chain(&after).all(is_attached);
        let binary_name = key_base64.map(|key| key.0.escape_ascii().to_string());
        self.changes.push(KeyChange {
            key,
            edit: is_edit.then_some(plan.edits.len()),
            before: before_hash,
            after: after_hash,
            may_expire: after.iter().any(|it| it.expires_in_ms.or(it.session).is_some()),
            is_live: true,
            exclusion: match binary_name {
                _ if has_session => Some(Exclusion::Session),
                Some(_) => Some(Exclusion::Binary),
                None => None,
            },
        });
        if is_edit {
            let key = binary_name.unwrap_or(name);
            let values = Values { key, current: after, target: before, read_at_ms: now_ms() };
            plan.record(Record::Edit(values))?;
        }
        Ok(())
    }

    fn close(&mut self, mut open: OpenRevision, plan: &Plan) {
        let mut switched = Vec::new();
        for reverted in &open.reverts {
            let found = self.revisions.binary_search_by_key(&reverted.revision, |it| it.number);
            let Ok(found) = found else { continue };
            let Revision { changes, switched: by_revert, .. } = &self.revisions[found];
            let mut effects = Vec::from_iter(changes.clone().map(|change| (change, true)));
            effects.extend(by_revert);
            if !reverted.is_redone {
                effects =
                    effects.iter().rev().map(|(change, is_live)| (*change, !is_live)).collect();
            }
            for (index, is_live) in effects {
                let change = &mut self.changes[index];
                if !reverted.is_partial || open.written_keys.contains(&change.key) {
                    change.is_live = is_live;
                    switched.push((index, is_live));
                }
            }
        }
        let changes = open.first_change..self.changes.len();
        if changes.is_empty() && switched.is_empty() {
            return;
        }
        let others = open.all_changes.saturating_sub(open.changes_in_scope);
        open.other_keys.retain(|key| !plan.header.scope.contains(key));
        let beyond = (others > 0 && is_selected(plan, open.number))
            .then(|| describe_others(others, &open.other_keys));
        self.revisions.push(Revision { number: open.number, changes, switched, beyond });
    }

    /// Adds a step for each selected transaction, newest first. Returns the number of those that need
    /// none, because they are already undone.
    fn decide(self, plan: &mut Plan) -> Result<u64, Failure> {
        let mut blocked_by = vec![None; self.keys.len()];
        // The contents as the steps so far leave them.
        let mut contents = Vec::from_iter(self.keys.iter().map(|key| key.content));
        let mut undone = 0;
        for Revision { number, changes, beyond, .. } in self.revisions.into_iter().rev() {
            let all = &self.changes[changes];
            if !is_selected(plan, number) {
                all.iter().filter(|it| it.is_live).for_each(|it| blocked_by[it.key] = Some(number));
                continue;
            }
            let edited = all.iter().rev().filter(|change| change.edit.is_some());
            // A write without the mark of a revert may have brought the value back.
            let is_back =
                |it: &KeyChange| blocked_by[it.key].is_some() && contents[it.key] == it.after;
            let live = Vec::from_iter(edited.clone().filter(|it| it.is_live || is_back(it)));
            if live.is_empty() {
                undone += u64::from(edited.count() > 0);
                continue;
            }
            // The last change of a key decides for all of them.
            let mut causes = HashMap::new();
            for change in &live {
                let content = contents[change.key];
                let has_expired = content.is_none() && change.may_expire;
                // This holds even if a revert has misreported what it did.
                let differs = content != change.after && !has_expired;
                let later =
                    blocked_by[change.key].or(differs.then_some(self.keys[change.key].changed_at));
                let overwritten = later.map(|revision| Exclusion::Overwritten(Some(revision)));
                let cause = causes.entry(change.key).or_insert(overwritten);
                *cause = change.exclusion.or(*cause);
            }
            let has_cause = causes.values().flatten().any(|cause| *cause != Exclusion::Session);
            let is_kept = !plan.header.request.by_key && (has_cause || beyond.is_some());
            let mut exclusions = Vec::new();
            for change in &live {
                match causes[&change.key].or(is_kept.then_some(Exclusion::Transaction)) {
                    Some(exclusion) => {
                        if exclusion != Exclusion::Session || change.after.is_some() {
                            blocked_by[change.key] = Some(number);
                        }
                        exclusions.extend(change.edit.map(|edit| (edit, exclusion)));
                    }
                    None => contents[change.key] = change.before,
                }
            }
            // A kept transaction also keeps the values that it wrote again.
            for change in all.iter().filter(|change| is_kept && change.edit.is_none()) {
                blocked_by[change.key] = Some(number);
            }
            let keys = live.iter().map(|change| &self.keys[change.key]);
            let revisions = keys.map(|key| key.content.map(|_| key.changed_at)).collect();
            let edits = live.iter().filter_map(|change| change.edit).collect();
            let step =
                Step { revision: number, edits, beyond, is_partial: live.len() < edited.count() };
            plan.record(Record::Step { step, exclusions, revisions })?;
        }
        Ok(undone)
    }
}
