//! Runs a backfill on this node: a standing `UPDATE … WHERE`.
//!
//! It has no cursor, lock or record in the store. Every member that declares it opens a watch of the
//! table, and then makes a pass over it. Each row is therefore either read by the pass, or written
//! later and seen by the watch. Both only nominate rows. A [`batch`](super::batch) tests the condition again, so
//! any number of nodes may work at once, and any of them may crash.
//!
//! A cursor would miss the rows that an older release or an import writes behind it.
//!
//! The [`Defaults`] of an index or a search are stored by such a backfill. Its pass skips the rows that
//! are older than its [`Checkpoint`].

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use hearthdb_api::tables::TableScanState;
use hearthdb_model::limits::BULK_PAGE_ROWS_MAX;
use hearthdb_monitoring::log_throttle::LogThrottle;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::table_scans::{DEFAULTS_PREFIX, PAUSED_REASON};
use hearthdb_server::table_follower::{Row, TableWatch, changed_rows, wait_for_store};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::watch::watcher::WatchOutcome;
use hearthdb_store::queue::layout::is_valid_name;
use hearthdb_store::schema::{Backfill, Defaults, FillOutcome, STEP_ROWS, TableDeclaration};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::schema::batch::{BatchWriter, OUTAGE_DELAY, RowResult};
use crate::schema::checkpoint::Checkpoint;
use crate::schema::guard::ReleaseGuard;
use crate::schema::history::Unit;
use crate::schema::scan::{Report, current_rows, describe_undecodable, test_rows};

/// Time for which writes are collected, so that the task does not wake up for each.
const COLLECT_TIME: Duration = Duration::from_millis(50);
/// Interval at which failed rows are retried. Their remedy may be in another table.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which a node gives way to another one that works on the same rows.
const YIELD_TIME_MAX: Duration = Duration::from_secs(1);

/// The arguments of `App::backfill`.
pub(crate) struct BackfillDeclaration {
    pub(crate) name: &'static str,
    pub(crate) table: TableDeclaration,
    pub(crate) backfill: Arc<dyn Backfill>,
    /// Of its condition and its closure.
    pub(crate) type_id: TypeId,
}

impl BackfillDeclaration {
    pub(super) fn check_name(&self, others: &[&str]) -> anyhow::Result<()> {
        let name = self.name;
        ensure!(!others.contains(&name), "there are two backfills named {name:?}. Rename one");
        ensure!(
            is_valid_name(name),
            "the name of the backfill {name:?} must have 1 to 64 ASCII letters, digits, '-', '_' and \
             '.'. Rename it"
        );
        Ok(())
    }
}

pub(super) struct BackfillTask {
    name: String,
    table_type: String,
    node: Arc<NodeState>,
    writer: BatchWriter,
    report: Report,
    /// Signals the end of the first pass.
    first_pass: Option<oneshot::Sender<()>>,
    /// Set if it stores defaults.
    checkpoint: Option<Checkpoint>,
    /// The number of rows that it has read since it last saved the checkpoint.
    unsaved_rows: usize,
    /// Whether the store has lacked capacity since the latest pass began.
    is_paused: bool,
}

impl BackfillTask {
    /// `predecessors` are the earlier backfills of the same table.
    pub(super) fn new(
        declaration: &BackfillDeclaration,
        predecessors: Vec<Arc<dyn Backfill>>,
        node: &Arc<NodeState>,
        guard: &ReleaseGuard,
    ) -> Self {
        let BackfillDeclaration { name, table, backfill, .. } = declaration;
        let writer = BatchWriter::new(Arc::clone(backfill), Unit::Build, predecessors, node, guard);
        Self::with_writer((*name).to_owned(), &table.prefix, &table.type_name, writer)
    }

