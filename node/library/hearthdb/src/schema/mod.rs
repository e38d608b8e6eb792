//! The tables, indexes and backfills that an application declares, and what a start does with them.
//!
//! 1. The [`guard`] admits the release, unless the [`history`] says that it is stale.
//! 2. The [`indexes`] are built and each [`backfill`] makes its first pass, in the order of their
//!    declaration, and the search indexes catch up meanwhile. An index or a search whose
//!    fields have defaults brings its own backfill. The setup then runs, and may declare more.
//! 3. A [`release`] that the cluster has not seen must pass the [`row_check`].
//! 4. The node records the release and the [`catalog`] of its tables, and serves the application.
//!
//! Both the backfills and the check read this node's copy of the rows, through [`scan`].

pub(crate) mod backfill;
mod batch;
pub(crate) mod catalog;
mod checkpoint;
mod fingerprint;
pub(crate) mod guard;
pub(crate) mod history;
mod index_limits;
mod indexes;
pub(crate) mod release;
mod row_check;
mod scan;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use anyhow::anyhow;
use futures_util::future::join_all;
use hearthdb_api::tables::{check_prefix, is_inside};
use hearthdb_model::index::IndexDefinition;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::search_indexes::SearchDeclaration;
use hearthdb_store::backend::Declaration;
use hearthdb_store::schema::{Backfill, Defaults, TableDeclaration};

use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind};
use crate::schema::backfill::{BackfillDeclaration, BackfillTask};
use crate::schema::catalog::Annotation;
use crate::schema::guard::ReleaseGuard;
use crate::schema::indexes::Builds;
use crate::schema::release::Release;

/// Maximum number of tables. One transaction records them all.
const TABLES_MAX: usize = 400;

/// The declarations of an application.
#[derive(Default)]
pub(crate) struct Schema {
    pub(crate) tables: Vec<TableDeclaration>,
    /// Each has the prefix of its table.
    pub(crate) annotations: Vec<(String, Annotation)>,
    pub(crate) steps: Vec<Step>,
    /// The searches, or the reasons why they are invalid.
    pub(crate) searches: Vec<Result<SearchDeclaration, String>>,
    /// The numbers of steps and searches that have been started.
    started_steps: usize,
    started_searches: usize,
}

pub(crate) enum Step {
    /// An index, or the reason why it is invalid.
    Index(Result<Declaration, String>),
    Backfill(BackfillDeclaration),
}

impl Schema {
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    fn indexes(&self) -> impl Iterator<Item = &Declaration> {
        self.steps.iter().filter_map(|step| match step {
            Step::Index(index) => index.as_ref().ok(),
            Step::Backfill(_) => None,
        })
    }

    fn index_definitions(&self) -> Vec<IndexDefinition> {
        self.indexes().map(|index| index.definition.clone()).collect()
    }

    fn backfills_before(&self, position: usize, prefix: &str) -> Vec<Arc<dyn Backfill>> {
        let of_table = self.steps[..position].iter().filter_map(|step| match step {
            Step::Backfill(earlier) if earlier.table.prefix == prefix => Some(&earlier.backfill),
            _ => None,
        });
        of_table.cloned().collect()
    }

    /// Fails if the declarations contradict their types or each other.
    pub(crate) fn validate(&self) -> Result<(), NodeError> {
        let mut names = Vec::new();
        for step in &self.steps {
            match step {
                Step::Index(index) => index.as_ref().map(drop).map_err(refusal)?,
                Step::Backfill(backfill) => {
                    backfill.check_name(&names).map_err(refusal)?;
                    names.push(backfill.name);
                }
            }
        }
        if let Some(Err(reason)) = self.searches.iter().find(|search| search.is_err()) {
            return Err(refusal(reason));
        }
        index_limits::check(&self.index_definitions()).map_err(refusal)?;
        check_prefixes(&self.tables).map_err(refusal)?;
        catalog::entries(&self.tables, &self.annotations).map(drop).map_err(refusal)
    }

