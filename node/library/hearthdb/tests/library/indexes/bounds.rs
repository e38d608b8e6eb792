//! Ranges with `None` and with enums.

use std::borrow::Cow;
use std::ops::Bound::{Excluded, Unbounded};

use futures_util::TryStreamExt;
use hearth::{Code, Index, Result, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backends::assert_fails;
use crate::{empty_app, start};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Priority {
    Low,
    Medium,
    High,
}

#[derive(Serialize, Deserialize)]
struct Task {
    org: u64,
    due: Option<i64>,
    priority: Priority,
}

const TASKS: Table<Task, u64> = Table::new("tasks/");
const BY_DUE: Index<Task, u64, (u64, Option<i64>)> = TASKS.index(&["org", "due"]);
const BY_PRIORITY: Index<Task, u64, (Priority, u64)> = TASKS.index(&["priority", "org"]);
const BY_ORG: Index<Task, u64, (u64, Priority)> = TASKS.index(&["org", "priority"]);

#[tokio::test]
async fn a_range_has_none_only_as_its_bound_and_compares_no_enums() -> Result<()> {
    use Priority::{High, Low, Medium};

    let app = || empty_app().index(BY_DUE).index(BY_PRIORITY).index(BY_ORG);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let tasks = [(7, None, Low), (7, Some(-5), Medium), (7, Some(200), High), (8, None, Low)];
    for (id, (org, due, priority)) in (0_u64..).zip(tasks) {
        store.insert(TASKS.key(id), &Task { org, due, priority }).await?;
    }

    let of_org = || store.list(BY_DUE.within(7));
    assert_eq!(of_org().range(..Some(100)).names().await?, [1]);
    assert_eq!(of_org().range(..=Some(200)).reverse().names().await?, [2, 1]);
    assert_eq!(of_org().range(..Some(100)).count().await?, 1);
    assert_eq!(of_org().range(None..Some(100)).names().await?, [0, 1]);
    assert_eq!(of_org().range(..=None).names().await?, [0]);
    assert_eq!(of_org().range((Excluded(None), Unbounded)).names().await?, [1, 2]);
    assert_eq!(of_org().range(..).count().await?, 3);

    let all = || store.list(BY_DUE);
    assert_eq!(all().range((7, Some(-9))..(7, Some(100))).names().await?, [1]);
    assert_eq!(all().range((7, None)..(7, Some(100))).names().await?, [0, 1]);
    assert_eq!(all().range(..(8, None)).names().await?, [0, 1, 2]);
    for enclosing in [all().range(..(7, Some(100))), all().range((6, None)..=(7, Some(100)))] {
        assert_fails(enclosing.delete().await, Code::InvalidParameter, "with within");
    }

    let by_priority = || store.list(BY_PRIORITY);
    assert_eq!(by_priority().range((Low, 8)..(Low, 9)).names().await?, [3]);
    assert_eq!(store.list(BY_ORG.equal((7, High))).names().await?, [2]);
    for ordered in [
        by_priority().range((Medium, 0)..).count().await,
        store.list(BY_ORG.within(7)).range(Low..=High).count().await,
        store.list(BY_ORG.within(7)).range(..Medium).count().await,
        store.list(BY_ORG).range((7, Medium)..(8, Medium)).count().await,
    ] {
        assert_fails(ordered, Code::InvalidParameter, "index an integer rank");
    }

    assert_eq!(of_org().range(..Some(100)).delete().await?, 1);
    assert_eq!(store.list(TASKS).names().await?, [0, 2, 3]);
    Ok(())
}

#[tokio::test]
async fn a_list_whose_type_includes_none_needs_a_bound() -> Result<()> {
    const WITH_DUE: Index<Task, u64, i64> = TASKS.index(&["due"]);
    const ANY_DUE: Index<Task, u64, Option<i64>> = TASKS.index(&["due"]);
    const DUE_AND_ORG: Index<Task, u64, (Option<i64>, u64)> = TASKS.index(&["due", "org"]);
    let app = || empty_app().index(ANY_DUE).index(DUE_AND_ORG).index(BY_DUE);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    for (id, due) in (0_u64..).zip([None, Some(2), Some(1), None]) {
        store.insert(TASKS.key(id), &Task { org: 7, due, priority: Priority::Low }).await?;
    }
    let all = || store.list(ANY_DUE);
    for incomplete in [
        all().await.map(drop),
        all().range(..).reverse().names().await.map(drop),
        all().after((Some(1), 2)).count().await.map(drop),
        all().stream().try_next().await.map(drop),
        all().delete().await.map(drop),
        store.list(DUE_AND_ORG).first().await.map(drop),
        store.transact(async |tx| tx.list(ANY_DUE).stream().try_next().await).await.map(drop),
    ] {
        assert_fails(incomplete, Code::InvalidParameter, "omit that Option");
    }

    assert_eq!(store.list(WITH_DUE).names().await?, [2, 1]);
    assert_eq!(all().range(..Some(2)).names().await?, [2]);
    assert_eq!(store.list(ANY_DUE.equal(Some(2))).names().await?, [1]);
    assert_eq!(store.list(DUE_AND_ORG.within(Some(2))).names().await?, [1]);
    assert_eq!(store.list(BY_DUE.within(7)).names().await?, [0, 3, 2, 1]);
    Ok(())
}

#[tokio::test]
async fn an_enum_is_no_bound_even_if_it_converts_to_a_string() -> Result<()> {
    macro_rules! as_string {
        ($($type:ident: $item:item)*) => {$(
            #[derive(Debug, Clone, Serialize)]
            #[serde(into = "String")]
            $item

            impl From<$type> for String {
                fn from(value: $type) -> Self {
                    format!("{value:?}")
                }
            }
        )*};
    }
    as_string! {
        Level: enum Level { Low, High }
        Wide: #[repr(i32)] enum Wide { Low, High }
        Open: #[expect(dead_code, reason = "only its text is used")] enum Open { High, Other(Box<Self>) }
        Email: struct Email { }
    }
    #[derive(Serialize)]
    struct Wrapper(Level);
    const ROWS: Table<Value, u64> = Table::new("rows/");
    fn by_text<V>() -> Index<Value, u64, V> {
        ROWS.index(&["text"])
    }
    fn by_both<V>() -> Index<Value, u64, V> {
        ROWS.index(&["text", "org"])
    }
    let app = || empty_app().index(by_text::<String>()).index(by_both::<(String, u8)>());
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    store.insert(ROWS.key(0), &json!({"text": "Low", "org": 1})).await?;

    let open = Open::Other(Box::new(Open::High));
    for ordered in [
        store.list(by_text::<Level>()).range(Level::High..).count().await,
        store.list(by_text::<Level>()).range(..&Level::High).count().await,
        store.list(by_text::<Option<Level>>()).range(Some(Level::High)..).count().await,
        store.list(by_text::<Wrapper>()).range(Wrapper(Level::High)..).count().await,
        store.list(by_text::<Wide>()).range(Wide::Low..Wide::High).count().await,
        store.list(by_text::<Open>()).range(open..).count().await,
        store.list(by_both::<(Level, u8)>()).range((Level::High, 0)..).count().await,
    ] {
        assert_fails(ordered, Code::InvalidParameter, "index an integer rank");
    }
    for text in [
        store.list(by_both::<(Level, u8)>()).range((Level::Low, 0)..(Level::Low, 2)).count().await,
        store.list(by_text::<Email>()).range(Email {}..).count().await,
        store.list(by_text::<Cow<'_, str>>()).range(Cow::from("A")..).count().await,
        store.list(by_text::<Option<String>>()).range(Some("A".to_owned())..).count().await,
        store.list(by_text::<Value>()).range(json!("A")..).count().await,
        store.list(by_text::<char>()).range('A'..).count().await,
        store.list(by_both::<(String, u8)>()).range(("A", 0)..).count().await,
    ] {
        assert_eq!(text?, 1);
    }
    Ok(())
}
