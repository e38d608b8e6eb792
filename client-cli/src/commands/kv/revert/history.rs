//! The reads of a revert, which decide which transactions to undo.
//!
//! # An example
//!
//! Revisions 11 to 13 are the mistake, and are *selected*. A client wrote 14 afterwards. The plan is
//! made from the newest transaction to the oldest, so read the table from the top:
//!
//! | Revision | Changes | Decision | Blocked keys |
//! |---|---|---|---|
//! | 14 | `c: 2 → 3` | Keep it, because it is not selected. | `c` |
//! | 13 | `d: 1 → 2` | Undo it: write `d = 1`. | `c` |
//! | 12 | `b: 2 → 3`, `c: 1 → 2` | Keep it whole, because `c = 1` would erase the write of 14. | `b`, `c` |
//! | 11 | `a: 1 → 2`, `b: 1 → 2` | Keep it whole, because `b = 1` would erase the write of 12. | `a`, `b`, `c` |
//!
//! A change that is kept *blocks* its key: the earlier changes of that key are kept too, and with them
//! their transactions, which block further keys. With `--by-key`, a transaction can be undone in part, so
//! only `c` is blocked, and `a`, `b` and `d` all return to 1.
//!
//! Now suppose that an earlier revert has undone 14, by writing `c: 3 → 2` at revision 15. That write
//! must not block `c`. A revert names the transactions that it undoes, so its writes are not treated as
//! changes: 15 only marks the change of 14 as *undone*, and an undone change blocks nothing. The plan
//! then undoes 13, 12 and 11. An `--undo` of that earlier revert would remove the mark again.
//!
//! # The two passes
//!
//! 1. [`History::add_part`] reads forwards. It saves the values of each selected change in the plan's
//!    file, and keeps only their hashes. It tracks a key from its first selected change on.
//! 2. [`History::add_steps_to`] goes backwards, as in the table.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::{Index, IndexMut};

use hearth_client::client::Client;
use hearth_client::history::{Change, KeyEvent, KeyVersion, RevertedTransaction, Transaction};

use super::job_history;
use super::plan::{Exclusion, Header, Plan, Record, Step, Values, is_web_session, now_ms};
use crate::commands::kv::changes::{ChangeStream, describe_others};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::pipeline::pipeline;
use crate::support::progress::counter;
use crate::support::text::format_count;

