//! The output of a revert.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::plan::{Edit, Exclusion, Plan, Step, now_ms};
use crate::commands::kv::format::format_key_count;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::{escape_control_chars, format_count, quote_path, shell_quote};

/// Maximum number of keys or transactions that are shown as examples.
const EXAMPLES_MAX: usize = 10;

/// The net effect of a plan on a key: its name in JSON, and its description.
type Effect = (&'static str, &'static str);
/// The effects that are planned, those that are done, and that on a key which stays absent.
const EFFECTS: [Effect; 7] = [
    ("restore", "to restore"),
    ("change", "to change"),
    ("remove", "to remove"),
    ("restored", "restored"),
    ("changed", "changed"),
    ("removed", "removed"),
    ("expired", "not restored (the old version has expired)"),
];
const DONE: std::ops::Range<usize> = 3..6;
const EXPIRED: usize = 6;

/// What a plan does or has done.
struct Report<'a> {
    plan: &'a Plan,
    /// The keys that have each of the [`EFFECTS`].
    keys: [Vec<&'a str>; EFFECTS.len()],
    /// The number of transactions that are undone whole.
    undone: u64,
    kept: Vec<&'a Step>,
    split: Vec<&'a Step>,
    session_keys: Vec<&'a str>,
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
            Self::Duplicate => {
                ("duplicate", "another row has taken a unique value of its transaction")
            }
            Self::Invalid => ("invalid", "an index rejects an old value, or it is too large"),
            Self::Binary => ("binary", "the key is not UTF-8; use the etcd API"),
        };
        (name, text.to_owned())
    }
}

