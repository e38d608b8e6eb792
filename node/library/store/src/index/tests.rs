use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use chrono::{DateTime, NaiveDate, NaiveDateTime, Utc};
use rust_decimal::Decimal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::{Id, Index, Table};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    team_id: Id,
    #[serde(alias = "mail")]
    email: Email,
    age: u8,
    plan: Plan,
    host: Ipv4Addr,
    address: Option<Box<Address>>,
    score: f64,
    tags: Vec<String>,
    labels: BTreeMap<String, String>,
    extra: Value,
    flat: Flat,
    #[serde(rename(serialize = "written"))]
    unwritten: u8,
    joined: DateTime<Utc>,
    local: Option<NaiveDateTime>,
    born: NaiveDate,
    #[serde(with = "chrono::serde::ts_seconds")]
    seconds: DateTime<Utc>,
    #[serde(with = "time::serde::rfc3339::option")]
    seen: Option<OffsetDateTime>,
    array: OffsetDateTime,
    zoned: Meeting,
    balance: Decimal,
}

#[derive(Serialize, Deserialize)]
struct Meeting(jiff::ZonedDateTime);

#[derive(Serialize, Deserialize)]
struct Email(String);

#[derive(Serialize, Deserialize)]
enum Plan {
    Free,
    Paid { seats: u8 },
}

#[derive(Serialize, Deserialize)]
struct Address {
    city: String,
    zip: u32,
}

#[derive(Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    address: Address,
}

const USERS: Table<User> = Table::new("users/");

fn check<V: DeserializeOwned>(fields: &'static [&'static str]) -> String {
    match USERS.index::<V>(fields).declaration() {
        Ok(index) if index.missing_entries(1, 0) == 0 => "partial".to_owned(),
        Ok(_) => "accepted".to_owned(),
        Err(reason) => reason,
    }
}

