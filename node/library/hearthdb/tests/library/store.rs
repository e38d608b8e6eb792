//! The typed store. Every test runs on the store of a follower, and on the remote client.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt};
use hearth::{Code, Entry, Error, Event, Events, Key, Result, Store, Table};
use serde::{Deserialize, Serialize};

use crate::backends::{assert_fails, on_both, write};
use crate::{wait_until, within_timeout};

const TEXTS: Table<String> = Table::new("table/");
const NUMBERS: Table<i64> = Table::new("table/");
const HOUR: Duration = Duration::from_secs(3600);

on_both!(single_keys, counters, updates, lists, watches, invalid_input);

async fn number(store: &Store, name: &str) -> Result<Option<i64>> {
    Ok(store.get(NUMBERS.key(name)).await?.map(|entry| entry.value))
}

async fn single_keys(store: Store) -> Result<()> {
    let (key, floats) =
        (Key::<Vec<f64>>::new("floats"), (1..99).map(|n| 1.0 / f64::from(n)).collect::<Vec<_>>());
    store.put(&key, &floats).await?;
    assert_eq!(store.get(key).await?.unwrap().value, floats);

    let key = &TEXTS.key("../a b?%2F");
    assert_eq!(store.get(key).await?, None);
    assert_fails(store.put(key, "x").if_exists().await, Code::PreconditionFailed, "does not exist");
    let revision = store.insert(key, "one").await?;
    let entry = store.get(key).await?.unwrap();
    assert_eq!((&*entry.name, &*entry.value), ("../a b?%2F", "one"));
    assert_eq!((entry.revision, entry.expires_in), (revision, None));
    assert_eq!(store.get(key).local().await?, Some(entry));
    for stale in [0, revision + 1] {
        assert!(store.put(key, "x").if_revision(stale).await.unwrap_err().is_conflict());
        assert!(store.delete(key).if_revision(stale).await.unwrap_err().is_conflict());
    }

    let has_ttl = async || Result::<_>::Ok(store.get(key).await?.unwrap().expires_in.is_some());
    store.put(key, "two").if_revision(revision).ttl(HOUR).await?;
    store.put(key, "three").if_exists().keep_ttl().await?;
    assert!(has_ttl().await?);
    let large = "x".repeat(1 << 20);
    let revision = store.put(key, &large).await?;
    assert!(!has_ttl().await? && store.get(key).await?.unwrap().value == large);
    assert!(store.delete(key).if_revision(revision).await?);
    assert!(!store.delete(key).await?);
    assert!(store.delete(key).if_revision(revision).await.unwrap_err().is_conflict());
    Ok(())
}

async fn counters(store: Store) -> Result<()> {
    let mut sums =
        try_join_all((0..20).map(|_| store.add(NUMBERS.key("a"), 2).ttl(HOUR).into_future()))
            .await?;
    sums.sort_unstable();
    assert!(sums.into_iter().eq((2..=40).step_by(2)));
    // A later TTL does not move the end of the window.
    assert_eq!(store.add(NUMBERS.key("a"), -41).ttl(HOUR * 9).await?, -1);
    assert!(store.get(NUMBERS.key("a")).await?.unwrap().expires_in.unwrap() <= HOUR);
    assert_fails(store.add(NUMBERS.key("new"), 2).max(1).await, Code::OutOfBounds, "bound 1");
    assert_fails(store.add(NUMBERS.key("a"), i64::MIN).await, Code::IntegerOverflow, "overflows");

    store.add(NUMBERS.key("b"), 5).ttl(Duration::from_millis(1)).await?;
    wait_until("the counter expires", async || number(&store, "b").await.unwrap().is_none()).await;
    assert_eq!(store.add(NUMBERS.key("b"), 1).await?, 1);
    store.put(TEXTS.key("b"), "text").await?;
    assert_fails(store.add(NUMBERS.key("b"), 1).await, Code::NotAnInteger, "integer");
    Ok(())
}

