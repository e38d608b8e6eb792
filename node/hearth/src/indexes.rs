//! Declares the application's indexes, and waits until the leader has built them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use hearth_node::request::declared_indexes::is_ready;
use hearth_node::request::node_state::NodeState;
use hearth_node::request::problem::{Code, Problem};
use hearth_raft::{IndexState, LEVEL_10, Op, Principal, RaftStore, Submitter, WriteContext};
use hearth_store::Index;
use hearth_store::backend::Declaration;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::app::App;
use crate::error::{NodeError, NodeErrorKind};

/// The local state is polled at a growing interval, so that a short build hardly delays a start.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// After a failure, the delay before the next declaration doubles, because that may restart the build.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

impl App {
    /// Declares an [`Index`], which has an example. The cluster builds it if it is new, and keeps it
    /// until `hearth index drop`. A [setup](App::setup) can query the indexes that were declared
    /// outside it, and can declare more.
    ///
    /// Until its indexes are built, a node votes and serves Hearth's API, but is not ready, and runs
    /// neither the router nor jobs. If existing rows are duplicates, it logs them, and continues once
    /// they have been corrected. `docs/concepts/indexes.md` has the details.
    ///
    /// The node does not start if `T` lacks one of the fields, or `V` does not match them.
    pub fn index<T: DeserializeOwned, K, V: DeserializeOwned>(
        mut self,
        index: impl Into<Index<T, K, V>>,
    ) -> Self {
        self.indexes.push(index.into().declaration());
        self
    }

    /// Fails if an index does not match its types.
    pub(crate) fn check_indexes(&self) -> Result<(), NodeError> {
        match self.indexes.iter().find_map(|index| index.as_ref().err()) {
            Some(reason) => Err(NodeError::new(NodeErrorKind::Application, anyhow!("{reason}"))),
            None => Ok(()),
        }
    }

    /// Registers the new indexes with `node` at once. The result waits until they are ready, and
    /// leaves a task that keeps them declared.
    pub(crate) fn declare_indexes(
        &self,
        node: &Arc<NodeState>,
    ) -> impl Future<Output = ()> + use<> {
        let new =
            self.indexes.iter().flatten().filter(|it| node.indexes.insert(it.definition.clone()));
        let (indexes, node) = (Vec::from_iter(new.cloned().map(Build::new)), Arc::clone(node));
        async move {
            if !indexes.is_empty() && !node.store.is_compute_only {
                let mut builds = Builds { node, indexes };
                builds.wait().await;
                tokio::spawn(builds.maintain());
            }
        }
    }
}

/// Indexes that are declared together.
struct Builds {
    node: Arc<NodeState>,
    indexes: Vec<Build>,
}

