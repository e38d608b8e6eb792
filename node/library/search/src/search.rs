//! The declaration of a search.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use hearthdb_server::status::search_indexes::SearchDeclaration;
use hearthdb_store::schema::{Defaults, check_equality_field, check_field_exists};
use hearthdb_store::{Argument, Store, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::definition::{Definition, scope_text};
use crate::find::Find;
use crate::indexer;
use crate::language::Language;

const FIELDS_MAX: usize = 8;
const COLUMNS_MAX: usize = 32;

/// Answers the list pages of a `Table<T, K>`: text, conditions, orders and totals, in any combination. `S` is
/// the type of its [scope](Search::scoped_by), if it has one.
///
/// Declare it with `App::search`. Each node then keeps an index in its data directory, for every writer.
/// `docs/applications/lists-and-search.md` has a whole page, and says which words match.
///
/// ```
/// # use hearthdb_search::Search;
/// # use hearth::{Entry, Id, Result, Store, Table};
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Note { user: u64, title: String, body: String, tags: Vec<String>, edited: String }
///
/// const NOTES: Table<Note, Id> = Table::new("notes/");
/// const LISTING: Search<Note, Id, u64> = Search::new(NOTES, &["title", "body::html"])
///     .scoped_by("user")
///     .language("english")
///     .columns(&["tags[]", "title::lower", "edited::time"]);
///
/// async fn page(store: &Store, user: u64, tag: Option<&str>) -> Result<(Vec<Entry<Note, Id>>, u64)> {
///     let query = LISTING.within(user).list(store).matching(r#"raft "log entry" -paxos"#);
///     let query = query.when(tag, |query, tag| query.equal("tags", tag));
///     let (hits, total) = query.order_by("-edited").offset(20).limit(20).with_total().await?;
///     Ok((hits.into_iter().collect(), total))
/// }
/// ```
#[must_use = "pass it to `App::search`, or call `list` or `find`"]
pub struct Search<T, K = String, S = ()> {
    table: Table<T, K>,
    fields: &'static [&'static str],
    scope_field: Option<&'static str>,
    language: Option<&'static str>,
    columns: &'static [&'static str],
    /// The JSON of the argument of [`Search::within`], if that is valid.
    scope: Option<String>,
    scope_type: PhantomData<fn() -> S>,
}

impl<T, K, S> Search<T, K, S> {
    /// Returns the search over the text in up to 8 `fields`. A word in the first counts four times. With
    /// [columns](Search::columns), there need be no field.
    ///
    /// A field is named as in the stored JSON, and a dot selects a nested one: `"author.name"`. Every string
    /// and number within it is searched, so it may be a list of tags. A row may omit it, and the node then
    /// stores its default. Of `"body::html"`, only the text that a browser would show is searched.
    pub const fn new(table: Table<T, K>, fields: &'static [&'static str]) -> Self {
        Self {
            table,
            fields,
            scope_field: None,
            language: None,
            columns: &[],
            scope: None,
            scope_type: PhantomData,
        }
    }

    /// Declares up to 32 fields by which a request can select and sort rows.
    ///
    /// They have the types and casts of the fields of an `Index`, as in `"created::time"`. A list of such
    /// values is written `"tags[]"` or `"tags[]::lower"`. A request names only the field: `"tags"`.
    ///
    /// If `T` hides its fields, as do `serde_json::Value` and `#[serde(flatten)]`, a request fails if it uses a
    /// column that no row has. Write `"deleted?"` or `"due?::time"` for a field that every row may lack.
    pub const fn columns(mut self, columns: &'static [&'static str]) -> Self {
        self.columns = columns;
        self
    }

    /// Lets a word also match its other forms in a language, such as `"english"` or `"german"`: `compilers`
    /// then finds `compiled`. It uses the [Snowball](https://snowballstem.org/algorithms/) stemmer of that name.
    pub const fn language(mut self, name: &'static str) -> Self {
        self.language = Some(name);
        self
    }

    /// Divides the rows by a field of the type `S`, such as their owner. Each search is then
    /// [within](Search::within) one scope.
    ///
    /// The field must be a string, an integer or a boolean in JSON, as is an `Id`. No search finds a row
    /// in which it is `None`.
    pub const fn scoped_by(mut self, field: &'static str) -> Self {
        self.scope_field = Some(field);
        self
    }

    /// Returns the search over the rows of one scope.
    pub fn within(&self, scope: impl Argument<S> + Serialize) -> Search<T, K> {
        let scope = serde_json::to_value(scope).ok().as_ref().and_then(scope_text);
        let Self { fields, scope_field, language, columns, .. } = *self;
        let table = self.table.clone();
        Search { table, fields, scope_field, language, columns, scope, scope_type: PhantomData }
    }

    fn definition(&self) -> Definition {
        let Self { fields, scope_field, language, columns, .. } = *self;
        Definition { table: self.table.to_string(), fields, scope_field, language, columns }
    }

    #[doc(hidden)]
    pub fn table(&self) -> &Table<T, K> {
        &self.table
    }
}

