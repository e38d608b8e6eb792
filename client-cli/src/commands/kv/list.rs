//! `hearth kv list`

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_client::client::Client;
use hearth_client::list;
use hearth_client::list::{CommonPrefix, Item, PAGE_KEYS_MAX};
use hearthdb_model::terminal::shell_flag;
use serde::Serialize;

use super::format::{ValueOutput, format_key_count, preview_value, to_millis};
use crate::data::moment::PastArgs;
use crate::support::arguments::{ConsistencyArgs, KeyRangeArgs};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};
use crate::support::progress::output_counter;
use crate::support::text::{format_size, format_ttl};

/// Default number of entries on a terminal.
const TERMINAL_LIMIT: u64 = 100;

/// Lists keys in byte order. All pages are read at one revision, which is printed to stderr.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "CREATED is the revision that created the key, and REVISION is the revision that \
        last modified it. If there are more keys, a note on stderr shows how to continue.\n\
        With -o json, one line per key: \
        {\"key\",\"revision\",\"created_revision\",\"version\",\"size\",\"content_type\",\
        \"expires_in_ms\"}. \
        --values adds \"value\", or \"value_base64\" if the value is not UTF-8. --keys-only \
        prints each key as a string. --count prints {\"count\",\"revision\"}. \
        With --delimiter, a common prefix is {\"prefix\"}, to which --count adds \"count\".\n\
        To list keys and then follow their changes, use `hearth kv watch --initial`."
)]
pub struct List {
    #[command(flatten)]
    keys: KeyRangeArgs,
    /// List one level, like a folder: keys that contain this string after PREFIX are grouped into
    /// common prefixes
    #[arg(
        long,
        value_name = "STRING",
        conflicts_with_all = ["start", "end"],
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    pub delimiter: Option<String>,
    #[command(flatten)]
    past: PastArgs,
    /// Start after this key or common prefix, in listing order
    #[arg(long, value_name = "KEY")]
    pub after: Option<String>,
    /// Maximum number of keys and common prefixes to list [default: 100 on a terminal, otherwise all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// List all keys, even on a terminal
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    /// List keys in descending order
    #[arg(long)]
    pub reverse: bool,
    /// Include values. Table output truncates long values
    #[arg(long)]
    pub values: bool,
    /// Print only the keys, one per line
    #[arg(long, conflicts_with = "values")]
    pub keys_only: bool,
    /// Print only the number of keys. With --delimiter, list as usual and add the number of keys
    /// to each common prefix
    #[arg(long, conflicts_with = "keys_only")]
    pub count: bool,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

/// A key in JSON output.
#[derive(Serialize)]
pub(super) struct ItemOutput<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    revision: u64,
    created_revision: u64,
    version: u64,
    size: u64,
    content_type: Option<&'a str>,
    expires_in_ms: Option<u64>,
    #[serde(flatten)]
    value: ValueOutput<'a>,
}

#[derive(Serialize)]
struct PrefixOutput<'a> {
    prefix: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

/// One line of a listing.
enum Entry {
    Key(Item),
    Prefix(CommonPrefix),
}

impl Entry {
    /// Returns the name, or its bytes if they are not UTF-8.
    fn name(&self) -> Result<&str, &[u8]> {
        let (text, binary) = match self {
            Self::Key(item) => (&item.key, &item.binary_key),
            Self::Prefix(entry) => (&entry.prefix, &entry.binary_prefix),
        };
        binary.as_deref().map_or(Ok(text.as_str()), Err)
    }

    fn name_bytes(&self) -> &[u8] {
        self.name().map_or_else(|bytes| bytes, str::as_bytes)
    }
}

impl List {
    /// Fetches the pages and prints each one as it arrives.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let is_count_only = self.count && self.delimiter.is_none();
        let is_paged = self.after.is_some() || self.limit.is_some() || self.all;
        if is_count_only && (is_paged || self.reverse || self.values) {
            return Err(Failure::Usage(
                "without --delimiter, --count cannot be used with --after, --limit, --all, \
                 --reverse or --values"
                    .to_owned(),
            ));
        }
        let limit_default =
            if output.is_terminal() && !self.all { TERMINAL_LIMIT } else { u64::MAX };
        let mut remaining = self.limit.unwrap_or(limit_default);
        let page_keys = u16::try_from(remaining).unwrap_or(PAGE_KEYS_MAX).min(PAGE_KEYS_MAX);
        let mut options = list::ListOptions {
            offset: 0,
            prefix: self.keys.prefix,
            delimiter: self.delimiter,
            start: self.keys.start,
            end: self.keys.end,
            revision: None,
            count: self.count,
            after: self.after,
            page_keys_max: Some(if is_count_only { 1 } else { page_keys }),
            values: self.values,
            reverse: self.reverse,
            consistency: self.read_args.consistency(),
        };
        options.revision = self.past.resolve(&options, client, output).await?;
        if is_count_only {
            return write_count(&client.kv_list(&options).await?, output);
        }
        let mut paginator = client.kv_paginate(options);
        let mut table = StreamingTable::new([
            "KEY",
            "REVISION",
            "CREATED",
            "SIZE",
            "EXPIRES IN",
            "CONTENT TYPE",
            "VALUE",
        ]);
        if output.format == Format::Table && !self.values {
            table.hide_last();
        }
        let mut last = None;
        let progress = output_counter("keys", output);
        while let Some(page) = paginator.next_page().await? {
            let mut entries = merge(page.items, page.prefixes, self.reverse);
            let has_more = page.next.is_some() || remaining < entries.len() as u64;
            entries.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
            let listed = entries.len() as u64;
            remaining -= listed;
            if self.keys_only {
                write_names(&entries, output)?;
            } else {
                write_page(&entries, &mut table, output)?;
            }
            last = entries.pop().or(last);
            if has_more && remaining > 0 {
                progress.inc(listed);
                continue;
            }
            progress.finish_and_clear();
            note_revision(page.revision, page.count, output)?;
            if has_more {
                let remedy = match last.as_ref().map(Entry::name) {
                    // No argument can have a NUL.
                    Some(Ok(name)) if !name.contains('\0') => {
                        format!("continue with {}", shell_flag("--after", name))
                    }
                    _ => "raise --limit".to_owned(),
                };
                output.note(&format!("more keys are available: {remedy}, or use --all"));
            }
            break;
        }
        Ok(())
    }
}