    /// Returns the task that stores the `defaults` of an index or a search of `table`.
    pub(super) fn for_defaults(
        index: &str,
        table: &str,
        defaults: &Defaults,
        predecessors: Vec<Arc<dyn Backfill>>,
        node: &Arc<NodeState>,
        guard: &ReleaseGuard,
    ) -> Self {
        let backfill = Arc::new(defaults.clone());
        let writer = BatchWriter::new(backfill, Unit::Release, predecessors, node, guard);
        Self {
            checkpoint: Some(Checkpoint::new(index, defaults, guard)),
            ..Self::with_writer(
                format!("{DEFAULTS_PREFIX}{index}"),
                table,
                defaults.type_name,
                writer,
            )
        }
    }

    fn with_writer(name: String, table: &str, table_type: &str, writer: BatchWriter) -> Self {
        let mut report = Report::new(&writer.node, table, Some(&name));
        report.publish();
        Self {
            name,
            table_type: table_type.to_owned(),
            node: Arc::clone(&writer.node),
            writer,
            report,
            first_pass: None,
            checkpoint: None,
            unsaved_rows: 0,
            is_paused: false,
        }
    }

    /// Spawns the task, and waits for its first pass, unless the release is stale.
    pub(super) async fn start(mut self) {
        let (sender, first_pass) = oneshot::channel();
        self.first_pass = Some(sender);
        // Defaults must not make a restart depend on a quorum.
        let must_wait = self.checkpoint.is_none() || self.node.hosted.health.is_admitted();
        tokio::spawn(self.run());
        if must_wait && first_pass.await.is_err() {
            // The node is stopping, and must not serve the application meanwhile.
            std::future::pending::<()>().await;
        }
    }

    /// Reports that the backfill does not run, because the release is stale.
    pub(super) fn cancel(mut self) {
        self.report.stop();
        self.end_first_pass();
    }

    async fn run(mut self) {
        let guard = self.writer.guard.clone();
        let unit = self.writer.unit;
        let is_stale = !self.node.hosted.health.wait_for_admission().await
            || tokio::select! {
                is_stale = guard.wait_until_stale(unit) => is_stale,
                () = self.supervise_passes() => false,
            };
        if is_stale {
            self.cancel();
        }
    }

    fn end_first_pass(&mut self) {
        if let Some(first_pass) = self.first_pass.take() {
            // The setup may have been aborted.
            let _ = first_pass.send(());
        }
    }

    async fn supervise_passes(&mut self) {
        let supervisor = self.node.supervisor.clone();
        while supervisor.must_restart("backfill", self.make_passes()).await {}
    }

    async fn make_passes(&mut self) {
        let node = Arc::clone(&self.node);
        let raft = wait_for_store(&node).await;
        let log_throttle = LogThrottle::default();
        while !node.is_stopping() {
            let Err(error) = self.watch_and_scan(raft).await else { continue };
            if !node.is_stopping() && log_throttle.should_log("pass") {
                tracing::warn!(backfill = self.name, "the backfill starts a new pass: {error:#}");
            }
            self.report.status.state = TableScanState::Waiting;
            self.report.publish();
            sleep(OUTAGE_DELAY).await;
        }
    }

    /// Makes a pass, and follows the table until it needs another.
    async fn watch_and_scan(&mut self, raft: &RaftStore) -> anyhow::Result<()> {
        // The pass must see the writes that this node has missed.
        raft.linearizable_view().await?;
        if self.writer.guard.check(self.writer.unit).await? {
            // The guard is about to end the task.
            sleep(OUTAGE_DELAY).await;
            return Ok(());
        }
        let table = self.report.status.table.clone();
        let mut writes = WrittenRows::watch(raft, &table).await?;
        let pass_time = self.make_pass(raft, &mut writes).await?;

        let mut retry_at = Instant::now() + RETRY_INTERVAL;
        // Only a pass finds the failed rows that were not remembered.
        let next_pass_at = retry_at + pass_time;
        while !self.node.is_stopping() {
            if let Ok(written) = timeout_at(retry_at, writes.wait()).await {
                written?;
            }
            self.fill_written(raft, &mut writes).await?;
            if self.report.needs_pass() && next_pass_at <= Instant::now() {
                break;
            }
            if retry_at <= Instant::now() {
                if self.unsaved_rows >= BULK_PAGE_ROWS_MAX {
                    self.save_checkpoint(raft, &mut writes).await?;
                }
                let failed = Vec::from_iter(self.report.failures.keys().cloned());
                for keys in failed.chunks(STEP_ROWS) {
                    self.fill_matching(raft, current_rows(raft, keys)?).await?;
                    self.fill_written(raft, &mut writes).await?;
                }
                retry_at = Instant::now() + RETRY_INTERVAL;
            }
        }
        Ok(())
    }

