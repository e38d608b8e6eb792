//! The declaration of a search.

use std::any::TypeId;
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

const FIELDS_MAX: usize = 8;

/// A text search over some fields of a `Table<T, K>`. `S` is the type of its [scope](Search::scoped_by),
/// if it has one.
///
/// Declare it with `App::search`. Each node then keeps an index in its data directory, for every writer.
/// `docs/how-to/search-text.md` has a whole search box, and says which words match.
///
/// ```
/// # use hearthdb_search::Search;
/// # use hearth::{Entry, Id, Result, Store, Table};
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Note { user: u64, title: String, body: String, is_archived: bool }
///
/// const NOTES: Table<Note, Id> = Table::new("notes/");
/// const TEXT: Search<Note, Id, u64> = Search::new(NOTES, &["title", "body"]).scoped_by("user");
///
/// async fn second_page(store: &Store, user: u64) -> Result<Vec<Entry<Note, Id>>> {
///     let hits = TEXT.within(user).find(store, r#"raft "log entry" -paxos"#);
///     let hits = hits.filter(|note| !note.is_archived).offset(20).limit(20).await?;
///     Ok(hits.into_iter().collect())
/// }
/// ```
#[must_use = "pass it to `App::search`, or call `find`"]
pub struct Search<T, K = String, S = ()> {
    table: Table<T, K>,
    fields: &'static [&'static str],
    scope_field: Option<&'static str>,
    /// The JSON of the argument of [`Search::within`], if that is valid.
    scope: Option<String>,
    scope_type: PhantomData<fn() -> S>,
}

impl<T, K, S> Search<T, K, S> {
    /// Returns the search over 1 to 8 `fields`. A word in the first counts four times.
    ///
    /// A field is named as in the stored JSON, and a dot selects a nested one: `"author.name"`. Every string
    /// and number within it is searched, so it may be a list of tags. A row may omit it, and the node then
    /// stores its default.
    pub const fn new(table: Table<T, K>, fields: &'static [&'static str]) -> Self {
        Self { table, fields, scope_field: None, scope: None, scope_type: PhantomData }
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
        let Self { table, fields, scope_field, .. } = self;
        Search { scope_field: *scope_field, scope, ..Search::new(table.clone(), fields) }
    }

    fn definition(&self) -> Definition {
        let table = self.table.to_string();
        Definition { table, fields: self.fields, scope_field: self.scope_field }
    }

    #[doc(hidden)]
    pub fn table(&self) -> &Table<T, K> {
        &self.table
    }
}

impl<T, K> Search<T, K> {
    /// Finds the rows that match `text`, which is anything that a visitor types: words that must all occur,
    /// a `"phrase"`, an `-excluded` word or phrase, and `or` between alternatives.
    ///
    /// The result is [`Hits`](crate::Hits): the best 20 rows, unless a [limit](Find::limit) is set. They
    /// come from one revision, which is as current as a list through `store` would be.
    ///
    /// # Errors
    /// | Code | Cause |
    /// |---|---|
    /// | `InvalidParameter` | `text` has over 256 bytes, 16 words, or 4 words or phrases with the same first word; or the page is beyond the best 10,000 matches |
    /// | `ResultTooLarge` | The rows of the page have over 64 MiB, or do not fit in the memory of a small node |
    /// | `Overloaded` | The index took over a second, or other searches kept it busy for the request timeout |
    /// | `IndexUnavailable` | This node's index is being built, lags beyond the request timeout, or has failed; or a default cannot be stored |
    /// | `Forbidden` | The principal may not read the whole table |
    /// | `Internal` | The search was not declared, or `store` is remote or used within a transaction |
    pub fn find<'a>(&self, store: &Store, text: &str) -> Find<'a, T, K> {
        let scope = self.scope_field.map_or(Some(String::new()), |_| self.scope.clone());
        Find::new(store.clone(), self.definition(), scope, text.to_owned())
    }
}

impl<T: Serialize + DeserializeOwned, K, S: DeserializeOwned + 'static> Search<T, K, S> {
    /// Fails if the fields cannot match `T` and `S`.
    #[doc(hidden)]
    pub fn declaration(&self) -> Result<SearchDeclaration, String> {
        let definition = self.definition();
        self.check_fields().map_err(|reason| format!("search {definition}: {reason}"))?;
        Ok(SearchDeclaration {
            name: definition.to_string(),
            table: definition.table.clone(),
            defaults: Defaults::of::<T>(self.scope_field.as_slice(), self.fields),
            start: Arc::new(move |node| Box::pin(indexer::start(definition.clone(), node))),
        })
    }

    fn check_fields(&self) -> Result<(), String> {
        let count = self.fields.len();
        if !(1..=FIELDS_MAX).contains(&count) {
            return Err(format!("it has {count} fields, but needs 1 to {FIELDS_MAX}"));
        }
        self.fields.iter().try_for_each(|field| check_field_exists::<T>(field))?;
        match (self.scope_field, TypeId::of::<S>() == TypeId::of::<()>()) {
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
