use axum::Json;
use axum::extract::{Path, Query};
use hearth::{Result, Search, SkipEmpty, Store, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Serialize, Deserialize)]
pub struct Article {
    pub user: u64,
    pub feed: String,
    pub title: String,
    pub content: String,
    pub tags: Vec<String>,
    pub minutes: u32,
    pub read: bool,
    pub starred: bool,
    pub published: String,
}

pub const ENTRIES: Table<Article, u64> = Table::new("entries/");
// The types are those of the row, its name and the scope. Pass this to `App::search`.
pub const LISTING: Search<Article, u64, u64> = Search::new(ENTRIES, &["title", "content::html"])
    .scoped_by("user")
    .language("english")
    .columns(&["feed", "title::lower", "tags[]", "minutes", "read", "starred", "published::time"]);

#[derive(Deserialize)]
pub struct Page {
    text: Option<String>,
    feeds: Option<String>,
    tag: Option<String>,
    without_tag: Option<String>,
    minutes_min: Option<u32>,
    minutes_max: Option<u32>,
    read: Option<bool>,
    starred: Option<bool>,
    since: Option<String>,
    before: Option<String>,
    sort: Option<String>,
    offset: Option<usize>,
}

pub async fn list(
    store: Store,
    Path(user): Path<u64>,
    SkipEmpty(Query(page)): SkipEmpty<Query<Page>>, // A form's empty field is `None`.
) -> Result<Json<Value>> {
    let query = LISTING.within(user).list(&store);
    let (hits, total) = query
        .when(page.text, |query, text| query.matching(text).as_you_type())
        .when(page.feeds, |query, feeds| query.one_of("feed", feeds.split(',')))
        .when(page.tag, |query, tag| query.equal("tags", tag))
        .when(page.without_tag, |query, tag| query.not_equal("tags", tag))
        .when(page.minutes_min, |query, min| query.range("minutes", min..))
        .when(page.minutes_max, |query, max| query.range("minutes", ..=max))
        .when(page.read, |query, read| query.equal("read", read))
        .when(page.starred, |query, starred| query.equal("starred", starred))
        .when(page.since, |query, since| query.range("published", since..))
        .when(page.before, |query, before| query.range("published", ..before))
        .when(page.sort, |query, sort| query.order_by(sort)) // "title", "-published", …
        .offset(page.offset.unwrap_or(0))
        .limit(10)
        .with_total()
        .await?;
    let entries = Vec::from_iter(hits.iter().map(|hit| {
        let title = hits.highlight(&hit.value.title);
        let text = hits.highlight_html(&hit.value.content);
        json!({"id": hit.name, "article": hit.value, "title": title, "text": text})
    }));
    Ok(Json(json!({"total": total, "entries": entries})))
}
