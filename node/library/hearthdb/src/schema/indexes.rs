//! Declares the application's indexes, and waits until the leader has built them.
//!
//! Only the application knows which fields its rows must have, so a node checks the stored rows
//! *before* it starts a build. An index that is being built or is ready has therefore passed that
//! check, and a restart can neither repeat the check nor evade it.
//!
//! The indexes of a table are checked in one scan, and then declared together, so that the leader builds
//! them in one pass.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_api::tables::RowFailure;
use hearthdb_model::index::IndexLimits;
use hearthdb_model::level::LEVEL_13;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::query::{IndexState, IndexStatus};
use hearthdb_store::backend::{Declaration, Violations};
use hearthdb_store::{Code, Error, Store};
use tokio::time::{Instant, sleep};

use crate::schema::scan::Report;

/// The local state is polled at a growing interval, so that a short build hardly delays a start.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// After a failure, the delay before the next attempt doubles, because that reads the whole table.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Indexes that are built together.
pub(super) struct Builds {
    node: Arc<NodeState>,
    /// Reads the rows that may violate an index.
    rows: Store,
    indexes: Vec<Build>,
}

impl Builds {
    pub(super) fn new(node: &Arc<NodeState>, rows: Store) -> Self {
        Self { node: Arc::clone(node), rows, indexes: Vec::new() }
    }

    pub(super) fn add(&mut self, index: Declaration) {
        self.indexes.push(Build::new(index));
    }

    /// Builds the indexes, and leaves a task that keeps them declared.
    pub(super) async fn start(mut self) {
        if !self.indexes.is_empty() {
            self.wait().await;
            let supervisor = self.node.supervisor.clone();
            tokio::spawn(async move {
                while supervisor.must_restart("index declarations", self.maintain()).await {}
            });
        }
    }

    /// Waits until each is ready.
    async fn wait(&mut self) {
        let (node, mut interval) = (Arc::clone(&self.node), POLL_INTERVAL_MIN);
        loop {
            if let Some(store) = node.store.get() {
                self.advance(store).await;
                let failure = self.indexes.iter().find_map(|index| index.failure.clone());
                *node.hosted.indexes.failure.lock() = failure;
                if self.indexes.iter().all(|index| store.is_index_ready(index.name())) {
                    return;
                }
            }
            sleep(interval).await;
            interval = (interval + interval / 8).min(POLL_INTERVAL_MAX);
        }
    }