    /// Registers the new indexes with `node` at once. The result waits until they are ready and the new
    /// backfills have made a pass, and leaves tasks that keep both in force. It fails if the release is stale.
    pub(crate) fn start(
        &mut self,
        node: &Arc<NodeState>,
        context: &Context,
        guard: &ReleaseGuard,
    ) -> impl Future<Output = Result<(), NodeError>> + use<> {
        node.hosted.tables.write().clone_from(&self.tables);
        // Each backfill follows a group of indexes, and so does the end.
        let mut groups = Vec::new();
        let mut backfills = Vec::new();
        let mut builds = Builds::new(node, context.store());
        let mut add_backfill = |task, builds: &mut Builds| {
            backfills.push(task);
            groups.push(mem::replace(builds, Builds::new(node, context.store())));
        };
        let has_store = !node.store.is_compute_only;
        let fill_defaults = |position, index: &str, table: &str, defaults: &Option<Defaults>| {
            let defaults = defaults.as_ref().filter(|_| has_store)?;
            let predecessors = self.backfills_before(position, table);
            Some(BackfillTask::for_defaults(index, table, defaults, predecessors, node, guard))
        };
        for (position, step) in self.steps.iter().enumerate().skip(self.started_steps) {
            match step {
                Step::Index(Ok(index)) if node.hosted.indexes.insert(index) => {
                    let Declaration { definition, defaults, .. } = index;
                    if let Some(task) =
                        fill_defaults(position, definition.name(), definition.prefix(), defaults)
                    {
                        // It needs no index, so it does not separate those that are built together.
                        add_backfill(task, &mut Builds::new(node, context.store()));
                    }
                    builds.add(index.clone());
                }
                Step::Backfill(backfill) if has_store => {
                    let predecessors = self.backfills_before(position, &backfill.table.prefix);
                    add_backfill(
                        BackfillTask::new(backfill, predecessors, node, guard),
                        &mut builds,
                    );
                }
                Step::Index(_) | Step::Backfill(_) => {}
            }
        }
        let mut names = BTreeSet::new();
        let mut searches = Vec::new();
        for (position, search) in self.searches.iter().flatten().enumerate() {
            if names.insert(&search.name) && position >= self.started_searches {
                // A search has no place in the order, so every backfill may supply its fields.
                if let Some(task) =
                    fill_defaults(self.steps.len(), &search.name, &search.table, &search.defaults)
                {
                    add_backfill(task, &mut builds);
                }
                searches.push(search.clone());
            }
        }
        groups.push(builds);
        self.started_steps = self.steps.len();
        self.started_searches = self.searches.len();
        let node = Arc::clone(node);
        let guard = guard.clone();
        let definitions = self.index_definitions();
        async move {
            if let Err(stale) = guard.wait_for_admission(&node).await {
                backfills.into_iter().for_each(BackfillTask::cancel);
                return Err(stale);
            }
            let searches = Vec::from_iter(searches.iter().map(|search| (search.start)(&node)));
            if node.store.is_compute_only {
                return Ok(());
            }
            index_limits::wait_for_capacity(&node, &definitions).await;
            let mut backfills = backfills.into_iter();
            for builds in groups {
                builds.start().await;
                if let Some(backfill) = backfills.next() {
                    backfill.start().await;
                }
            }
            join_all(searches).await;
            Ok(())
        }
    }

    /// Waits until this release may serve the stored rows, and records it and its tables.
    pub(crate) fn admit(
        &self,
        node: &Arc<NodeState>,
        guard: ReleaseGuard,
        skips_row_check: bool,
    ) -> impl Future<Output = ()> + use<> {
        let own_guard = guard.clone();
        let release = if self.is_empty() || node.store.is_compute_only {
            admit_without_tables(node, guard);
            None
        } else {
            Some(Release::new(self, guard))
        };
        let tables = self.tables.clone();
        let indexes = Vec::from_iter(self.indexes().cloned());
        let node = Arc::clone(node);
        async move {
            let Some(mut release) = release else { return };
            let is_forced_return = own_guard.is_forced_return().await;
            if skips_row_check {
                tracing::warn!("skip_row_check is set, so requests may fail on unreadable rows");
            } else if is_forced_return {
                tracing::warn!(
                    "this release was forced back after a later one, as under `dev`, so its rows are \
                     not checked. Requests fail on those that it cannot read"
                );
            }
            let skips_row_check = skips_row_check || is_forced_return;
            if skips_row_check {
                release = release.without_row_check();
            }
            // A restart does not wait for a quorum.
            if !release.is_recorded().await {
                if !skips_row_check {
                    row_check::wait_until_passed(&node, &tables, &indexes).await;
                }
                if node.hosted.health.wait_for_admission().await {
                    release.record().await;
                }
            }
            tokio::spawn(async move { release.maintain(&node).await });
        }
    }
}

/// Like [`Schema::admit`], for a release that has no rows to check, and so need not wait.
pub(crate) fn admit_without_tables(node: &Arc<NodeState>, guard: ReleaseGuard) {
    tokio::spawn(Release::record_without_tables(Arc::clone(node), guard));
}

fn refusal(reason: impl ToString) -> NodeError {
    NodeError::new(NodeErrorKind::Application, anyhow!(reason.to_string()))
}

/// Fails if the rows of one table would also be rows of another.
fn check_prefixes(tables: &[TableDeclaration]) -> Result<(), String> {
    if tables.len() > TABLES_MAX {
        let count = tables.len();
        return Err(format!("{count} tables are declared; the limit is {TABLES_MAX}. Merge some"));
    }
    for outer in tables {
        let TableDeclaration { prefix, type_name, .. } = outer;
        check_prefix(prefix)
            .map_err(|reason| format!("the table {prefix:?} ({type_name}) {reason}"))?;
        if let Some(inner) = tables.iter().find(|inner| is_inside(&inner.prefix, prefix)) {
            return Err(format!(
                "the table {:?} ({}) is inside the table {prefix:?} ({type_name}), whose lists and \
                 indexes would include its rows. Change one prefix, and end both with a separator",
                inner.prefix, inner.type_name
            ));
        }
    }
    Ok(())
}
