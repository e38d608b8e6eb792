//! `hearth kv changes`, and the stream of transactions that `hearth kv revert` also reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::history::{Change, ChangeCount, KeyEvent, KeyVersion, Transaction};
use hearth_client::kv::Consistency;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX};
use hearth_client::tables::TableSummary;
use serde_json::json;
use serde_json::value::RawValue;

use super::format::{format_local_time, preview_value};
use crate::data::moment::{Moment, find_clock_problem, first_keys};
use crate::data::tables::plain_key;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};
use crate::support::progress::{counter, output_counter};
use crate::support::text::format_count;

/// Maximum number of changed fields, and of reverted revisions, in a row.
const EXAMPLES_MAX: usize = 5;
/// Number of rows whose columns are aligned together.
const ROWS_PER_WRITE: usize = 1000;

/// Lists the transactions of a period, oldest first.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "TIME is local, and up to a second early. A row is shown as for `hearth table get`, such as \
        `users 148`. To undo a transaction, pass its \
        revision to `hearth kv revert --revision`. The keys of queues and jobs are listed only with \
        their own prefix.\n\
        With -o json, one line per change: {\"revision\",\"time\",\"key\",\"event\",\"fields\",\"before\",\
        \"after\"}. With --summary, one per minute and table, as in GET /v1/changes/summary."
)]
pub struct Changes {
    /// Key prefix [default: all keys]
    prefix: Option<String>,
    /// List the changes after this: a revision, 14:02 or '2030-01-31 14:02:30' in local time, an RFC
    /// 3339 time, or an age such as 10m
    #[arg(long, value_name = "TIME|REVISION", default_value = "1h", value_parser = Moment::or_age)]
    since: Moment,
    /// List the changes up to this time or revision [default: now]
    #[arg(long, requires = "since", value_name = "TIME|REVISION", value_parser = Moment::or_age)]
    until: Option<Moment>,
    /// Count the changes by minute and table, instead of listing them
    #[arg(long)]
    summary: bool,
}

impl Changes {
    /// Prints the changes or their summary.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let prefix = self.prefix.clone().unwrap_or_default();
        let first_key = first_keys(&prefix);
        let keys = ListOptions { prefix, ..ListOptions::default() };
        if let Some(problem) = find_clock_problem(&first_key, client).await? {
            output.note(&format!("the times may be wrong: {problem}"));
        }
        let after = match self.since.resolve(&first_key, client, output).await {
            Err(Failure::Client(error)) if error.has_code(Code::Compacted) => {
                output.note("the history does not reach back that far, so this is all of it");
                None
            }
            revision => Some(revision?),
        };
        let until = match &self.until {
            Some(until) => Some(until.resolve(&first_key, client, output).await?),
            None => None,
        };
        if let Some((after, until)) = after.zip(until).filter(|(after, until)| until < after) {
            return Err(Failure::Usage(format!(
                "--until (revision {until}) must not be before --since (revision {after})"
            )));
        }
        let is_empty = if self.summary {
            let after = after.map(|revision| revision.to_string());
            print_summary(ListOptions { after, revision: until, ..keys }, client, output).await?
        } else {
            print_changes(ChangeStream::new(vec![keys], after, until), client, output).await?
        };
        if is_empty {
            output.note("no changes");
        }
        Ok(())
    }
}