#[test]
fn declarations_are_compared_with_the_types() {
    for (result, expected) in [
        (check::<(Id, Email, Plan, u64)>(&["teamId", "email", "plan", "age"]), "accepted"),
        (check::<(String, Option<u32>)>(&["address.city", "address.zip"]), "partial"),
        (check::<(u8, Option<u32>)>(&["age", "address.zip"]), "accepted"),
        // Only a put can reveal this mistake.
        (check::<u8>(&["unwritten"]), "accepted"),
        (check::<(Ipv4Addr, u8)>(&["host", "age"]), "accepted"),
        (check::<Value>(&["email", "extra"]), "accepted"),
        (check::<String>(&["labels.any"]), "accepted"),
        (check::<String>(&["extra.any"]), "accepted"),
        (check::<String>(&["flat.city"]), "accepted"),
        (check::<u8>(&["plan.Paid.seats"]), "accepted"),
        (check::<Id>(&["team_id"]), r#"does not exist. The fields are ["teamId", "#),
        (check::<String>(&["address.town"]), r#"The fields are ["city", "zip"]"#),
        (check::<u8>(&["plan.seats"]), r#"The fields are ["Free", "Paid"]"#),
        (check::<String>(&["email.domain"]), "because a string has no fields"),
        (check::<String>(&["mail"]), r#"written with the name "email""#),
        (check::<String>(&["age"]), "is an integer, but is queried by a string"),
        (check::<(Id, Plan, bool)>(&["teamId", "plan", "age"]), "queried by a boolean"),
        (check::<(u8, u32)>(&["age", "address.zip"]), "Use an Option"),
        (check::<(Plan, Id)>(&["teamId", "plan"]), "is not of the type Plan"),
        (check::<String>(&["tags"]), "is an array"),
        (check::<String>(&["address"]), "is an object"),
        (check::<u8>(&["age", "email"]), "a tuple of its 2 fields, not u8"),
        (check::<(u8, u8)>(&["age"]), "its one field, not (u8, u8)"),
        (check::<u8>(&[]), "must be 1 to 4"),
    ] {
        assert!(result.contains(expected), "{result}; expected {expected}");
    }
}

#[test]
fn timestamps_decimals_and_floats_need_their_casts() {
    type Time = DateTime<Utc>;
    #[derive(Deserialize)]
    struct Money(#[expect(dead_code, reason = "only probed")] Decimal);
    for (result, start, end) in [
        (check::<Time>(&["joined"]), "index", r#"Write "joined::time""#),
        (check::<String>(&["joined"]), "index", r#"Write "joined::time""#),
        (check::<NaiveDateTime>(&["local"]), "index", r#"Write "local::time""#),
        (check::<Value>(&["seen"]), "index", r#"Write "seen::time""#),
        (check::<OffsetDateTime>(&["array"]), "index", r#"Write "array::time""#),
        (check::<Meeting>(&["zoned"]), "index", r#"Write "zoned::time""#),
        (check::<jiff::Timestamp>(&["flat.at"]), "index", r#"Write "flat.at::time""#),
        (check::<Decimal>(&["balance"]), "index", r#"Write "balance::number""#),
        (check::<(Time, Decimal)>(&["joined::time", "extra"]), "index", r#""extra::number""#),
        (check::<(Time, Money)>(&["joined::time", "extra"]), "index", r#""extra::number""#),
        (check::<f64>(&["score"]), "index", r#"Write "score::number""#),
        (check::<f32>(&["extra"]), "index", r#"Write "extra::number""#),
        (check::<(Time, NaiveDateTime)>(&["joined::time", "local::time"]), "index", "index"),
        (check::<Time>(&["seconds"]), "index", "Correct the type of the index"),
        (check::<Time>(&["seconds::time"]), "index", "the cast ::time"),
        (check::<Time>(&["joined::number"]), "index", r#"Write "joined::time""#),
        (check::<u8>(&["age::lower"]), "index", "the cast ::lower"),
        (check::<String>(&["email::upper"]), "index", "::number and ::lower"),
        (check::<NaiveDate>(&["born"]), "accepted", ""),
        (check::<i64>(&["seconds"]), "accepted", ""),
        (check::<Email>(&["email::lower"]), "accepted", ""),
        (check::<OffsetDateTime>(&["seen::time"]), "partial", ""),
        (check::<(OffsetDateTime, f64)>(&["array::time", "score::number"]), "accepted", ""),
        (check::<(Decimal, Option<Time>)>(&["balance::number", "local::time"]), "accepted", ""),
    ] {
        assert!(result.starts_with(start) && result.ends_with(end), "{result}; expected {end}");
    }
}

#[derive(Serialize, Deserialize)]
struct Task {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_done: bool,
    #[serde(alias = "owner", skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(default)]
    rank: u8,
    address: Option<Address>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "some")]
    code: Option<String>,
}

fn some<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Option<String>, D::Error> {
    String::deserialize(json).map(Some)
}

/// Returns whether a put of `row` fails, and whether the check of the stored rows reports it.
fn is_missing<V: DeserializeOwned>(fields: &'static [&'static str], row: Value) -> [bool; 2] {
    let index = Table::<Task>::new("tasks/").index::<V>(fields).declaration().unwrap();
    let row = row.to_string().into_bytes();
    [index.check_put(&row).is_err(), index.missing_field(&row).is_some()]
}

#[test]
fn a_row_may_lack_only_an_optional_field() {
    const NEITHER: [bool; 2] = [false, false];
    const BOTH: [bool; 2] = [true, true];
    const ONLY_STORED: [bool; 2] = [false, true];
    type Hidden = (Ipv4Addr, Option<String>);
    for (case, (actual, expected)) in [
        (is_missing::<bool>(&["is_done"], json!({"is_done": false})), NEITHER),
        (is_missing::<bool>(&["is_done"], json!({})), BOTH),
        (is_missing::<u8>(&["rank"], json!({})), BOTH),
        (is_missing::<u8>(&["rank"], json!("not a task")), BOTH),
        (is_missing::<String>(&["user"], json!({})), NEITHER),
        (is_missing::<String>(&["user"], json!({"owner": "ann"})), ONLY_STORED),
        (is_missing::<(String, u8)>(&["user", "rank"], json!({})), NEITHER),
        (is_missing::<(String, u8)>(&["user", "rank"], json!({"user": "ann"})), BOTH),
        (is_missing::<u32>(&["address.zip"], json!({"address": null})), NEITHER),
        (is_missing::<u32>(&["address.zip"], json!({"address": {"city": "Oslo"}})), BOTH),
        (is_missing::<String>(&["labels.team"], json!({"labels": {}})), BOTH),
        (is_missing::<Option<String>>(&["labels.team"], json!({"labels": {}})), NEITHER),
        (is_missing::<Option<String>>(&["code"], json!({})), NEITHER),
        (is_missing::<Hidden>(&["user", "labels.team"], json!({"user": "192.0.2.1"})), NEITHER),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(actual, expected, "case {case}");
    }
}

#[test]
fn owned_and_borrowed_queries_have_the_term_of_the_row() {
    const INDEX: Index<User, String, (Id, String, Option<i64>, Plan)> =
        USERS.index(&["a", "b", "c", "d"]);
    let (id, text) = (Id::new(), "\"\0é".to_owned());
    let row = json!({"a": id, "b": text, "c": -7, "d": "Free"}).to_string();
    let term = INDEX.definition().unwrap().term(row.as_bytes()).unwrap().unwrap();
    let whole = &(id, text.clone(), Some(-7), Plan::Free);
    for selection in [
        INDEX.equal(whole),
        INDEX.equal((id, text.clone(), Some(-7), Plan::Free)),
        INDEX.equal((&id, &text, Some(-7), &Plan::Free)),
        INDEX.within(id).equal((text.as_str(), Some(-7), Plan::Free)),
        INDEX.within(id).within(&text).within(Some(-7)).equal(Plan::Free),
    ] {
        assert_eq!(selection.rows.unwrap().range.prefix, format!("{term}users/"));
    }
}

#[test]
fn queries_that_cannot_match_are_errors() {
    for (selection, expected) in [
        (USERS.index::<Option<u8>>(&["a"]).equal(None), "not in the index"),
        (USERS.index::<f64>(&["a"]).equal(1.5), "must be a string"),
        (USERS.index::<String>(&["a::time"]).equal("noon"), "must be a timestamp"),
        (USERS.index::<(u8, f64)>(&["a", "b::number"]).equal((1, f64::NAN)), "represent NaN"),
        (USERS.index::<u8>(&["a", "b"]).equal(1), "one part for each field"),
        (USERS.index::<(u8, u8)>(&["a", "b", "c"]).equal((1, 2)), "one part for each field"),
        (USERS.index::<(u8, u8)>(&["a"]).within(1).equal(2), "one part for each field"),
    ] {
        let error = selection.rows.unwrap_err();
        assert!(error.detail().contains(expected), "{error}");
    }
    let prefix = USERS.index::<String>(&["a::time"]).starts_with("2027");
    assert!(prefix.rows.unwrap_err().detail().contains("Use range"));
}
