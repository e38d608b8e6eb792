//! Conditions, orders, cursors and totals, and their errors.

use hearth::testing::Cluster;
use hearth::{App, Code, Result, Table};
use hearthdb_search::{Find, Hits, Search};
use hearthdb_testkit::seed;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::list_matcher::{check_lists, with_random_columns};
use crate::{NOTES, Note, Status, TEXT, assert_fails, config, declare, note, put_all, start};

fn names<T>(hits: &Hits<T, u64>) -> Vec<u64> {
    hits.iter().map(|hit| hit.name).collect()
}

/// The rows fill several blocks of the bitmaps, and groups are large enough to be walked.
#[tokio::test]
async fn lists_of_a_large_table_agree_with_the_matcher() {
    let random = &mut seed::rng(6);
    let cluster = start(1).await;
    let store = cluster.store(0);
    for ids in [0..2500, 1900..2200] {
        let notes = ids.map(|id| {
            let title = format!("{} {}", ["log", "Log 東 log", "raft"][id % 3], id % 50);
            let tags = (0..random.random_range(0..3)).map(|it| format!("tag{}", (id + it) % 7));
            let note =
                Note { tags: tags.collect(), ..note(random.random_range(0..20) / 18, &title) };
            (id as u64, with_random_columns(note, random))
        });
        put_all(&store, notes.collect()).await;
    }
    check_lists(&[store], random, 60).await;
}

#[tokio::test]
async fn rows_that_are_too_large_to_sort_in_memory_keep_their_order() -> Result<()> {
    const LISTING: Search<Note, u64> = Search::new(NOTES, &[]).columns(&["title", "user"]);
    let app = || declare(App::new("test", "0"), LISTING);
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    let store = cluster.store(0);
    // With so many other rows, a sort is the first choice.
    put_all(&store, (100..3000).map(|id| (id, note(0, ""))).collect()).await;
    for id in 0..40 {
        let title = if id == 7 { "a" } else { "b" }.repeat(256 << 10);
        store.put(NOTES.key(id), &note(1, &title)).await?;
    }
    let list = || LISTING.list(&store).equal("user", 1).order_by("-title");
    assert_eq!(names(&list().offset(36).await?), [2, 1, 0, 7]);
    Ok(())
}

