//! Keeps the file of one index current on this node.
//!
//! 1. The indexer opens a watch at the revision of the file. If either is unusable, it creates a new file,
//!    opens a watch at the current revision, and *scans* the table.
//! 2. Each page of the scan comes from another revision. Once the watch has reached the last of them, it has
//!    corrected every row that changed meanwhile, and the index is ready.
//! 3. It commits only whole revisions. A write to another table needs no commit: it only advances
//!    [`Progress::revision`], when a search asks for that.
//!
//! After any failure, it deletes the file and starts again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use hearthdb_api::search::{SearchIndexState, SearchIndexStatus};
use hearthdb_io::fs;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::health::setup_check;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::table_follower::{
    Row, RowBatch, TablePass, TableWatch, batches, changed_rows, wait_for_store,
};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::event::{Event, EventId};
use hearthdb_state::watch::watcher::WatchOutcome;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_128;

use crate::definition::Definition;
use crate::file::{self, IndexSize, Writer};
use crate::readers::Readers;

/// The subdirectory of the data directory that has one directory for each index.
const DIRECTORY: &str = "search";
/// Without saving its revision, the file of an idle table would fall behind the compaction.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The time between the commits of a scan. Each writes the pages that have changed, which are often the same.
const SCAN_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bounds of the pause after a failure, which doubles.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);

pub(crate) struct Indexer {
    pub(crate) definition: Definition,
    pub(crate) progress: watch::Sender<Progress>,
    /// Asks for a [`Progress::revision`] that includes every write that this node has applied.
    pub(crate) catch_up: Notify,
}

#[derive(Clone)]
pub(crate) struct Progress {
    pub(crate) state: SearchIndexState,
    /// Set from the moment when the index is ready until it fails.
    pub(crate) readers: Option<Arc<Readers>>,
    /// The table has not changed between the latest commit and this revision.
    pub(crate) revision: u64,
    size: IndexSize,
    error: Option<String>,
}

impl Progress {
    fn new(state: SearchIndexState, error: Option<String>) -> Self {
        Self { state, readers: None, revision: 0, size: IndexSize::default(), error }
    }
}

/// Starts an indexer, unless `node` has one for `definition`. The result waits until it is ready or has
/// failed.
pub(crate) fn start(
    definition: Definition,
    node: &Arc<NodeState>,
) -> impl Future<Output = ()> + use<> {
    let (progress, mut receiver) = watch::channel(Progress::new(SearchIndexState::Building, None));
    let indexer = Arc::new(Indexer { definition, progress, catch_up: Notify::new() });
    let name = indexer.definition.to_string();
    let is_new = node.hosted.search_indexes.insert(name, Arc::clone(&indexer) as _);
    let is_running = is_new && !node.store.is_compute_only;
    if is_running {
        let input = (indexer, Arc::clone(node));
        let task = node
            .supervisor
            .restarting("search indexer", input, |(indexer, node)| indexer.run(node));
        node.hosted.runtime.spawn(task);
    }
    async move {
        if is_running {
            drop(receiver.wait_for(|it| it.state != SearchIndexState::Building).await);
        }
    }
}

fn directory_name(index_name: &str) -> String {
    format!("{:032x}", xxh3_128(index_name.as_bytes()))
}

impl Indexer {
    async fn run(self: Arc<Self>, node: Arc<NodeState>) {
        let raft = wait_for_store(&node).await;
        let parent = raft.data_dir().join(DIRECTORY);
        let directory = parent.join(directory_name(&self.definition.to_string()));
        let background = async {
            tokio::join!(self.report(&node, raft), self.remove_undeclared(&node, parent));
        };
        tokio::select! {
            () = self.maintain(&node, raft, directory) => {}
            () = background => {}
        }
        self.progress.send_modify(|progress| progress.state = SearchIndexState::Stopped);
        self.publish(&node, 0);
    }

    /// Runs until the node stops.
    async fn maintain(&self, node: &NodeState, raft: &RaftStore, directory: PathBuf) {
        let mut retry_interval = RETRY_INTERVAL_MIN;
        loop {
            let started = Instant::now();
            let result = match OpenIndex::open(self, raft, &directory).await {
                Ok(index) => index.follow().await,
                Err(error) => Err(error),
            };
            let Err(error) = result;
            if node.is_stopping() {
                return;
            }
            if started.elapsed() > RETRY_INTERVAL_MAX && self.progress.borrow().readers.is_some() {
                retry_interval = RETRY_INTERVAL_MIN;
            }
            let error = format!("{error:#}");
            let index = self.definition.to_string();
            tracing::error!(index, ?retry_interval, "the search index will be rebuilt: {error}");
            self.progress.send_replace(Progress::new(SearchIndexState::Failed, Some(error)));
            let directory = directory.clone();
            if let Err(error) = blocking(move || Ok(fs::remove_if_exists(&directory)?)).await {
                tracing::warn!(index, "failed to delete the search index: {error:#}");
            }
            sleep(retry_interval).await;
            retry_interval = RETRY_INTERVAL_MAX.min(2 * retry_interval);
        }
    }