impl<T, K> Search<T, K> {
    /// Lists the rows in the order of their names. The methods of [`Find`] narrow and sort them.
    ///
    /// The result is [`Hits`](crate::Hits): 20 rows, unless a [limit](Find::limit) is set. They come from one
    /// revision, which is as current as a list through `store` would be.
    ///
    /// # Errors
    /// | Code | Cause |
    /// |---|---|
    /// | `InvalidParameter` | A column is not declared or is in no row, or a value is not of its type; the text has over 8,192 bytes, 1,024 words, or 100 occurrences of one word; there are over 1,000 conditions or orders, or 100,000 values; or the page needs over 100,000 rows |
    /// | `ResultTooLarge` | The rows of the page have over 64 MiB, or do not fit in the memory of a small node |
    /// | `Overloaded` | The index took over a second, or other searches kept it busy for the request timeout; or the search is large, and the node is near its memory limit |
    /// | `IndexUnavailable` | This node's index is being built, lags beyond the request timeout, or has failed; or a default cannot be stored |
    /// | `Forbidden` | The principal may not read the whole table |
    /// | `Internal` | The search was not declared, or `store` is remote or used within a transaction |
    pub fn list<'a>(&self, store: &Store) -> Find<'a, T, K> {
        let scope = self.scope_field.map_or(Some(String::new()), |_| self.scope.clone());
        Find::new(store.clone(), self.definition(), scope)
    }

    /// Finds the rows that match `text`, best first. This is [`list`](Search::list) with
    /// [`matching`](Find::matching), except that a blank text finds no row.
    pub fn find<'a>(&self, store: &Store, text: &str) -> Find<'a, T, K> {
        self.list(store).with_text(text)
    }
}

impl<T: Serialize + DeserializeOwned, K, S: DeserializeOwned + 'static> Search<T, K, S> {
    /// Fails if the fields cannot match `T` and `S`.
    #[doc(hidden)]
    pub fn declaration(&self) -> Result<SearchDeclaration, String> {
        let definition = self.definition();
        Self::check(&definition).map_err(|reason| format!("search {definition}: {reason}"))?;
        let paths = |is_list| {
            let columns = definition.columns().filter(move |(_, it)| it.is_list == is_list);
            columns.map(|(_, column)| column.field.path)
        };
        // As in a text, an empty list need not be stored.
        let texts = Vec::from_iter(definition.text_paths().chain(paths(true)));
        let defaults =
            Defaults::of_search::<T>(self.scope_field, &Vec::from_iter(paths(false)), &texts);
        Ok(SearchDeclaration {
            name: definition.to_string(),
            table: definition.table.clone(),
            defaults,
            start: Arc::new(move |node| Box::pin(indexer::start(definition.clone(), node))),
        })
    }

    fn check(definition: &Definition) -> Result<(), String> {
        let (fields, columns) = (definition.fields.len(), definition.columns.len());
        if fields > FIELDS_MAX || fields + columns == 0 {
            return Err(format!("it has {fields} fields, but needs 1 to {FIELDS_MAX}, or columns"));
        }
        if columns > COLUMNS_MAX {
            return Err(format!("it has {columns} columns; the limit is {COLUMNS_MAX}"));
        }
        definition.text_paths().try_for_each(check_field_exists::<T>)?;
        definition.language.map(Language::named).transpose()?;
        let mut names = BTreeSet::new();
        for (_, column) in definition.columns() {
            column.shape::<T>()?;
            if !names.insert(column.field.path) {
                return Err(format!("it has the column {:?} twice. Remove one", column.field.path));
            }
        }
        match (definition.scope_field, TypeId::of::<S>() == TypeId::of::<()>()) {
            (None, true) => Ok(()),
            (None, false) => Err("its type has a scope, but it has none. Add scoped_by".to_owned()),
            (Some(_), true) => {
                Err("its type lacks the scope. Write Search<T, K, Scope>".to_owned())
            }
            (Some(field), false) => check_equality_field::<T, S>(field),
        }
    }
}

/// Writes the name that `hearth status` shows, such as `notes/:search:title,body:by:user`.
impl<T, K, S> fmt::Debug for Search<T, K, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.definition(), f)
    }
}