    /// Returns the time that the pass took. It ends early if the store lacks capacity.
    async fn make_pass(
        &mut self,
        raft: &RaftStore,
        writes: &mut WrittenRows,
    ) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let changed_before = self.report.status.rows_changed;
        // These count until the pass has seen their rows again, or else a release could start meanwhile.
        let old_failures = self.report.forgotten_failures;
        self.is_paused = false;
        if self.first_pass.is_some() {
            self.writer.first_pass_store = Some(self.writer.guard.first_pass_store());
        }
        let mut pass = self.report.begin_pass(raft)?;
        if let Some(checkpoint) = &self.checkpoint {
            pass.known_revision = checkpoint.load().await?;
        }
        self.report.publish();
        let mut unchanged = 0;
        while !self.is_paused
            && let Some(page) = pass.next_page(raft)?
        {
            self.report.count_page(&pass, &page);
            self.unsaved_rows += page.len();
            unchanged += self.fill_matching(raft, page).await?;
            // The watch also sees the writes of the pass. It would otherwise fall out of the history.
            self.fill_written(raft, writes).await?;
            // A page whose rows are all skipped waits for nothing.
            tokio::task::consume_budget().await;
        }
        self.report.forgotten_failures -= old_failures;
        if self.is_paused {
            self.report.forgotten_failures = self.report.forgotten_failures.max(old_failures);
        } else {
            self.report.pause = None;
            self.writer.first_pass_store = None;
        }
        if self.unsaved_rows > 0 {
            self.save_checkpoint(raft, writes).await?;
        }
        self.report.status.rows_unchanged = unchanged;
        self.report.status.state = TableScanState::Watching;
        self.report.publish();
        let status = &self.report.status;
        tracing::info!(
            backfill = self.name,
            rows = status.rows_done,
            changed = status.rows_changed - changed_before,
            unchanged,
            failed = status.rows_failed,
            paused = self.is_paused,
            took = ?started.elapsed(),
            "the backfill has made a pass"
        );
        self.end_first_pass();
        Ok(started.elapsed())
    }

    /// Saves the checkpoint, if there is one, and every row is filled. It must follow a pass.
    async fn save_checkpoint(
        &mut self,
        raft: &RaftStore,
        writes: &mut WrittenRows,
    ) -> anyhow::Result<()> {
        if self.checkpoint.is_none() {
            return Ok(());
        }
        let revision = raft.watched_revision();
        self.fill_written(raft, writes).await?;
        let has_failures = !self.report.failures.is_empty() || self.report.needs_pass();
        if let Some(checkpoint) =
            self.checkpoint.as_ref().filter(|_| !has_failures && !writes.is_behind)
        {
            checkpoint.save(revision).await;
            self.unsaved_rows = 0;
        }
        Ok(())
    }

    async fn fill_written(
        &mut self,
        raft: &RaftStore,
        writes: &mut WrittenRows,
    ) -> anyhow::Result<()> {
        let mut suspects = Vec::new();
        let rows = writes.take(raft).await?;
        self.unsaved_rows += rows.len();
        for (key, matches) in self.test(raft, rows).await {
            match matches {
                Ok(false) => drop(self.report.failures.remove(&key)),
                _ => suspects.push(key),
            }
        }
        // Another node may have filled them since.
        self.fill_matching(raft, current_rows(raft, &suspects)?).await.map(drop)
    }

    async fn test(&self, raft: &RaftStore, rows: Vec<Row>) -> Vec<(Key, Result<bool, String>)> {
        let backfill = &self.writer.backfill;
        let test = |key: &str, json: &[u8]| {
            backfill
                .matches(key, json)
                .map_err(|error| describe_undecodable(&error, &self.table_type))
        };
        test_rows(raft, rows, test).await
    }

    /// Fills those of `rows` that match. Returns the number that the closure has left unchanged.
    async fn fill_matching(&mut self, raft: &RaftStore, rows: Vec<Row>) -> anyhow::Result<u64> {
        let mut candidates = Vec::new();
        for (key, matches) in self.test(raft, rows).await {
            match matches {
                Ok(true) => candidates.push(String::from_utf8_lossy(&key).into_owned()),
                Ok(false) => drop(self.report.failures.remove(&key)),
                Err(reason) => self.fail(key, &reason),
            }
        }
        let mut unchanged = 0;
        let mut overtaken = 0;
        let candidate_count = candidates.len();
        for (key, result) in self.writer.fill_all(candidates).await? {
            let key = Key::from(key.as_bytes());
            match result {
                RowResult::Done(FillOutcome::Changed) => self.report.status.rows_changed += 1,
                RowResult::Done(FillOutcome::Unchanged) => unchanged += 1,
                RowResult::Done(FillOutcome::NoMatch) => overtaken += 1,
                RowResult::Failed(reason) => {
                    self.fail(key, &reason);
                    continue;
                }
                RowResult::StoreFull(reason) => {
                    self.pause(key, &reason);
                    continue;
                }
            }
            self.report.failures.remove(&key);
        }
        self.report.publish();
        // Nodes that work on the same rows would keep making each other's transactions conflict.
        if 2 * overtaken > candidate_count {
            sleep(YIELD_TIME_MAX.mul_f64(rand::random())).await;
        }
        Ok(unchanged)
    }

    fn pause(&mut self, key: Key, reason: &str) {
        self.is_paused = true;
        let reason = format!("{PAUSED_REASON}: {reason}");
        if self.report.pause.is_none() {
            tracing::error!(backfill = self.name, "{reason}");
        }
        self.report.pause = Some((key, reason));
    }

    fn fail(&mut self, key: Key, reason: &str) {
        let row = String::from_utf8_lossy(&key).into_owned();
        if self.report.fail(key, reason) {
            tracing::error!(backfill = self.name, row, "cannot fill a row: {reason}");
        }
    }
}

