//! A cluster belongs to one application.

use hearth::{App, Key, Node, Store};
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::http::Client;

use crate::{config, wait_until, within_timeout};

/// The name of the last application whose job ran.
const JOB: Key<String> = Key::new("job");

async fn start(name: &'static str, flags: &[String], more: &[&str]) -> Node {
    let job = move |store: Store| async move { store.put(JOB, name).await.map(drop) };
    let flags = flags.iter().map(String::as_str).chain(more.iter().copied());
    App::new(name, "1.2").singleton("job", job).start(config(flags)).await.unwrap()
}

async fn start_ready(name: &'static str, flags: &[String], more: &[&str]) -> Node {
    let node = start(name, flags, more).await;
    within_timeout(node.ready()).await.unwrap();
    node
}

async fn assert_refused(name: &'static str, recorded: &str, flags: &[String]) {
    let error = within_timeout(start(name, flags, &[]).await.failed()).await.to_string();
    let remedy = format!("--accept-application {recorded}");
    assert!(error.contains(&format!("{name:?}")) && error.contains(&remedy), "{error}");
}

async fn last_job(node: &Node) -> String {
    node.store().get(JOB).await.unwrap().map_or_default(|entry| entry.value)
}

#[tokio::test]
async fn another_application_is_refused_unless_it_renames_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let [http, peer] = [(); 2].map(|()| [(); 2].map(|()| free_address().unwrap()));
    let [first, mut second] = [0, 1].map(|index| {
        vec![
            format!("--name=n{index}"),
            format!("--data-dir={}/{index}", directory.path().display()),
            format!("--peer-listen={}", peer[index]),
            format!("--http-listen={}", http[index]),
            "--request-timeout=50s".to_owned(),
            "--no-auth".to_owned(),
        ]
    });
    let join = format!("--join={}", peer[0]);
    second.push(join);
    let status = async || Client::new(http[0]).patient().get_json("v1/cluster").await.unwrap();
    let old = start_ready("old", &first, &[]).await;
    wait_until("the old job", async || last_job(&old).await == "old").await;
    assert_refused("new", "old", &second).await;
    assert_refused("new", "old", &[&second[..], &["--compute-only".into()]].concat()).await;
    assert_eq!(status().await["members"].as_array().unwrap().len(), 1);

    let joined = start_ready("new", &second, &["--accept-application=old"]).await;
    wait_until("the report", async || status().await["members"][1]["application"] == "new").await;
    let mixed = status().await;
    assert!(mixed["application"] == "old" && mixed["members"][0]["application_version"] == "1.2");
    let metrics = Client::new(http[1]).get("metrics").await.unwrap().text();
    assert!(metrics.contains(r#"hearth_application_info{name="new",version="1.2""#));
    assert_eq!(last_job(&joined).await, "old");

    old.shutdown().await.unwrap();
    assert_refused("new", "old", &first).await;
    let renamed = start_ready("new", &first, &["--accept-application=old"]).await;
    wait_until("the new job", async || last_job(&renamed).await == "new").await;
    assert_eq!(status().await["application"], "new");
    joined.shutdown().await.unwrap();
    renamed.shutdown().await.unwrap();
    assert_refused("old", "new", &first).await;
    start_ready("new", &first, &[]).await.shutdown().await.unwrap();
}

#[tokio::test]
async fn one_wrong_program_does_not_name_a_new_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let peers = [(); 3].map(|()| free_address().unwrap());
    let flags = [0, 1, 2].map(|index| {
        vec![
            format!("--name=n{index}"),
            format!("--data-dir={}/{index}", directory.path().display()),
            format!("--peer-listen={}", peers[index]),
            format!("--initial-cluster=n0={},n1={},n2={}", peers[0], peers[1], peers[2]),
            "--http-listen=127.0.0.1:0".to_owned(),
        ]
    });
    let right = [start("right", &flags[1], &[]).await, start("right", &flags[2], &[]).await];
    assert_refused("wrong", "right", &flags[0]).await;
    within_timeout(right[0].ready()).await.unwrap();
    for node in right {
        node.shutdown().await.unwrap();
    }
}
