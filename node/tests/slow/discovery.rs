//! A client outlives every node that it was given.

use std::assert_matches;
use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::kv::Consistency;
use hearth_client::options::Options as ClientOptions;
use hearth_client::watch::{WatchOptions, WatchUpdate};
use hearthdb_testkit::Options;
use hearthdb_testkit::membership::{remove_member, wait_for_members};

use crate::fixture::{WAIT_TIMEOUT, join_nodes, put_eventually, start_cluster, wait_until};

async fn wait_for_endpoints(client: &Client, expected: &[Endpoint]) {
    let is_current = async || {
        // The order is that of the member IDs, which nodes that join together get in any order.
        let known = client.known_endpoints();
        known.len() == expected.len() && expected.iter().all(|endpoint| known.contains(endpoint))
    };
    wait_until("the client knows the current members", is_current).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_survives_replacement_of_every_configured_node() {
    let mut cluster = start_cluster(Options { authentication: true, ..Options::new(1) }).await;
    let options = ClientOptions {
        request_timeout: WAIT_TIMEOUT,
        discovery_interval: Some(Duration::from_millis(100)),
        ..ClientOptions::default()
    };
    // Until the end, this watch is the client's only request.
    let client = cluster.typed_client(options).unwrap();
    let mut watch = client.watch(WatchOptions::default());
    let opened = watch.next().await.unwrap();
    assert_matches!(opened, WatchUpdate::Opened { .. });

    // The number of voters stays odd, so n4 remains a non-voter.
    for (names, non_voters) in [(&["n2", "n3"][..], &[][..]), (&["n4"], &["n4"])] {
        join_nodes(&mut cluster, names, &[]).await;
        wait_for_members(&cluster, &["n1", "n2", "n3"], non_voters).await.unwrap();
    }
    let mut endpoints = cluster.endpoints();
    wait_for_endpoints(&client, &endpoints).await;

    for (node, name) in [(3, "n4"), (0, "n1")] {
        let nodes = cluster.running_nodes();
        remove_member(&nodes, name, Some("even-voters")).await.unwrap();
        cluster.retire(node).unwrap();
    }
    // The configured endpoint stays, because its address may be given to a new member.
    endpoints.pop();
    wait_for_endpoints(&client, &endpoints).await;

    put_eventually(&cluster.node(2).client, "key", "value").await;
    assert_eq!(watch.next_event().await.unwrap().key, "key");
    let value = client.kv_get("key", Consistency::Linearizable).await;
    assert_eq!(value.unwrap().unwrap().bytes, "value");
}
