use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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
}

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
        Ok(declaration) => if declaration.is_partial { "partial" } else { "accepted" }.to_owned(),
        Err(reason) => reason,
    }
}

#[test]
fn declarations_are_compared_with_the_types() {
    for (result, expected) in [
        (check::<(Id, Email, Plan, u64)>(&["teamId", "email", "plan", "age"]), "accepted"),
        (check::<(String, Option<u32>)>(&["address.city", "address.zip"]), "partial"),
        (check::<(u8, Option<u32>)>(&["age", "address.zip"]), "accepted"),
        // Only the warning about an empty index can reveal this mistake.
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
        (check::<f64>(&["score"]), "is a float"),
        (check::<f64>(&["extra"]), "is queried by a float"),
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
        (USERS.index::<u8>(&["a", "b"]).equal(1), "one part for each field"),
        (USERS.index::<(u8, u8)>(&["a", "b", "c"]).equal((1, 2)), "one part for each field"),
        (USERS.index::<(u8, u8)>(&["a"]).within(1).equal(2), "one part for each field"),
    ] {
        let error = selection.rows.unwrap_err();
        assert!(error.detail().contains(expected), "{error}");
    }
}