impl<'a> Report<'a> {
    fn new(plan: &'a Plan) -> Self {
        let (keys, kept, split, session_keys) = Default::default();
        let mut report = Self { plan, keys, undone: 0, kept, split, session_keys };
        // The first and the last edit of each key.
        let mut edited = BTreeMap::<&str, (&Edit, &Edit)>::new();
        for step in &plan.steps {
            let (mut has_undone, mut has_kept) = (false, false);
            for edit in step.edits.iter().map(|edit| &plan.edits[*edit]) {
                match edit.exclusion {
                    None => edited.entry(&edit.key).or_insert((edit, edit)).1 = edit,
                    Some(Exclusion::Session) => report.session_keys.push(&edit.key),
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
            let planned = match (first.has_current(now_ms), last.deadline_ms(false)) {
                (false, 0) => continue,
                (false, deadline_ms) if deadline_ms <= now_ms => EXPIRED,
                (false, _) => 0,
                (true, deadline_ms) if deadline_ms > now_ms => 1,
                (true, _) => 2,
            };
            let is_done = last.is_done && planned != EXPIRED;
            report.keys[planned + if is_done { DONE.start } else { 0 }].push(key);
        }
        report.session_keys.sort_unstable();
        report.session_keys.dedup();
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
        let effects = EFFECTS.iter().map(|(name, _)| *name).zip(&self.keys);
        for (index, (status, all)) in effects.chain([("session", &self.session_keys)]).enumerate() {
            counts.extend((!all.is_empty()).then_some((status, all.len())));
            let listed = all.iter().filter(|_| !DONE.contains(&index));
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
        })
    }

    /// Returns headings, each followed by up to `keys_max` keys or `steps_max` transactions.
    fn lines(&self, keys_max: usize, steps_max: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let is_pending = self.plan.pending_steps().next().is_some();
        let count = |count: usize| format_count(count as u64, "transaction");
        if self.undone > 0 {
            let verb = if is_pending { "to undo" } else { "undone" };
            lines.push(format!("{} {verb}", format_count(self.undone, "transaction")));
        }
        let effects = EFFECTS.iter().map(|(_, text)| *text).zip(&self.keys);
        let skipped = [("skipped (attached to a session)", &self.session_keys)];
        for (index, (text, keys)) in effects.chain(skipped).enumerate() {
            if !keys.is_empty() {
                lines.push(format!("{} {text}", format_key_count(keys.len() as u64)));
            }
            if !DONE.contains(&index) {
                lines.extend(examples(keys, keys_max, "  ", |key| vec![format!("  {key}")]));
            }
        }
        let split_text = if is_pending { "to split" } else { "split" };
        for (steps, text) in [(&self.kept, "kept whole"), (&self.split, split_text)] {
            if !steps.is_empty() {
                lines.push(format!("{} {text}", count(steps.len())));
            }
            lines.extend(examples(steps, steps_max, "  ", |step| self.step_lines(step, keys_max)));
        }
        lines.iter().map(|line| escape_control_chars(line)).collect()
    }

    fn step_lines(&self, step: &Step, keys_max: usize) -> Vec<String> {
        let mut lines = vec![match &step.beyond {
            Some(others) => format!("  revision {}, which also changed {others}", step.revision),
            None => format!("  revision {}", step.revision),
        }];
        let line = |(key, it): &(&str, Exclusion)| vec![format!("    {key}: {}", it.describe().1)];
        lines.extend(examples(&self.exclusions(step), keys_max, "    ", line));
        lines
    }

    fn print(&self, keys_max: usize, output: &mut Output<'_>) -> Result<(), Failure> {
        if output.format == Format::Json {
            output.json(&self.to_json())?;
        } else if self.plan.steps.is_empty() {
            output.line("nothing to revert")?;
            if self.plan.header.request.to.is_some() {
                output.flush()?;
                output.note("check the prefix, and that --to is before the mistake");
            }
        } else {
            self.lines(keys_max, usize::MAX).iter().try_for_each(|line| output.line(line))?;
        }
        output.flush()
    }
}

/// Returns the lines of the first `items_max` items, and one for the rest.
fn examples<T>(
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
pub(super) fn dry_run(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    Report::new(plan).print(usize::MAX, output)?;
    output.note("dry run: nothing was changed");
    Ok(())
}

/// Prints the counts and some examples. With JSON output, they go to stderr.
pub(super) fn preview(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    for line in Report::new(plan).lines(EXAMPLES_MAX, EXAMPLES_MAX) {
        match output.format {
            Format::Table => output.line(&line)?,
            Format::Json => output.note(&line),
        }
    }
    // A closed pipe usually counts as success, but here the work is still ahead.
    output.flush().map_err(|error| Failure::Failed(format!("no key was changed: {error}")))
}

/// Prints the counts, and every transaction that is kept or split. Fails if a bad value may remain.
pub(super) fn outcome(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    let report = Report::new(plan);
    report.print(EXAMPLES_MAX, output)?;
    let file = quote_path(&plan.file.path);
    if plan.edits.iter().any(|edit| edit.is_done) {
        output.note(&format!("to undo this revert: hearth kv revert --undo {file}"));
    }
    let remaining = report.kept.iter().chain(&report.split);
    if plan.header.request.by_key {
        let exclusions = remaining.flat_map(|step| report.exclusions(step));
        let refused = exclusions.filter(|(_, it)| !matches!(it, Exclusion::Overwritten(_))).count();
        if refused == 0 {
            return Ok(());
        }
        return Err(Failure::Failed(format!(
            "{} could not be reverted. Resolve the conflicts, then run: {}",
            format_key_count(refused as u64),
            command_by_key(plan)
        )));
    }
    let count = remaining.clone().count() as u64;
    if count == 0 {
        return Ok(());
    }
    let is_beyond = remaining.clone().any(|step| step.beyond.is_some());
    Err(Failure::Failed(format!(
        "{} could not be undone, so bad values may remain. {}To accept the later writes and revert \
         the other keys, although that splits transactions: {}",
        format_count(count, "transaction"),
        if is_beyond { "Add the prefixes of the other keys that were changed. " } else { "" },
        command_by_key(plan)
    )))
}

/// Returns the command of `plan` with `--by-key`, and with revisions instead of times.
fn command_by_key(plan: &Plan) -> String {
    let header = &plan.header;
    let names = header.scope.names.iter().map(|name| shell_quote(name));
    let keys =
        Vec::from_iter(names.chain(header.scope.is_exact.then(|| "--exact".to_owned()))).join(" ");
    let revisions = Vec::from_iter(header.request.revisions.iter().map(u64::to_string));
    let arguments = match &header.request.undo {
        Some(file) => format!("--undo {file}"),
        None if revisions.is_empty() => {
            format!("{keys} --to {} --until {}", header.to, header.until)
        }
        None => format!("{keys} --revision {}", revisions.join(",")),
    };
    escape_control_chars(&format!("hearth kv revert {arguments} --by-key"))
}
