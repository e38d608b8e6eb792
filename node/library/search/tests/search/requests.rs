//! The options, limits and errors of a search, and invalid declarations.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::routing::get;
use hearth::testing::Cluster;
use hearth::{App, Code, Result, Role, Store, Table};
use hearth_client::client::Client;
use hearth_client::options::Options;
use hearthdb_search::Search;
use hearthdb_testkit::seed;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::{
    NOTES, Note, Status, TEXT, USER_TEXT, api, app, assert_fails, config, declare, names, note,
    put_all, start, wait_until,
};

#[tokio::test]
async fn ranks_filters_and_highlights() -> Result<()> {
    let cluster = start(1).await;
    let store = cluster.store(0);
    store.put(NOTES.key(1), &Note { tags: vec!["café".into()], ..note(1, "Le") }).await?;
    for id in [4, 2, 3] {
        store.put(NOTES.key(id), &Note { tags: vec!["x".into()], ..note(id, "Cafés") }).await?;
    }
    let hits = TEXT.find(&store, "caf").as_you_type().await?;
    assert!(hits.iter().map(|hit| hit.name).eq([2, 3, 4, 1]));
    let fragments = [("Le ", false), ("Café", true), ("!", false)];
    let fragments = fragments.map(|(text, is_match)| json!({"text": text, "is_match": is_match}));
    assert_eq!(json!(hits.highlight("Le Café!")), json!(fragments));

    let hidden = [2, 9];
    let find = TEXT.find(&store, "caf").as_you_type().filter(|note| !hidden.contains(&note.user));
    let hits = find.filter(|note| note.user != 4).offset(1).limit(1).await?;
    assert!(hits.iter().map(|hit| hit.name).eq([1]));
    assert!(USER_TEXT.within(7).find(&store, "cafe").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn conditions_values_and_orders_are_limited() -> Result<()> {
    const USERS: Search<Note, u64> = Search::new(NOTES, &[]).columns(&["user"]);
    let app = || declare(App::new("test", "0"), USERS);
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    let store = cluster.store(0);
    store.put(NOTES.key(1), &note(200_000, "")).await?;
    let list = || USERS.list(&store);
    let conditions = |count| (0..count).fold(list(), |it, user| it.not_equal("user", user));
    let orders = |count| (0..count).fold(list(), |it, _| it.order_by("user"));
    assert_eq!((conditions(1000).await?.len(), orders(1000).await?.len()), (1, 1));
    assert_fails(conditions(1001).await, Code::InvalidParameter, "over 1000 conditions");
    assert_fails(orders(1001).await, Code::InvalidParameter, "over 1000 orders");
    for find in [list().none_of("user", 0..u64::MAX), conditions(1).none_of("user", 0..100_000)] {
        assert_fails(find.await, Code::InvalidParameter, "over 100000 values");
    }
    Ok(())
}

#[tokio::test]
async fn no_text_is_a_syntax_error() -> Result<()> {
    let parts =
        "\" \" - - * ( ) : ^ + , ' \0 \\ { } a or OR AND NOT NEAR field0 é 東 ¶ \u{301} ﷺ ½ „";
    let parts = Vec::from_iter(parts.split(' ').chain([" "; 8]));
    let random = &mut seed::rng(2);
    let cluster = start(1).await;
    let store = cluster.store(0);
    for id in 0..300 {
        let count = random.random_range(0..8);
        let text = String::from_iter((0..count).map(|_| *parts.choose(random).unwrap()));
        store.put(NOTES.key(id % 10), &note(0, &text)).await?;
        for search in [TEXT, USER_TEXT.within(0)] {
            let result = search.find(&store, &text).as_you_type().await;
            assert!(result.is_ok(), "{text:?}: {result:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_few_rows_are_found_behind_many_better_matches() -> Result<()> {
    const PLAIN: Search<Note, u64> = Search::new(NOTES, &["title"]).columns(&["status"]);
    let app = || declare(App::new("test", "0"), PLAIN);
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    let store = cluster.store(0);
    let late = Note { status: Status::Late, ..note(0, "a longer text about a library") };
    let notes = (0..10_503).map(|id| (id, if id < 3 { late.clone() } else { note(0, "library") }));
    put_all(&store, notes.collect()).await;
    let find = || PLAIN.find(&store, "library");
    let by_closure = find().filter(|note| note.status == Status::Late);
    for find in [find().equal("status", Status::Late), by_closure, find().offset(10_500)] {
        assert!(find.await?.iter().map(|hit| hit.name).eq(0..3));
    }
    let seen = AtomicUsize::new(0);
    let early = find().filter(|_| seen.fetch_add(1, Ordering::Relaxed) >= 5).limit(2).await?;
    assert!(early.iter().map(|hit| hit.name).eq([8, 9]) && early.next_cursor().is_some());
    let (hits, total) = find().offset(usize::MAX).with_total().await?;
    assert_eq!((hits.len(), total), (0, 10_503));
    Ok(())
}

#[tokio::test]
async fn unreadable_rows_are_skipped_and_counted() -> Result<()> {
    let cluster = start(1).await;
    let store = cluster.store(0);
    let api = api(&cluster, 0);
    let skipped = async |expected: [u64; 2]| {
        let status = api.cluster_status().await.unwrap();
        status.search_indexes.iter().map(|index| index.skipped_rows).eq(expected)
    };
    for id in 1..=3 {
        store.put(NOTES.key(id), &note(0, "a")).await?;
    }
    api.assert_put(NOTES.key(1).as_str(), "a").await;
    store.put(Table::<Value, u64>::new("notes/").key(2), &json!({"title": "a"})).await?;
    let hits = USER_TEXT.within(0).find(&store, "a").await?;
    assert!(hits.iter().map(|hit| hit.name).eq([3]));
    assert_fails(names(&store, "a").await, Code::UnexpectedValue, "");
    wait_until("the rows are counted", async || skipped([2, 1]).await).await;
    store.delete(NOTES.key(1)).await?;
    store.put(NOTES.key(2), &note(0, "a")).await?;
    wait_until("the rows are corrected", async || skipped([0, 0]).await).await;
    Ok(())
}

#[tokio::test]
async fn misuse_is_an_error() {
    let cluster = start(1).await;
    let store = cluster.store(0);
    let undeclared: Search<Note, u64> = Search::new(NOTES, &["title"]);
    assert_fails(undeclared.find(&store, "a").await, Code::Internal, "Pass it to App::search");
    let nested = store.transact(async |_tx| names(&store, "a").await);
    assert_fails(nested.await, Code::Internal, "within the closure of a transaction");
    let client = Client::new(vec![cluster.api_url(0).parse().unwrap()], Options::default());
    assert_fails(names(&client.unwrap().store(), "a").await, Code::Internal, "a remote one");
}

#[tokio::test]
async fn a_client_needs_access_to_the_whole_table() {
    let search = async |store: Store| names(&store, "").await.map(drop);
    let shared = Arc::new(OnceLock::new());
    let in_handler = Arc::clone(&shared);
    let search_shared = async move || names(in_handler.get().unwrap(), "").await.map(drop);
    let router = Router::new().route("/", get(search)).route("/shared", get(search_shared));
    let router = router.route_layer(Role::Read);
    let tokens = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/tokens.toml");
    let admin = format!("hearth_{}_{}", "3".repeat(16), "3".repeat(64));
    let app = move || app().serve(router.clone());
    let cluster = Cluster::start_with(1, app, config().tokens_file(tokens)).await.unwrap();
    shared.set(cluster.store(0)).unwrap();
    let address = cluster.url(0).strip_prefix("http://").unwrap().parse().unwrap();
    for (name, prefix, status, indexes) in
        [("table", "notes/", 200, 2), ("part", "notes/0", 403, 0)]
    {
        let grant = json!({"name": name, "role": "read", "prefixes": [prefix]});
        let user = api(&cluster, 0).with_token(Some(&admin)).create_token(grant).await;
        let client = hearthdb_testkit::http::Client::new(address).with_token(user.token());
        let client = client.patient();
        assert_eq!(client.status("GET /").await, status);
        assert_eq!(client.status("GET /shared").await, status);
        assert_eq!(user.cluster_status().await.unwrap().search_indexes.len(), indexes);
    }
}

#[tokio::test]
async fn invalid_declarations_are_refused() {
    let text = |fields| Search::<Note, u64>::new(NOTES, fields);
    let title = || Search::<Note, u64, String>::new(NOTES, &["title"]);
    for (declaration, expected) in [
        (text(&[]).declaration(), "has 0 fields"),
        (text(&["titel"]).declaration(), "does not exist. The fields are"),
        (text(&["title::lower"]).declaration(), "is not a name"),
        (text(&["title"]).scoped_by("user").declaration(), "Write Search<T, K, Scope>"),
        (title().declaration(), "Add scoped_by"),
        (title().scoped_by("user").declaration(), "is an integer, but is queried by a string"),
        (title().scoped_by("tags").declaration(), "must be a string, an integer or a boolean"),
    ] {
        let error = declaration.err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
    let app = move || declare(App::new("test", "0"), text(&["titel"]));
    let error = Cluster::start(1, app).await.unwrap_err().to_string();
    assert!(error.contains("search notes/:search:titel: the field"), "{error}");
}