#[tokio::test]
async fn a_wrong_column_or_value_is_an_error() {
    #[derive(Debug, Clone, Serialize)]
    #[serde(into = "String")]
    enum Level {
        Low,
        High,
    }
    impl From<Level> for String {
        fn from(level: Level) -> Self {
            format!("{level:?}")
        }
    }
    let cluster = start(1).await;
    let list = || TEXT.list(&cluster.store(0));
    for (request, expected) in [
        (list().equal("state", Status::Open), r#"no column "state". Its columns are ["title","#),
        (list().range::<u8>("state", ..), "no column"),
        (list().order_by("-user"), r#"no column "user""#),
        (list().order_by("tags"), "is a list"),
        (list().equal("status", "Opened"), r#"its values are ["Open", "Done", "Late"]"#),
        (list().none_of("status", [1]), "it holds strings"),
        (list().range("status", Status::Open..), "is an enum"),
        (list().range("title", Level::Low..Level::High), "is an enum"),
        (list().equal("priority", "1"), r#"cannot be compared with "1": it holds integers"#),
        (list().equal("priority", 1.5), "must be a string, an integer"),
        (list().equal("priority", None::<i64>), "Use `when`"),
        (list().equal("tags", ["a"]), "must be a string, an integer"),
        (list().range("price", ..f64::NAN), "not finite"),
        (list().range("due", "yesterday"..), "must be a timestamp"),
        (list().not_equal("due", 1_800_000_000), "must be a timestamp"),
        (list().after("no cursor"), "the cursor is not from a page with this order"),
    ] {
        assert_fails(request.await, Code::InvalidParameter, expected);
    }
    assert_fails(list().filter(|_| true).with_total().await, Code::Internal, "cannot be combined");
}

#[tokio::test]
async fn a_cursor_outlives_its_row() -> Result<()> {
    let cluster = start(1).await;
    let store = cluster.store(0);
    let notes = [(1, Some(5)), (2, None), (3, Some(5)), (4, Some(7))];
    put_all(&store, notes.map(|(id, priority)| (id, Note { priority, ..note(0, "a") })).into())
        .await;
    let list = || TEXT.list(&store).matching(" ").order_by("-priority").limit(2);
    let first = list().await?;
    assert_eq!(names(&first), [4, 3]);
    let cursor = first.next_cursor().unwrap();
    store.delete(NOTES.key(3)).await?;
    let (second, total) = list().after(cursor).with_total().await?;
    assert_eq!((names(&second), second.next_cursor(), total), (vec![1, 2], None, 3));
    assert_fails(list().reverse().after(cursor).await, Code::InvalidParameter, "the cursor");
    assert_eq!(names(&list().one_of("priority", [None, Some(7)]).await?), [4, 2]);
    assert_eq!(list().limit(0).with_total().await?.1, 3);

    let ranked = || TEXT.find(&store, "a").filter(|note| note.priority != Some(5)).limit(1);
    let first = ranked().await?;
    let second = ranked().after(first.next_cursor().unwrap()).await?;
    assert_eq!([names(&first), names(&second)], [[2], [4]]);
    Ok(())
}

#[tokio::test]
async fn rows_without_a_type_or_text_are_listed() -> Result<()> {
    const EVENTS: Table<Value, u64> = Table::new("events/");
    const LISTING: Search<Value, u64> =
        Search::new(EVENTS, &[]).columns(&["level", "at.utc::time"]);
    let app = || declare(App::new("test", "0"), LISTING);
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    let store = cluster.store(0);
    store.put(EVENTS.key(1), &json!({"level": 3, "at": {"utc": "2027-01-01"}})).await?;
    store.put(EVENTS.key(2), &json!({"level": 4, "at": {"utc": "soon"}})).await?;
    store.put(EVENTS.key(3), &json!({})).await?;
    let list = || LISTING.list(&store);
    let found = async |request: Find<'_, Value, u64>| names(&request.await.unwrap());
    assert_eq!(found(list().order_by("at.utc")).await, [3, 2, 1]);
    assert_eq!(found(list().range("at.utc", .."2028-01-01")).await, [1]);
    assert_eq!(found(list().is_null("at.utc")).await, [3]);
    assert_eq!(found(list().not_equal("level", 4).reverse()).await, [3, 1]);
    assert_fails(list().equal("level", "3").await, Code::InvalidParameter, "its rows have none");
    assert_fails(list().matching("a").await, Code::Internal, "has no text");
    Ok(())
}

#[tokio::test]
async fn a_hidden_field_that_no_row_has_is_an_error() -> Result<()> {
    #[derive(Debug, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        note: Note,
    }
    const JSON: Table<Value, u64> = Table::new("notes/");
    const FLATTENED: Search<Flattened, u64> =
        Search::new(Table::new("notes/"), &[]).columns(&["stauts", "priority"]);
    const UNTYPED: Search<Value, u64, u64> =
        Search::new(JSON, &[]).scoped_by("user").columns(&["label::lower", "deleted?"]);
    let app = || {
        let app = declare(App::new("test", "0"), FLATTENED);
        hearth::unstable::with_search(app, UNTYPED.declaration())
    };
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    let store = cluster.store(0);
    let list = || FLATTENED.list(&store);
    let labelled = || UNTYPED.within(1).list(&store).equal("label", "a");
    assert!(labelled().await?.is_empty());

    store.put(NOTES.key(1), &note(1, "a")).await?;
    for request in
        [list().equal("stauts", "Open"), list().is_null("stauts"), list().order_by("stauts")]
    {
        assert_fails(request.await, Code::InvalidParameter, r#""stauts" is in no row"#);
    }
    assert!(list().equal("priority", 1).await?.is_empty());
    assert_eq!(names(&UNTYPED.within(1).list(&store).is_null("deleted").await?), [1]);

    // A row of any scope confirms the name, for as long as it has the field.
    let mut with_label = json!(note(2, "b"));
    with_label["label"] = json!("A");
    store.put(JSON.key(2), &with_label).await?;
    assert!(labelled().await?.is_empty());
    store.delete(JSON.key(2)).await?;
    assert_fails(labelled().await, Code::InvalidParameter, r#"declare it as "label?""#);
    Ok(())
}

#[test]
fn invalid_columns_are_refused() {
    let search = |columns| Search::<Note, u64>::new(NOTES, &[]).columns(columns);
    for (search, expected) in [
        (search(&["state"]), "does not exist. The fields are"),
        (search(&["tags"]), r#"is an array. Write "tags[]""#),
        (search(&["title[]"]), "Remove the []"),
        (search(&["tags[].name"]), "is not a column"),
        (search(&["title::upper"]), "is not a column"),
        (search(&["price"]), r#"Write "price::number""#),
        (search(&["priority::lower"]), "Remove the cast"),
        (search(&["title", "title::lower"]), "twice"),
        (search(&["title"; 33]), "33 columns; the limit is 32"),
        (search(&["title"]).language("klingon"), r#"the language "klingon" is unknown"#),
    ] {
        let error = search.declaration().err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_guide_begins_with_the_page_of_the_example() {
    let guide = include_str!("../../../../../docs/applications/lists-and-search.md");
    let example = include_str!("../../../../../examples/feed-reader/src/entries.rs");
    assert!(guide.split("```rust\n").nth(1).unwrap().starts_with(example));
}
