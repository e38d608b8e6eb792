//! `App::index` in the life cycle of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::routing::get;
use hearth::testing::Cluster;
use hearth::{App, Code, NodeErrorKind, Result, Store, Table};
use hearthdb_testkit::http::encode;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{BY_BUYER, BY_CODE, TICKETS, app, coded, fill};
use crate::backends::{assert_fails, remote, write};
use crate::{address, api, config, empty_app, start, wait_until};

const ANY_PORTS: [&str; 2] = ["--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];

/// Returns an application without indexes, and a function that makes later starts run `new`.
pub(super) fn two_versions(new: fn() -> App) -> (impl Fn() -> App + Send + Sync, impl Fn()) {
    let is_new = Arc::new(AtomicBool::new(false));
    let release = Arc::clone(&is_new);
    let versions = move || {
        let app = if is_new.load(Ordering::Relaxed) { new() } else { empty_app() };
        app.serve(Router::new().route("/", get("")))
    };
    (versions, move || release.store(true, Ordering::Relaxed))
}

pub(super) async fn is_serving(cluster: &Cluster, node: usize) -> bool {
    TcpStream::connect(address(cluster, node)).await.is_ok()
}

async fn wait_for_entries(store: &Store, count: u64) {
    let is_built = async || store.list(BY_CODE).count().await.ok() == Some(count);
    wait_until("the index is built", is_built).await;
}

#[tokio::test]
async fn a_deployment_outlasts_duplicates_and_a_failover() -> Result<()> {
    let (versions, release) = two_versions(app);
    let config = config(["--request-timeout=50s", "--storage-stall-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, versions, config).await.unwrap();
    fill(&cluster.store(0), 1200).await?;
    cluster.store(0).put(TICKETS.key(2000), &coded("0007")).await?;
    let leader = cluster.leader().await.unwrap();
    let (new, old) = ((leader + 1) % 3, (leader + 2) % 3);

    release();
    let error = cluster.restart(new).await.unwrap_err().to_string();
    assert!([7_u64, 2000].iter().all(|row| error.contains(TICKETS.key(row).as_str())), "{error}");
    assert!(is_serving(&cluster, old).await && !is_serving(&cluster, new).await);
    let readiness = api(&cluster, new).get("/readyz").await.unwrap().text();
    assert!(readiness.contains("this node's log") && !readiness.contains("0007"), "{readiness}");
    let store = cluster.store(new);
    for result in [
        store.put(TICKETS.key(0), &coded("A")).await.map(drop),
        write(&store, |tx| _ = tx.put(TICKETS.key(0), &coded("A"))).await,
        store.list(BY_CODE).await.map(drop),
        remote(&cluster, old).list(BY_CODE).await.map(drop),
    ] {
        assert_fails(result, Code::IndexUnavailable, "tickets/:unique:code");
    }

    // The rows that the failure names are exempt.
    store.put(TICKETS.key(2000), &coded("2000")).await?;
    // The quorum now needs the vote of the waiting node.
    cluster.kill(leader);
    wait_until("the new version serves", async || is_serving(&cluster, new).await).await;
    assert_eq!(store.list(BY_CODE).count().await?, 1201);
    let by_old_version = cluster.store(old).put(TICKETS.key(0), &coded("0007")).await;
    assert!(by_old_version.unwrap_err().is_duplicate(BY_CODE));

    cluster.kill(old);
    cluster.restart(new).await.unwrap();
    wait_until("it serves without a quorum", async || is_serving(&cluster, new).await).await;
    Ok(())
}

#[tokio::test]
async fn a_failed_build_lists_its_violations_together() -> Result<()> {
    let (versions, release) = two_versions(app);
    let mut cluster = start(1, versions, &[]).await;
    let store = cluster.store(0);
    fill(&store, 1000).await?;
    let duplicate = |name: u64| coded(format!("{:04}", name - 1000));
    write(&store, |tx| (1000..2000).for_each(|it| _ = tx.put(TICKETS.key(it), &duplicate(it))))
        .await?;
    store.put(TICKETS.key(2000), &coded("x".repeat(2700))).await?;

    release();
    let error = cluster.restart(0).await.unwrap_err().to_string();
    assert!(error.contains("(1001 in all, 100 listed below)"), "{error}");
    assert!(error.contains(r#"2000" cannot be indexed: the indexed fields take 2702 bytes"#));
    let pair = format!("{:?} has the same value as {:?}", TICKETS.key(1098), TICKETS.key(98));
    assert!(error.contains(&pair), "{error}");

    let store = cluster.store(0);
    store.transact(async |tx| tx.delete_range(TICKETS, 1000..).await).await?;
    wait_for_entries(&store, 1000).await;
    Ok(())
}

#[tokio::test]
async fn a_setup_uses_and_declares_indexes_which_outlast_a_drop() -> Result<()> {
    let app = || {
        empty_app().index(BY_BUYER).setup(async |app, (), node| {
            assert_eq!(node.store().list(BY_BUYER).count().await?, 0);
            fill(&node.store(), 3).await?;
            Ok(app.index(BY_BUYER).index(BY_CODE))
        })
    };
    let cluster = start(1, app, &[]).await;
    assert_eq!(cluster.store(0).list(BY_CODE).count().await?, 3);
    let request = format!("DELETE /v1/indexes/{}", encode(&BY_CODE.to_string()));
    api(&cluster, 0).request_ok(&request, "").await.unwrap();
    wait_for_entries(&cluster.store(0), 3).await;
    Ok(())
}

#[tokio::test]
async fn a_mistyped_field_stops_the_node() {
    let apps: [fn() -> App; 2] = [
        || empty_app().index(TICKETS.index::<i64>(&["set"])),
        || empty_app().setup(async |app, (), _| Ok(app.index(TICKETS.index::<i64>(&["set"])))),
    ];
    for app in apps {
        let error = Cluster::start(1, app).await.unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Application);
        assert!(error.to_string().ends_with(r#"are ["buyer", "seat", "code"]"#), "{error}");
    }
}

#[tokio::test]
async fn a_compute_only_node_does_not_wait() {
    let node = app().start(config(["--compute-only", "--no-auth", ANY_PORTS[0]])).await.unwrap();
    node.ready().await.unwrap();
    node.shutdown().await.unwrap();
}

const ROWS: Table<Value, u64> = Table::new("rows/");

/// Returns an application with an index on each of the first `count` fields of a table.
fn with_indexes(count: usize) -> App {
    (0..count).fold(empty_app(), |app, field| {
        let name: &'static str = format!("f{field}").leak();
        app.index(ROWS.index::<Option<u64>>(vec![name].leak()))
    })
}

#[tokio::test]
async fn a_declaration_beyond_a_limit_fails_before_any_build() {
    let error = Cluster::start(1, || with_indexes(33)).await.unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::Application);
    assert!(format!("{error:#}").contains("f32: the limit of 32 indexes for a row"), "{error:#}");

    let (versions, release) = two_versions(|| with_indexes(32));
    let mut cluster = start(1, versions, &[]).await;
    cluster.store(0).put(ROWS.key(1), &json!({"f31": 1})).await.unwrap();
    let unused = "/v1/indexes/rows/:by:unused";
    assert_eq!(api(&cluster, 0).send(&format!("PUT {unused}"), &[], "").await.status, 204);
    release();
    let error = cluster.restart(0).await.unwrap_err().to_string();
    assert!(error.contains("f31 cannot be built: the limit of 32 indexes"), "{error}");
    let http = api(&cluster, 0);
    let count =
        async || http.send_ok("GET /v1/indexes", "").await["items"].as_array().unwrap().len();
    assert_eq!(count().await, 1);

    assert_eq!(http.send(&format!("DELETE {unused}"), &[], "").await.status, 204);
    wait_until("the node serves", async || is_serving(&cluster, 0).await).await;
    assert_eq!(count().await, 32);
}
