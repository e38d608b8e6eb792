//! The data of one revision, from a cluster or a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::kv::Consistency;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX, Page};
use hearth_client::tables::{ColumnType, TableList, TableSummary};
use hearthdb_api::tables::CATALOG_PREFIX;
use hearthdb_model::index::IndexDefinition;
use tokio::task::spawn_blocking;

use super::backup::items::{Item, read_items};
use super::backup::summary::{format_taken, omitted_lines};
use super::flat::{FlatTable, Flattener};
use super::moment::PastArgs;
use super::rows::{Cell, Rows};
use crate::support::arguments::ConsistencyArgs;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::import::progress_bar;
use crate::support::output::Output;

const KEY_COLUMNS: [(&str, ColumnType); 4] = [
    ("key", ColumnType::Text),
    ("value", ColumnType::Unknown),
    ("content_type", ColumnType::Text),
    ("revision", ColumnType::Unsigned),
];
const AGE_COLUMNS: [(&str, ColumnType); 3] =
    [("name", ColumnType::Text), ("age", ColumnType::Unsigned), ("position", ColumnType::Unsigned)];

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
        ages: Rows,
    },
}

/// A key with its value.
struct StoredKey<'a> {
    key: &'a [u8],
    value: &'a [u8],
    content_type: Option<&'a str>,
    revision: u64,
}

type Visit<S> = fn(&mut S, StoredKey<'_>) -> Result<(), Failure>;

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
    let mut keys = Rows::new(KEY_COLUMNS);
    let mut ages = AgeRows::new();
    let mut tables = BTreeMap::new();
    let header = read_items(backup, |item| match item {
        Item::Key { key, revision, content_type, value, .. } => {
            let prefix = str::from_utf8(key).ok().and_then(|it| it.strip_prefix(CATALOG_PREFIX));
            if let Some(prefix) = prefix.filter(|prefix| !prefix.is_empty()) {
                tables.insert(prefix.to_owned(), TableSummary::new(prefix, Some(value)));
            }
            let content_type = Some(content_type).filter(|it| !it.is_empty());
            push_key(&mut keys, StoredKey { key, value, content_type, revision })
        }
        Item::Index(name) => {
            if let Ok(index) = String::from_utf8_lossy(name).parse::<IndexDefinition>() {
                let entry = tables.entry(index.prefix().to_owned());
                entry.or_insert_with(|| TableSummary::new(index.prefix(), None));
            }
            Ok(())
        }
        Item::Ages { name, ages: part } => ages.extend(name, part),
        Item::Header { .. } | Item::Other => Ok(()),
    })
    .await?;
    let revision = header.revision;
    output.note(&format!("the backup is of {}, revision {revision}", format_taken(&header)));
    omitted_lines(&header).iter().for_each(|line| output.note(line));
    let tables =
        TableList { revision, is_restricted: false, items: tables.into_values().collect() };
    Ok(Snapshot { revision, tables, source: Source::Backup { keys, ages: ages.rows } })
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

    pub(crate) async fn read_table(&mut self, table: &TableSummary) -> Result<FlatTable, Failure> {
        let push: Visit<Flattener> = |flattener, it| flattener.push(it.key, it.value);
        Ok(self.scan(&table.prefix, Flattener::new(table)?, push).await?.finish())
    }

    /// Returns all keys, including those of the tables.
    pub(crate) async fn read_keys(&mut self) -> Result<Rows, Failure> {
        self.scan("", Rows::new(KEY_COLUMNS), push_key).await
    }

    /// Returns the age lists. They have no history, so **the snapshot moves to their revision**.
    pub(crate) async fn read_ages(&mut self) -> Result<Rows, Failure> {
        let refuse = |reason: &str| Failure::Failed(reason.to_owned());
        let snapshot = match &mut self.source {
            Source::Backup { ages, .. } => {
                let mut copy = Rows::new(AGE_COLUMNS);
                ages.for_each(|cells| copy.push(cells))?;
                return Ok(copy);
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
        let mut ages = AgeRows::new();
        snapshot.items.iter().try_for_each(|(name, list)| ages.extend(name, list))?;
        self.revision = snapshot.revision;
        Ok(ages.rows)
    }

    /// Passes the keys that have `prefix` to `visit`, in their order.
    async fn scan<S: Send + 'static>(
        &mut self,
        prefix: &str,
        mut state: S,
        visit: Visit<S>,
    ) -> Result<S, Failure> {
        match &mut self.source {
            Source::Cluster { client, consistency, .. } => {
                let options = ListOptions {
                    prefix: prefix.to_owned(),
                    // Nothing has been written at revision 0, which a list cannot ask for.
                    revision: Some(self.revision).filter(|revision| *revision > 0),
                    page_keys_max: Some(PAGE_KEYS_MAX),
                    values: true,
                    count: true,
                    consistency: *consistency,
                    ..ListOptions::default()
                };
                scan_cluster(client, options, state, visit).await
            }
            Source::Backup { keys, .. } => {
                let bar = progress_bar(keys.count, "keys");
                keys.for_each(|cells| {
                    bar.inc(1);
                    let changed = || Failure::Failed("a temporary file has changed".to_owned());
                    let key = to_stored_key(cells).ok_or_else(changed)?;
                    if key.key.starts_with(prefix.as_bytes()) {
                        visit(&mut state, key)
                    } else {
                        Ok(())
                    }
                })?;
                Ok(state)
            }
        }
    }
}

/// Visits each page on another thread, while the node prepares the next.
async fn scan_cluster<S: Send + 'static>(
    client: &Client,
    options: ListOptions,
    mut state: S,
    visit: Visit<S>,
) -> Result<S, Failure> {
    let mut paginator = client.kv_paginate(options);
    let mut next = paginator.next_page().await.map_err(read_failure)?;
    let bar = progress_bar(next.as_ref().and_then(|page| page.count).unwrap_or(0), "rows read");
    while let Some(page) = next {
        bar.inc(page.items.len() as u64);
        let visited = spawn_blocking(move || visit_page(&mut state, &page, visit).map(|()| state));
        next = paginator.next_page().await.map_err(read_failure)?;
        state = visited.await.map_err(|error| Failure::Failed(error.to_string()))??;
    }
    Ok(state)
}

fn visit_page<S>(state: &mut S, page: &Page, visit: Visit<S>) -> Result<(), Failure> {
    page.items.iter().try_for_each(|item| {
        let missing = || Failure::Failed(format!("the node returned no value for {:?}", item.key));
        let key = StoredKey {
            key: item.binary_key.as_deref().unwrap_or(item.key.as_bytes()),
            value: item.value.as_deref().ok_or_else(missing)?,
            content_type: item.content_type.as_deref(),
            revision: item.revision,
        };
        visit(state, key)
    })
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

/// Numbers the ages of each list from 1.
struct AgeRows {
    rows: Rows,
    name: String,
    position: u64,
}

impl AgeRows {
    fn new() -> Self {
        Self { rows: Rows::new(AGE_COLUMNS), name: String::new(), position: 0 }
    }

    /// The parts of one list must be consecutive.
    fn extend(&mut self, name: &str, ages: &[u8]) -> Result<(), Failure> {
        if self.name != name {
            (self.name, self.position) = (name.to_owned(), 0);
        }
        ages.iter().try_for_each(|age| {
            self.position += 1;
            let [age, position] = [u64::from(*age), self.position].map(|it| it.to_string().into());
            self.rows.push(&[Cell::Text(name.into()), Cell::Number(age), Cell::Number(position)])
        })
    }
}
