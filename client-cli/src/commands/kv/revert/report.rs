//! The output of a revert.

use std::collections::{BTreeMap, BTreeSet};

use hearth_client::tables::TableSummary;
use hearthdb_model::terminal::{escape_line, quote_path};
use serde_json::{Value, json};

use super::job_report::JobReport;
use super::jobs::Job;
use super::plan::{Direction, Edit, Exclusion, Plan, Step, now_ms};
use crate::commands::kv::format::format_key_count;
use crate::data::tables::plain_key;
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Format, Output};
use crate::support::text::format_count;

/// Maximum number of keys or transactions that are shown as examples.
const EXAMPLES_MAX: usize = 10;

/// The net effect of a plan on a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Restore,
    Change,
    Remove,
    /// The key stays absent, because its old version has expired.
    Expired,
    /// The key is left to its session.
    Session,
}

impl Effect {
    /// Returns its name in JSON, and its description.
    fn describe(self, is_done: bool) -> (&'static str, &'static str) {
        match (self, is_done) {
            (Self::Restore, false) => ("restore", "to restore"),
            (Self::Restore, true) => ("restored", "restored"),
            (Self::Change, false) => ("change", "to change"),
            (Self::Change, true) => ("changed", "changed"),
            (Self::Remove, false) => ("remove", "to remove"),
            (Self::Remove, true) => ("removed", "removed"),
            (Self::Expired, _) => ("expired", "not restored (the old version has expired)"),
            (Self::Session, _) => ("session", "skipped (attached to a session)"),
        }
    }
}

/// The summary of a revert: planned changes before it runs, and applied changes afterwards.
struct Report<'a> {
    plan: &'a Plan,
    tables: &'a [TableSummary],
    /// The keys by their effect, and by whether they have been written.
    keys: BTreeMap<(Effect, bool), Vec<&'a str>>,
    /// The number of transactions that are undone whole.
    undone: u64,
    kept: Vec<&'a Step>,
    split: Vec<&'a Step>,
    jobs: JobReport<'a>,
}

impl Exclusion {
    /// Returns its name in JSON, and its description.
    fn describe(self) -> (&'static str, String) {
        let (name, text) = match self {
            Self::Overwritten(Some(revision)) => {
                return ("kept", format!("written again by revision {revision}, which is kept"));
            }
            Self::Overwritten(None) => {
                ("kept", "another client wrote it or its transaction meanwhile")
            }
            Self::Transaction => ("kept", "part of this transaction"),
            Self::Session => ("session", "attached to a session"),
            Self::Duplicate => ("duplicate", "a unique index refused this transaction or row"),
            Self::Invalid => ("invalid", "an index rejects an old value, or it is too large"),
            Self::Binary => ("binary", "the key is not UTF-8; use the etcd API"),
        };
        (name, text.to_owned())
    }
}

impl<'a> Report<'a> {
    fn new(plan: &'a Plan, tables: &'a [TableSummary]) -> Self {
        let (keys, kept, split) = Default::default();
        let mut report =
            Self { plan, tables, keys, undone: 0, kept, split, jobs: JobReport::new(plan) };
        let mut session_keys = BTreeSet::new();
        // The first and the last edit of each key.
        let mut edited = BTreeMap::<&str, (&Edit, &Edit)>::new();
        for step in &plan.steps {
            let (mut has_undone, mut has_kept) = (false, false);
            for edit in step.edits.iter().map(|edit| &plan.edits[*edit]) {
                match edit.exclusion {
                    None => edited.entry(&edit.key).or_insert((edit, edit)).1 = edit,
                    Some(Exclusion::Session) => _ = session_keys.insert(&*edit.key),
                    Some(_) => has_kept = true,
                }
                has_undone |= edit.exclusion.is_none();
            }
            match (has_undone, has_kept) {
                (true, false) if step.beyond.is_none() => report.undone += 1,
                (true, _) => report.split.push(step),
                (false, true) => report.kept.push(step),
                (false, false) => {}
            }
        }
        let now_ms = now_ms();
        for (key, (first, last)) in edited {
            let effect = match (first.has_current(now_ms), last.deadline_ms(Direction::Forward)) {
                (false, 0) => continue,
                (false, deadline_ms) if deadline_ms <= now_ms => Effect::Expired,
                (false, _) => Effect::Restore,
                (true, deadline_ms) if deadline_ms > now_ms => Effect::Change,
                (true, _) => Effect::Remove,
            };
            let is_done = last.is_done && effect != Effect::Expired;
            report.keys.entry((effect, is_done)).or_default().push(key);
        }
        for key in session_keys {
            report.keys.entry((Effect::Session, false)).or_default().push(key);
        }
        report
    }

