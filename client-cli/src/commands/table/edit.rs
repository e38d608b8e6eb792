//! `hearth table set` and `hearth table delete`

use std::collections::BTreeMap;

use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{Condition, Consistency, DeleteOptions, PutOptions};
use hearth_client::list::ListOptions;
use hearth_client::tables::{RowDraft, TableSummary};
use hearthdb_model::terminal::{escape_line, shell_quote};
use hearthdb_store::schema::{Fields, encode_plain_name};
use serde_json::json;

use super::check_key_length;
use crate::data::tables::{plain_key, require_table};
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{quote, without_idempotency_key};
use crate::support::next_command::next_command;
use crate::support::output::{Format, Output};

/// Maximum number of characters of a value in a difference.
const SHOWN_CHARS_MAX: usize = 200;

/// Changes columns of one row, unless it changes meanwhile.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "hearth table set [OPTIONS] <TABLE> <KEY>... <FIELD=VALUE>...",
    after_help = "Examples:\n  \
        hearth table set users 148 balance=5 name='Ann Lee' bio=null\n  \
        hearth table set order_lines 148 2 tags='[\"gift\"]' shipped_at=2030-01-31T14:00:00Z\n\n\
        Text needs no quotes. Write null for no value, and '\"null\"' for that text. Bytes are Base64, \
        or as in \\x00ff. The other columns and the TTL stay as they are. Nothing is written if a value \
        has the wrong type, a required column is missing, or the application cannot read the row.\n\n\
        Exits with code 3 if there is no such row. With -o json: {\"key\",\"revision\",\"changes\"}, \
        where each change has its \"field\", and the JSON text \"before\" and \"after\"."
)]
pub struct Set {
    /// Name or prefix of the table
    table: String,
    /// Value of each part of the primary key, such as 148, and then each FIELD=VALUE
    #[arg(required = true, allow_negative_numbers = true, value_name = "KEY FIELD=VALUE")]
    arguments: Vec<String>,
    #[command(flatten)]
    fencing: FenceArgs,
}

/// Deletes one row, unless it changes meanwhile.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the deleted columns. Exits with code 3 if there is no such row. With \
        -o json: {\"key\",\"revision\",\"changes\"}, as for `hearth table set`."
)]
pub struct Delete {
    /// Name or prefix of the table
    table: String,
    /// Value of each part of the primary key, such as 148
    #[arg(required = true, allow_negative_numbers = true)]
    key: Vec<String>,
    #[command(flatten)]
    fencing: FenceArgs,
}

/// A row as it was read.
struct StoredRow {
    key: String,
    plain_key: String,
    json: String,
    revision: u64,
    content_type: Option<String>,
    expires: bool,
}

impl Set {
    /// Reads the row, has a node change and check it, and writes it.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let tables = client.tables(Consistency::Linearizable).await?;
        let table = require_table(&tables, &self.table)?;
        let (key, assignments) = self.arguments.split_at(table.key.len().min(self.arguments.len()));
        let set = parse_assignments(table, assignments)?;
        let stored = StoredRow::read(client, table, key).await?;

        let draft = RowDraft { row: stored.json.clone(), set };
        let verdict = client.check_rows(&table.prefix, vec![draft]).await?.pop();
        let (row, error) = verdict.map_or((None, None), |verdict| (verdict.row, verdict.error));
        let Some(row) = row else {
            let reason = error.unwrap_or_default();
            return Err(Failure::Failed(format!("{} was not changed: {reason}", stored.plain_key)));
        };
        if differences(&stored.json, Some(&row)).is_empty() {
            return stored.report("already has these values", stored.revision, Some(&row), output);
        }
        let options = PutOptions {
            content_type: stored.content_type.clone(),
            keep_expiry: stored.expires,
            only_if: Some(Condition::Revision(stored.revision)),
            idempotency_key: Some(IdempotencyKey::random()),
            ..PutOptions::default()
        };
        let written = client.kv_put(&stored.key, row.clone(), &options).await;
        let revision = written.map_err(without_idempotency_key)?.revision;
        stored.report("updated", revision, Some(&row), output)
    }
}

