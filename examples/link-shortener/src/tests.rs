use hearth::testing::Cluster;
use hearth::{BoxError, Config};
use ureq::Agent;

use super::*;

/// The nodes have their own threads, so a blocking client does not delay them.
fn client() -> Agent {
    Agent::config_builder().http_status_as_error(false).max_redirects(0).proxy(None).build().into()
}

fn create(cluster: &Cluster, node: usize, name: &str, seconds: &str) -> u16 {
    let form = [("name", name), ("url", "https://example.com/"), ("seconds", seconds)];
    client().post(cluster.url(node) + "/links").send_form(form).unwrap().status().as_u16()
}

fn click(cluster: &Cluster, node: usize, name: &str) -> u16 {
    client().get(format!("{}/go/{name}", cluster.url(node))).call().unwrap().status().as_u16()
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    for _ in 0..600 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("timed out");
}

#[tokio::test]
async fn links_work_on_every_node_until_they_expire() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, app).await?;
    assert_eq!([create(&cluster, 0, "a", "600"), create(&cluster, 1, "a", "600")], [201, 409]);
    assert_eq!([create(&cluster, 0, "brief", "60"), create(&cluster, 0, "a/b", "1")], [201, 400]);
    assert_eq!([0, 1, 2].map(|node| click(&cluster, node, "a")), [307; 3]);
    cluster.advance_clock(Duration::from_secs(60)).await?;
    assert_eq!(click(&cluster, 2, "brief"), 404);
    let top = || client().get(cluster.url(1) + "/top").call()?.body_mut().read_to_string();
    wait_until(|| top().is_ok_and(|top| top == r#"[["a",3]]"#)).await;
    Ok(())
}

#[tokio::test]
async fn url_beyond_ascii_is_served() -> Result<(), BoxError> {
    let (cluster, url) = (Cluster::start(1, app).await?, "https://example.com/Köln");
    client().post(cluster.url(0) + "/links").send_form([("name", "a"), ("url", url)])?;
    let response = client().get(cluster.url(0) + "/go/a").call()?;
    assert_eq!(response.headers()["location"], url.as_bytes());
    Ok(())
}

#[tokio::test]
async fn rate_limit_covers_all_nodes() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, app).await?;
    let statuses = Vec::from_iter((0..11).map(|n| create(&cluster, n % 3, &n.to_string(), "600")));
    assert_eq!(statuses, [[201; 10].as_slice(), &[429]].concat());
    Ok(())
}

#[tokio::test]
async fn feed_shows_clicks_on_other_nodes() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, app).await?;
    create(&cluster, 0, "a", "600");
    let (mut feed, _) = tungstenite::connect(cluster.url(1).replace("http", "ws") + "/feed")?;
    assert_eq!(feed.read()?.to_text()?, r#"{"clicks":0,"name":"a"}"#);
    click(&cluster, 2, "a");
    assert_eq!(feed.read()?.to_text()?, r#"{"clicks":1,"name":"a"}"#);
    Ok(())
}

#[tokio::test]
async fn ranking_survives_the_loss_of_any_node() -> Result<(), BoxError> {
    // A write waits for the election, which can take long on a busy machine.
    let config = Config::new().request_timeout(Duration::from_secs(50));
    let cluster = Cluster::start_with(3, app, config).await?;
    create(&cluster, 0, "a", "600");
    for node in 0..3 {
        cluster.partition(&[node]);
        let other = (node + 1) % 3;
        let clicks = cluster.store(other).add(CLICKS.key("a"), 1).await?;
        let top = || client().get(cluster.url(other) + "/top").call()?.body_mut().read_to_string();
        wait_until(|| top().is_ok_and(|top| top == format!(r#"[["a",{clicks}]]"#))).await;
        cluster.heal();
    }
    Ok(())
}

#[tokio::test]
async fn search_finds_a_listed_link_on_another_node() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, app).await?;
    let form = [("name", "a"), ("url", "https://example.com/"), ("title", "Le Café")];
    client().post(cluster.url(0) + "/links").send_form(form)?;
    create(&cluster, 0, "unlisted", "600");
    let mut response = client().get(cluster.url(1) + "/search?q=example+caf").call()?;
    let hits: Value = serde_json::from_str(&response.body_mut().read_to_string()?)?;
    assert_eq!(hits[0]["title"][1], json!({"text": "Café", "is_match": true}));
    assert_eq!(hits[1], Value::Null);
    Ok(())
}
