use hearth::BoxError;
use hearth::testing::Cluster;
use serde_json::Value;
use ureq::Agent;

use super::*;

/// The nodes have their own threads, so a blocking client does not delay them.
fn client() -> Agent {
    Agent::config_builder().http_status_as_error(false).proxy(None).build().into()
}

#[tokio::test]
async fn a_page_has_the_changes_of_another_node() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, app).await?;
    let page = |query: &str| -> Result<Value, BoxError> {
        let url = format!("{}/users/1/entries?{query}", cluster.url(1));
        Ok(serde_json::from_str(&client().get(url).call()?.body_mut().read_to_string()?)?)
    };
    let star = |user: u64| {
        let url = format!("{}/users/{user}/entries/7/starred", cluster.url(0));
        client().put(url).content_type("application/json").send("true").map(|it| it.status())
    };
    assert_eq!(page("")?["total"], 56);
    assert_eq!(page("tag=&feeds=&minutes_min=&read=&since=&sort=")?["total"], 56);
    assert_eq!(page("text=compiled&tag=languages")?["total"], 14);
    assert_eq!((star(2)?.as_u16(), star(1)?.as_u16()), (404, 200));

    let starred = page("text=compiled&starred=true&sort=-published")?;
    let ids = starred["entries"].as_array().ok_or("no entries")?.iter().map(|it| &it["id"]);
    assert_eq!(Vec::from_iter(ids), [55, 7, 0].map(Value::from).each_ref());
    assert_eq!(page("sort=author")?["code"], "invalid_parameter");
    Ok(())
}
