//! The writes of an older release, over the rows of a newer one.

use std::collections::{BTreeMap, BTreeSet};

use hearth::testing::Cluster;
use hearth::{App, Code, Key, Result, Store, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::types::Plan;
use crate::backends::{assert_fails, remote, write};
use crate::start;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Address {
    city: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct User {
    email: String,
    home: Option<Address>,
    offices: Vec<Address>,
    visited: BTreeSet<Address>,
    by_name: BTreeMap<String, Address>,
    plans: Vec<Plan>,
}

const USERS: Table<User, u64> = Table::new("users/");
const JSON: Table<Value, u64> = Table::new("users/");

type Edit = fn(&mut User);

fn old() -> App {
    App::new("club", "1").table(USERS)
}

/// The catalog does not show the columns of this release, nor any nested field.
fn new() -> App {
    App::new("club", "2").table(JSON)
}

fn address(city: &str) -> Address {
    Address { city: city.to_owned() }
}

async fn stored(store: &Store) -> Value {
    store.get(JSON.key(1)).await.unwrap().unwrap().value
}

#[tokio::test]
async fn an_older_release_drops_a_nested_field_only_on_purpose() -> Result<()> {
    let mut cluster = start(3, old, &[]).await;
    cluster.upgrade_node(2, new).await.unwrap();
    let store = cluster.store(0);
    let oslo = json!({"city": "Oslo", "floor": 3});
    let rome = json!({"city": "Rome", "floor": null});
    let row = json!({
        "is_banned": true,
        "home": oslo,
        "offices": [oslo, rome],
        "visited": [{"city": "Rome"}, oslo],
        "by_name": {"a": oslo, "b": rome},
        "plans": ["Gold", "Free"],
    });
    let cases: [(&str, Edit, bool); 13] = [
        ("another column", |user| user.email.push('a'), true),
        ("no home", |user| user.home = None, true),
        ("the first office closes", |user| drop(user.offices.remove(0)), true),
        ("all offices close", |user| user.offices.clear(), true),
        ("an entry of a map goes", |user| drop(user.by_name.remove("a")), true),
        ("an unknown variant goes", |user| _ = user.plans.remove(0), true),
        ("a move", |user| user.home = Some(address("Bergen")), false),
        ("the first office moves", |user| user.offices[0] = address("Bergen"), false),
        ("the second office closes", |user| drop(user.offices.pop()), false),
        ("an office opens", |user| user.offices.push(address("Bergen")), false),
        ("another entry of a map goes", |user| drop(user.by_name.remove("b")), false),
        ("another element of a set goes", |user| drop(user.visited.pop_last()), false),
        ("a known variant goes", |user| _ = user.plans.pop(), false),
    ];
    for (name, change, is_accepted) in cases {
        for form in ["update", "revision", "put", "put in a transaction"] {
            println!("{name}: {form}");
            let revision = cluster.store(2).put(JSON.key(1), &row).await?;
            let mut user = store.get(USERS.key(1)).await?.unwrap().value;
            change(&mut user);
            let result = match form {
                "update" => store.update(USERS.key(1), |_| Ok(user.clone())).await.map(drop),
                "revision" => store.put(USERS.key(1), &user).if_revision(revision).await.map(drop),
                "put" => store.put(USERS.key(1), &user).await.map(drop),
                _ => write(&store, |tx| _ = tx.put(USERS.key(1), &user)).await,
            };
            if is_accepted {
                result?;
                assert_eq!(stored(&store).await["is_banned"], true);
            } else {
                assert_fails(result, Code::InvalidBody, "use `replace`");
                assert_eq!(stored(&store).await, row);
            }
        }
    }

    let moved = User { home: Some(address("Bergen")), ..User::default() };
    for program in [cluster.store(2), remote(&cluster, 0)] {
        program.put(JSON.key(1), &row).await?;
        program.update(USERS.key(1), |_| Ok(moved.clone())).await?;
        assert_eq!(stored(&store).await["home"], json!({"city": "Bergen"}));
    }
    store.put(JSON.key(1), &row).await?;
    store.replace(USERS.key(1), &moved).await?;
    assert_eq!(stored(&store).await, json!(moved));
    Ok(())
}

#[tokio::test]
async fn a_put_keeps_the_columns_of_a_release_that_its_node_has_not_heard_of() -> Result<()> {
    let mut cluster = start(5, old, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let lagging = cluster.store((leader + 1) % 5);
    let upgraded = (leader + 2) % 5;
    lagging.put(USERS.key(1), &User::default()).await?;
    lagging.get(USERS.key(1)).await?;

    cluster.partition(&[(leader + 1) % 5]);
    cluster.upgrade_node(upgraded, new).await.unwrap();
    cluster.store(upgraded).put(JSON.key(1), &json!({"is_banned": true})).await?;
    let mut put = lagging.put(USERS.key(1), &User::default()).into_future();
    // The put consults the catalog when it is first polled.
    assert!(futures_util::poll!(&mut put).is_pending());
    cluster.heal();
    put.await?;
    assert_eq!(stored(&lagging).await["is_banned"], true);
    Ok(())
}

/// Returns a release whose `home` has the type `A`, and whose `plans` have the type `P`.
fn release<A, P>(version: &'static str) -> impl Fn() -> App + Send + Sync + 'static
where
    A: Serialize + DeserializeOwned,
    P: Serialize + DeserializeOwned,
{
    #[derive(Serialize, Deserialize)]
    struct Row<A, P> {
        home: Option<A>,
        plans: Option<Vec<P>>,
    }
    move || App::new("club", version).table(Table::<Row<A, P>, u64>::new("users/"))
}

#[derive(Serialize, Deserialize)]
struct WithFloor {
    city: String,
    floor: Option<u8>,
}

#[derive(Serialize, Deserialize)]
enum WithGold {
    Free,
    Gold,
    #[serde(other)]
    Other,
}

/// Stores `row`, and changes its `home` and its `plans` with the type `User`. Returns whether that is accepted.
async fn can_change(cluster: &Cluster, row: Value) -> bool {
    let store = cluster.store(0);
    store.put(JSON.key(1), &row).await.unwrap();
    let result = store.update(USERS.key(1), |user| {
        let mut user = user.unwrap();
        user.home = Some(address("Bergen"));
        user.plans.push(Plan::Free);
        Ok(user)
    });
    let result = result.await.map(drop);
    let is_accepted = result.is_ok();
    if !is_accepted {
        assert_fails(result, Code::InvalidBody, "a newer release may know");
        assert_eq!(stored(&store).await, row);
    }
    is_accepted
}

#[tokio::test]
async fn after_a_rollback_a_release_drops_only_what_no_later_one_knows() {
    let accepted = async |cluster: &Cluster| {
        let mut accepted = Vec::new();
        for row in [
            json!({"home": {"city": "Oslo", "fax": "1"}}),
            json!({"plans": ["Trial"]}),
            json!({"home": {"city": "Oslo", "fax": "1", "floor": 3}}),
            json!({"home": {"city": "Oslo", "fax": "1"}, "plans": ["Gold"]}),
        ] {
            accepted.push(can_change(cluster, row).await);
        }
        accepted
    };
    let own = || release::<Address, Plan>("2");
    let mut cluster = start(1, own(), &[]).await;
    assert_eq!(accepted(&cluster).await, [true; 4]);

    cluster.upgrade(release::<Address, Plan>("3")).await.unwrap();
    cluster.upgrade(own()).await.unwrap();
    assert_eq!(accepted(&cluster).await, [true; 4], "the same types");

    cluster.store(0).delete(JSON.key(1)).await.unwrap();
    cluster.upgrade(release::<WithFloor, WithGold>("4")).await.unwrap();
    cluster.upgrade(own()).await.unwrap();
    assert_eq!(accepted(&cluster).await, [true, true, false, false], "a new field and variant");

    cluster.upgrade(|| App::new("club", "5").table(JSON)).await.unwrap();
    cluster.upgrade(own()).await.unwrap();
    assert_eq!(accepted(&cluster).await, [false; 4], "a type that hides its fields");
}

/// `dev` sets this flag.
#[tokio::test]
async fn a_forced_release_undoes_any_edit_of_a_type() {
    let first = || release::<Address, Plan>("0");
    let mut cluster = start(1, first(), &["--force-backfills"]).await;
    cluster.upgrade(release::<WithFloor, Plan>("0")).await.unwrap();
    cluster.upgrade(release::<u64, Plan>("0")).await.unwrap();
    let store = cluster.store(0);
    store.put(JSON.key(2), &json!({"home": 7})).await.unwrap();
    // The undo builds another executable, whose rows have not been checked.
    store.delete(Key::<()>::new("hearth/releases")).await.unwrap();
    cluster.upgrade(first()).await.unwrap();
    assert!(can_change(&cluster, json!({"home": {"city": "Oslo", "floor": 3}})).await);
}
