//! Fills the rows that a backfill has nominated, in the same [`Pages`] as a `for_each`.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::schema::{Backfill, FillOutcome, PageCursor, Pages, STEP_ROWS};
use hearthdb_store::{Code, Error, Store, Transaction};
use tokio::time::sleep;

use crate::schema::guard::{ReleaseGuard, read_history};
use crate::schema::history::Unit;
use crate::schema::scan::{describe, describe_panic};

pub(super) const OUTAGE_DELAY: Duration = Duration::from_secs(1);

/// The outcome of one row, or the reason why it has none.
pub(super) enum RowResult {
    Done(FillOutcome),
    Failed(String),
    /// The later rows were not tried.
    StoreFull(String),
}

/// The reason why a batch has not committed, by its remedy.
enum BatchError {
    /// Repeat it. That is safe even if it was applied, because its rows then no longer match.
    Outage,
    /// The release is stale. The guard is about to end the task.
    Stale,
    /// One of its rows has failed, or together they exceed a limit. Repeat it in parts.
    Rows(String),
    /// The parts would fail too.
    StoreFull(String),
}

impl From<Error> for BatchError {
    fn from(error: Error) -> Self {
        match error.code() {
            Code::NoLeader | Code::NoQuorum | Code::OutcomeUnknown => Self::Outage,
            Code::StorageFull => Self::StoreFull(describe(&error)),
            _ => Self::Rows(describe(&error)),
        }
    }
}

/// Runs the transactions of a backfill.
pub(super) struct BatchWriter {
    pub(super) node: Arc<NodeState>,
    pub(super) guard: ReleaseGuard,
    /// Set until a pass is complete. Later fills belong to ordinary writes, and have their limits.
    pub(super) first_pass_store: Option<Store>,
    pub(super) backfill: Arc<dyn Backfill>,
    /// It stops once this unit is stale. Defaults are filled in for as long as their release may serve.
    pub(super) unit: Unit,
    /// The earlier backfills of the table. They are applied to a row first, because the closure may use
    /// their columns, and their own tasks may not have reached the row yet.
    predecessors: Arc<[Arc<dyn Backfill>]>,
}

impl BatchWriter {
    pub(super) fn new(
        backfill: Arc<dyn Backfill>,
        unit: Unit,
        predecessors: Vec<Arc<dyn Backfill>>,
        node: &Arc<NodeState>,
        guard: &ReleaseGuard,
    ) -> Self {
        let predecessors = predecessors.into();
        Self {
            node: Arc::clone(node),
            guard: guard.clone(),
            first_pass_store: None,
            backfill,
            unit,
            predecessors,
        }
    }

    /// Fails only if the node is stopping.
    pub(super) async fn fill_all(
        &self,
        keys: Vec<String>,
    ) -> anyhow::Result<Vec<(String, RowResult)>> {
        let mut pages = Pages::new(keys, STEP_ROWS);
        let mut results = Vec::new();
        // One at a time, because the reads of other requests wait until the batches before them are applied.
        while let Some(batch) = pages.current() {
            ensure!(!self.node.is_stopping(), "the node is stopping");
            let result = self.fill(batch).await;
            let row_results = match result {
                Ok(outcomes) => Vec::from_iter(outcomes.into_iter().map(RowResult::Done)),
                Err(BatchError::Outage | BatchError::Stale) => {
                    sleep(OUTAGE_DELAY).await;
                    continue;
                }
                Err(BatchError::Rows(_)) if pages.shrink() => continue,
                Err(BatchError::Rows(reason)) => vec![RowResult::Failed(reason)],
                Err(BatchError::StoreFull(reason)) => {
                    results.extend(pages.advance(1).zip([RowResult::StoreFull(reason)]));
                    break;
                }
            };
            results.extend(pages.advance(row_results.len()).zip(row_results));
        }
        Ok(results)
    }

    /// Returns the outcomes of the first rows of `batch`.
    fn fill(&self, batch: &[String]) -> BoxFuture<'static, Result<Vec<FillOutcome>, BatchError>> {
        let store = self.first_pass_store.as_ref().unwrap_or(&self.guard.store).clone();
        let guard = self.guard.clone();
        let backfill = Arc::clone(&self.backfill);
        let predecessors = Arc::clone(&self.predecessors);
        let unit = self.unit;
        let keys = Arc::<[String]>::from(batch);
        Box::pin(async move {
            let transaction = store.transact_page(async move |tx| {
                let history = read_history(tx).await?;
                if guard.is_stale(&history, unit) {
                    return Err(BatchError::Stale);
                }
                let is_build_stale = guard.is_stale(&history, Unit::Build);
                let mut outcomes = Vec::new();
                let mut earlier_outcomes = Vec::new();
                let mut cursor = PageCursor::new(tx, &keys, STEP_ROWS);
                while let Some(key) = cursor.next_key().await.map_err(row_error)? {
                    for predecessor in predecessors.iter().filter(|_| !is_build_stale) {
                        earlier_outcomes.push(fill_row(&**predecessor, tx, key).await?);
                    }
                    outcomes.push(fill_row(&*backfill, tx, key).await?);
                }
                // Its changes need protection even if this release never passes the row check. A
                // default changes the meaning of no row.
                let own_outcomes = outcomes.iter().filter(|_| unit == Unit::Build);
                let mut all_outcomes = own_outcomes.chain(&earlier_outcomes);
                if all_outcomes.any(|outcome| matches!(outcome, FillOutcome::Changed)) {
                    guard.record_start(tx, &history).await?;
                }
                Ok(outcomes)
            });
            transaction.await
        })
    }
}

fn row_error(error: Error) -> BatchError {
    BatchError::Rows(describe(&error))
}

/// Any error of the application's code fails its row, whatever its code.
async fn fill_row(
    backfill: &dyn Backfill,
    tx: &Transaction,
    key: &str,
) -> Result<FillOutcome, BatchError> {
    match AssertUnwindSafe(backfill.fill(tx, key)).catch_unwind().await {
        Ok(result) => result.map_err(row_error),
        Err(panic) => Err(BatchError::Rows(describe_panic(&*panic))),
    }
}
