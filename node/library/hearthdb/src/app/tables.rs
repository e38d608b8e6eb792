//! The declarations of tables, indexes and backfills.

use std::any::TypeId;

use hearthdb_store::schema::{BackfillFn, TableDeclaration, new_backfill};
use hearthdb_store::{Column, Error, Index, Name, Table, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::app::App;
use crate::schema::Step;
use crate::schema::backfill::BackfillDeclaration;
use crate::schema::catalog::Annotation;

impl App {
    /// Declares a table. [`App::index`] and [`App::backfill`] do that too.
    ///
    /// **A new release is not ready until it can decode every key and row of its tables.** Otherwise, its
    /// first node logs the rows and waits for their correction, while the previous release keeps serving.
    /// A release that has passed this check skips it at a restart or a rollback. The cluster also
    /// records the types and defaults of its [columns](App::columns), for tools. See `docs/applications/changing-a-table.md`.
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
    pub fn table<T: Serialize + DeserializeOwned, K: Name>(
        mut self,
        table: impl Into<Table<T, K>>,
    ) -> Self {
        let new = TableDeclaration::new(&table.into());
        let is_same = |old: &TableDeclaration| {
            old.prefix == new.prefix && old.type_name == new.type_name && old.info == new.info
        };
        if !self.schema.tables.iter().any(is_same) {
            self.schema.tables.push(new);
        }
        self
    }

    /// Declares a [table](App::table), and states the types of columns that Hearth cannot derive from
    /// their Rust types: flattened fields, and those with their own `Deserialize` or a `with` attribute.
    /// `hearth sql`, `hearth table` and the console use the types. `.schema` in `hearth sql` shows them.
    ///
    /// ```
    /// use hearth::{App, Column, ColumnType, Table};
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Line { #[serde(flatten)] offer: Offer }
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Offer { price: String, #[serde(default)] is_gift: bool }
    ///
    /// const LINES: Table<Line, (u64, u32)> = Table::new("lines/");
    ///
    /// let app = App::new("shop", "1.0.0").key_columns(LINES, ["order_id", "position"]).columns(LINES, [
    ///     Column::new("price", ColumnType::Decimal),
    ///     Column::new("is_gift", ColumnType::Boolean).default_value(false),
    /// ]);
    /// ```
    ///
    /// The node does not start if `T` is known to lack one of the columns, or a default has another type.
    pub fn columns<T: Serialize + DeserializeOwned, K: Name>(
        mut self,
        table: impl Into<Table<T, K>>,
        columns: impl IntoIterator<Item = Column>,
    ) -> Self {
        let table = table.into();
        let annotations = columns.into_iter().map(|it| (table.to_string(), Annotation::Column(it)));
        self.schema.annotations.extend(annotations);
        self.table(table)
    }

    /// Declares a [table](App::table), and names the parts of its key for tools, instead of `id`, or `id1`
    /// to `id4`. [`App::columns`] has an example.
    ///
    /// The node does not start unless each part has a different name.
    pub fn key_columns<T: Serialize + DeserializeOwned, K: Name>(
        mut self,
        table: impl Into<Table<T, K>>,
        names: impl IntoIterator<Item = &'static str>,
    ) -> Self {
        let table = table.into();
        let names = names.into_iter().map(str::to_owned).collect();
        self.schema.annotations.push((table.to_string(), Annotation::KeyNames(names)));
        self.table(table)
    }

    /// Declares an [`Index`], which has an example, and its [table](App::table). The cluster builds it if
    /// it is new, and keeps it until `hearth index drop`. A [setup](App::setup) can query the indexes that
    /// were declared outside it, and can declare more.
    ///
    /// The node stores the constant `#[serde(default)]` of an indexed field in the rows that lack it, as a
    /// [backfill](App::backfill) would.
    ///
    /// Until its indexes are built, a node votes and serves Hearth's API, but is not ready, and runs
    /// neither the router nor jobs. If stored rows are duplicates or lack a field, it logs them, and
    /// continues once they have been corrected. `docs/applications/indexes.md` has the details.
    ///
    /// The node does not start if `T` lacks one of the fields, `V` does not match them, or an index
    /// on a timestamp, a decimal or a float lacks its cast.
    pub fn index<T: Serialize + DeserializeOwned, K: Name, V: DeserializeOwned>(
        mut self,
        index: impl Into<Index<T, K, V>>,
    ) -> Self {
        let index = index.into();
        self.schema.steps.push(Step::Index(index.declaration()));
        self.table(index.table())
    }

    /// Declares a [`Search`](crate::Search), which has an example, and its [table](App::table).
    ///
    /// Each node keeps its own index in its data directory. A starting node is not ready, and does not run
    /// its setup, until it has reached the cluster and its index is current or has failed.
    ///
    /// The node does not start if `T` does not match one of the fields or columns, or `S` does not match the scope.
    #[cfg(feature = "search")]
    pub fn search<T: Serialize + DeserializeOwned, K: Name, S: DeserializeOwned + 'static>(
        self,
        search: crate::Search<T, K, S>,
    ) -> Self {
        crate::unstable::with_search(self.table(search.table()), search.declaration())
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
    /// with up to 50 rows, or up to 1,000 while the cluster is idle. It may run again, so it must have no
    /// other effect. It can read other tables through `tx`, and write them. **If it writes anything, its
    /// row must no longer match.** A row is therefore converted once each time that a writer stores it
    /// unfilled. A row that it leaves alone is not written.
    ///
    /// A row *fails* if it breaks that rule, cannot be decoded or becomes a duplicate, or if `change`
    /// returns an error or panics. The node logs it, continues with the others, and retries it every ten
    /// seconds. Failed rows keep a new release from becoming ready, and `hearth status` lists them.
    ///
    /// The backfills stop once two later executables with other declarations have started in the cluster,
    /// whatever their [versions](App::new), unless `force_backfills` is set.
    ///
    /// Backfills and indexes start in the order of their declaration. `name` is for the log, the status
    /// and the metrics. The node does not start unless it is unique, and has 1 to 64 ASCII letters,
    /// digits, `-`, `_` and `.`. `docs/applications/changing-a-table.md` has the usual changes.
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
