//! The tables, indexes and backfills that an application declares, and what a start does with them.
//!
//! 1. The [`indexes`] are built and each [`backfill`] makes its first pass, in the order of their
//!    declaration. The setup then runs, and may declare more.
//! 2. A [`release`] that the cluster has not seen must pass the [`row_check`].
//! 3. The node records the release and its tables, and serves the application.
//!
//! A release that two newer versions have followed changes no row: see [`guard`].
//!
//! Both the backfills and the check read this node's copy of the rows, through [`scan`].
//!
//! This module and `app` import each other, so that the methods of `App` are documented beside their
//! implementation.

mod backfill;
mod batch;
pub(crate) mod guard;
mod indexes;
mod release;
mod row_check;
mod scan;

use std::any::TypeId;
use std::mem;
use std::sync::Arc;

use anyhow::anyhow;
use hearthdb_api::tables::{check_prefix, is_inside};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_store::backend::Declaration;
use hearthdb_store::schema::{Backfill, BackfillFn, TableDeclaration, new_backfill};
use hearthdb_store::{Error, Index, Name, Table, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::app::App;
use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind};
use crate::schema::backfill::{BackfillDeclaration, BackfillTask};
use crate::schema::guard::ReleaseGuard;
use crate::schema::indexes::Builds;
use crate::schema::release::Release;

/// Maximum number of tables. One transaction records them all.
const TABLES_MAX: usize = 400;

impl App {
    /// Declares a table. [`App::index`] and [`App::backfill`] do that too.
    ///
    /// **A new release is not ready until it can decode every key and row of its tables.** Otherwise, its
    /// first node logs the rows and waits for their correction, while the previous release keeps serving.
    /// A release that has passed this check skips it at a restart or a rollback. The cluster also
    /// records the table's key types and columns, for tools. See `docs/how-to/change-a-table.md`.
    ///
    /// ```
    /// use hearth::{App, Table};
    ///
    /// const LINKS: Table<String> = Table::new("links/");
    ///
    /// let app = App::new("links", "1.0.0").table(LINKS);
    /// ```
    ///
    /// The node does not start if one prefix begins with another, as `users/admins/` does with `users/`.
    /// Equal prefixes are allowed, and each row must then match all of their types.
    pub fn table<T: DeserializeOwned, K: Name>(mut self, table: impl Into<Table<T, K>>) -> Self {
        let new = TableDeclaration::new(&table.into());
        let is_same = |old: &TableDeclaration| {
            old.prefix == new.prefix && old.type_name == new.type_name && old.info == new.info
        };
        if !self.schema.tables.iter().any(is_same) {
            self.schema.tables.push(new);
        }
        self
    }

    /// Declares an [`Index`], which has an example, and its [table](App::table). The cluster builds it if
    /// it is new, and keeps it until `hearth index drop`. A [setup](App::setup) can query the indexes that
    /// were declared outside it, and can declare more.
    ///
    /// Until its indexes are built, a node votes and serves Hearth's API, but is not ready, and runs
    /// neither the router nor jobs. If stored rows are duplicates or lack a field, it logs them, and
    /// continues once they have been corrected. `docs/concepts/indexes.md` has the details.
    ///
    /// The node does not start if `T` lacks one of the fields, `V` does not match them, or a new index
    /// on a timestamp, a decimal or a float lacks its cast.
    pub fn index<T: Serialize + DeserializeOwned, K: Name, V: DeserializeOwned>(
        mut self,
        index: impl Into<Index<T, K, V>>,
    ) -> Self {
        let index = index.into();
        self.schema.steps.push(Step::Index(index.declaration()));
        self.table(index.table())
    }

