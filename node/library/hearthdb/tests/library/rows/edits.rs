//! Examples of updates, as the stored, the given and the resulting JSON.

use std::assert_matches;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::Ipv6Addr;

use hearth::{Code, Id, Key, Result, Store, Transaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::types::{Computed, Flat, Internal, Pair, Plan, Sparse, SparseComputed};
use super::{after_read, put};
use crate::backends::assert_fails;
use crate::{empty_app, logs, start};

/// The stored, the given and the expected JSON, without the quotes around words.
type Case = [&'static str; 3];
/// Cases for one type, and a function that decodes JSON as that type and puts it.
type Cases = (&'static [Case], fn(&Transaction, &str));

fn cases<T: Serialize + DeserializeOwned>(cases: &'static [Case]) -> Cases {
    (cases, |tx, json| put(tx, &serde_json::from_str::<T>(json).unwrap()))
}

fn quoted(json: &str) -> String {
    let runs = json.as_bytes().chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic());
    runs.map(|run| match str::from_utf8(run).unwrap() {
        word if run[0].is_ascii_alphabetic() && word != "null" => format!("{word:?}"),
        other => other.to_owned(),
    })
    .collect()
}

async fn assert_cases(all: &[Cases]) {
    let cluster = start(1, empty_app, &[]).await;
    for (cases, put) in all {
        for case in *cases {
            let [stored, given, expected] = case.map(quoted);
            let actual = after_read(&cluster.store(0), &stored, &|tx| put(tx, &given)).await;
            assert_eq!(actual.unwrap(), expected, "{case:?}");
        }
    }
}

type Nested<T> = Pair<u8, T>;

#[tokio::test]
async fn unknown_columns_are_kept_and_known_ones_do_not_return() {
    #[derive(Serialize, Deserialize)]
    struct Legacy {
        #[serde(default, skip_serializing, rename = "old")]
        _old: u8,
    }
    #[derive(Serialize, Deserialize)]
    struct Unstable {
        #[serde(default = "Id::new")]
        token: Id,
    }
    assert_cases(&[
        cases::<Sparse<u8>>(&[
            [" { x: 1.10, n: 1, y: {z: []} } ", "{n:2}", "{n:2,x:1.10,y:{z: []}}"],
            ["{n:1,v:1,x:null}", "{n:1}", "{n:1,x:null}"],
            ["{n:1,was:1,x:1}", "{n:1}", "{n:1,x:1}"],
            ["{n:undecodable,x:1}", "{n:2}", "{n:2}"],
        ]),
        cases::<Flat<Sparse<u8>>>(&[
            ["{id:1,n:1,v:1,x:1}", "{id:1,n:2}", "{id:1,n:2,x:1}"],
            ["{id:1,n:1,was:1,x:1}", "{id:2,n:1,v:1}", "{id:2,n:1,v:1,x:1}"],
            ["{id:1,n:1,was:1,x:1}", "{id:2,n:1}", "{id:2,n:1,x:1}"],
        ]),
        cases::<Internal<u8>>(&[["{t:A,inner:1,x:1}", "{t:B,c:1}", "{c:1,t:B,x:1}"]]),
        cases::<Legacy>(&[["{old:1,x:1}", "{}", "{x:1}"]]),
        cases::<Flat<Legacy>>(&[["{id:1,old:1,x:1}", "{id:1}", "{id:1,x:1}"]]),
        cases::<Nested<Legacy>>(&[
            ["{a:1,b:{old:1}}", "{a:2,b:{}}", "{a:2,b:{}}"],
            ["{a:1,b:{old:0,x:1}}", "{a:2,b:{}}", "{a:2,b:{old:0,x:1}}"],
        ]),
        cases::<Value>(&[["{b:1, a:1}", "{a:1}", "{a:1}"]]),
        cases::<HashMap<Ipv6Addr, u8>>(&[
            [r#"{"::01":1}"#, "{}", "{}"],
            [r#"{"::01":1}"#, r#"{"::1":1}"#, r#"{"::1":1}"#],
        ]),
    ])
    .await;

    let cluster = start(1, empty_app, &[]).await;
    let row = Flat { id: 2, rest: Unstable { token: Id::new() } };
    let stored = after_read(&cluster.store(0), r#"{"id":1,"x":1}"#, &|tx| put(tx, &row)).await;
    assert!(stored.unwrap().ends_with(r#""x":1}"#));
}

#[tokio::test]
async fn an_unchanged_column_keeps_its_json_and_a_changed_one_is_stored_as_given() {
    #[derive(Serialize, Deserialize)]
    struct Lenient {
        #[serde(deserialize_with = "or_default")]
        v: u8,
    }
    fn or_default<'a, D: Deserializer<'a>>(json: D) -> Result<u8, D::Error> {
        Ok(u8::deserialize(Value::deserialize(json)?).unwrap_or_default())
    }
    assert_cases(&[
        cases::<Plan>(&[["Gold", "Other", "Gold"], ["Gold", "Free", "Free"]]),
        cases::<Nested<Plan>>(&[
            ["{a:1,b:Gold}", "{a:2,b:Other}", "{a:2,b:Gold}"],
            ["{a:1,b:Gold}", "{a:1,b:Free}", "{a:1,b:Free}"],
        ]),
        cases::<Sparse<Plan>>(&[["{n:1,v:Gold}", "{n:2}", "{n:2,v:Gold}"]]),
        // With flatten, nothing tells skip_serializing_if from skip_serializing.
        cases::<Flat<Sparse<Plan>>>(&[["{id:1,n:1,v:Gold}", "{id:2,n:1}", "{id:2,n:1}"]]),
        cases::<Internal<u8>>(&[["{t:C,x:1}", "{t:Other}", "{t:C,x:1}"]]),
        cases::<Nested<f64>>(&[[
            "{a:1,b:0.100000000000000000001}",
            "{a:2,b:0.1}",
            "{a:2,b:0.100000000000000000001}",
        ]]),
        cases::<Nested<Lenient>>(&[["{a:1,b:{v:new}}", "{a:2,b:{v:0}}", "{a:2,b:{v:new}}"]]),
        cases::<Nested<HashSet<Plan>>>(&[[
            "{a:1,b:[Paid,Gold,Free]}",
            "{a:2,b:[Other,Free,Paid]}",
            "{a:2,b:[Paid,Gold,Free]}",
        ]]),
        cases::<Nested<Sparse<u8>>>(&[
            ["{a:1,b:{n:1,x:1}}", "{a:2,b:{n:1}}", "{a:2,b:{n:1,x:1}}"],
            // An index would not see the alias.
            ["{a:1,b:{n:1,was:1}}", "{a:2,b:{n:1,v:1}}", "{a:2,b:{n:1,v:1}}"],
            ["{a:1,b:{n:1,x:1}}", "{a:1,b:{n:2}}", "{a:1,b:{n:2}}"],
        ]),
        cases::<Nested<Vec<Sparse<u8>>>>(&[
            // A new element must not inherit from the one that it replaces.
            ["{a:1,b:[{n:1,v:1,x:1}]}", "{a:1,b:[{n:1,v:2}]}", "{a:1,b:[{n:1,v:2}]}"],
            ["{a:1,b:[{n:1,x:1},{n:2}]}", "{a:1,b:[{n:2},{n:1}]}", "{a:1,b:[{n:2},{n:1}]}"],
        ]),
    ])
    .await;
}

#[tokio::test]
async fn a_computed_field_is_stored_even_if_it_returns_to_its_default() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Due {
        Owes { owes: u8 },
        Nothing {},
    }
    impl Default for Due {
        fn default() -> Self {
            Self::Nothing {}
        }
    }
    assert_cases(&[
        cases::<Computed<Due>>(&[["{n:1,sum:{owes:50}}", "{n:1}", "{n:1,sum:{}}"]]),
        cases::<Computed<u8>>(&[["{n:1,sum:50,x:1}", "{n:1}", "{n:1,sum:0,x:1}"]]),
        cases::<SparseComputed<u8>>(&[["{n:1,sum:50}", "{n:1}", "{n:1}"]]),
        cases::<Flat<Computed<u8>>>(&[["{id:1,n:1,sum:50}", "{id:1,n:1}", "{id:1,n:1,sum:0}"]]),
        cases::<Nested<SparseComputed<u8>>>(&[[
            "{a:1,b:{n:1,sum:5}}",
            "{a:1,b:{n:1}}",
            "{a:1,b:{n:1}}",
        ]]),
        cases::<Nested<Computed<BTreeMap<String, u8>>>>(&[[
            "{a:1,b:{n:1,sum:{k:1}}}",
            "{a:1,b:{n:1}}",
            "{a:1,b:{n:1,sum:{}}}",
        ]]),
        cases::<Nested<Vec<Internal<Computed<u8>>>>>(&[[
            "{a:1,b:[{t:C},{t:A,inner:{n:1,sum:5}}]}",
            "{a:1,b:[{t:Other},{t:A,inner:{n:1}}]}",
            "{a:1,b:[{t:Other},{t:A,inner:{n:1,sum:0}}]}",
        ]]),
    ])
    .await;
}

#[tokio::test]
async fn large_and_deep_rows_are_kept_within_the_limits() {
    async fn touch<T: Serialize + DeserializeOwned>(store: &Store, stored: &str) -> Result<String> {
        let value: T = serde_json::from_str(stored).unwrap();
        after_read(store, stored, &|tx| put(tx, &value)).await
    }
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let list = json!({"a": 1, "b": vec![json!({"n": 1, "v": "Gold", "x": 1}); 5000]}).to_string();
    assert_eq!(touch::<Nested<Vec<Sparse<Plan>>>>(&store, &list).await.unwrap(), list);
    let unknown = String::from_iter((0..5000).map(|n| format!(r#","x{n:04}":1"#)));
    let wide = format!(r#"{{"a":1,"b":{{"n":1{unknown}}}{unknown}}}"#);
    assert_eq!(touch::<Nested<Sparse<u8>>>(&store, &wide).await.unwrap(), wide);
    let deep = format!(r#"{{"n":1,"x":{}{}}}"#, "[".repeat(5000), "]".repeat(5000));
    assert_eq!(touch::<Sparse<u8>>(&store, &deep).await.unwrap(), deep);

    let full = format!(r#"{{"n":1,"x":"{}"}}"#, "x".repeat((1536 << 10) - 14));
    let grown = after_read(&store, &full, &|tx| put(tx, &Sparse { n: 10, v: 0 })).await;
    assert_fails(grown, Code::BodyTooLarge, "with the columns that it keeps");
}

#[tokio::test]
async fn only_a_loss_is_logged() -> Result<()> {
    #[derive(Default, Serialize, Deserialize)]
    struct Team {
        members: Vec<Computed<u8>>,
        meetings: Vec<chrono::DateTime<chrono::Utc>>,
        plan: Plan,
        tags: HashSet<u8>,
    }
    const JSON: Key<Value> = Key::new("lossy-team");
    logs::collect();
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let change_all = |team: Option<Team>| {
        let mut team = team.unwrap_or_default();
        team.members.push(Computed::default());
        team.meetings.clear();
        team.plan = Plan::Free;
        team.tags.insert(0);
        Ok(team)
    };
    let mut row = json!({
        "members": [{"n": 1, "sum": 5, "unset": null}],
        "meetings": ["2027-01-31T23:30:00.25+01:00"],
        "plan": "Gold",
        "tags": [3, 2, 1],
        "unknown": {"n": 1},
    });
    store.put(JSON, &row).await?;
    store.update(Key::new("lossy-team"), change_all).await?;
    assert_eq!(logs::lines_with("lossy-team"), [""; 0]);

    row["members"][0]["may_pay"] = true.into();
    for _ in 0..2 {
        store.put(JSON, &row).await?;
        store.update(Key::new("lossy-team"), change_all).await?;
    }
    let lines = logs::lines_with("lossy-team");
    assert_matches!(&lines[..], [line] if line.contains(r#"column="members""#), "{lines:?}");
    Ok(())
}