async fn updates(store: Store) -> Result<()> {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Team {
        members: Vec<u8>,
    }
    const TEAM: Key<Team> = Key::new("team");

    let join = |member| {
        store.update(TEAM, move |team| {
            let mut team = team.unwrap_or_default();
            team.members.push(member);
            Ok(team)
        })
    };
    try_join_all((0..4).map(join)).await?;
    let mut team = store.get(TEAM).await?.unwrap().value;
    team.members.sort_unstable();
    assert_eq!(team.members, [0, 1, 2, 3]);

    store.put(TEAM, &team).ttl(HOUR).await?;
    let updated = join(4).await?;
    assert_fails(store.update(TEAM, |_| Err(Error::not_found())).await, Code::NotFound, "");
    let stored = store.get(TEAM).await?.unwrap();
    assert!(stored.value.members == updated.members && stored.expires_in.is_some());
    Ok(())
}

/// Writes the numbers below `count` under their names with four digits.
async fn fill(store: &Store, count: i64) -> Result<()> {
    for numbers in Vec::from_iter(0..count).chunks(1000) {
        let key = |number| NUMBERS.key(format!("{number:04}"));
        write(store, |tx| numbers.iter().for_each(|it| _ = tx.put(key(it), it))).await?;
    }
    Ok(())
}

async fn lists(store: Store) -> Result<()> {
    fill(&store, 1100).await?;
    store.put(Key::<bool>::new("tables"), &true).await?;
    let values = |entries: Vec<Entry<i64>>| Vec::from_iter(entries.into_iter().map(|it| it.value));
    assert_eq!(store.list(NUMBERS).count().await?, 1100);
    assert_eq!(store.list(NUMBERS).limit(5).count().await?, 5);
    assert_eq!(values(store.list(NUMBERS).after("0007").limit(2).await?), [8, 9]);
    assert_eq!(values(store.list(NUMBERS).reverse().limit(1050).await?)[1049], 50);
    assert!(store.list(NUMBERS).limit(0).await?.is_empty());
    let teens = || store.list(NUMBERS).range("0013".."0020");
    assert_eq!(teens().reverse().offset(1).limit(2).names().await?, ["0018", "0017"]);
    assert_eq!(teens().after("0014").offset(2).count().await?, 3);
    let part = store.list(NUMBERS.starts_with("109")).local().await?;
    assert_eq!((part.len(), &*part[3].name, part[3].value), (10, "1093", 1093));

    // The second page does not see a later write.
    let mut entries = store.list(NUMBERS).stream();
    entries.try_next().await?;
    store.delete(NUMBERS.key("1099")).await?;
    assert!(values(entries.try_collect().await?).into_iter().eq(1..1100));
    Ok(())
}

async fn next(events: &mut Events<i64>) -> Result<Event<i64>> {
    within_timeout(events.next()).await.unwrap()
}

async fn watches(store: Store) -> Result<()> {
    fill(&store, 1010).await?;
    let (mut changes, mut all) =
        (store.watch(NUMBERS).await?, store.watch(NUMBERS).with_current().await?);
    let first = store.put(NUMBERS.key("1009"), &-1).await?;
    store.put(Key::<bool>::new("other"), &true).await?;
    store.put(TEXTS.key("text"), "secret").await?;
    store.delete(NUMBERS.key("text")).await?;
    store.put(NUMBERS.key("brief"), &7).ttl(Duration::from_millis(1)).await?;

    for number in 0..1010 {
        assert_matches!(next(&mut all).await?, Event::Put(entry) if entry.value == number);
    }
    assert_matches!(next(&mut all).await?, Event::Synced { revision, .. } if revision == first - 1);
    for events in [&mut changes, &mut all, &mut store.watch(NUMBERS).after(first - 1).await?] {
        let Event::Put(put) = next(events).await? else { panic!("expected a put") };
        assert_eq!(
            (&*put.name, put.value, put.revision, put.expires_in),
            ("1009", -1, first, None)
        );
        assert_fails(next(events).await, Code::UnexpectedValue, "\"table/text\"");
        let Event::Delete { name, revision, is_expired, .. } = next(events).await? else {
            panic!("expected a deletion")
        };
        assert_eq!((&*name, revision, is_expired), ("text", first + 3, false));
        assert_matches!(next(events).await?, Event::Put(entry) if entry.value == 7);
        assert_matches!(next(events).await?, Event::Delete { is_expired: true, .. });
    }
    Ok(())
}

