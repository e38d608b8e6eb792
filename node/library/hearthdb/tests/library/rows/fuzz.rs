//! Updates random rows of nested types, with and without the additions of a newer version.

use std::any::type_name;
use std::collections::{BTreeMap, HashSet};

use hearth::{Code, Store, Transaction};
use hearthdb_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::types::{
    Adjacent, Computed, External, Flat, Internal, Pair, Plan, Sparse, SparseComputed, Untagged,
};
use super::{after_read, put};
use crate::{empty_app, start};

const ROUNDS_PER_TYPE: u64 = 150;

/// The choices from which a value is built, each from 0 to 2. Similar choices give similar values.
type Choices<'a> = std::slice::Iter<'a, u8>;

trait Sample {
    fn sample(choices: &mut Choices<'_>) -> Self;
}

fn next<T: Sample>(choices: &mut Choices<'_>) -> T {
    T::sample(choices)
}

/// Implements [`Sample`] for each type, with an expression that uses `$choices`.
macro_rules! sample {
    ($choices:ident: $([$($generics:tt)*] $type:ty => $value:expr;)*) => {$(
        impl<$($generics)*> Sample for $type {
            fn sample($choices: &mut Choices<'_>) -> Self {
                $value
            }
        }
    )*};
}

sample! {
    choices:
    [] u8 => choices.next().copied().unwrap_or(0);
    [] String => ["", "a", "\"é"][usize::from(next::<u8>(choices))].to_owned();
    [] f64 => [0.0, 0.1, -1e300][usize::from(next::<u8>(choices))];
    [] Plan => [Plan::Other, Plan::Free, Plan::Paid][usize::from(next::<u8>(choices))];
    [] HashSet<Plan> => next::<Vec<Plan>>(choices).into_iter().collect();
    [T: Sample] Option<T> => (next::<u8>(choices) > 0).then(|| next(choices));
    [T: Sample] Vec<T> => (0..next::<u8>(choices)).map(|_| next(choices)).collect();
    [T: Sample] BTreeMap<String, T> => next::<Vec<(String, T)>>(choices).into_iter().collect();
    [A: Sample, B: Sample] (A, B) => (next(choices), next(choices));
    [A: Sample, B: Sample] Pair<A, B> => Self { a: next(choices), b: next(choices) };
    [T: Sample + Default] Computed<T> => Self { n: next(choices), sum: next(choices) };
    [T: Sample + Default + PartialEq] Sparse<T> => Self { n: next(choices), v: next(choices) };
    [T: Sample + Default + PartialEq] SparseComputed<T> =>
        Self { n: next(choices), sum: next(choices) };
    [T: Sample] Flat<T> => Self { id: next(choices), rest: next(choices) };
    [T: Sample] Adjacent<T> => Option::map_or(next(choices), Self::Unit, Self::Newtype);
    [T: Sample] External<T> => match next::<u8>(choices) {
        0 => Self::Unit,
        1 => Self::Newtype(next(choices)),
        _ => Self::Struct { inner: next(choices) },
    };
    [T: Sample] Internal<T> => match next::<u8>(choices) {
        0 => Self::Other,
        1 => Self::A { inner: next(choices) },
        _ => Self::B { c: next(choices) },
    };
    [T: Sample] Untagged<T> => match next::<u8>(choices) {
        0 => Self::Number(next(choices)),
        1 => Self::Left { left: next(choices) },
        _ => Self::Both { left: next(choices), right: next(choices) },
    };
}

/// The operations on one type of row, so that the asynchronous code is compiled only once.
struct RowType {
    name: &'static str,
    /// Puts the value for some choices.
    put: fn(&Transaction, &[u8]),
    /// Returns the value that JSON decodes to, as text that does not depend on the order of sets.
    decode: fn(&str) -> Option<String>,
    /// Puts the value that JSON decodes to.
    put_decoded: fn(&Transaction, &str),
}

fn row_type<T: Sample + Serialize + DeserializeOwned + std::fmt::Debug>() -> RowType {
    RowType {
        name: type_name::<T>(),
        put: |tx, choices| put(tx, &T::sample(&mut choices.iter())),
        decode: |json| {
            let mut text =
                Vec::from_iter(format!("{:?}", serde_json::from_str::<T>(json).ok()?).chars());
            if type_name::<T>().contains("HashSet") {
                text.sort_unstable();
            }
            Some(text.into_iter().collect())
        },
        put_decoded: |tx, json| put(tx, &serde_json::from_str::<T>(json).unwrap()),
    }
}

fn row_types() -> Vec<RowType> {
    type Map<T> = BTreeMap<String, T>;
    vec![
        row_type::<Pair<Option<String>, Vec<Sparse<Plan>>>>(),
        row_type::<Pair<HashSet<Plan>, Map<Pair<Plan, f64>>>>(),
        row_type::<Pair<Internal<Plan>, External<Sparse<Option<u8>>>>>(),
        row_type::<Pair<Adjacent<(Plan, String)>, Untagged<Sparse<Vec<Plan>>>>>(),
        row_type::<Sparse<Sparse<Internal<u8>>>>(),
        row_type::<Flat<Sparse<Plan>>>(),
        row_type::<Flat<Internal<Pair<Plan, Option<f64>>>>>(),
        row_type::<Flat<Map<Plan>>>(),
        row_type::<Untagged<Plan>>(),
        row_type::<Option<Vec<Pair<Plan, u8>>>>(),
        row_type::<Computed<Option<String>>>(),
        row_type::<SparseComputed<Vec<u8>>>(),
        row_type::<Pair<Plan, Computed<Pair<Plan, Map<u8>>>>>(),
        row_type::<Pair<Vec<SparseComputed<Plan>>, Map<Computed<f64>>>>(),
        row_type::<Flat<Computed<Internal<u8>>>>(),
        row_type::<Flat<SparseComputed<u8>>>(),
        row_type::<Flat<Pair<SparseComputed<u8>, Adjacent<Computed<Plan>>>>>(),
        row_type::<Internal<Untagged<Computed<u8>>>>(),
    ]
}

/// Adds the fields and variants of a newer version.
fn add_unknown(json: &mut Value, rng: &mut StdRng) {
    match json {
        Value::String(text) if text == "Other" && rng.random_bool(0.7) => *text = "Gold".to_owned(),
        Value::Array(elements) => elements.iter_mut().for_each(|json| add_unknown(json, rng)),
        Value::Object(members) => {
            members.values_mut().for_each(|json| add_unknown(json, rng));
            let is_struct =
                ["n", "id", "b", "inner", "left"].iter().any(|it| members.contains_key(*it));
            if is_struct && rng.random_bool(0.5) {
                members.insert("x".to_owned(), "Gold".into());
            }
        }
        _ => {}
    }
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap()
}

/// Returns false if a value was refused.
async fn check_update(store: &Store, row: &RowType, rng: &mut StdRng) -> bool {
    let old = Vec::from_iter((0..40).map(|_| rng.random_range(0..3)));
    let mut new = old.clone();
    for _ in 0..rng.random_range(0..4) {
        new[rng.random_range(0..12)] = rng.random_range(0..3);
    }
    let put_over = async |stored: &str, choices: &[u8]| {
        after_read(store, stored, &|tx| (row.put)(tx, choices)).await
    };
    // No type decodes this, so the put replaces it.
    let (stored, given) = match (put_over("[[[]]]", &old).await, put_over("[[[]]]", &new).await) {
        (Ok(stored), Ok(given)) => (stored, given),
        (Err(error), _) | (_, Err(error)) => {
            assert_eq!(error.code(), Code::InvalidBody, "{}: {error}", row.name);
            return false;
        }
    };
    let updated = put_over(&stored, &new).await.unwrap();
    assert_eq!(parse(&updated), parse(&given), "{}: over {stored}", row.name);

    let mut newer = parse(&stored);
    add_unknown(&mut newer, rng);
    let stored = newer.to_string();
    let updated = put_over(&stored, &new).await.unwrap();
    let case = format!("{}: {given} over {stored} is {updated}", row.name);
    assert_eq!((row.decode)(&updated), (row.decode)(&given), "{case}");
    let (updated, given) = (parse(&updated), parse(&given));
    for (name, column) in updated.as_object().into_iter().flatten() {
        assert!([&given[name], &newer[name]].contains(&column), "a merged column in {case}");
    }
    if updated.is_object() && !row.name.contains("Flat<alloc::collections") {
        assert_eq!(updated["x"], newer["x"], "a lost column in {case}");
    }
    if !row.name.contains("Computed") {
        let untouched = after_read(store, &stored, &|tx| (row.put_decoded)(tx, &stored)).await;
        assert_eq!(parse(&untouched.unwrap()), newer, "{}: an update without a change", row.name);
    }
    true
}

#[tokio::test]
#[ignore = "slow: tries many generated rows"]
async fn every_accepted_put_reads_back_as_it_was_given() {
    let cluster = start(1, empty_app, &[]).await;
    for (stream, row) in (0..).zip(row_types()) {
        let mut rng = seed::rng(stream);
        let mut accepted = 0;
        for _ in 0..ROUNDS_PER_TYPE {
            accepted += u64::from(check_update(&cluster.store(0), &row, &mut rng).await);
        }
        let may_refuse = row.name.contains("Flat<library::rows::types::SparseComputed");
        assert!(accepted == ROUNDS_PER_TYPE || (may_refuse && accepted > 0), "{}", row.name);
    }
}