    /// Returns the keys of `step` that are not reverted, beginning with those that are the cause.
    fn exclusions(&self, step: &Step) -> Vec<(&'a str, Exclusion)> {
        let edits = step.edits.iter().rev().map(|edit| &self.plan.edits[*edit]);
        let mut all = Vec::from_iter(edits.filter_map(|it| Some((&*it.key, it.exclusion?))));
        all.retain(|(_, exclusion)| *exclusion != Exclusion::Session);
        all.sort_by_key(|(_, exclusion)| *exclusion == Exclusion::Transaction);
        all
    }

    fn to_json(&self) -> Value {
        let (mut counts, mut keys) = (BTreeMap::<_, usize>::new(), Vec::new());
        for (&(effect, is_done), all) in &self.keys {
            let (status, _) = effect.describe(is_done);
            counts.insert(status, all.len());
            let listed = all.iter().filter(|_| !is_done);
            keys.extend(listed.map(|key| json!({"key": key, "status": status})));
        }
        for step in self.kept.iter().chain(&self.split) {
            for (key, exclusion) in self.exclusions(step) {
                let (status, mut reason) = exclusion.describe();
                if let (Exclusion::Transaction, Some(others)) = (exclusion, &step.beyond) {
                    reason += &format!(", which also changed {others}");
                }
                *counts.entry(status).or_default() += 1;
                let revision = step.revision;
                keys.push(
                    json!({"key": key, "status": status, "revision": revision, "reason": reason}),
                );
            }
        }
        let [kept, split] = [&self.kept, &self.split]
            .map(|steps| Vec::from_iter(steps.iter().map(|step| step.revision)));
        json!({
            "file": self.plan.file.is_saved.then(|| self.plan.file.path.to_string_lossy()),
            "transactions": {"undone": self.undone, "kept": kept, "split": split},
            "counts": counts,
            "keys": keys,
            "jobs": self.jobs.to_json(),
        })
    }

    /// Returns headings, each followed by up to `keys_max` keys or `steps_max` transactions.
    fn lines(&self, keys_max: usize, steps_max: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let is_pending = self.plan.pending_steps().next().is_some();
        let count = |count: usize| format_count(count as u64, "transaction");
        if self.undone > 0 {
            let verb = match (self.plan.header.is_redo, is_pending) {
                (false, true) => "to undo",
                (false, false) => "undone",
                (true, true) => "to apply again",
                (true, false) => "applied again",
            };
            lines.push(format!("{} {verb}", format_count(self.undone, "transaction")));
        }
        for (&(effect, is_done), keys) in &self.keys {
            let (_, text) = effect.describe(is_done);
            lines.push(format!("{} {text}", format_key_count(keys.len() as u64)));
            if !is_done {
                lines.extend(examples(keys, keys_max, "  ", |key| {
                    vec![format!("  {}", plain_key(self.tables, key))]
                }));
            }
        }
        lines.extend(self.jobs.lines(keys_max, steps_max));
        let split_text = if is_pending { "to split" } else { "split" };
        for (steps, text) in [(&self.kept, "kept whole"), (&self.split, split_text)] {
            if !steps.is_empty() {
                lines.push(format!("{} {text}", count(steps.len())));
            }
            lines.extend(examples(steps, steps_max, "  ", |step| self.step_lines(step, keys_max)));
        }
        lines.iter().map(|line| escape_line(line)).collect()
    }

    fn step_lines(&self, step: &Step, keys_max: usize) -> Vec<String> {
        let mut lines = vec![match &step.beyond {
            Some(others) => format!("  revision {}, which also changed {others}", step.revision),
            None => format!("  revision {}", step.revision),
        }];
        let line = |(key, it): &(&str, Exclusion)| {
            vec![format!("    {}: {}", plain_key(self.tables, key), it.describe().1)]
        };
        lines.extend(examples(&self.exclusions(step), keys_max, "    ", line));
        lines
    }

    fn print(&self, keys_max: usize, output: &mut Output<'_>) -> Result<(), Failure> {
        if output.format == Format::Json {
            output.json(&self.to_json())?;
        } else if self.plan.steps.is_empty() && self.jobs.is_empty() {
            output.line("nothing to revert")?;
        } else {
            self.lines(keys_max, usize::MAX).iter().try_for_each(|line| output.line(line))?;
        }
        output.flush()
    }
}

/// Returns the lines of the first `items_max` items, and one for the rest.
pub(super) fn examples<T>(
    items: &[T],
    items_max: usize,
    indent: &str,
    lines_of: impl Fn(&T) -> Vec<String>,
) -> Vec<String> {
    let (shown, hidden) = items.split_at(items_max.min(items.len()));
    let rest = format!("{indent}and {} more (--dry-run and -o json list all)", hidden.len());
    shown.iter().flat_map(lines_of).chain((!hidden.is_empty()).then_some(rest)).collect()
}

