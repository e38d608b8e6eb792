//! The options of one search.

use std::fmt;
use std::marker::PhantomData;

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use hearthdb_store::{Bounds, Code, Error, Name, Result, Store, ToName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::condition::{Condition, Order, TypedColumn, check_value_count};
use crate::cursor::{Place, Sorting};
use crate::definition::{Definition, NAME_POSITION};
use crate::file::select::Request;
use crate::hits::Hits;
use crate::query::Query;
use crate::run::{Filter, misuse, run};

const DEFAULT_LIMIT: usize = 20;
/// Maximum number of conditions, and of orders.
const PARTS_MAX: usize = 1000;

/// A request from [`Search::list`](crate::Search::list) or [`Search::find`](crate::Search::find).
///
/// A row must meet all conditions. As in SQL, the options apply in a fixed order: the conditions, the orders,
/// `after`, `offset`, `limit`. A column that is not declared, or a value of the wrong type, fails the request
/// with `InvalidParameter`.
#[must_use = "a request does nothing until it is awaited"]
pub struct Find<'a, T, K = String> {
    store: Store,
    definition: Definition,
    /// `None` if it is invalid.
    scope: Option<String>,
    text: Option<String>,
    as_you_type: bool,
    conditions: Result<Vec<Condition>>,
    filters: Vec<Filter<'a, T>>,
    orders: Result<Vec<Order>>,
    is_reverse: bool,
    cursor: String,
    offset: usize,
    limit: usize,
    name_type: PhantomData<fn() -> K>,
}

impl<'a, T, K> Find<'a, T, K> {
    pub(crate) fn new(store: Store, definition: Definition, scope: Option<String>) -> Self {
        Self {
            store,
            definition,
            scope,
            text: None,
            as_you_type: false,
            conditions: Ok(Vec::new()),
            filters: Vec::new(),
            orders: Ok(Vec::new()),
            is_reverse: false,
            cursor: String::new(),
            offset: 0,
            limit: DEFAULT_LIMIT,
            name_type: PhantomData,
        }
    }

    pub(crate) fn with_text(self, text: &str) -> Self {
        Self { text: Some(text.to_owned()), ..self }
    }

    /// Selects the rows that match `text`, which is anything that a visitor types: words that must all occur,
    /// a `"phrase"`, an `-excluded` word or phrase, and `or` between alternatives. It replaces an earlier text.
    /// A row that has the sign too is not excluded, so `rm -rf` finds the title `rm -rf`.
    ///
    /// Without an [order](Find::order_by), the best match is first. A blank text is no condition.
    pub fn matching(self, text: impl AsRef<str>) -> Self {
        match text.as_ref() {
            blank if blank.trim().is_empty() => Self { text: None, ..self },
            text => self.with_text(text),
        }
    }

    /// Takes the last word as a prefix, unless it is excluded or anything follows it: `log ent` finds
    /// `log entry`.
    pub fn as_you_type(self) -> Self {
        Self { as_you_type: true, ..self }
    }

    /// Calls `apply` if there is a value, as for an optional parameter of a page:
    /// `query.when(tag, |query, tag| query.equal("tags", tag))`. For the fields of an HTML form, which may be
    /// empty, extract the parameters with `SkipEmpty`.
    pub fn when<V>(self, value: Option<V>, apply: impl FnOnce(Self, V) -> Self) -> Self {
        match value {
            Some(value) => apply(self, value),
            None => self,
        }
    }

    /// Leaves out the rows for which `keep` returns `false`. It reads the rows in order until the page is
    /// full, so declare a [column](crate::Search::columns) for a condition that few of them meet.
    pub fn filter(mut self, keep: impl Fn(&T) -> bool + Send + Sync + 'a) -> Self {
        self.filters.push(Box::new(keep));
        self
    }

    /// Sorts by a column, such as `"title"`, or in descending order by `"-title"`. A further call sorts the
    /// rows that are equal so far. Their names decide last, in the direction of the last order.
    ///
    /// As in an index, `None` is below every value, strings sort by their bytes, and enums by their names.
    pub fn order_by(mut self, column: impl AsRef<str>) -> Self {
        append(&mut self.orders, "orders", |_| {
            Order::parse(&self.definition, column.as_ref()).map(Some)
        });
        self
    }

    /// Reverses the whole order.
    pub fn reverse(self) -> Self {
        Self { is_reverse: true, ..self }
    }

    /// Continues after the last row of an earlier page with the same order, from its
    /// [`next_cursor`](Hits::next_cursor). That row may have been changed or deleted since.
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self { cursor: cursor.into(), ..self }
    }

    /// Skips `rows`. While the table does not change, every node has the same order.
    pub fn offset(self, rows: usize) -> Self {
        Self { offset: rows, ..self }
    }

    /// Returns at most `rows`, instead of 20.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: rows, ..self }
    }
}