/// Returns the keys and common prefixes of a page in listing order.
fn merge(items: Vec<Item>, prefixes: Vec<CommonPrefix>, reverse: bool) -> Vec<Entry> {
    let mut entries: Vec<Entry> = items.into_iter().map(Entry::Key).collect();
    if !prefixes.is_empty() {
        entries.extend(prefixes.into_iter().map(Entry::Prefix));
        entries.sort_by(|a, b| a.name_bytes().cmp(b.name_bytes()));
        if reverse {
            entries.reverse();
        }
    }
    entries
}

/// Prints the revision to stderr, so that stdout holds only the entries.
fn note_revision(
    revision: u64,
    count: Option<u64>,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let total = count.map(|count| format!(", {} in total", format_key_count(count)));
    output.flush()?;
    output.note(&format!("revision {revision}{}", total.unwrap_or_default()));
    Ok(())
}

fn write_count(page: &list::Page, output: &mut Output<'_>) -> Result<(), Failure> {
    let count = page.count.ok_or_else(|| {
        Failure::Failed("the node returned no count: upgrade it to this version".to_owned())
    })?;
    match output.format {
        Format::Json => {
            output.json(&serde_json::json!({"count": count, "revision": page.revision}))
        }
        Format::Table => {
            output.line(&count.to_string())?;
            note_revision(page.revision, None, output)
        }
    }
}

fn write_names(entries: &[Entry], output: &mut Output<'_>) -> Result<(), Failure> {
    // Other commands take this output as input, and would address a different key.
    let names: Result<Vec<&str>, &[u8]> = entries.iter().map(Entry::name).collect();
    let names = names.map_err(|key| {
        Failure::Failed(format!(
            "the key \"{}\" is not UTF-8, so this output cannot represent it and is incomplete: \
             use `hearth backup save` to copy all keys, or `hearth kv list -o json` to list them",
            key.escape_ascii()
        ))
    })?;
    names.iter().try_for_each(|name| match output.format {
        Format::Json => output.json(name),
        Format::Table => output.write_key(name),
    })
}

fn write_page(
    entries: &[Entry],
    table: &mut StreamingTable,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    match output.format {
        Format::Json => entries.iter().try_for_each(|entry| match entry {
            Entry::Key(item) => output.json(&item_output(item)),
            Entry::Prefix(entry) => output.json(&PrefixOutput {
                prefix: &entry.prefix,
                prefix_base64: entry
                    .binary_prefix
                    .as_ref()
                    .map(|bytes| BASE64_STANDARD.encode(bytes)),
                count: entry.count,
            }),
        }),
        Format::Table => table.write(entries.iter().map(row).collect(), output),
    }
}

pub(super) fn item_output(item: &Item) -> ItemOutput<'_> {
    ItemOutput {
        key: &item.key,
        key_base64: item.binary_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
        revision: item.revision,
        created_revision: item.created_revision,
        version: item.version,
        size: item.size,
        content_type: item.content_type.as_deref(),
        expires_in_ms: to_millis(item.expires_in),
        value: ValueOutput::new(item.value.as_deref()),
    }
}

fn row(entry: &Entry) -> [String; 7] {
    match entry {
        Entry::Key(item) => [
            item.key.clone(),
            item.revision.to_string(),
            item.created_revision.to_string(),
            format_size(item.size),
            format_ttl(item.expires_in),
            item.content_type.clone().unwrap_or_default(),
            item.value.as_deref().map_or_default(preview_value),
        ],
        Entry::Prefix(entry) => [
            entry.prefix.clone(),
            String::new(),
            String::new(),
            entry.count.map_or_default(format_key_count),
            String::new(),
            String::new(),
            String::new(),
        ],
    }
}