impl Builds {
    /// Waits until all are ready, unless the feature level is too low. That cannot be raised before
    /// the rolling upgrade has finished, which waits for this node.
    async fn wait(&mut self) {
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            let is_ready = self.advance().await;
            *self.node.indexes.failure.lock() =
                self.indexes.iter().find_map(|it| it.failure.clone());
            if is_ready {
                return;
            }
            if self.is_level_too_low().await {
                return tracing::warn!(
                    "indexes require feature level {LEVEL_10}. Queries of them, and puts to tables \
                     with a unique index, fail until you run hearth cluster upgrade --commit"
                );
            }
            sleep(interval).await;
            interval = (interval + interval / 8).min(POLL_INTERVAL_MAX);
        }
    }

    /// Declares them after an upgrade or a drop. The node stays ready, or else all would stop serving.
    async fn maintain(mut self) {
        while !self.node.is_stopping() {
            self.advance().await;
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    async fn is_level_too_low(&self) -> bool {
        let Some(store) = self.node.store.get() else { return false };
        // The local state of a new node is older than that of its cluster.
        store.unchecked_view().feature_level() < LEVEL_10
            && RaftStore::linearizable_view(store)
                .await
                .is_ok_and(|it| it.feature_level() < LEVEL_10)
    }

    /// Returns whether all are ready. If they are in the local state, this needs no quorum.
    async fn advance(&mut self) -> bool {
        let Some(store) = self.node.store.get() else { return false };
        if store.unchecked_view().feature_level() < LEVEL_10 {
            return false;
        }
        for index in &mut self.indexes {
            match index.declare(store).await {
                Ok(()) => index.report(store),
                // An outage is logged elsewhere.
                Err(it)
                    if matches!(
                        it.code(),
                        Code::NoLeader | Code::OutcomeUnknown | Code::Overloaded
                    ) =>
                {
                    break;
                }
                Err(problem) => index.fail(&problem.into_parts().1),
            }
        }
        let view = store.unchecked_view();
        self.indexes.iter().all(|it| is_ready(&view, &it.declaration.definition))
    }
}

/// The retry and logging state of one declared index.
struct Build {
    declaration: Declaration,
    /// Set after a failure.
    retry_at: Option<Instant>,
    retry_delay: Duration,
    /// Set while the index is being built.
    progress_logged_at: Option<Instant>,
    failure: Option<String>,
    /// Whether to warn if the table has rows, but the index has none.
    should_check_entries: bool,
}

impl Build {
    fn new(declaration: Declaration) -> Self {
        Self {
            should_check_entries: !declaration.is_partial,
            declaration,
            retry_at: None,
            retry_delay: RETRY_DELAY_MIN,
            progress_logged_at: None,
            failure: None,
        }
    }

    /// Declares the index if it is missing, or has failed and its rows may have been corrected.
    async fn declare(&mut self, store: &RaftStore) -> Result<(), Problem> {
        let name = self.declaration.definition.name();
        let state = store.unchecked_view().index_status(name).map(|status| status.state);
        self.retry_at.take_if(|at| *at <= Instant::now());
        if self.retry_at.is_some()
            || matches!(state, Some(IndexState::Ready | IndexState::Building))
        {
            return Ok(());
        }
        let op = Op::CreateIndex { name: name.to_owned() };
        let submitter = Submitter::new(Principal::Node, &op);
        store.write_with_context(&WriteContext { submitter, ..Default::default() }, &op).await?;
        // Until this node has applied the declaration, it would report an earlier failure.
        store.linearizable_view().await?;
        if !matches!(state, Some(IndexState::Failed(_))) {
            tracing::info!(index = name, "declared an index");
        }
        Ok(())
    }

    fn report(&mut self, store: &RaftStore) {
        let index = self.declaration.definition.name();
        let Some(status) = store.unchecked_view().index_status(index) else { return };
        let (rows, rows_done, entries) = (status.rows, status.rows_done, status.entries);
        match status.state {
            IndexState::Failed(reason) => return self.fail(&reason),
            IndexState::Dropping => {}
            IndexState::Building => {
                if self.progress_logged_at.is_none_or(|at| at.elapsed() >= PROGRESS_LOG_INTERVAL) {
                    tracing::info!(index, rows_done, rows, "building an index");
                    self.progress_logged_at = Some(Instant::now());
                }
            }
            IndexState::Ready => {
                (self.retry_at, self.retry_delay) = (None, RETRY_DELAY_MIN);
                if self.progress_logged_at.take().is_some() {
                    tracing::info!(index, entries, "the index is ready");
                }
                if self.should_check_entries && rows > 0 && entries == 0 {
                    tracing::warn!(index, rows, "no row is in the index. Check its field names");
                }
                self.should_check_entries &= rows == 0;
            }
        }
        self.failure = None;
    }

    fn fail(&mut self, reason: &str) {
        let failure =
            format!("the index {} cannot be built: {reason}", self.declaration.definition);
        if self.failure.as_ref() != Some(&failure) {
            tracing::error!("{failure}");
        }
        self.failure = Some(failure);
        if self.retry_at.is_none() {
            self.retry_at = Some(Instant::now() + self.retry_delay);
            self.retry_delay = (2 * self.retry_delay).min(RETRY_DELAY_MAX);
        }
    }
}
