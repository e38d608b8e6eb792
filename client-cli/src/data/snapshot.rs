//! The data of one revision, from a cluster or a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::kv::Consistency;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX, Page, RawPage};
use hearth_client::tables::{RawRowPage, RowQuery, TableList, TableSummary};
use hearthdb_api::tables::CATALOG_PREFIX;
use hearthdb_model::index::IndexDefinition;

use super::backup::items::{Item, read_items};
use super::backup::summary::{format_taken, omitted_lines};
use super::moment::PastArgs;
use super::rows::{Cell, Rows};
use crate::support::arguments::ConsistencyArgs;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::pipeline::pipeline;
use crate::support::progress::{counter, progress_bar};

/// Selects the data to read.
#[derive(Debug, clap::Args)]
pub(crate) struct SnapshotArgs {
    #[command(flatten)]
    past: PastArgs,
    /// Read a backup instead of a cluster: a file, a directory, an s3:// URL, or - for stdin
    #[arg(long, value_name = "BACKUP",
        conflicts_with_all = ["at", "revision", "consistency", "max_staleness"])]
    pub(crate) backup: Option<PathBuf>,
    #[command(flatten)]
    read_args: ConsistencyArgs,
    /// Take a column that a row lacks for null, even if its default is unknown
    #[arg(long)]
    pub(crate) missing_as_null: bool,
}

/// The keys of one revision. The definitions of the tables are the current ones.
pub(crate) struct Snapshot {
    pub(crate) revision: u64,
    pub(crate) tables: TableList,
    source: Source,
}

enum Source {
    Cluster {
        client: Client,
        consistency: Consistency,
        is_past: bool,
    },
    /// A copy, because stdin can be read only once, and a directory may get a newer backup.
    Backup {
        keys: Rows,
        /// A name, and some of its ages as a blob.
        ages: Rows,
    },
}

/// A key with its value.
pub(crate) struct StoredKey<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) content_type: Option<&'a str>,
    pub(crate) revision: u64,
}