    /// Declares an `UPDATE table SET … WHERE condition` that stays in force, and its [table](App::table).
    ///
    /// The node is ready once it has passed every matching row to `change`. From then on, it does so
    /// shortly after any writer stores such a row: the previous release, an import, or the CLI. The new
    /// column is therefore an `Option` for as long as they may omit it.
    ///
    /// ```
    /// use hearth::{App, Id, Index, Table};
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct User { email: String, domain: Option<String> }
    ///
    /// const USERS: Table<User, Id> = Table::new("users/");
    /// const BY_DOMAIN: Index<User, Id, String> = USERS.index(&["domain"]);
    ///
    /// let app = App::new("blog", "2.0.0")
    ///     .backfill("user-domains", USERS, |user| user.domain.is_none(), async |_tx, _id, user| {
    ///         user.domain = user.email.rsplit('@').next().map(str::to_owned);
    ///         Ok(())
    ///     })
    ///     .index(BY_DOMAIN);
    /// ```
    ///
    /// `change` is an `async |…| { … }` or an `async fn`. It runs in a [transaction](crate::Store::transact)
    /// with up to 50 rows, so it may run again, and must have no other effect. It can read other
    /// tables through `tx`, and write them. **If it writes anything, its row must no longer match.** A row
    /// is therefore converted once each time that a writer stores it unfilled. A row that it leaves alone
    /// is not written.
    ///
    /// A row *fails* if it breaks that rule, cannot be decoded or becomes a duplicate, or if `change`
    /// returns an error or panics. The node logs it, continues with the others, and retries it every ten
    /// seconds. Failed rows keep a new release from becoming ready, and `hearth status` lists them.
    ///
    /// Once two newer [versions](App::new) have started in the cluster, this release is *stale*. It then
    /// runs no backfill, and warns in its log and in `hearth status`, unless `force_backfills` is set.
    ///
    /// Backfills and indexes start in the order of their declaration. `name` is for the log, the status
    /// and the metrics. The node does not start unless it is unique, and has 1 to 64 ASCII letters,
    /// digits, `-`, `_` and `.`. `docs/how-to/change-a-table.md` has the usual changes.
    pub fn backfill<T, K, C, F>(
        self,
        name: &'static str,
        table: Table<T, K>,
        condition: C,
        change: F,
    ) -> Self
    where
        T: Serialize + DeserializeOwned + Send + 'static,
        K: Name,
        C: Fn(&T) -> bool + Send + Sync + 'static,
        // The first bound lets the compiler infer the arguments, and the second requires `Send`.
        F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<(), Error>,
        F: for<'a> BackfillFn<'a, T, K> + Clone + Send + Sync + 'static,
    {
        let mut app = self.table(&table);
        app.schema.steps.push(Step::Backfill(BackfillDeclaration {
            name,
            table: TableDeclaration::new(&table),
            type_id: TypeId::of::<(C, F)>(),
            backfill: new_backfill(table, condition, change),
        }));
        app
    }
}

/// The declarations of an application.
#[derive(Default)]
pub(crate) struct Schema {
    tables: Vec<TableDeclaration>,
    steps: Vec<Step>,
    /// The number of steps that have been started.
    started_steps: usize,
}

enum Step {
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
        check_prefixes(&self.tables).map_err(refusal)
    }

    /// Registers the new indexes with `node` at once. The result waits until they are ready and the new
    /// backfills have made a pass, and leaves tasks that keep both in force. It fails if an index must
    /// not be created.
    pub(crate) fn start(
        &mut self,
        node: &Arc<NodeState>,
        context: &Context,
        guard: &ReleaseGuard,
    ) -> impl Future<Output = Result<(), NodeError>> + use<> {
        // Each backfill follows a group of indexes, and so does the end.
        let mut groups = Vec::new();
        let mut backfills = Vec::new();
        let mut builds = Builds::new(node, context.store());
        for (position, step) in self.steps.iter().enumerate().skip(self.started_steps) {
            match step {
                Step::Index(Ok(index)) => {
                    if node.indexes.insert(index) {
                        builds.add(index.clone());
                    }
                }
                Step::Index(Err(_)) => {}
                Step::Backfill(_) if node.store.is_compute_only => {}
                Step::Backfill(backfill) => {
                    let predecessors = self.backfills_before(position, &backfill.table.prefix);
                    let store = LocalStore::for_backfills(&context.scheduler);
                    let guard = guard.clone();
                    backfills.push(BackfillTask::new(backfill, predecessors, node, store, guard));
                    groups.push(mem::replace(&mut builds, Builds::new(node, context.store())));
                }
            }
        }
        groups.push(builds);
        self.started_steps = self.steps.len();
        let is_compute_only = node.store.is_compute_only;
        async move {
            if is_compute_only {
                return Ok(());
            }
            // A program that must be corrected should change nothing.
            for builds in &mut groups {
                builds.check_casts().await.map_err(refusal)?;
            }
            let mut backfills = backfills.into_iter();
            for builds in groups {
                builds.start().await;
                if let Some(backfill) = backfills.next() {
                    backfill.start().await;
                }
            }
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
        let release = if self.is_empty() || node.store.is_compute_only {
            admit_without_tables(guard);
            None
        } else {
            tokio::spawn(guard.clone().wait_until_stale());
            Some(Release::new(self, guard))
        };
        let tables = self.tables.clone();
        let indexes = Vec::from_iter(self.indexes().cloned());
        let node = Arc::clone(node);
        async move {
            let Some(mut release) = release else { return };
            if skips_row_check {
                tracing::warn!("skip_row_check is set, so requests may fail on unreadable rows");
                release = release.without_row_check();
            }
            if release.is_recorded().await {
                // This needs a quorum, which a restart does not wait for.
                return release.record_tables_in_background();
            }
            if !skips_row_check {
                row_check::wait_until_passed(&node, &tables, &indexes).await;
            }
            release.record_with_tables().await;
        }
    }
}

/// Like [`Schema::admit`], for a release that has no rows to check, and so need not wait.
pub(crate) fn admit_without_tables(guard: ReleaseGuard) {
    tokio::spawn(Release::record_without_tables(guard));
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
