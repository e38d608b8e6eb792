//! The rows that a list reads, and their order.

use std::marker::PhantomData;

use crate::backend::KeyRange;
use crate::name::validate;
use crate::range::text_after_prefix;
use crate::term::Term;
use crate::{Result, Table};

/// The argument of a list: a [`Table`], an [`Index`](crate::Index), or a part of an index. `O` is its
/// order, [`ByName`] or [`ByValue`].
#[derive(Debug)]
#[must_use = "pass it to `list`"]
pub struct Selection<T, K, O> {
    pub(crate) rows: Result<Rows>,
    entry: PhantomData<fn() -> (T, K)>,
    order: PhantomData<fn() -> O>,
}

/// The order of a table or, if `IS_INDEX`, of the rows that have one value in an index.
#[derive(Debug)]
pub struct ByName<const IS_INDEX: bool = false>;

/// The order of an index: by a value of the type `V`, and then by name.
#[derive(Debug)]
pub struct ByValue<V>(PhantomData<fn() -> V>);

/// A [`Selection`] without its types.
#[derive(Debug)]
pub(crate) struct Rows {
    pub(crate) range: KeyRange,
    pub(crate) table_prefix: String,
    /// The text that precedes each value, in the order [`ByValue`].
    pub(crate) term: Term,
    /// Whether their type includes the rows whose first field is `None`, which an index lacks.
    pub(crate) lacks_none: bool,
}

impl<T, K, O> Selection<T, K, O> {
    pub(crate) fn new(rows: Result<Rows>) -> Self {
        Self { rows, entry: PhantomData, order: PhantomData }
    }
}

impl<T> Table<T> {
    /// Selects the rows whose names begin with `text`, like `LIKE 'ann%'` in SQL. The entries have their
    /// whole names.
    pub fn starts_with(&self, text: &str) -> Selection<T, String, ByName> {
        let Selection { rows, .. } = Selection::from(self);
        Selection::new(rows.and_then(|rows| {
            let start = validate("prefix", format!("{}{text}", rows.table_prefix).into())?;
            let end = text_after_prefix(&start);
            Ok(Rows { range: KeyRange { start, end, ..rows.range }, ..rows })
        }))
    }
}

impl<T, K> From<Table<T, K>> for Selection<T, K, ByName> {
    fn from(table: Table<T, K>) -> Self {
        Self::new(table.into_prefix().map(|table_prefix| Rows {
            range: KeyRange::prefix(table_prefix.clone()),
            table_prefix,
            term: Term::default(),
            lacks_none: false,
        }))
    }
}

impl<T, K> From<&Table<T, K>> for Selection<T, K, ByName> {
    fn from(table: &Table<T, K>) -> Self {
        table.clone().into()
    }
}
