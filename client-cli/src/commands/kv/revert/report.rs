//! The output of a revert.

use std::collections::BTreeMap;

use serde_json::json;

use super::plan::{Plan, Row, State};
use crate::commands::kv::format::format_key_count;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::{escape_control_chars, quote_path};

/// Maximum number of keys that are shown as examples of a status.
const EXAMPLES_MAX: usize = 10;

const NOT_ATOMIC: &str = "a revert is not atomic: clients see both versions while it runs";

/// Returns the position of a row's status in the output, its name in JSON, and its description.
fn status(row: &Row) -> (u8, &'static str, &'static str) {
    match row.state {
        State::Pending | State::Sent if !row.has_current => (0, "restore", "to restore"),
        State::Pending | State::Sent if row.has_target => (1, "change", "to change"),
        State::Pending | State::Sent => (2, "remove", "to remove"),
        State::Done(_) if !row.has_current => (3, "restored", "restored"),
        State::Done(_) if row.has_target => (4, "changed", "changed"),
        State::Done(_) => (5, "removed", "removed"),
        State::Kept => (6, "kept", "kept (written again later)"),
        State::Newer => (7, "newer", "kept (changed only after --until)"),
        State::Expired => (8, "expired", "skipped (the old version has expired)"),
        State::Session => (9, "session", "skipped (attached to a session)"),
        State::Queue => (10, "queue", "skipped (part of a queue)"),
        State::Duplicate => (11, "duplicate", "refused (another row has the unique value)"),
        State::Invalid => (12, "invalid", "refused (an index rejects the old value)"),
        State::Binary => (13, "binary", "refused (the key is not UTF-8; use the etcd API)"),
        State::Cancelled => (14, "cancelled", "skipped (the revert was undone)"),
    }
}

/// Prints every key.
pub(super) fn dry_run(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    print(plan, |_| usize::MAX, output)?;
    output.note(&format!("dry run: nothing was changed. Note that {NOT_ATOMIC}"));
    Ok(())
}

/// Prints the counts and some examples. With JSON output, they go to stderr.
pub(super) fn preview(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    for line in lines(plan, |_| EXAMPLES_MAX) {
        match output.format {
            Format::Table => output.line(&line)?,
            Format::Json => output.note(&line),
        }
    }
    // A closed pipe usually counts as success, but here the work is still ahead.
    output.flush().map_err(|error| Failure::Failed(format!("no key was changed: {error}")))?;
    output.note(&format!("reverting to revision {}. Note that {NOT_ATOMIC}", plan.header.to));
    Ok(())
}

/// Prints the counts, and all keys that may need a repair by hand. Fails if a key was refused.
pub(super) fn outcome(plan: &Plan, output: &mut Output<'_>) -> Result<(), Failure> {
    let is_refused = |state| matches!(state, State::Duplicate | State::Invalid | State::Binary);
    let keys_max =
        |state| if state == State::Kept || is_refused(state) { usize::MAX } else { EXAMPLES_MAX };
    print(plan, keys_max, output)?;
    let file = quote_path(&plan.path);
    if plan.is_saved {
        output.note(&format!("to undo this revert: hearth kv revert --undo {file}"));
    }
    let refused = plan.select(is_refused).len() as u64;
    if refused == 0 {
        return Ok(());
    }
    let mut message = format!("{} could not be reverted", format_key_count(refused));
    if !plan.unfinished().is_empty() {
        message += &format!(". Resolve the conflicts, then run: hearth kv revert --resume {file}");
    }
    Err(Failure::Failed(message))
}

fn print(
    plan: &Plan,
    keys_max: impl Fn(State) -> usize,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    if output.format == Format::Json {
        let (mut counts, mut keys) = (BTreeMap::<_, u64>::new(), Vec::new());
        for row in &plan.rows {
            let (_, name, _) = status(row);
            *counts.entry(name).or_default() += 1;
            if !matches!(row.state, State::Done(_)) {
                keys.push(json!({"key": row.key, "status": name}));
            }
        }
        let file = plan.is_saved.then(|| plan.path.to_string_lossy());
        output.json(&json!({"file": file, "counts": counts, "keys": keys}))?;
    } else if plan.rows.is_empty() {
        output.line("nothing to revert")?;
        if plan.header.request.to.is_some() {
            output.flush()?;
            output.note("check the prefix, and that --to is before the mistake");
        }
    } else {
        lines(plan, keys_max).iter().try_for_each(|line| output.line(line))?;
    }
    output.flush()
}

/// Returns a heading for each status, followed by its first keys unless they have been reverted.
fn lines(plan: &Plan, keys_max: impl Fn(State) -> usize) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&Row>>::new();
    for row in &plan.rows {
        groups.entry(status(row).0).or_default().push(row);
    }
    let mut lines = Vec::new();
    for rows in groups.values() {
        let (_, _, description) = status(rows[0]);
        lines.push(format!("{} {description}", format_key_count(rows.len() as u64)));
        if matches!(rows[0].state, State::Done(_)) {
            continue;
        }
        let (shown, hidden) = rows.split_at(keys_max(rows[0].state).min(rows.len()));
        lines.extend(shown.iter().map(|row| format!("  {}", escape_control_chars(&row.key))));
        if !hidden.is_empty() {
            lines.push(format!("  and {} more (--dry-run lists all)", hidden.len()));
        }
    }
    lines
}