/// The rows of a table that have been written since they were last taken.
struct WrittenRows {
    watch: TableWatch,
    rows: BTreeMap<Key, Option<PinnedRecord>>,
    /// Whether the last call of [`WrittenRows::take`] has left some.
    is_behind: bool,
}

impl WrittenRows {
    async fn watch(raft: &RaftStore, prefix: &str) -> anyhow::Result<Self> {
        let watch = TableWatch::open(raft, prefix, None).await?;
        Ok(Self { watch, rows: BTreeMap::new(), is_behind: false })
    }

    /// Waits for a write, and then briefly for more. It may be cancelled.
    async fn wait(&mut self) -> anyhow::Result<()> {
        if !self.is_behind {
            self.read_events(None).await?;
            sleep(COLLECT_TIME).await;
        }
        Ok(())
    }

    /// Returns about two pages at most, so that it keeps up with a pass.
    async fn take(&mut self, raft: &RaftStore) -> anyhow::Result<Vec<Row>> {
        let end = raft.watched_revision();
        while self.watch.revision() < end && self.rows.len() < 2 * BULK_PAGE_ROWS_MAX {
            self.read_events(Some(end)).await?;
        }
        self.is_behind = self.watch.revision() < end;
        Ok(std::mem::take(&mut self.rows).into_iter().collect())
    }

    /// Waits for some events, or until the watch has reached the revision `end`.
    async fn read_events(&mut self, end: Option<u64>) -> anyhow::Result<()> {
        let (events, outcome) = self.watch.next(end).await;
        ensure!(outcome == WatchOutcome::Events, "its watch has ended ({outcome:?})");
        self.rows.extend(changed_rows(events));
        Ok(())
    }
}