/// Returns whether there were none.
async fn print_changes(
    mut stream: ChangeStream,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<bool, Failure> {
    let mut table = StreamingTable::new(["REVISION", "TIME", "EVENT", "KEY", "CHANGE"]);
    let tables = read_tables(client, output).await;
    let (mut rows, mut last_revision) = (Vec::new(), None);
    let progress = output_counter("changes", output);
    while let Some((_, part)) = stream.next(client).await? {
        progress.inc(part.changes.len() as u64);
        let is_first = last_revision.replace(part.revision) != Some(part.revision);
        if output.format == Format::Json {
            part.changes.iter().try_for_each(|change| output.json(&to_json(&part, change)))?;
            continue;
        }
        let mut time = is_first.then(|| format_local_time(part.time.as_deref(), "%F %T"));
        for [event, key, change] in to_rows(&part, &tables) {
            rows.push([
                part.revision.to_string(),
                time.take().unwrap_or_default(),
                event,
                key,
                change,
            ]);
        }
        if rows.len() >= ROWS_PER_WRITE {
            table.write(std::mem::take(&mut rows), output)?;
        }
    }
    if !rows.is_empty() {
        table.write(rows, output)?;
    }
    Ok(last_revision.is_none())
}

/// Returns the tables for plain keys. The history must be readable without them.
pub(super) async fn read_tables(client: &Client, output: &mut Output<'_>) -> Vec<TableSummary> {
    let tables = client.tables(Consistency::Local).await;
    let warn =
        |error: &Error| output.note(&format!("the keys are shown as they are stored: {error}"));
    tables.inspect_err(warn).map_or_default(|tables| tables.items)
}

fn to_rows(part: &Transaction, tables: &[TableSummary]) -> Vec<[String; 3]> {
    let mut rows = Vec::new();
    if !part.reverts.is_empty() {
        let reverted = part.reverts.iter().map(|it| {
            let verb = if it.is_redone { "redoes" } else { "undoes" };
            format!("{verb} {}{}", if it.is_partial { "part of " } else { "" }, it.revision)
        });
        rows.push(["revert".to_owned(), String::new(), abbreviate(reverted.collect())]);
    }
    let changes = part.changes.iter();
    rows.extend(
        changes.map(|it| [event_name(it).to_owned(), plain_key(tables, &it.key), describe(it)]),
    );
    if part.other_changes > 0 && part.changes.iter().any(|it| it.event != KeyEvent::Expire) {
        let keys = Vec::from_iter(part.other_keys.iter().map(|key| plain_key(tables, key)));
        let others = describe_others(part.other_changes, &keys);
        rows.push([String::new(), String::new(), format!("also changed {others}")]);
    }
    rows
}

fn to_json(part: &Transaction, change: &Change) -> serde_json::Value {
    let fields = changed_fields(change).map(|all| Vec::from_iter(all.into_iter().map(|it| it.0)));
    let mut line = json!(change);
    line["event"] = event_name(change).into();
    line["revision"] = part.revision.into();
    line["time"] = json!(part.time);
    line["fields"] = json!(fields);
    line
}

fn event_name(change: &Change) -> &'static str {
    match (&change.before, &change.after) {
        (None, _) => "create",
        (_, Some(_)) => "update",
        _ if change.event == KeyEvent::Expire => "expire",
        _ => "delete",
    }
}

/// A field's name, and its JSON before and after a change. An absent field has `None`.
type FieldChange<'a> = (String, [Option<&'a str>; 2]);

/// Returns the fields that differ, if both values are objects.
fn changed_fields(change: &Change) -> Option<Vec<FieldChange<'_>>> {
    let [before, after] = [&change.before, &change.after].map(|version| {
        serde_json::from_slice::<BTreeMap<String, &RawValue>>(version.as_ref()?.bytes()).ok()
    });
    let objects = [before?, after?];
    let names = BTreeSet::from_iter(objects.iter().flat_map(BTreeMap::keys));
    let values = |name| objects.each_ref().map(|it| it.get(name).map(|value| (*value).get()));
    let fields = names.into_iter().map(|name| (name.clone(), values(name)));
    Some(fields.filter(|(_, [before, after])| before != after).collect())
}

fn describe(change: &Change) -> String {
    let preview = |version: &KeyVersion| preview_value(version.bytes());
    let (Some(before), Some(after)) = (&change.before, &change.after) else {
        return change.after.iter().chain(&change.before).map(preview).collect();
    };
    if before.bytes() == after.bytes() {
        return "(the same value)".to_owned();
    }
    let Some(fields) = changed_fields(change).filter(|fields| !fields.is_empty()) else {
        return format!("{} -> {}", preview(before), preview(after));
    };
    let fields = fields.iter().map(|(name, values)| {
        let [before, after] = values.map(|it| preview_value(it.unwrap_or("(none)").as_bytes()));
        format!("{name}: {before} -> {after}")
    });
    abbreviate(fields.collect())
}

fn abbreviate(mut items: Vec<String>) -> String {
    let hidden = items.len().saturating_sub(EXAMPLES_MAX);
    items.truncate(EXAMPLES_MAX);
    items.extend((hidden > 0).then(|| format!("and {hidden} more")));
    items.join(", ")
}

/// Describes the `count` changes of a transaction that are not selected, of which `keys` are some.
pub(super) fn describe_others(count: u64, keys: &[String]) -> String {
    let keys = &keys[..keys.len().min(EXAMPLES_MAX)];
    match count.saturating_sub(keys.len() as u64) {
        rest if keys.is_empty() => format_count(rest, "other key"),
        0 => keys.join(", "),
        rest => format!("{} and {}", keys.join(", "), format_count(rest, "other key")),
    }
}

