//! `hearth kv export`

use std::io;
use std::time::SystemTime;

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::list::{Item, ListOptions, PAGE_KEYS_MAX, Page, RawPage};
use tokio::task::spawn_blocking;

use super::format::format_key_count;
use crate::data::export_format::{Begin, End, Entry, Line};
use crate::data::moment::PastArgs;
use crate::support::arguments::{ConsistencyArgs, KeyRangeArgs};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::progress::output_counter;

/// Prints keys and values as JSON lines, for `hearth kv import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The first line is {\"begin_export\":{\"revision\"}} and the last is \
        {\"end_export\":{\"keys\",\"tables\"}}, with the declarations of the tables within the prefix. \
        Each other line has \"key\", then \"text\" or, if the value \
        is not UTF-8, \"value_base64\", and if they apply \"content_type\", \"expires_at\" and \
        \"session\".\n\n\
        All keys are read at one revision, so the export is a consistent snapshot. It fails with \
        exit code 5 if that revision is compacted before the export ends. It also fails at a key \
        that is not UTF-8. To include such keys, age lists, users, roles and tokens, use \
        `hearth backup save`. \
        A failed export lacks the last line, and `hearth kv import` rejects it.")]
pub struct Export {
    #[command(flatten)]
    keys: KeyRangeArgs,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

impl Export {
    /// Prints all matching keys, and a summary on stderr.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let mut options = ListOptions {
            prefix: self.keys.prefix,
            start: self.keys.start,
            end: self.keys.end,
            page_keys_max: Some(PAGE_KEYS_MAX),
            values: true,
            consistency: self.read_args.consistency(),
            ..ListOptions::default()
        };
        options.revision = self.past.resolve(&options, client, output).await?;
        let mut paginator = client.kv_paginate(options.clone());
        let progress = output_counter("keys", output);
        let (mut revision, mut keys, mut session_keys) = (None, 0, 0);
        let mut next = paginator.next_raw_page().await;
        while let Some(page) = next? {
            let now = SystemTime::now();
            let encoded = spawn_blocking(move || encode(&page, now));
            next = paginator.next_raw_page().await;
            let page = encoded.await.map_err(|error| Failure::Failed(error.to_string()))??;
            if revision.replace(page.revision).is_none() {
                output.json(&Begin::line(page.revision, &options.prefix))?;
            }
            output.bytes(&page.lines)?;
            keys += page.keys;
            session_keys += page.session_keys;
            progress.set_position(keys);
        }
        drop(progress);
        let mut end = End { keys, ..End::default() };
        // Nothing has been written at revision 0, which a list cannot ask for.
        if let (Some(prefix), Some(1..)) = (End::catalog_prefix(&options.prefix), revision) {
            let catalog = ListOptions { prefix, start: None, end: None, revision, ..options };
            match add_tables(&mut end, catalog, client).await {
                Err(error) if error.has_code(Code::Forbidden) => output.note(
                    "the declarations of tables are left out, because this principal may not read \
                     hearth/tables/",
                ),
                result => result?,
            }
        }
        output.json(&Line { end_export: Some(end), ..Line::default() })?;
        output.flush()?;
        let revision = revision.unwrap_or_default();
        let keys = format_key_count(keys);
        output.note(&format!("{keys} exported at revision {revision}"));
        if session_keys > 0 {
            output.note(&format!(
                "{session_keys} of them are attached to sessions, and are marked with \
                 \"session\". They cannot be imported: import the others with --skip-session-keys"
            ));
        }
        Ok(())
    }
}

/// Adds the declarations that `catalog` lists.
async fn add_tables(
    end: &mut End,
    catalog: ListOptions,
    client: &Client,
) -> Result<(), hearth_client::Error> {
    let mut paginator = client.kv_paginate(catalog);
    while let Some(page) = paginator.next_page().await? {
        for item in page.items {
            let key = item.binary_key.as_deref().unwrap_or(item.key.as_bytes());
            end.add_table(key, item.value.as_deref().unwrap_or_default());
        }
    }
    Ok(())
}

/// The lines of a page.
struct EncodedPage {
    revision: u64,
    keys: u64,
    session_keys: usize,
    lines: Vec<u8>,
}

/// Encodes a page that was received at `now`.
fn encode(page: &RawPage, now: SystemTime) -> Result<EncodedPage, Failure> {
    let Page { revision, items, .. } = page.decode()?;
    let keys = items.len() as u64;
    let session_keys = items.iter().filter(|item| item.session.is_some()).count();
    let mut lines = Vec::new();
    let mut output = Output::to_writers(Format::Json, &mut lines, io::sink());
    items.into_iter().try_for_each(|item| output.json(&to_line(item, now)?))?;
    drop(output);
    Ok(EncodedPage { revision, keys, session_keys, lines })
}

fn to_line(item: Item, now: SystemTime) -> Result<Line, Failure> {
    if let Some(key) = item.binary_key {
        return Err(Failure::Failed(format!(
            "the export is incomplete: the key \"{}\" is not UTF-8. Use `hearth backup save` to \
             copy all keys",
            key.escape_ascii()
        )));
    }
    let value = item.value.ok_or_else(|| {
        let key = &item.key;
        Failure::Failed(format!(
            "the export is incomplete: the node returned no value for the key {key:?}"
        ))
    })?;
    let entry = Entry {
        key: item.key,
        value: value.into(),
        content_type: item.content_type,
        expires_at: item.expires_in.map(|ttl| now + ttl),
        has_session: item.session.is_some(),
    };
    Ok(Line { session: item.session, ..Line::new(entry) })
}