/// Reads the history of a new plan, and returns the plan with its steps and its jobs.
pub(super) async fn add_steps(
    plan: Plan,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<Plan, Failure> {
    let header = plan.header.clone();
    let mut stream =
        ChangeStream::new(header.scope.ranges(), Some(header.to), Some(header.revision));
    let reader = Reader {
        plan,
        history: History::default(),
        missing: header.request.revisions.clone(),
        selected_reverts: BTreeSet::new(),
        with_jobs: BTreeSet::new(),
    };
    let next_parts = async || stream.next_parts(client).await;
    let Reader { mut plan, history, missing, selected_reverts, with_jobs } =
        pipeline(next_parts, reader, Reader::add_parts, counter("changes read")).await?;
    let already_undone = history.add_steps_to(&mut plan)?;
    let affecting_jobs = job_history::add_jobs(&mut plan, &with_jobs, client).await?;
    if let Some(revision) = missing.difference(&affecting_jobs).next() {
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
    if already_undone > 0 {
        output.note(&format!(
            "earlier reverts have already undone {}. If one went back too far, --undo it first",
            format_count(already_undone, "selected transaction")
        ));
    } else if plan.steps.is_empty() && affecting_jobs.is_empty() && header.request.to.is_some() {
        output.note(
            "no transaction is selected. Check the prefix, and that --to is before the mistake",
        );
    }
    Ok(plan)
}

/// The state of the first pass.
struct Reader {
    plan: Plan,
    history: History,
    /// The chosen revisions that have not changed a selected key so far.
    missing: BTreeSet<u64>,
    /// The selected revisions that a revert has written.
    selected_reverts: BTreeSet<u64>,
    /// The selected revisions that have changed jobs.
    with_jobs: BTreeSet<u64>,
}

impl Reader {
    /// Returns the number of changes in `parts`.
    fn add_parts(&mut self, parts: Vec<(usize, Transaction)>) -> Result<usize, Failure> {
        let mut changes = 0;
        for (range, mut part) in parts {
            changes += part.changes.len();
            // The node does not count them among the other changes either.
            part.changes.retain(|change| !is_web_session(&change.key));
            if !part.changes.is_empty() {
                self.missing.remove(&part.revision);
            }
            let is_selected = self.plan.header.is_selected(part.revision);
            if is_selected && part.job_changes > 0 {
                self.with_jobs.insert(part.revision);
            }
            if is_selected && !part.reverts.is_empty() {
                self.selected_reverts.insert(part.revision);
            }
            self.history.add_part(range, part, &mut self.plan)?;
        }
        Ok(changes)
    }
}

/// The hash of a key's value and content type, or `None` if the key is absent.
type Content = Option<u64>;

/// A key that a selected transaction has changed.
#[derive(Default)]
struct TrackedKey {
    /// The revision of its last change.
    changed_at: u64,
    /// Whether it exists after that change.
    exists: bool,
    /// Its content after that change, and then after the steps that have been planned so far.
    content: Content,
    /// The oldest revision so far whose change of this key is kept.
    blocked_by: Option<u64>,
}

/// Stands for a [`TrackedKey`], so that a change need not hold the key's name.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct KeyId(usize);

#[derive(Default)]
struct TrackedKeys {
    ids: HashMap<Vec<u8>, KeyId>,
    keys: Vec<TrackedKey>,
}

/// A client's write of a tracked key.
struct KeyChange {
    key: KeyId,
    /// The edit of the plan that undoes it, if it is selected and has changed something.
    edit: Option<usize>,
    before: Content,
    after: Content,
    /// Whether it gave the key a TTL or a session.
    may_expire: bool,
    /// A reason for keeping it that does not depend on other changes.
    exclusion: Option<Exclusion>,
}

/// The changes that one transaction made to one key. A revert undoes all of them or none.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ChangeId {
    revision: u64,
    key: KeyId,
}

/// An effect of a transaction on whether a change counts as undone.
#[derive(Clone, Copy)]
struct Mark {
    change: ChangeId,
    is_undone: bool,
}

/// A transaction that has been read completely.
struct Revision {
    number: u64,
    /// Its changes of tracked keys, oldest first.
    changes: Box<[KeyChange]>,
    /// The marks that it has set, in order, if a revert wrote it.
    marks: Vec<Mark>,
    /// Describes its changes outside of the scope, if it is selected and has any.
    beyond: Option<String>,
}

/// A transaction that is being read. It arrives in parts, at least one for each range that it touches.
#[derive(Default)]
struct OpenRevision {
    number: u64,
    changes: Vec<KeyChange>,
    /// The transactions that it undoes or redoes, if a revert wrote it.
    reverts: Vec<RevertedTransaction>,
    /// The tracked keys that this revert has written.
    reverted_keys: HashSet<KeyId>,
    /// The range of the first part. The counts of its parts add up to `all_changes`.
    first_range: usize,
    all_changes: u64,
    changes_in_scope: u64,
    /// Examples of its keys outside of the first range.
    other_keys: Vec<String>,
}

/// The transactions that matter to a plan.
#[derive(Default)]
struct History {
    hasher: RandomState,
    keys: TrackedKeys,
    revisions: BTreeMap<u64, Revision>,
    open: OpenRevision,
    /// The changes that earlier reverts have undone, and not redone.
    undone: HashSet<ChangeId>,
}

impl History {
    /// Adds a part of a transaction, from the scope's range with the number `range`. The parts must
    /// arrive in the order of their revisions.
    fn add_part(
        &mut self,
        range: usize,
        part: Transaction,
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        if part.revision != self.open.number {
            self.close_revision(&plan.header);
            self.open.number = part.revision;
            self.open.first_range = range;
        }
        let open = &mut self.open;
        open.changes_in_scope += part.changes.len() as u64;
        if range == open.first_range {
            open.all_changes += part.changes.len() as u64 + part.other_changes;
            open.other_keys.extend(part.other_keys);
        }
        // A revert that is itself selected is a mistake like any other.
        if open.reverts.is_empty() && !plan.header.is_selected(open.number) {
            open.reverts = part.reverts;
        }
        part.changes.into_iter().try_for_each(|change| self.add_change(change, plan))
    }

    fn add_change(&mut self, change: Change, plan: &mut Plan) -> Result<(), Failure> {
        let Change { key: name, key_base64, event, before, after } = change;
        let is_selected = plan.header.is_selected(self.open.number);
        let is_attached = |version: &KeyVersion| version.session.is_some();
        // An expiry is no decision of a client. The TTL may be the mistake.
        let is_expiry = event == KeyEvent::Expire;
        // Neither is the end of a session, although that may count as a delete.
        let may_end_session = after.is_none() && before.as_ref().is_some_and(is_attached);
        let is_write = !is_expiry && (is_selected || !may_end_session);
        let is_edit = is_selected && is_write && before != after;

        let name_bytes = key_base64.as_ref().map_or(name.as_bytes(), |binary| &binary.0);
        let key = match self.keys.find(name_bytes) {
            Some(key) => key,
            None if is_edit => self.keys.insert(name_bytes),
            None => return Ok(()),
        };
        let content = self.content_of(after.as_ref());
        self.keys[key] = TrackedKey {
            changed_at: self.open.number,
            exists: content.is_some(),
            content,
            blocked_by: None,
        };
        if !self.open.reverts.is_empty() {
            self.open.reverted_keys.insert(key);
            return Ok(());
        }
        if !is_write {
            return Ok(());
        }

        let binary_name = key_base64.map(|binary| binary.0.escape_ascii().to_string());
        let exclusion = if before.iter().chain(&after).all(is_attached) {
            Some(Exclusion::Session)
        } else {
            binary_name.is_some().then_some(Exclusion::Binary)
        };
        let may_expire =
            |version: &KeyVersion| version.expires_in_ms.is_some() || is_attached(version);
        self.open.changes.push(KeyChange {
            key,
            edit: is_edit.then_some(plan.edits.len()),
            before: self.content_of(before.as_ref()),
            after: content,
            may_expire: after.as_ref().is_some_and(may_expire),
            exclusion,
        });
        if is_edit {
            let key = binary_name.unwrap_or(name);
            let values = Values { key, current: after, target: before, read_at_ms: now_ms() };
            plan.record(Record::Edit(values))?;
        }
        Ok(())
    }

    fn content_of(&self, version: Option<&KeyVersion>) -> Content {
        version.map(|version| self.hasher.hash_one((version.bytes(), &version.content_type)))
    }

    /// Ends the open transaction, and keeps it if it has affected a tracked key.
    fn close_revision(&mut self, header: &Header) {
        let mut open = std::mem::take(&mut self.open);
        let marks = self.marks_of(&open);
        for mark in &marks {
            if mark.is_undone {
                self.undone.insert(mark.change);
            } else {
                self.undone.remove(&mark.change);
            }
        }
        if open.changes.is_empty() && marks.is_empty() {
            return;
        }
        let number = open.number;
        let others = open.all_changes.saturating_sub(open.changes_in_scope);
        open.other_keys.retain(|key| !header.scope.contains(key));
        let beyond = (others > 0 && header.is_selected(number))
            .then(|| describe_others(others, &open.other_keys));
        let changes = open.changes.into_boxed_slice();
        self.revisions.insert(number, Revision { number, changes, marks, beyond });
    }

    /// Returns the marks that a transaction sets. There are none unless a revert wrote it.
    fn marks_of(&self, revert: &OpenRevision) -> Vec<Mark> {
        let mut marks = Vec::new();
        for reverted in &revert.reverts {
            let Some(revision) = self.revisions.get(&reverted.revision) else { continue };
            let is_covered = |mark: &Mark| {
                !reverted.is_partial || revert.reverted_keys.contains(&mark.change.key)
            };
            let effects = revision.effects().filter(is_covered);
            if reverted.is_redone {
                marks.extend(effects);
            } else {
                marks.extend(effects.rev().map(|mark| Mark { is_undone: !mark.is_undone, ..mark }));
            }
        }
        marks
    }

    /// Adds a step for each selected transaction, newest first. Returns the number of those that need
    /// none, because they are already undone.
    fn add_steps_to(mut self, plan: &mut Plan) -> Result<u64, Failure> {
        self.close_revision(&plan.header);
        let mut already_undone = 0;
        while let Some((number, revision)) = self.revisions.pop_last() {
            if !plan.header.is_selected(number) {
                self.keep(&revision);
                continue;
            }
            let remaining = self.remaining_edits(&revision);
            if !remaining.is_empty() {
                let step = self.plan_step(&revision, &remaining, &plan.header);
                plan.record(step)?;
            } else if revision.edits().next().is_some() {
                already_undone += 1;
            }
        }
        Ok(already_undone)
    }

    fn is_undone(&self, revision: &Revision, change: &KeyChange) -> bool {
        self.undone.contains(&ChangeId { revision: revision.number, key: change.key })
    }

    /// Blocks the keys of a transaction that is not selected.
    fn keep(&mut self, revision: &Revision) {
        for change in &revision.changes {
            if !self.is_undone(revision, change) {
                self.keys[change.key].blocked_by = Some(revision.number);
            }
        }
    }

    /// Returns the changes of a selected transaction that are still to be undone, newest first.
    fn remaining_edits<'a>(&self, revision: &'a Revision) -> Vec<&'a KeyChange> {
        let remains = |change: &&KeyChange| {
            let key = &self.keys[change.key];
            // A write without the mark of a revert may have brought the value back.
            let is_back = key.blocked_by.is_some() && key.content == change.after;
            !self.is_undone(revision, change) || is_back
        };
        revision.edits().filter(remains).collect()
    }

    /// Decides which of the `remaining` changes of a selected transaction to undo, and updates their keys.
    fn plan_step(
        &mut self,
        revision: &Revision,
        remaining: &[&KeyChange],
        header: &Header,
    ) -> Record {
        let obstacles = self.obstacles(remaining);
        let has_obstacle = obstacles.values().any(|obstacle| *obstacle != Exclusion::Session);
        let is_kept_whole = !header.request.by_key && (has_obstacle || revision.beyond.is_some());

        let mut exclusions = Vec::new();
        for change in remaining {
            let key = &mut self.keys[change.key];
            let obstacle = obstacles.get(&change.key).copied();
            let Some(exclusion) = obstacle.or(is_kept_whole.then_some(Exclusion::Transaction))
            else {
                key.content = change.before;
                continue;
            };
            // The delete of a session's key leaves no value to protect.
            if exclusion != Exclusion::Session || change.after.is_some() {
                key.blocked_by = Some(revision.number);
            }
            exclusions.extend(change.edit.map(|edit| (edit, exclusion)));
        }
        if is_kept_whole {
            // It also keeps the values that it wrote again without changing them.
            for change in revision.changes.iter().filter(|change| change.edit.is_none()) {
                self.keys[change.key].blocked_by = Some(revision.number);
            }
        }

        let step = Step {
            revision: revision.number,
            edits: remaining.iter().filter_map(|change| change.edit).collect(),
            beyond: revision.beyond.clone(),
            is_partial: remaining.len() < revision.edits().count(),
        };
        let revisions = remaining.iter().map(|change| self.keys[change.key].revision()).collect();
        Record::Step { step, exclusions, revisions }
    }

    /// Returns the keys that cannot be restored, with the reasons. `changes` are those of one
    /// transaction, newest first.
    fn obstacles(&self, changes: &[&KeyChange]) -> HashMap<KeyId, Exclusion> {
        let mut obstacles = HashMap::new();
        let mut seen = HashSet::new();
        for change in changes {
            // Only the last change of a key can be compared with the key's content.
            let is_last = seen.insert(change.key);
            let later_write = self.keys[change.key].write_after(change).filter(|_| is_last);
            let overwritten = later_write.map(|revision| Exclusion::Overwritten(Some(revision)));
            if let Some(obstacle) = change.exclusion.or(overwritten) {
                obstacles.insert(change.key, obstacle);
            }
        }
        obstacles
    }
}