async fn invalid_input(store: Store) -> Result<()> {
    store.put(TEXTS.key("a"), "secret").await?;
    assert_fails(
        store.list(NUMBERS).await,
        Code::UnexpectedValue,
        "\"table/a\" is not the JSON of a i64",
    );
    let error = store.get(NUMBERS.key("a")).await.unwrap_err();
    assert!(!error.detail().contains("secret") && error.to_string().contains("secret"), "{error}");
    assert!(std::error::Error::source(&error).unwrap().is::<serde_json::Error>());

    let (any, key) = (Table::<String>::new(""), &TEXTS.key("b"));
    assert_fails(store.get(any.key("")).await, Code::InvalidKey, "empty");
    assert_fails(store.put(any.key("\0hearth/lock"), "").await, Code::InvalidKey, "NUL");
    assert_fails(store.list(any.within("\0")).await, Code::InvalidKey, "NUL");
    assert_fails(store.delete(any.key("k".repeat(16_385))).await, Code::KeyTooLong, "16385");
    assert_fails(store.put(key, &"x".repeat(1536 << 10)).await, Code::BodyTooLarge, "limit");
    assert_fails(store.put(key, "").ttl(Duration::ZERO).await, Code::InvalidParameter, "ttl");
    for contradictory in [
        store.put(key, "").if_revision(1).if_exists().await.map(drop),
        store.put(key, "").ttl(HOUR).keep_ttl().await.map(drop),
        store.put(key, "").keep_ttl().ttl(HOUR).await.map(drop),
        store.delete(key).if_revision(1).if_revision(2).await.map(drop),
        store.watch(TEXTS).after(1).with_current().await.map(drop),
    ] {
        assert_fails(contradictory, Code::InvalidParameter, "cannot be combined");
    }
    assert_eq!(store.list(any).count().await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_query_refuses_a_text_prefix_that_ends_within_a_word() -> Result<()> {
    const NOTES: Table<u8> = Table::new("notes/");
    let cluster = crate::start(1, crate::empty_app, &[]).await;
    let store = cluster.store(0);
    for name in ["1/a", "12/a", "ann/a", "anna/a", "anné/a", "ano/a"] {
        store.put(NOTES.key(name), &0).await?;
    }
    for prefix in ["1", "anné", "anne\u{301}"] {
        let part = NOTES.within(prefix).within("");
        for refused in [
            store.list(&part).await.map(drop),
            store.list(&part).count().await.map(drop),
            store.list(&part).delete().await.map(drop),
            store.list(part.starts_with("/")).await.map(drop),
            store.watch(&part).await.map(drop),
            store.transact(async |tx| tx.delete_range(&part, ..).await).await.map(drop),
        ] {
            assert_fails(refused, Code::InvalidParameter, r#"within("ann/"), or use starts_with"#);
        }
    }
    assert!(store.get(NOTES.within("ann").key("a/a")).await?.is_some());
    assert_eq!(store.list(NOTES.within("ann").within("/")).names().await?, ["a"]);

    let similar = || store.list(NOTES.starts_with("ann"));
    assert_eq!(similar().names().await?, ["ann/a", "anna/a", "anné/a"]);
    assert_eq!(similar().after("anna/a").names().await?, ["anné/a"]);
    assert_eq!(store.list(NOTES.starts_with("")).count().await?, 6);
    let mut events = store.watch(NOTES).starts_with("anna").with_current().await?;
    let first = events.next().await.unwrap()?;
    assert!(matches!(first, Event::Put(entry) if entry.name == "anna/a"));
    assert!(matches!(events.next().await.unwrap()?, Event::Synced { .. }));
    Ok(())
}