    /// Updates the status and the metrics. The index lags if it lacks `due_revision`.
    fn publish(&self, node: &NodeState, due_revision: u64) -> SearchIndexState {
        let Progress { state, revision, size, error, .. } = self.progress.borrow().clone();
        let lag_revisions = due_revision.saturating_sub(revision);
        node.hosted.search_indexes.publish(SearchIndexStatus {
            name: self.definition.to_string(),
            table: self.definition.table.clone(),
            node: node.name.clone(),
            state,
            lag_revisions: (state == SearchIndexState::Ready).then_some(lag_revisions),
            rows: size.rows,
            skipped_rows: size.skipped_rows,
            disk_bytes: size.disk_bytes,
            error,
        });
        state
    }

    async fn report(&self, node: &NodeState, raft: &RaftStore) {
        let mut progress = self.progress.subscribe();
        let mut earlier_revision = 0;
        loop {
            let state = self.publish(node, earlier_revision);
            earlier_revision = raft.revision();
            self.catch_up.notify_one();
            tokio::select! {
                () = sleep(STATUS_INTERVAL) => {}
                _ = progress.wait_for(|it| it.state != state) => {}
            }
        }
    }

    /// Deletes the files of the indexes that this release does not have. Only the first indexer does so.
    async fn remove_undeclared(&self, node: &NodeState, parent: PathBuf) {
        // The setup may declare more.
        while setup_check(node).is_some() {
            sleep(STATUS_INTERVAL).await;
        }
        let names = node.hosted.search_indexes.names();
        if names.first() != Some(&self.definition.to_string()) {
            return;
        }
        let remove = move || {
            for entry in fs::read_dir(&parent)? {
                let entry = entry?;
                if !names.iter().any(|name| *directory_name(name) == entry.file_name()) {
                    fs::remove_if_exists(&entry.path())?;
                }
            }
            Ok(())
        };
        if let Err(error) = blocking(remove).await {
            tracing::warn!("failed to delete the search indexes of other releases: {error:#}");
        }
    }
}

/// A file, and the watch that continues it.
struct OpenIndex<'a> {
    indexer: &'a Indexer,
    raft: &'a RaftStore,
    directory: PathBuf,
    writer: Arc<Mutex<Writer>>,
    watch: TableWatch,
    /// The revision of the last page of the scan. Until the watch reaches it, the file mixes revisions.
    scanned_revision: u64,
    /// The revision that the watch must reach before the index is ready.
    ready_revision: u64,
}

impl<'a> OpenIndex<'a> {
    async fn open(
        indexer: &'a Indexer,
        raft: &'a RaftStore,
        directory: &std::path::Path,
    ) -> anyhow::Result<Self> {
        // A node that is behind may get a snapshot, and would have to build the index again.
        let ready_revision = loop {
            match raft.linearizable_view().await {
                Ok(view) => break view.revision(),
                Err(_) => sleep(CLUSTER_POLL_INTERVAL).await,
            }
        };
        indexer.progress.send_modify(|progress| progress.state = SearchIndexState::Building);
        let definition = &indexer.definition;
        let cluster_id = raft.identity().cluster_id;
        let watch_after = |revision| TableWatch::open(raft, &definition.table, Some(revision));
        let new = |writer, watch| Self {
            indexer,
            raft,
            directory: directory.to_owned(),
            writer: Arc::new(Mutex::new(writer)),
            watch,
            scanned_revision: 0,
            ready_revision,
        };
        let resume = async {
            let (path, definition) = (directory.to_owned(), definition.clone());
            let (writer, revision) =
                blocking(move || Writer::open(&path, definition, cluster_id)).await?;
            ensure!(revision <= raft.revision(), "its revision {revision} is ahead of the store");
            anyhow::Ok(new(writer, watch_after(revision).await?))
        };
        match resume.await {
            Ok(index) => return Ok(index),
            Err(reason) => {
                tracing::info!(index = %definition, "building the search index: {reason:#}")
            }
        }
        let (path, definition) = (directory.to_owned(), definition.clone());
        let create = move || {
            fs::remove_if_exists(&path)?;
            fs::create_dir_all(&path)?;
            Writer::create(&path, definition, cluster_id)
        };
        let writer = blocking(create).await.context("cannot create its file")?;
        let mut index = new(writer, watch_after(ready_revision).await?);
        index.scan().await?;
        Ok(index)
    }

