//! Read consistency levels: linearizable, bounded staleness and local.

use std::time::Duration;

use hearth_testing::http::Client;
use hearth_testing::workload::put_until_acknowledged;
use hearth_testing::{Cluster, Options, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the staleness bound that the node reports for a local read, in milliseconds.
async fn staleness_ms(client: &Client) -> Result<u64, String> {
    let reply = client
        .get("v1/kv/k?consistency=local")
        .await
        .map_err(|error| format!("{error:#}"))?;
    let header = reply.header("hearth-staleness-ms").to_owned();
    header
        .parse()
        .map_err(|_| format!("{} with {header:?}", reply.status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_serves_only_stale_reads_and_reports_staleness() {
    let flags = vec!["--request-timeout=700ms".to_owned()];
    let mut cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let leader = cluster.leader().await.unwrap();
    let (isolated, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let client = cluster.node(isolated).client.clone();
    put_until_acknowledged(&client, "k", "v", WAIT_TIMEOUT)
        .await
        .unwrap();

    wait::until(
        WAIT_TIMEOUT,
        "a local read with low staleness",
        async || match staleness_ms(&client).await? {
            ms if ms < 500 => Ok(()),
            ms => Err(format!("{ms} ms")),
        },
    )
    .await
    .unwrap();
    assert_eq!(
        client.get("v1/kv/k?max_staleness=5s").await.unwrap().text(),
        "v"
    );

    cluster.pause(leader).unwrap();
    cluster.pause(other).unwrap();
    let rejected = client.get("v1/kv/k").await.unwrap();
    assert_eq!(
        (rejected.status, rejected.json().unwrap()["code"].as_str()),
        (503, Some("no_leader"))
    );
    // By now the last confirmation from the leader is more than 500 ms old.
    assert_eq!(
        client
            .get("v1/kv/k?max_staleness=500ms")
            .await
            .unwrap()
            .status,
        503
    );
    assert_eq!(
        client.get("v1/kv/k?max_staleness=1h").await.unwrap().text(),
        "v"
    );
    let initial_staleness_ms = staleness_ms(&client).await.unwrap();
    assert!(
        initial_staleness_ms >= 700,
        "{initial_staleness_ms} ms, after a read that waited 700 ms for a leader"
    );
    wait::until(
        WAIT_TIMEOUT,
        "the staleness grows",
        async || match staleness_ms(&client).await? {
            ms if ms >= initial_staleness_ms + 300 => Ok(()),
            ms => Err(format!("{ms} ms")),
        },
    )
    .await
    .unwrap();

    cluster.resume(leader).unwrap();
    cluster.resume(other).unwrap();
    wait::until(
        WAIT_TIMEOUT,
        "the staleness is low again",
        async || match staleness_ms(&client).await? {
            ms if ms < 500 => Ok(()),
            ms => Err(format!("{ms} ms")),
        },
    )
    .await
    .unwrap();
}