    /// Declares them after a drop. The node stays ready, or else all would stop serving.
    async fn maintain(&mut self) {
        let node = Arc::clone(&self.node);
        while let Some(store) = node.store.get().filter(|_| !node.is_stopping()) {
            self.advance(store).await;
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    /// Takes the next step towards ready indexes, and logs the progress.
    async fn advance(&mut self, store: &RaftStore) {
        let mut due_by_table = BTreeMap::<String, Vec<&mut Build>>::new();
        for index in &mut self.indexes {
            match store.peek(|state| index.status(state)) {
                Ok(Some(
                    status @ IndexStatus { state: IndexState::Building | IndexState::Ready, .. },
                )) => {
                    index.report(&status);
                    index.conclude(&self.node, Ok(()), Duration::ZERO);
                }
                Ok(_)
                    if Instant::now() >= index.retry_at
                        && self.node.hosted.health.is_admitted() =>
                {
                    let table = index.declaration.definition.prefix().to_owned();
                    due_by_table.entry(table).or_default().push(index);
                }
                Ok(_) | Err(_) => {}
            }
        }
        for mut due in due_by_table.into_values() {
            let started = Instant::now();
            if let Err(error) = declare(&self.node, &self.rows, store, &mut due).await {
                for index in due {
                    index.conclude(&self.node, Err(error.clone().into()), started.elapsed());
                }
            }
        }
    }
}

/// Starts the builds of those indexes of one table that no row violates.
async fn declare(
    node: &Arc<NodeState>,
    rows: &Store,
    store: &RaftStore,
    due: &mut [&mut Build],
) -> Result<(), Error> {
    let started = Instant::now();
    // The local state of a node may be older than that of its cluster.
    store.catch_up_with_leader().await.map_err(Problem::from)?;
    let (mut builds, mut declarations) = (Vec::new(), Vec::new());
    for index in due {
        // The rows are checked by the rule of `::lower` that the build is going to have.
        let mut declaration = index.declaration.clone();
        let failure = match store.peek(|state| index.status(state)).map_err(Problem::from)? {
            Some(IndexStatus { state: IndexState::Failed(reason), definition, .. }) => {
                declaration.definition = definition;
                Some(reason)
            }
            Some(_) => continue,
            None => None,
        };
        if store.feature_level() < LEVEL_13 {
            declaration.definition = declaration.definition.with_ascii_lower();
        }
        builds.push((index, failure));
        declarations.push(declaration);
    }
    let violations =
        rows.violating_rows(&declarations, IndexLimits::at(store.feature_level())).await?;
    for ((index, failure), violations) in builds.into_iter().zip(violations) {
        let result = index.build(store, violations, failure).await;
        index.conclude(node, result, started.elapsed());
    }
    Ok(())
}

/// The reason why an index has not advanced.
enum BuildError {
    /// The cluster is not available, which is logged elsewhere.
    Outage,
    /// The cause with its remedy, and the rows that it refers to.
    Failure(String, Violations),
}

impl From<Error> for BuildError {
    fn from(error: Error) -> Self {
        match error.code() {
            Code::NoLeader | Code::OutcomeUnknown | Code::Overloaded => Self::Outage,
            _ => Self::Failure(error.full_detail().to_owned(), Violations::default()),
        }
    }
}

impl From<Problem> for BuildError {
    fn from(problem: Problem) -> Self {
        Error::from(problem).into()
    }
}

/// The retry and logging state of one declared index.
struct Build {
    declaration: Declaration,
    /// The time before which a failure is not retried.
    retry_at: Instant,
    retry_delay: Duration,
    /// Whether this node has started a build since the last failure that it reported.
    has_started: bool,
    /// Set while the index is being built.
    progress_logged_at: Option<Instant>,
    failure: Option<String>,
    /// Whether the ready index was last seen to lack rows.
    lacks_rows: bool,
}

impl Build {
    fn new(declaration: Declaration) -> Self {
        Self {
            declaration,
            retry_at: Instant::now(),
            retry_delay: RETRY_DELAY_MIN,
            has_started: false,
            progress_logged_at: None,
            failure: None,
            lacks_rows: false,
        }
    }

    fn name(&self) -> &str {
        self.declaration.definition.name()
    }

    /// Returns `None` if the index does not exist, or is being dropped.
    fn status(&self, view: &State) -> Option<IndexStatus> {
        view.index_status(self.name()).filter(|status| status.state != IndexState::Dropping)
    }

    /// Records the `result` of an attempt to advance, which has taken `attempt_time`.
    fn conclude(
        &mut self,
        node: &Arc<NodeState>,
        result: Result<(), BuildError>,
        attempt_time: Duration,
    ) {
        let violations = match result {
            Ok(()) => {
                self.failure = None;
                Violations::default()
            }
            Err(BuildError::Outage) => return,
            Err(BuildError::Failure(cause, violations)) => {
                self.fail(&cause, &violations.examples, attempt_time);
                violations
            }
        };
        self.publish(node, &violations);
        node.hosted.indexes.set_violating_rows(&self.declaration.definition, violations.keys);
    }

    /// Shows the rows in the status and the metrics. The cluster may not know the index yet.
    fn publish(&self, node: &Arc<NodeState>, violations: &Violations) {
        let mut report = Report::new(node, self.declaration.definition.prefix(), None);
        report.status.index = Some(self.name().to_owned());
        for RowFailure { key, error } in &violations.examples {
            report.fail(key.as_bytes().into(), error);
        }
        report.forgotten_failures = violations.rows.saturating_sub(report.failures.len() as u64);
        report.end_check();
    }

    /// Starts a build, once no row violates the index. `failure` is the reason why the last one failed.
    async fn build(
        &mut self,
        store: &RaftStore,
        violations: Violations,
        failure: Option<String>,
    ) -> Result<(), BuildError> {
        if violations.rows > 0 {
            return Err(BuildError::Failure(describe(&violations), violations));
        }
        // The cause is not in the rows, so the build must not restart without a delay.
        if let Some(reason) = failure.filter(|_| self.has_started) {
            return Err(BuildError::Failure(reason, Violations::default()));
        }
        self.start(store).await?;
        tracing::info!(index = self.name(), "declared an index");
        Ok(())
    }

    async fn start(&mut self, store: &RaftStore) -> Result<(), Problem> {
        let op = Op::CreateIndex { name: self.name().to_owned() };
        let submitter = Submitter::new(Principal::Node, &op);
        store.write_with_context(&WriteContext { submitter, ..Default::default() }, &op).await?;
        // Until this node has applied the declaration, it would report an earlier failure.
        store.catch_up_with_leader().await?;
        self.has_started = true;
        Ok(())
    }

    /// Logs the progress of a build, and the rows that a ready index lacks.
    fn report(&mut self, status: &IndexStatus) {
        let index = status.definition.name();
        let IndexStatus { rows, rows_done, entries, .. } = *status;
        if status.state == IndexState::Building {
            if self.progress_logged_at.is_none_or(|at| at.elapsed() >= PROGRESS_LOG_INTERVAL) {
                tracing::info!(index, rows_done, rows, "building an index");
                self.progress_logged_at = Some(Instant::now());
            }
            return;
        }
        self.retry_delay = RETRY_DELAY_MIN;
        if self.progress_logged_at.take().is_some() {
            tracing::info!(index, entries, "the index is ready");
        }
        if self.declaration.defaults.is_some() {
            // Their backfill stores the field, or reports the row.
            return;
        }
        let missing = self.declaration.missing_entries(rows, entries);
        if missing > 0 && !self.lacks_rows {
            tracing::warn!(
                index,
                missing,
                rows,
                "rows are missing from the index, because their JSON lacks its first field. Check the \
                 field's stored name, and rewrite those rows"
            );
        }
        self.lacks_rows = missing > 0;
    }

    /// Logs a failure if it is new, and delays the next attempt by at least the time of this one.
    fn fail(&mut self, cause: &str, examples: &[RowFailure], attempt_time: Duration) {
        let examples = examples.iter().map(|RowFailure { key, error }| format!("{key:?} {error}"));
        let examples = Vec::from_iter(examples);
        let index = self.name();
        let summary = format!("the index {index} cannot be built: {cause}");
        let failure = examples.iter().fold(summary.clone(), |text, line| text + "\n" + line);
        if self.failure.as_ref() != Some(&failure) {
            tracing::error!("{summary}");
            // One message would be truncated.
            examples.iter().for_each(|example| tracing::error!(index, "{example}"));
        }
        self.failure = Some(failure);
        self.has_started = false;
        self.retry_at = Instant::now() + self.retry_delay.max(attempt_time);
        self.retry_delay = (2 * self.retry_delay).min(RETRY_DELAY_MAX);
    }
}

fn describe(violations: &Violations) -> String {
    let rows = violations.rows;
    let listed = violations.examples.len();
    let mut cause = format!(
        "stored rows violate it ({rows} in all, {listed} listed below). Change or delete them, and \
         this node continues"
    );
    if violations.has_missing_field {
        cause += ". An index sees no alias, and no default that varies. Keep the stored name \
                  of a renamed field. Make a new one an Option, and fill it with a backfill";
    }
    cause
}
