use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use hearthdb_api::tables::{TableInfo, TableSummary};
use rust_decimal::Decimal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{TableDeclaration, check_row, set_columns};
use crate::{Blob, Id, Name, NamePart, Table};

#[derive(Serialize, Deserialize)]
struct Cents(i64);

#[derive(Default, Serialize, Deserialize)]
enum Plan {
    #[default]
    Free,
    Team,
}

#[derive(Serialize, Deserialize)]
enum Payment {
    Cash,
    Card(String),
}

#[derive(Serialize, Deserialize)]
struct Address {
    #[serde(alias = "town")]
    city: String,
    position: (f64, f64),
    previous: Option<Box<Address>>,
}

#[derive(Serialize, Deserialize)]
enum Shape {
    Circle { radius: f64 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Event {
    Paid { cents: u8, plan: Plan },
    Closed,
}

fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn today() -> chrono::NaiveDate {
    chrono::Utc::now().date_naive()
}

fn ten() -> u8 {
    10
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Everything {
    #[serde(alias = "mail")]
    email: String,
    author: Id,
    cents: Cents,
    score: f64,
    price: Decimal,
    by_chrono: chrono::DateTime<chrono::Utc>,
    naive: chrono::NaiveDateTime,
    day: chrono::NaiveDate,
    by_jiff: jiff::Timestamp,
    by_time: time::OffsetDateTime,
    #[serde(with = "time::serde::rfc3339::option")]
    rfc3339: Option<time::OffsetDateTime>,
    #[serde(with = "chrono::serde::ts_seconds")]
    seconds: chrono::DateTime<chrono::Utc>,
    avatar: Blob,
    hash: [u8; 2],
    token: Vec<u8>,
    address: Address,
    host: std::net::IpAddr,
    payment: Payment,
    extra: Value,
    bio: Option<String>,
    #[serde(default)]
    plan: Plan,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_banned: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    #[serde(default, skip_serializing)]
    #[allow(dead_code, reason = "only its shape matters")]
    unwritten: bool,
    #[serde(default = "ten")]
    seats: u8,
    #[serde(default = "next_number")]
    number: u64,
    #[serde(default = "today")]
    today: chrono::NaiveDate,
    initial: char,
    shape: Shape,
    event: Event,
}

fn info<T: Serialize + DeserializeOwned, K: Name>() -> TableInfo {
    TableDeclaration::new(&Table::<T, K>::new("t/")).info
}

/// Returns a line for each column that has a type.
fn describe<T: Serialize + DeserializeOwned>() -> Vec<String> {
    let columns = info::<T, u64>().types.into_iter().map(|(name, column)| {
        let words = [
            Some(format!("{name}: {}", column.r#type)),
            column.notation.map(|notation| format!("as {notation}")),
            (!column.is_not_null).then(|| "or null".to_owned()),
            column.is_required.then(|| "required".to_owned()),
            column.default.map(|json| format!("default {json}")),
            column.aliases.first().map(|alias| format!("alias {alias}")),
        ];
        Vec::from_iter(words.into_iter().flatten()).join(" ")
    });
    columns.collect()
}

#[test]
fn the_types_and_defaults_follow_from_the_rust_type() {
    let expected = [
        "address: json required",
        "author: text as uuid required",
        "avatar: bytes required",
        "bio: text or null default null",
        "byChrono: time as offset_date_time_text required",
        "byJiff: time as offset_date_time_text required",
        "byTime: time as offset_date_time_array required",
        "cents: integer required",
        "day: time as date_text required",
        "email: text required alias mail",
        "event: unknown required",
        "extra: json or null required",
        "hash: bytes as byte_array required",
        "host: unknown required",
        "initial: unknown required",
        "isBanned: boolean default false",
        "naive: time as date_time_text required",
        "number: unsigned",
        "payment: unknown required",
        r#"plan: text default "Free""#,
        "price: decimal as decimal_string required",
        "rfc3339: time as offset_date_time_text or null required",
        "score: float required",
        "seats: unsigned default 10",
        "seconds: integer required",
        "shape: unknown required",
        "tags: json default []",
        "today: time as date_text",
        "token: bytes as byte_array required",
        "unwritten: boolean",
    ];
    assert_eq!(describe::<Everything>(), expected);
    assert_eq!(describe::<Option<Everything>>(), expected);
    assert_eq!(info::<Everything, u64>().columns[..3], ["email", "author", "cents"]);
}

#[test]
fn a_row_that_is_no_object_is_one_column_and_a_map_has_no_types() {
    #[derive(Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        address: Address,
    }
    assert_eq!(describe::<i64>(), ["value: integer"]);
    assert_eq!(describe::<Plan>(), ["value: text"]);
    assert_eq!(describe::<Vec<String>>(), ["value: json"]);
    assert_eq!(describe::<Option<Decimal>>(), ["value: decimal as decimal_string or null"]);
    for columns in [
        describe::<Value>(),
        describe::<BTreeMap<String, u8>>(),
        describe::<Flattened>(),
        describe::<Payment>(),
    ] {
        assert_eq!(columns, [""; 0]);
    }
}

#[test]
fn without_a_sample_row_no_default_is_claimed() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Only { number: u8 },
    }
    #[derive(Serialize, Deserialize)]
    struct Row {
        untagged: Untagged,
        #[serde(default)]
        is_banned: bool,
    }
    assert_eq!(describe::<Row>(), ["is_banned: boolean", "untagged: unknown"]);
}

#[test]
fn the_parts_of_a_key_have_their_encodings_and_signs() {
    struct UserId(u32);

    impl NamePart for UserId {
        fn to_text(&self) -> String {
            self.0.to_text()
        }

        fn from_text(text: &str) -> Option<Self> {
            u32::from_text(text).map(Self)
        }
    }
    for (info, encodings, types) in [
        (info::<u8, Id>(), json!(["uuid"]), json!(["text"])),
        (info::<u8, (UserId, String)>(), json!(["integer", "string"]), json!(["unsigned", "text"])),
        (
            info::<u8, (bool, i8, i128)>(),
            json!(["boolean", "integer", "integer128"]),
            json!(["boolean", "integer", "integer"]),
        ),
    ] {
        assert_eq!((json!(info.key), json!(info.key_column_types)), (encodings, types));
    }
}

#[derive(Serialize, Deserialize)]
struct User {
    #[serde(alias = "mail")]
    email: String,
    age: Option<u8>,
    price: Option<Decimal>,
    joined: Option<time::OffsetDateTime>,
    seen: Option<chrono::DateTime<chrono::Utc>>,
    avatar: Option<Blob>,
    token: Option<Vec<u8>>,
    tags: Option<Vec<String>>,
    born: Option<chrono::NaiveDate>,
    team: Option<Id>,
    friends: Option<Vec<Id>>,
    #[serde(default)]
    plan: Plan,
}

#[test]
fn a_change_is_converted_and_checked_and_keeps_the_other_columns() {
    let declaration = TableDeclaration::new(&Table::<User, u64>::new("t/"));
    let table = TableSummary::new("t/", Some(json!(declaration.info).to_string().as_bytes()));
    let set = |row: &str, assignment: &str| {
        let (field, value) = assignment.split_once('=').unwrap();
        let row = set_columns(&table, row, &[(field.to_owned(), value.to_owned())].into())?;
        check_row(&table, &row)?;
        declaration.check_value(&row).map(|()| row)
    };
    let row = r#"{"mail":"a", "newer":1.10}"#;
    for (assignment, added) in [
        ("age=5", r#""age":5"#),
        ("age=5.0", r#""age":5"#),
        ("born=2001-02-03T00:00:00.000", r#""born":"2001-02-03""#),
        (
            "team=6F1C2A9E00004000800000000000000A",
            r#""team":"6f1c2a9e-0000-4000-8000-00000000000a""#,
        ),
        ("age=null", r#""age":null"#),
        ("price=0.12345678901234567890", r#""price":"0.12345678901234567890""#),
        ("joined=2027-01-09 12:00+01:00", r#""joined":[2027,9,12,0,0,0,1,0,0]"#),
        (r"avatar=\x00ff10", r#""avatar":"AP8Q""#),
        ("token=AP8Q", r#""token":[0,255,16]"#),
        ("seen=2028-03-01 10:00-00:30", r#""seen":"2028-03-01T10:00:00-00:30""#),
        ("seen=2027-01-09T10:00:00.500+00:00", r#""seen":"2027-01-09T10:00:00.5Z""#),
        ("plan=Team", r#""plan":"Team""#),
    ] {
        assert_eq!(set(row, assignment), Ok(format!(r#"{{"mail":"a","newer":1.10,{added}}}"#)));
    }
    for (assignment, email) in
        [("email=15", r#""15""#), (r#"mail="null""#, r#""null""#), ("email=", r#""""#)]
    {
        assert_eq!(set(row, assignment), Ok(format!(r#"{{"email":{email},"newer":1.10}}"#)));
    }
    for (row, assignment, error) in [
        (row, "age=-1", "the column age must be an integer of at least 0, not -1"),
        (row, "age=1.5", "the column age must be an integer"),
        (row, "age=300", "the column age has a value that the application cannot read"),
        (row, "email=null", "the column email cannot be null"),
        (row, "email=NULL", "the column email cannot be NULL"),
        (row, "price=1,5", r#"the column price is "1,5", which may have a decimal comma"#),
        (
            row,
            "price=1.000000000000000000000000000001",
            r#"the column price is "1.000000000000000000000000000001", which the application would round"#,
        ),
        (
            row,
            r#"friends=["6F1C2A9E-0000-4000-8000-00000000000A"]"#,
            "the application writes the UUID",
        ),
        (
            row,
            "avatar=d41d8cd9",
            r#"the column avatar is "d41d8cd9", which has bytes in an unknown"#,
        ),
        (row, "seen=yesterday", "the column seen must be a time"),
        (row, "seen=infinity", "the column seen has a value that the application cannot read"),
        (row, "plan=Gold", "the column plan has a value that the application cannot read"),
        (row, "tags=a", "the column tags must be JSON"),
        (row, "tags=[1]", "the column tags has a value that the application cannot read"),
        (row, r"avatar=\x0", r#"the column avatar is "\\x0", which is not pairs"#),
        (row, "newer=x", "the column newer holds 1.10"),
        (row, "aeg=5", "the column aeg is not in the row"),
        (row, "id=5", "the column id is a part of the key"),
        ("{}", "age=5", "the column email is required"),
        ("{broken", "age=5", "the row is not JSON"),
    ] {
        let actual = set(row, assignment).unwrap_err();
        assert!(actual.starts_with(error), "{assignment}: {actual}");
    }
}