/// Prints every key.
pub(super) fn dry_run(
    plan: &Plan,
    tables: &[TableSummary],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    Report::new(plan, tables).print(usize::MAX, output)?;
    output.note("dry run: nothing was changed");
    Ok(())
}

/// Prints the counts and some examples. With JSON output, they go to stderr.
pub(super) fn preview(
    plan: &Plan,
    tables: &[TableSummary],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    for line in Report::new(plan, tables).lines(EXAMPLES_MAX, EXAMPLES_MAX) {
        match output.format {
            Format::Table => output.line(&line)?,
            Format::Json => output.note(&line),
        }
    }
    // A closed pipe usually counts as success, but here the work is still ahead.
    output.flush().map_err(|error| Failure::Failed(format!("no key was changed: {error}")))
}

/// Prints the counts, every transaction that is kept or split, and every job that has started. Fails if
/// a bad value or the effect of such a job may remain.
pub(super) fn outcome(
    plan: &Plan,
    tables: &[TableSummary],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let report = Report::new(plan, tables);
    report.print(EXAMPLES_MAX, output)?;
    let file = quote_path(&plan.file.path);
    let is_changed = |job: &Job| job.cancelled_for.is_some() || job.restored_for.is_some();
    if plan.edits.iter().any(|edit| edit.is_done) || plan.jobs.all.iter().any(is_changed) {
        let command = next_command("hearth kv revert", &[], &format!("--undo {file}"));
        output.note(&format!("to undo this revert: {command}"));
    }
    let problems = Vec::from_iter(job_problem(&report).into_iter().chain(key_problem(&report)));
    if problems.is_empty() { Ok(()) } else { Err(Failure::Failed(problems.join(" "))) }
}

/// Says that unwanted jobs have started, if any have.
fn job_problem(report: &Report<'_>) -> Option<String> {
    let started = report.jobs.started();
    (started > 0).then(|| {
        format!(
            "{} had already started, so the effects may remain. Check the later writes with \
             `{}`, and revert any that this revert did not include.",
            format_count(started, "job"),
            next_command("hearth kv changes", &[], &format!("--since {}", report.plan.header.to))
        )
    })
}

/// Says which bad values may remain, if any may.
fn key_problem(report: &Report<'_>) -> Option<String> {
    let plan = report.plan;
    let remaining = report.kept.iter().chain(&report.split);
    if plan.header.request.by_key {
        let exclusions = remaining.flat_map(|step| report.exclusions(step));
        let refused = exclusions.filter(|(_, it)| !matches!(it, Exclusion::Overwritten(_))).count();
        if refused == 0 {
            return None;
        }
        return Some(format!(
            "{} could not be reverted. Resolve the conflicts, then run: {}",
            format_key_count(refused as u64),
            command_by_key(plan)
        ));
    }
    let count = remaining.clone().count() as u64;
    if count == 0 {
        return None;
    }
    let count = format_count(count, "transaction");
    let mut message = match plan.header.request.undo {
        Some(_) => {
            format!("{count} could not be taken back, unless an earlier --undo has done that.")
        }
        None => format!("{count} could not be undone, so bad values may remain."),
    };
    if remaining.clone().any(|step| step.beyond.is_some()) {
        message += " Add the prefixes of the other keys that were changed.";
    }
    let mut exclusions = remaining.flat_map(|step| report.exclusions(step));
    if exclusions.any(|(_, exclusion)| matches!(exclusion, Exclusion::Overwritten(_))) {
        message += " To keep every transaction whole, first undo the later ones with --revision.";
    }
    Some(format!(
        "{message} To accept the later writes and revert the other keys, although that splits \
         transactions: {}",
        command_by_key(plan)
    ))
}

/// Returns the command of `plan` with `--by-key`, and with revisions instead of times.
fn command_by_key(plan: &Plan) -> String {
    let header = &plan.header;
    if let Some(file) = &header.request.undo {
        return next_command("hearth kv revert", &[], &format!("--undo {file} --by-key"));
    }
    let revisions = Vec::from_iter(header.request.revisions.iter().map(u64::to_string));
    let period = if revisions.is_empty() {
        format!("--to {} --until {}", header.to, header.until)
    } else {
        format!("--revision {}", revisions.join(","))
    };
    let exact = if header.scope.is_exact { "--exact " } else { "" };
    let names = Vec::from_iter(header.scope.names.iter().map(String::as_str));
    next_command("hearth kv revert", &names, &format!("{exact}{period} --by-key"))
}
