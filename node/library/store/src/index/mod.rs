//! Typed indexes. A query is a range of the positions that `hearthdb_model::index` defines.

pub(crate) mod declaration;
pub(crate) mod probe;
#[cfg(test)]
mod tests;
pub(crate) mod violations;

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;

use hearthdb_model::index::IndexDefinition;
use serde::Serialize;

use crate::backend::KeyRange;
use crate::name::validate;
use crate::selection::Rows;
use crate::term::Term;
use crate::{Argument, ByName, ByValue, Code, Error, Result, Selection, Table};

/// The rows of a `Table<T, K>`, sorted by a value of the type `V` and then by name. The value is one
/// field of `T`, or a tuple of 2 to 4.
///
/// Declare it with `App::index`. The cluster then maintains it for every writer. Pass it, or a part of
/// it, to [`Store::list`](crate::Store::list) or [`Transaction::list`](crate::Transaction::list).
///
/// ```
/// use hearth::{App, Index, Table};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User { email: String, city: String, age: u8 }
///
/// const USERS: Table<User, u64> = Table::new("users/");
/// const BY_EMAIL: Index<User, u64, String> = USERS.unique(&["email"]);
/// const BY_CITY: Index<User, u64, (String, u8)> = USERS.index(&["city", "age"]);
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// let app = || App::new("club", "1.0.0").index(BY_EMAIL).index(BY_CITY);
/// # let cluster = hearth::testing::Cluster::start(1, app).await?;
/// # let store = cluster.store(0);
///
/// let ann = User { email: "ann@example.com".into(), city: "Oslo".into(), age: 34 };
/// store.insert(USERS.key(1), &ann).await?;
/// assert!(store.insert(USERS.key(2), &ann).await.is_err_and(|it| it.is_duplicate(BY_EMAIL)));
///
/// assert!(store.list(BY_EMAIL.equal("ann@example.com")).first().await?.is_some());
/// assert_eq!(store.list(BY_CITY.within("Oslo")).range(30..40).names().await?, [1]);
/// # Ok(()) }
/// ```
///
/// # Fields
/// A field is named as in the stored JSON, and a dot selects a nested one: `"address.city"`. It must
/// be a string, an integer, a boolean or null in JSON, as are an [`Id`](crate::Id), an enum without
/// data, and a newtype or `Option` of these. Strings sort by their bytes. Enums sort by their names, so they
/// cannot be the bound of a [range](crate::List::range).
///
/// Other types need a cast, as in `"created::time"`. It applies to rows and to queries.
///
/// | Cast | For | Order and equality |
/// |---|---|---|
/// | `::time` | the timestamps of chrono, time and jiff, and RFC 3339 text | by instant; no offset means UTC |
/// | `::number` | floats, decimals, and strings that hold a number | by exact decimal value |
/// | `::lower` | strings | ignores the case of every letter |
///
/// A row whose first field is `None` is not in the index, so `V` needs no `Option` for that field. If it
/// has one, a list without a bound fails, because it would lack those rows. In later fields, `None` sorts
/// first, a range includes it only as its bound, and the row is never a duplicate.
///
/// # Errors
/// A query fails with [`Code::IndexUnavailable`] unless the index has been declared and built. A write
/// fails with [`Code::InvalidBody`] if a field has another type, or all take more than 2,700 bytes. On a
/// node that declares the index, so does a put that lacks a field which is not an `Option`.
#[must_use = "pass it to `App::index` or `list`"]
pub struct Index<T, K, V> {
    table: Table<T, K>,
    fields: &'static [&'static str],
    is_unique: bool,
    /// The arguments of [`Index::within`].
    term: Result<Term>,
    value: PhantomData<fn() -> V>,
}

impl<T, K> Table<T, K> {
    /// Returns the [`Index`] on 1 to 4 `fields`.
    pub const fn index<V>(self, fields: &'static [&'static str]) -> Index<T, K, V> {
        let term = Ok(Term { text: String::new(), fields_left: fields });
        Index { table: self, fields, is_unique: false, term, value: PhantomData }
    }

    /// Like [`Table::index`], but a write fails with [`Code::Duplicate`] if it would leave two rows
    /// that are equal in all `fields`. See [`Error::is_duplicate`].
    pub const fn unique<V>(self, fields: &'static [&'static str]) -> Index<T, K, V> {
        let mut index = self.index(fields);
        index.is_unique = true;
        index
    }
}

