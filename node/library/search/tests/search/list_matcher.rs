//! Random conditions, orders and pages, and the same in plain Rust over all rows.

use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};

use hearth::{Entry, Store};
use hearthdb_search::{Find, Search};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::{NOTES, Note, Status, TEXT, USER_TEXT};

type Row = Entry<Note, u64>;
type Request = Find<'static, Note, u64>;

const SORTABLE: [&str; 5] = ["title", "status", "priority", "price", "due"];
/// In the order of their instants. Their text has another one.
const TIMES: [&str; 4] =
    ["1969-12-31", "2027-01-01T02:00:00+03:00", "2026-12-31T23:30:00Z", "2027-01-01T00:00:00.5Z"];

/// Gives random values to the columns that have no words.
pub fn with_random_columns(note: Note, random: &mut StdRng) -> Note {
    Note {
        status: *[Status::Open, Status::Open, Status::Done, Status::Late].choose(random).unwrap(),
        priority: Some(random.random_range(-12..12)).filter(|it| *it > -9),
        price: f64::from(random.random_range(-400..400)) / 8.0,
        due: TIMES.get(random.random_range(0..=TIMES.len())).map(|time| (*time).to_owned()),
        ..note
    }
}

/// A value that compares as its column must.
#[derive(Debug, Clone, PartialEq, PartialOrd)]
enum Plain {
    Number(f64),
    Text(String),
}

/// Returns the values of a column, each with its JSON. There is none for `None`.
fn values(note: &Note, column: &str) -> Vec<(Plain, Value)> {
    let plain = |value: &Value| match (column, value.as_str()) {
        ("due", Some(time)) => {
            Plain::Number(TIMES.iter().position(|it| *it == time).unwrap() as f64)
        }
        ("title", Some(title)) => Plain::Text(title.to_lowercase()),
        (_, Some(text)) => Plain::Text(text.to_owned()),
        (_, None) => Plain::Number(value.as_f64().unwrap()),
    };
    let values = match json!(note)[column].take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        value => vec![value],
    };
    values.into_iter().map(|value| (plain(&value), value)).collect()
}

#[derive(Debug)]
enum Test {
    Equal((Plain, Value)),
    OneOf(Vec<(Plain, Value)>),
    Range(Bound<(Plain, Value)>, Bound<(Plain, Value)>),
    IsNull,
    Names(u64, u64),
}

#[derive(Debug)]
struct Condition {
    column: &'static str,
    test: Test,
    is_negated: bool,
}

impl Condition {
    fn random(rows: &[Row], random: &mut StdRng) -> Self {
        let column = *SORTABLE.get(random.random_range(0..7)).unwrap_or(&"tags");
        let some_rows = Vec::from_iter(rows.sample(random, 6));
        let mut samples = some_rows.iter().flat_map(|row| values(&row.value, column));
        let bound = |value, random: &mut StdRng| match (value, random.random_range(0..3)) {
            (Some(value), 0) => Bound::Included(value),
            (Some(value), 1) => Bound::Excluded(value),
            _ => Bound::Unbounded,
        };
        let test = match (random.random_range(0..8), &some_rows[..]) {
            (0 | 1, _) => samples.next().map_or(Test::IsNull, Test::Equal),
            (2 | 3, _) => Test::OneOf(samples.take(random.random_range(0..7)).collect()),
            (4 | 5, _) if column != "status" => {
                Test::Range(bound(samples.next(), random), bound(samples.next(), random))
            }
            (6, [a, b, ..]) => Test::Names(a.name.min(b.name), a.name.max(b.name)),
            _ => Test::IsNull,
        };
        let can_negate = !matches!(test, Test::Range(..) | Test::Names(..));
        Self { column, test, is_negated: can_negate && random.random_bool(0.5) }
    }

    fn holds(&self, row: &Row) -> bool {
        let own = Vec::from_iter(values(&row.value, self.column).into_iter().map(|it| it.0));
        let is_met = match &self.test {
            Test::Equal((value, _)) => own.contains(value),
            Test::OneOf(values) => values.iter().any(|(value, _)| own.contains(value)),
            Test::Range(Bound::Unbounded, Bound::Unbounded) => true,
            Test::Range(start, end) => {
                let range = (start.clone().map(|it| it.0), end.clone().map(|it| it.0));
                own.iter().any(|value| range.contains(value))
            }
            Test::IsNull => own.is_empty(),
            Test::Names(first, end) => (*first..*end).contains(&row.name),
        };
        is_met != self.is_negated
    }