/// Receives the key and the value of a row.
type VisitRow<S> = fn(&mut S, &[u8], &[u8]) -> Result<(), Failure>;
type VisitKey<S> = fn(&mut S, StoredKey<'_>) -> Result<(), Failure>;

impl SnapshotArgs {
    pub(crate) async fn open(
        &self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<Snapshot, Failure> {
        if let Some(backup) = &self.backup {
            return open_backup(backup, output).await;
        }
        let client = connection.client(output)?;
        let consistency = self.read_args.consistency();
        let tables = client.tables(consistency).await?;
        let readable = tables.items.first().filter(|_| tables.is_restricted);
        let prefix = readable.map_or_default(|table| table.prefix.clone());
        let keys = ListOptions { prefix, ..ListOptions::default() };
        let past = self.past.resolve(&keys, &client, output).await?;
        let source = Source::Cluster { client, consistency, is_past: self.past.is_set() };
        Ok(Snapshot { revision: past.unwrap_or(tables.revision), tables, source })
    }
}

async fn open_backup(backup: &Path, output: &mut Output<'_>) -> Result<Snapshot, Failure> {
    let (mut keys, mut ages) = (Rows::new(), Rows::new());
    let progress = counter("keys read");
    let mut tables = BTreeMap::new();
    let header = read_items(backup, |item| match item {
        Item::Key { key, revision, content_type, value, .. } => {
            let prefix = str::from_utf8(key).ok().and_then(|it| it.strip_prefix(CATALOG_PREFIX));
            if let Some(prefix) = prefix.filter(|prefix| !prefix.is_empty()) {
                tables.insert(prefix.to_owned(), TableSummary::new(prefix, Some(value)));
            }
            progress.inc(1);
            let content_type = Some(content_type).filter(|it| !it.is_empty());
            push_key(&mut keys, StoredKey { key, value, content_type, revision })
        }
        Item::Index(name) => {
            if let Ok(index) = IndexDefinition::from_internal_name(&String::from_utf8_lossy(name)) {
                let entry = tables.entry(index.prefix().to_owned());
                entry.or_insert_with(|| TableSummary::new(index.prefix(), None));
            }
            Ok(())
        }
        Item::Ages { name, ages: part } => {
            ages.push(&[Cell::Text(name.into()), Cell::Blob(part.into())])
        }
        Item::Header { .. } | Item::Other => Ok(()),
    })
    .await?;
    drop(progress);
    let revision = header.revision;
    output.note(&format!("the backup is of {}, revision {revision}", format_taken(&header)));
    omitted_lines(&header).iter().for_each(|line| output.note(line));
    let tables =
        TableList { revision, is_restricted: false, items: tables.into_values().collect() };
    Ok(Snapshot { revision, tables, source: Source::Backup { keys, ages } })
}

impl Snapshot {
    /// Returns whether a later snapshot can have other data.
    pub(crate) fn is_current(&self) -> bool {
        matches!(self.source, Source::Cluster { is_past: false, .. })
    }

    /// Moves to the current revision.
    pub(crate) async fn refresh(&mut self) -> Result<(), Failure> {
        let Source::Cluster { client, consistency, is_past: false } = &self.source else {
            return Err(Failure::Failed("a backup or a past revision does not change".to_owned()));
        };
        self.tables = client.tables(*consistency).await?;
        self.revision = self.tables.revision;
        Ok(())
    }

    /// Passes the rows of `table` to `visit`, in the order of their keys.
    pub(super) async fn scan_table<S: Send + 'static>(
        &mut self,
        table: &TableSummary,
        mut state: S,
        visit: VisitRow<S>,
    ) -> Result<S, Failure> {
        let (client, consistency) = match &mut self.source {
            Source::Cluster { client, consistency, .. } => (&*client, *consistency),
            Source::Backup { keys, .. } => {
                scan_copy(keys, &table.prefix, |it| visit(&mut state, it.key, it.value))?;
                return Ok(state);
            }
        };
        let mut next_query = Some(RowQuery {
            revision: Some(self.revision),
            limit: Some(PAGE_KEYS_MAX),
            consistency,
            ..RowQuery::default()
        });
        let next_page = async || {
            let Some(query) = next_query.take() else { return Ok(None) };
            let page = client.raw_table_rows(&table.prefix, &query).await.map_err(read_failure)?;
            // A revision is the same on every node that has it, so only the first page asks the leader.
            let consistency = Consistency::Local;
            next_query =
                page.next.clone().map(|next| RowQuery { after: Some(next), consistency, ..query });
            Ok(Some(page))
        };
        let visit_page = move |state: &mut S, page: RawRowPage| visit_rows(state, &page, visit);
        pipeline(next_page, state, visit_page, progress_bar(table.rows, "rows read")).await
    }

    /// Passes all keys to `visit`, in their order. They include those of the tables.
    pub(crate) async fn scan_keys<S: Send + 'static>(
        &mut self,
        mut state: S,
        visit: VisitKey<S>,
    ) -> Result<S, Failure> {
        let (client, consistency) = match &mut self.source {
            Source::Cluster { client, consistency, .. } => (&*client, *consistency),
            Source::Backup { keys, .. } => {
                scan_copy(keys, "", |key| visit(&mut state, key))?;
                return Ok(state);
            }
        };
        let mut paginator = client.kv_paginate(ListOptions {
            // Nothing has been written at revision 0, which a list cannot ask for.
            revision: Some(self.revision).filter(|revision| *revision > 0),
            page_keys_max: Some(PAGE_KEYS_MAX),
            values: true,
            consistency,
            ..ListOptions::default()
        });
        let visit_page =
            move |state: &mut S, page: RawPage| visit_keys(state, &page.decode()?, visit);
        let next_page = async || paginator.next_raw_page().await.map_err(read_failure);
        pipeline(next_page, state, visit_page, counter("keys read")).await
    }

    /// Passes each name with its ages to `visit`. A long list may come in consecutive parts. Age lists
    /// have no history, so **the snapshot moves to their revision**.
    pub(crate) async fn scan_ages(
        &mut self,
        mut visit: impl FnMut(&str, &[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let refuse = |reason: &str| Failure::Failed(reason.to_owned());
        let snapshot = match &mut self.source {
            Source::Backup { ages, .. } => {
                return ages.for_each(|cells| match &cells[..] {
                    [Cell::Text(name), Cell::Blob(ages)] => visit(name, ages),
                    _ => Err(changed_copy()),
                });
            }
            Source::Cluster { is_past: true, .. } => {
                return Err(refuse("age lists have no history. Use --backup instead"));
            }
            Source::Cluster { client, consistency, .. } => client.age_snapshot(*consistency).await,
        };
        let snapshot = snapshot.map_err(|error| match error.has_code(Code::NotFound) {
            true => refuse("the table ages does not exist. Only hearthd has age lists"),
            false => error.into(),
        })?;
        snapshot.items.iter().try_for_each(|(name, ages)| visit(name, ages))?;
        self.revision = snapshot.revision;
        Ok(())
    }
}

fn visit_rows<S>(state: &mut S, page: &RawRowPage, visit: VisitRow<S>) -> Result<usize, Failure> {
    let rows = page.rows()?;
    for row in &rows {
        // The node replaces the bytes of a key that are not UTF-8.
        if !row.has_primary_key() && row.key.contains(char::REPLACEMENT_CHARACTER) {
            let reason = format!("the key {:?} is not UTF-8. Delete it", row.key);
            return Err(Failure::Failed(reason));
        }
        visit(state, row.key.as_bytes(), row.value())?;
    }
    Ok(rows.len())
}

fn visit_keys<S>(state: &mut S, page: &Page, visit: VisitKey<S>) -> Result<usize, Failure> {
    for item in &page.items {
        let missing = || Failure::Failed(format!("the node returned no value for {:?}", item.key));
        let key = StoredKey {
            key: item.binary_key.as_deref().unwrap_or(item.key.as_bytes()),
            value: item.value.as_deref().ok_or_else(missing)?,
            content_type: item.content_type.as_deref(),
            revision: item.revision,
        };
        visit(state, key)?;
    }
    Ok(page.items.len())
}

/// Passes the keys of a backup that have `prefix` to `visit`.
fn scan_copy(
    keys: &mut Rows,
    prefix: &str,
    mut visit: impl FnMut(StoredKey<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let progress = progress_bar(keys.count, "keys");
    keys.for_each(|cells| {
        progress.inc(1);
        let key = to_stored_key(&cells).ok_or_else(changed_copy)?;
        if key.key.starts_with(prefix.as_bytes()) { visit(key) } else { Ok(()) }
    })
}

fn changed_copy() -> Failure {
    Failure::Failed("a temporary file has changed".to_owned())
}

/// The usual hint for a compacted revision is about watches.
fn read_failure(error: hearth_client::Error) -> Failure {
    match error.has_code(Code::Compacted) {
        true => Failure::Compacted(format!("{error}. Read a later snapshot, or use --backup")),
        false => error.into(),
    }
}

fn push_key(rows: &mut Rows, key: StoredKey<'_>) -> Result<(), Failure> {
    rows.push(&[
        Cell::from_bytes(key.key),
        Cell::from_bytes(key.value),
        key.content_type.map_or(Cell::Null, |text| Cell::Text(text.into())),
        Cell::Number(key.revision.to_string().into()),
    ])
}

/// The inverse of [`push_key`].
fn to_stored_key<'a>(cells: &'a [Cell<'_>]) -> Option<StoredKey<'a>> {
    let bytes = |cell: &'a Cell<'_>| match cell {
        Cell::Text(text) => Some(text.as_bytes()),
        Cell::Blob(bytes) => Some(&**bytes),
        _ => None,
    };
    let [key, value, content_type, Cell::Number(revision)] = cells else { return None };
    Some(StoredKey {
        key: bytes(key)?,
        value: bytes(value)?,
        content_type: bytes(content_type).and_then(|it| str::from_utf8(it).ok()),
        revision: revision.parse().ok()?,
    })
}