impl<T, K, V> Index<T, K, V> {
    /// Selects the rows that have `value`, in the order of their names.
    pub fn equal(&self, value: impl Argument<V> + Serialize) -> Selection<T, K, ByName<true>> {
        self.select(|term| Ok(term.complete(&value)? + self.table.prefix()))
    }

    /// Returns the part of this index whose first field is `value`, as an index on the other fields.
    /// For several leading fields, call it again.
    pub fn within<R>(&self, value: impl Argument<V::First> + Serialize) -> Index<T, K, R>
    where
        V: Composite<Rest = R>,
    {
        let Self { table, fields, is_unique, term, .. } = self.clone();
        let term = term.and_then(|term| term.with_part(&value));
        Index { table, fields, is_unique, term, value: PhantomData }
    }

    #[doc(hidden)]
    pub fn table(&self) -> &Table<T, K> {
        &self.table
    }

    fn definition(&self) -> Result<IndexDefinition, String> {
        IndexDefinition::new(self.table.prefix(), self.fields, self.is_unique)
    }

    /// Selects the positions that begin with `prefix`.
    fn select<O>(&self, prefix: impl FnOnce(&Term) -> Result<String>) -> Selection<T, K, O> {
        Selection::new(self.term.clone().and_then(|term| {
            self.table.check_unambiguous()?;
            let definition = self.definition().map_err(|it| Error::new(Code::Internal, it))?;
            let range =
                KeyRange::of_index(definition, validate("index query", prefix(&term)?.into())?);
            let is_option = type_name::<V>().trim_prefix('(').starts_with("core::option::Option<");
            let lacks_none = is_option && range.prefix.is_empty();
            Ok(Rows { range, table_prefix: self.table.prefix().to_owned(), term, lacks_none })
        }))
    }
}

impl<T, K> Index<T, K, String> {
    /// Selects the rows whose value begins with `text`. Case matters unless the field has `::lower`.
    pub fn starts_with(&self, text: &str) -> Selection<T, K, ByValue<String>> {
        self.select(|term| term.text_prefix(text))
    }
}

impl Error {
    /// Returns whether the unique `index` has refused a write, so that nothing was changed. The code
    /// is then [`Code::Duplicate`]. A transaction is checked when it commits, so match the result of
    /// [`Store::transact`](crate::Store::transact).
    pub fn is_duplicate<T, K, V>(&self, index: impl Into<Index<T, K, V>>) -> bool {
        self.code() == Code::Duplicate
            && index.into().definition().is_ok_and(|it| self.index() == Some(it.name()))
    }
}

/// The value of an index on several fields, for [`Index::within`].
#[diagnostic::on_unimplemented(
    message = "`within` needs an index on several fields, but only a `{Self}` is left",
    note = "for the last field, use `equal`"
)]
pub trait Composite {
    /// The first field.
    type First;
    /// The other field, or a tuple of the others.
    type Rest;
}

impl<A, B> Composite for (A, B) {
    type First = A;
    type Rest = B;
}

impl<A, B, C> Composite for (A, B, C) {
    type First = A;
    type Rest = (B, C);
}

impl<A, B, C, D> Composite for (A, B, C, D) {
    type First = A;
    type Rest = (B, C, D);
}

impl<T, K, V> From<&Index<T, K, V>> for Selection<T, K, ByValue<V>> {
    fn from(index: &Index<T, K, V>) -> Self {
        index.select(|term| Ok(term.text.clone()))
    }
}

impl<T, K, V> From<Index<T, K, V>> for Selection<T, K, ByValue<V>> {
    fn from(index: Index<T, K, V>) -> Self {
        (&index).into()
    }
}

impl<T, K, V> From<&Self> for Index<T, K, V> {
    fn from(borrowed: &Self) -> Self {
        borrowed.clone()
    }
}

// Derived implementations would require the same traits of `T`, `K` and `V`.
impl<T, K, V> Clone for Index<T, K, V> {
    fn clone(&self) -> Self {
        Self { table: self.table.clone(), term: self.term.clone(), ..*self }
    }
}

/// Writes the name that `hearth index` knows, such as `users/:unique:email`.
impl<T, K, V> fmt::Display for Index<T, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.definition().as_ref().map_or_else(String::as_str, IndexDefinition::name))
    }
}

impl<T, K, V> fmt::Debug for Index<T, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}