impl Revision {
    /// Returns the changes that have an edit, newest first.
    fn edits(&self) -> impl Iterator<Item = &KeyChange> {
        self.changes.iter().rev().filter(|change| change.edit.is_some())
    }

    /// Returns what applying the transaction does, in order: it puts its changes in force, and sets its
    /// marks. Undoing it does the opposite, in the opposite order.
    fn effects(&self) -> impl DoubleEndedIterator<Item = Mark> {
        let in_force = self.changes.iter().map(|change| Mark {
            change: ChangeId { revision: self.number, key: change.key },
            is_undone: false,
        });
        in_force.chain(self.marks.iter().copied())
    }
}

impl TrackedKey {
    /// Returns the revision that the key has before the first step, or `None` if it is absent.
    fn revision(&self) -> Option<u64> {
        self.exists.then_some(self.changed_at)
    }

    /// Returns the revision of a later write that undoing `change` would erase.
    fn write_after(&self, change: &KeyChange) -> Option<u64> {
        let has_expired = self.content.is_none() && change.may_expire;
        // This finds the write even if a revert has misreported what it did.
        let differs = self.content != change.after && !has_expired;
        self.blocked_by.or(differs.then_some(self.changed_at))
    }
}

impl TrackedKeys {
    fn find(&self, name: &[u8]) -> Option<KeyId> {
        self.ids.get(name).copied()
    }

    fn insert(&mut self, name: &[u8]) -> KeyId {
        let id = KeyId(self.keys.len());
        self.keys.push(TrackedKey::default());
        self.ids.insert(name.to_vec(), id);
        id
    }
}

impl Index<KeyId> for TrackedKeys {
    type Output = TrackedKey;

    fn index(&self, id: KeyId) -> &TrackedKey {
        &self.keys[id.0]
    }
}

impl IndexMut<KeyId> for TrackedKeys {
    fn index_mut(&mut self, id: KeyId) -> &mut TrackedKey {
        &mut self.keys[id.0]
    }
}
