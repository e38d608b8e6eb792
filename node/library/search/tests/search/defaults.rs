//! A search finds the rows whose scope or text relies on a `#[serde(default)]`.

use hearth::testing::Cluster;
use hearth::{App, Result, Table};
use hearthdb_search::Search;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{config, declare, wait_until};

#[derive(Serialize, Deserialize)]
struct Note {
    #[serde(default)]
    folder: u64,
    #[serde(default = "untitled")]
    title: String,
    #[serde(default)]
    tags: Vec<String>,
    due: Option<u64>,
    #[serde(default)]
    is_done: bool,
}

fn untitled() -> String {
    "untitled".to_owned()
}

const JSON: Table<Value, u64> = Table::new("notes/");
const TEXT: Search<Note, u64, u64> =
    Search::new(Table::new("notes/"), &["title", "tags"]).scoped_by("folder");

#[tokio::test]
async fn a_column_has_its_default_also_after_a_column_that_is_none() -> Result<()> {
    const LISTING: Search<Note, u64> =
        Search::new(Table::new("notes/"), &[]).columns(&["due", "is_done", "tags[]"]);
    let mut cluster = Cluster::start_with(1, || App::new("test", "1"), config()).await.unwrap();
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    cluster.upgrade(|| declare(App::new("test", "2"), LISTING)).await.unwrap();
    let store = cluster.store(0);
    assert_eq!(LISTING.list(&store).equal("is_done", false).is_null("tags").await?.len(), 1);
    assert_eq!(store.get(JSON.key(1)).await?.unwrap().value, json!({"is_done": false}));
    Ok(())
}

#[tokio::test]
async fn a_search_finds_the_defaults_of_its_scope_and_its_text() -> Result<()> {
    let mut cluster = Cluster::start_with(1, || App::new("test", "1"), config()).await.unwrap();
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    let app = || App::new("test", "2").table(TEXT.table());
    cluster
        .upgrade(move || hearth::unstable::with_search(app(), TEXT.declaration()))
        .await
        .unwrap();
    let store = cluster.store(0);
    let hits = async || TEXT.within(0u64).find(&store, "untitled").await.unwrap().iter().count();
    assert_eq!(hits().await, 1);
    let row = store.get(JSON.key(1)).await?.unwrap().value;
    assert_eq!(row, json!({"folder": 0, "title": "untitled"}));

    store.put(JSON.key(2), &json!({})).await?;
    wait_until("the later row is found", async || hits().await == 2).await;
    Ok(())
}