fn parse_assignments(
    table: &TableSummary,
    assignments: &[String],
) -> Result<BTreeMap<String, String>, Failure> {
    let usage = || {
        let key = Vec::from_iter(table.key.iter().map(|part| part.name.to_uppercase())).join(" ");
        format!("Write `hearth table set {} {key} FIELD=VALUE`", shell_quote(&table.name))
    };
    let mut values = BTreeMap::new();
    for assignment in assignments {
        let Some((field, value)) = assignment.split_once('=') else {
            return Err(Failure::Usage(format!("{} has no value. {}", quote(assignment), usage())));
        };
        if values.insert(field.to_owned(), value.to_owned()).is_some() {
            return Err(Failure::Usage(format!("{} is set twice. Remove one", quote(field))));
        }
    }
    if values.is_empty() {
        return Err(Failure::Usage(format!("the key or the column is missing. {}", usage())));
    }
    Ok(values)
}

impl Delete {
    /// Reads the row, and deletes that version.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let tables = client.tables(Consistency::Linearizable).await?;
        let table = require_table(&tables, &self.table)?;
        let stored = StoredRow::read(client, table, &self.key).await?;
        let options = DeleteOptions {
            only_if: Some(Condition::Revision(stored.revision)),
            idempotency_key: Some(IdempotencyKey::random()),
        };
        let deleted =
            client.kv_delete(&stored.key, &options).await.map_err(without_idempotency_key)?;
        let revision = deleted.ok_or_else(|| Failure::KeyNotFound(stored.plain_key.clone()))?;
        stored.report("deleted", revision, None, output)?;
        output.flush()?;
        output.note(&format!(
            "to undo this: {}",
            next_command("hearth kv revert", &[&table.prefix], &format!("--revision {revision}"))
        ));
        Ok(())
    }
}

impl StoredRow {
    async fn read(
        client: &Client,
        table: &TableSummary,
        parts: &[String],
    ) -> Result<Self, Failure> {
        check_key_length(table, parts)?;
        let name = encode_plain_name(&table.key, parts).map_err(Failure::Failed)?;
        let key = format!("{}{name}", table.prefix);
        let plain_key = plain_key(std::slice::from_ref(table), &key);
        // Unlike a get, a list tells whether the row has no content type.
        let first = ListOptions {
            prefix: key.clone(),
            values: true,
            page_keys_max: Some(1),
            ..ListOptions::default()
        };
        let item = client.kv_list(&first).await?.items.pop().filter(|item| item.key == key);
        let Some(item) = item else { return Err(Failure::KeyNotFound(plain_key)) };
        // A lossy conversion could turn binary data into JSON, which would then be stored.
        let bytes = item.value.unwrap_or_default();
        let json = str::from_utf8(&bytes).map_or("(binary)", |json| json).to_owned();
        let expires = item.expires_in.is_some() || item.session.is_some();
        Ok(Self {
            key,
            plain_key,
            json,
            revision: item.revision,
            content_type: item.content_type,
            expires,
        })
    }

    /// Prints how the row differs from `new`, which is `None` if it is deleted.
    fn report(
        &self,
        outcome: &str,
        revision: u64,
        new: Option<&str>,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let changes = differences(&self.json, new);
        if output.format == Format::Json {
            let changes = changes.iter().map(|(field, [before, after])| json!({"field": field, "before": before, "after": after}));
            let changes = Vec::from_iter(changes);
            return output
                .json(&json!({"key": self.key, "revision": revision, "changes": changes}));
        }
        for (field, values) in changes {
            let [before, after] = values.map(|json| abbreviate(json.unwrap_or("(none)")));
            let arrow = if new.is_some() { format!(" -> {after}") } else { String::new() };
            output.line(&escape_line(&format!("{field}: {before}{arrow}")))?;
        }
        output.line(&escape_line(&format!("{} {outcome}, revision {revision}", self.plain_key)))
    }
}

/// Returns the fields that differ, with their JSON before and after.
fn differences<'a>(
    before: &'a str,
    after: Option<&'a str>,
) -> BTreeMap<String, [Option<&'a str>; 2]> {
    let mut fields = BTreeMap::<_, [_; 2]>::new();
    for (side, row) in [Some(before), after].into_iter().enumerate() {
        for (name, json) in row.and_then(Fields::parse).into_iter().flat_map(|row| row.0) {
            fields.entry(name.into_owned()).or_default()[side] = Some(json.get());
        }
    }
    fields.retain(|_, [before, after]| before != after);
    fields
}

fn abbreviate(json: &str) -> String {
    match json.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &json[..end]),
        None => json.to_owned(),
    }
}