/// Returns whether there were no changes.
async fn print_summary(
    mut keys: ListOptions,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<bool, Failure> {
    let mut counts = BTreeMap::<_, ChangeCount>::new();
    let progress = counter("transactions read");
    loop {
        let page = client.kv_change_summary(&keys).await?;
        for more in page.items {
            progress.inc(more.transactions);
            let Some(count) = counts.get_mut(&(more.minute.clone(), more.table.clone())) else {
                counts.insert((more.minute.clone(), more.table.clone()), more);
                continue;
            };
            count.last_revision = more.last_revision;
            count.transactions += more.transactions;
            count.created += more.created;
            count.updated += more.updated;
            count.deleted += more.deleted;
        }
        let Some(next) = page.next else { break };
        (keys.after, keys.revision) = (Some(next), Some(page.revision));
    }
    drop(progress);
    let row = |count: &ChangeCount| {
        [
            format_local_time(Some(&count.minute), "%F %R"),
            if count.table.is_empty() { "(other keys)".to_owned() } else { count.table.clone() },
            count.transactions.to_string(),
            count.created.to_string(),
            count.updated.to_string(),
            count.deleted.to_string(),
            format!("{}-{}", count.first_revision, count.last_revision),
        ]
    };
    if output.format == Format::Json {
        counts.values().try_for_each(|count| output.json(count))?;
    } else if !counts.is_empty() {
        let header =
            ["MINUTE", "TABLE", "TRANSACTIONS", "CREATED", "UPDATED", "DELETED", "REVISIONS"];
        output.table(header, counts.values().map(row).collect())?;
    }
    Ok(counts.is_empty())
}

/// The transactions in several ranges, by revision. A transaction may come in several parts.
pub(super) struct ChangeStream {
    ranges: Vec<RangeStream>,
    until: Option<u64>,
}

struct RangeStream {
    /// The request for the next page, if there is one.
    next: Option<ListOptions>,
    parts: VecDeque<Transaction>,
}

impl ChangeStream {
    /// The defaults of `after` and `until` are the oldest and the current revision.
    pub(super) fn new(ranges: Vec<ListOptions>, after: Option<u64>, until: Option<u64>) -> Self {
        let ranges = ranges.into_iter().map(|keys| {
            let after = after.map(|revision| revision.to_string());
            let next = ListOptions { after, page_keys_max: Some(PAGE_KEYS_MAX), ..keys };
            RangeStream { next: Some(next), parts: VecDeque::new() }
        });
        Self { ranges: ranges.collect(), until }
    }

    /// Returns the last revision, once it is known.
    pub(super) fn until(&self) -> Option<u64> {
        self.until
    }

    /// Returns the next part, and those after it that need no request.
    pub(super) async fn next_parts(
        &mut self,
        client: &Client,
    ) -> Result<Option<Vec<(usize, Transaction)>>, Failure> {
        let Some(first) = self.next(client).await? else { return Ok(None) };
        let mut parts = vec![first];
        while self.ranges.iter().all(|range| !range.parts.is_empty() || range.next.is_none())
            && let Some(part) = self.next(client).await?
        {
            parts.push(part);
        }
        Ok(Some(parts))
    }

    /// Returns the next part, and the index of its range.
    pub(super) async fn next(
        &mut self,
        client: &Client,
    ) -> Result<Option<(usize, Transaction)>, Failure> {
        for range in &mut self.ranges {
            while range.parts.is_empty()
                && let Some(keys) = range.next.take()
            {
                let keys = ListOptions { revision: self.until, ..keys };
                let page = client.kv_changes(&keys).await?;
                self.until = Some(page.revision);
                range.parts = page.items.into();
                range.next = page.next.map(|next| ListOptions { after: Some(next), ..keys });
            }
        }
        let ranges = self.ranges.iter_mut().enumerate().filter(|(_, it)| !it.parts.is_empty());
        let first = ranges.min_by_key(|(_, range)| range.parts[0].revision);
        Ok(first.and_then(|(index, range)| Some((index, range.parts.pop_front()?))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_the_fields_that_changed() {
        for (before, after, expected) in [
            (Some(r#"{"a":1,"b":"x"}"#), Some(r#"{"b":"x","a":2}"#), "a: 1 -> 2"),
            (Some(r#"{"a":1}"#), Some(r#"{"b":null}"#), "a: 1 -> (none), b: (none) -> null"),
            (Some(r#"{"a":1e400}"#), Some(r#"{"a":1e401}"#), "a: 1e400 -> 1e401"),
            (Some(r#"{"a":1}"#), Some(r#"{"a": 1}"#), r#"{"a":1} -> {"a": 1}"#),
            (Some("100"), Some("50"), "100 -> 50"),
            (Some("x"), Some("x"), "(the same value)"),
            (None, Some("new"), "new"),
            (Some("old"), None, "old"),
        ] {
            let [before, after] =
                [before, after].map(|text| text.map(|text| json!({"text": text})));
            let change = json!({"key": "k", "event": "put", "before": before, "after": after});
            assert_eq!(describe(&serde_json::from_value(change).unwrap()), expected);
        }
    }
}