/// The conditions. A list meets one if any of its elements does, and a negative one if none does.
impl<T: DeserializeOwned, K> Find<'_, T, K> {
    /// Selects the rows in which `column` has `value`, which must not be `None`.
    pub fn equal(self, column: &str, value: impl Serialize) -> Self {
        self.with(column, |column| column.equal(&value))
    }

    /// Selects exactly the rows that [`equal`](Find::equal) does not, including those with `None`.
    pub fn not_equal(self, column: &str, value: impl Serialize) -> Self {
        self.with(column, |column| column.equal(&value).map(Condition::negated))
    }

    /// Selects the rows in which `column` has one of `values`, which may include `None`. Without values, it
    /// selects no row.
    pub fn one_of(self, column: &str, values: impl IntoIterator<Item: Serialize>) -> Self {
        self.with(column, |column| column.one_of(values))
    }

    /// Selects exactly the rows that [`one_of`](Find::one_of) does not.
    pub fn none_of(self, column: &str, values: impl IntoIterator<Item: Serialize>) -> Self {
        self.with(column, |column| column.one_of(values).map(Condition::negated))
    }

    /// Selects the rows in which `column` is within a range, such as `10..20` or `since..`. `None` is in no
    /// range. An enum has no ranges.
    pub fn range<V: Serialize>(mut self, column: &str, values: impl Bounds<V, Value = V>) -> Self {
        append(&mut self.conditions, "conditions", |_| {
            TypedColumn::find::<T>(&self.definition, column)?
                .range(values.start_bound(), values.end_bound())
        });
        self
    }

    /// Selects the rows in which `column` is `None`, or an empty list.
    pub fn is_null(self, column: &str) -> Self {
        self.with(column, |column| Ok(column.is_null()))
    }

    /// Selects exactly the rows that [`is_null`](Find::is_null) does not.
    pub fn is_not_null(self, column: &str) -> Self {
        self.with(column, |column| Ok(column.is_null().negated()))
    }

    /// Selects the rows whose names are within a range, such as `..100`.
    pub fn name_range(mut self, names: impl Bounds<K, Value: ToName<K>>) -> Self {
        let start = names.start_bound().map(name_text::<K>);
        let end = names.end_bound().map(name_text::<K>);
        append(&mut self.conditions, "conditions", |_| Ok(Some(Condition::names(start, end))));
        self
    }

    fn with(mut self, column: &str, make: impl FnOnce(TypedColumn) -> Result<Condition>) -> Self {
        append(&mut self.conditions, "conditions", |earlier| {
            let condition = make(TypedColumn::find::<T>(&self.definition, column)?)?;
            check_value_count(earlier.iter().chain([&condition]).map(|it| it.ranges.len()).sum())?;
            Ok(Some(condition))
        });
        self
    }
}

impl<'a, T: DeserializeOwned + Send + 'a, K: Name> Find<'a, T, K> {
    /// Returns the page, and the exact number of rows on all pages: `after`, `offset` and `limit` do not affect
    /// it. Both are of one revision. It cannot be combined with [`filter`](Find::filter).
    pub fn with_total(self) -> BoxFuture<'a, Result<(Hits<T, K>, u64)>> {
        Box::pin(async move {
            if !self.filters.is_empty() {
                let detail = "with_total and filter cannot be combined. Declare a column for the \
                              condition of the filter";
                return Err(misuse(detail.to_owned()));
            }
            self.run().await
        })
    }

    async fn run(self) -> Result<(Hits<T, K>, u64)> {
        let Self { definition, limit, .. } = self;
        let scope = self.scope.ok_or_else(|| {
            misuse("the scope of a search must be a string, an integer or a boolean".into())
        })?;
        if self.text.is_some() && definition.fields.is_empty() {
            let detail = format!("the search {definition} has no text. Pass fields to Search::new");
            return Err(misuse(detail));
        }
        let parse = |text: String| Query::parse(&text, self.as_you_type, definition.language());
        let query = self.text.map(parse).transpose()?;
        let conditions = self.conditions?;
        let sorting = complete_orders(self.orders?, query.is_some(), self.is_reverse);
        let Place { after, rows } = sorting.place(&definition, &self.cursor)?;
        let offset = self.offset.saturating_add(rows);
        let is_used = |position| {
            conditions.iter().any(|condition| condition.position == position)
                || sorting.orders.iter().any(|order| order.position == position)
        };
        let used = definition.columns().filter(|(position, _)| is_used(*position));
        let unconfirmed = used.filter(|(_, column)| column.is_unconfirmed::<T>());
        let unconfirmed_positions = unconfirmed.map(|(position, _)| position).collect();
        let request = Request {
            definition,
            scope,
            query,
            conditions: conditions.into(),
            unconfirmed_positions,
            sorting,
            after,
            offset,
            limit,
        };
        run(&self.store, request, &self.filters).await
    }
}

impl<'a, T: DeserializeOwned + Send + 'a, K: Name> IntoFuture for Find<'a, T, K> {
    type Output = Result<Hits<T, K>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run().map_ok(|(hits, _)| hits))
    }
}

impl<T, K> fmt::Debug for Find<'_, T, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Find").field("text", &self.text).finish_non_exhaustive()
    }
}

/// Adds the part that `make` returns, which sees the earlier ones. Nothing is kept after the first error.
fn append<P>(parts: &mut Result<Vec<P>>, kind: &str, make: impl FnOnce(&[P]) -> Result<Option<P>>) {
    let Ok(earlier) = parts else { return };
    match make(earlier) {
        Ok(Some(_)) if earlier.len() == PARTS_MAX => {
            let detail = format!("the search has over {PARTS_MAX} {kind}. Use fewer");
            *parts = Err(Error::new(Code::InvalidParameter, detail));
        }
        Ok(part) => earlier.extend(part),
        Err(error) => *parts = Err(error),
    }
}

/// Returns a key without the prefix of its table.
fn name_text<K>(name: &impl ToName<K>) -> String {
    let mut text = String::new();
    name.append_name(&mut text);
    text
}

/// Appends the order of the names. A repeated column is left out, because it cannot decide anything.
fn complete_orders(chosen: Vec<Order>, has_text: bool, is_reverse: bool) -> Sorting {
    let is_ranked = has_text && chosen.is_empty();
    let is_descending = chosen.last().is_some_and(|order| order.is_descending);
    let mut orders = Vec::<Order>::new();
    for order in chosen.into_iter().chain([Order { position: NAME_POSITION, is_descending }]) {
        if orders.iter().all(|earlier| earlier.position != order.position) {
            orders.push(Order { is_descending: order.is_descending != is_reverse, ..order });
        }
    }
    Sorting { is_ranked, orders }
}