    /// Writes the rows that the table has now.
    async fn scan(&mut self) -> anyhow::Result<()> {
        let mut pass = TablePass::begin(self.raft, &self.indexer.definition.table)?;
        let mut committed_at = Instant::now();
        while let Some(rows) = pass.next_page(self.raft)? {
            ensure!(
                !self.raft.is_disk_low(),
                "less than storage.disk_free_min is free, which the store needs. Add disk space"
            );
            self.scanned_revision = pass.revision;
            self.ready_revision = pass.revision;
            self.write(rows).await?;
            if committed_at.elapsed() >= SCAN_COMMIT_INTERVAL {
                self.commit(0).await?;
                committed_at = Instant::now();
            }
        }
        self.commit(0).await
    }

    /// Applies the changes of the table until that fails, or the node stops.
    async fn follow(mut self) -> anyhow::Result<!> {
        let directory = self.directory.clone();
        let readers = blocking(move || Ok(Readers::open(&directory)?)).await?;
        let verify = async {
            loop {
                sleep(VERIFY_INTERVAL).await;
                readers.acquire().await?.run(|connection| file::verify(connection)).await??;
            }
        };
        let apply = self.apply_events(&readers);
        tokio::select! {
            result = apply => result,
            result = verify => result,
        }
    }

    async fn apply_events(&mut self, readers: &Arc<Readers>) -> anyhow::Result<!> {
        let mut wanted_revision = self.ready_revision;
        let mut revision = 0;
        let mut saved_revision = 0;
        let mut saved_at = None::<Instant>;
        // Whether the writer has a part of a revision.
        let mut is_partial = false;
        loop {
            let until = (revision < wanted_revision).then_some(wanted_revision);
            let (mut events, outcome) = tokio::select! {
                biased;
                reason = readers.damage.wait() => bail!("its file is damaged: {reason}"),
                next = self.watch.next(until) => next,
                () = self.indexer.catch_up.notified() => {
                    wanted_revision = wanted_revision.max(self.raft.watched_revision());
                    continue;
                }
            };

            let ends_revision = |event: &Event| event.id == EventId::end_of(event.id.revision());
            let whole = events.iter().rposition(ends_revision).map_or(0, |last| last + 1);
            let partial = events.split_off(whole);
            if let Some(last) = events.back().map(|event| event.id.revision()) {
                self.write(changed_rows(events)).await?;
                self.commit(last).await?;
                is_partial = false;
            }
            is_partial |= !partial.is_empty();
            revision = self.watch.revision();
            let is_last = outcome != WatchOutcome::Events;
            let is_due = is_last || saved_at.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL);
            if revision >= self.ready_revision {
                if is_due && !is_partial && revision > saved_revision {
                    self.commit(revision).await?;
                    saved_revision = revision;
                    saved_at = Some(Instant::now());
                }
                self.indexer.progress.send_modify(|progress| {
                    progress.state = SearchIndexState::Ready;
                    progress.readers = Some(Arc::clone(readers));
                    progress.revision = revision;
                    progress.error = None;
                });
            }
            match outcome {
                WatchOutcome::Events => self.write(changed_rows(partial)).await?,
                WatchOutcome::Overflow => bail!("the changes after {revision} were compacted"),
                WatchOutcome::Stopped | WatchOutcome::Stale => bail!("its watch has stopped"),
            }
        }
    }

    async fn write(&self, rows: Vec<Row>) -> anyhow::Result<()> {
        for RowBatch { keys, records } in batches(rows) {
            let mut values = self.raft.read_values(&records, true).await?.into_iter();
            let with_value =
                |(key, exists): (Key, bool)| (key, exists.then(|| values.next()).flatten());
            let changes = Vec::from_iter(keys.into_iter().map(with_value));
            let writer = Arc::clone(&self.writer);
            let write = blocking(move || writer.lock().write(&changes));
            write.await.context("cannot write its file")?;
        }
        Ok(())
    }

    async fn commit(&self, revision: u64) -> anyhow::Result<()> {
        let revision = Some(revision).filter(|it| *it >= self.scanned_revision);
        let writer = Arc::clone(&self.writer);
        let commit = move || {
            let mut writer = writer.lock();
            writer.commit(revision)?;
            Ok(writer.size)
        };
        let size = blocking(commit).await.context("cannot write its file")?;
        self.indexer.progress.send_modify(|progress| progress.size = size);
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    spawn_blocking(work).await.map_err(|error| anyhow!(error))?
}