    fn apply(&self, request: Request) -> Request {
        let column = self.column;
        match (&self.test, self.is_negated) {
            (Test::Equal((_, json)), false) => request.equal(column, json),
            (Test::Equal((_, json)), true) => request.not_equal(column, json),
            (Test::OneOf(values), false) => request.one_of(column, values.iter().map(|it| &it.1)),
            (Test::OneOf(values), true) => request.none_of(column, values.iter().map(|it| &it.1)),
            (Test::Range(start, end), _) => {
                request.range(column, (start.clone().map(|it| it.1), end.clone().map(|it| it.1)))
            }
            (Test::IsNull, false) => request.is_null(column),
            (Test::IsNull, true) => request.is_not_null(column),
            (Test::Names(first, end), _) => request.name_range(*first..*end),
        }
    }
}

#[derive(Debug)]
struct List {
    user: Option<u64>,
    word: Option<&'static str>,
    conditions: Vec<Condition>,
    /// Each column, and whether it descends.
    orders: Vec<(&'static str, bool)>,
    is_reverse: bool,
}

impl List {
    fn random(rows: &[Row], random: &mut StdRng) -> Self {
        let conditions = 0..random.random_range(0..4);
        let conditions = conditions.map(|_| Condition::random(rows, random)).collect();
        let word = ["log", "東"].get(random.random_range(0..6)).copied();
        // The order of relevance is the subject of the other matcher.
        let orders = 0..random.random_range(usize::from(word.is_some())..4);
        let orders = orders.map(|_| (*SORTABLE.choose(random).unwrap(), random.random())).collect();
        let user = Some(random.random_range(0..6)).filter(|user| *user < 3);
        Self { user, word, conditions, orders, is_reverse: random.random_bool(0.3) }
    }

    fn request(&self, store: &Store) -> Request {
        let search: Search<Note, u64> = self.user.map_or(TEXT, |user| USER_TEXT.within(user));
        let mut request = search.list(store).when(self.word, Find::matching);
        for condition in &self.conditions {
            request = condition.apply(request);
        }
        for (column, is_descending) in &self.orders {
            request =
                request.order_by(format!("{}{column}", if *is_descending { "-" } else { "" }));
        }
        if self.is_reverse { request.reverse() } else { request }
    }

    fn expected(&self, rows: &[Row]) -> Vec<u64> {
        let has_word = |note: &Note, word| {
            note.title.contains(word) || note.tags.iter().any(|tag| tag.contains(word))
        };
        let rows = rows.iter().filter(|row| {
            self.user.is_none_or(|user| row.value.user == user)
                && self.word.is_none_or(|word| has_word(&row.value, word))
                && self.conditions.iter().all(|condition| condition.holds(row))
        });
        let sort_key = |row: &Row| {
            let value = |column| values(&row.value, column).pop().map(|it| it.0);
            let columns = self.orders.iter().map(|(column, _)| value(column));
            Vec::from_iter(columns.chain([Some(Plain::Number(row.name as f64))]))
        };
        let directions = self.orders.iter().map(|(_, is_descending)| *is_descending);
        let directions = directions.chain([self.orders.last().is_some_and(|it| it.1)]);
        let mut rows = Vec::from_iter(rows.map(|row| (sort_key(row), row.name)));
        rows.sort_by(|(a, _), (b, _)| {
            let orderings = a.iter().zip(b).map(|(a, b)| a.partial_cmp(b).unwrap());
            orderings.zip(directions.clone()).fold(Ordering::Equal, |all, (next, is_descending)| {
                all.then(if is_descending != self.is_reverse { next.reverse() } else { next })
            })
        });
        rows.into_iter().map(|(_, name)| name).collect()
    }
}

/// Checks the totals of random lists, and a few pages of each. The pages come from different stores.
pub async fn check_lists(stores: &[Store], random: &mut StdRng, lists: usize) {
    let rows = stores[0].list(NOTES).await.unwrap();
    for _ in 0..lists {
        let list = List::random(&rows, random);
        let expected = list.expected(&rows);
        let mut cursor = None;
        let mut position = 0;
        for store in stores.iter().cycle().take(3) {
            let offset_max = *[0, 2, expected.len()].choose(random).unwrap();
            let offset = random.random_range(0..=offset_max);
            let limit = *[1, 3, 20].choose(random).unwrap();
            let request = list.request(store).when(cursor.take(), |it, at: String| it.after(at));
            let (hits, total) = request.offset(offset).limit(limit).with_total().await.unwrap();
            position += offset;
            let page = expected.iter().copied().skip(position).take(limit);
            let found = Vec::from_iter(hits.iter().map(|hit| hit.name));
            assert_eq!(found, Vec::from_iter(page), "{limit} from {position} of {list:?}");
            assert_eq!(total, expected.len() as u64, "{list:?}");
            position += limit;
            assert_eq!(hits.next_cursor().is_some(), position < expected.len(), "{list:?}");
            let Some(next) = hits.next_cursor() else { break };
            cursor = Some(next.to_owned());
        }
    }
}
