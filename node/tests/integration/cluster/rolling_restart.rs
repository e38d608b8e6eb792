//! A rolling restart under load causes no failed requests.

use std::time::Duration;

use hearthdb_testkit::Options;
use hearthdb_testkit::load::balanced::BalancedLoad;

use crate::fixture::start_cluster;

/// Time for which a node still accepts requests after shutdown begins. It spans several of the
/// clients' readiness probes.
const STOP_DELAY: Duration = Duration::from_secs(2);
const CLIENTS: usize = 8;
const RESTARTS: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts every node under load"]
async fn rolling_restart_causes_no_failed_requests() {
    // A request may arrive while a slow disk delays the next leader. It should wait rather than be
    // rejected.
    let mut cluster = start_cluster(Options::stable_leader().flags([
        format!("--shutdown-delay={}s", STOP_DELAY.as_secs()),
        "--request-timeout=60s".to_owned(),
        // Likewise, a request in flight should complete.
        "--shutdown-timeout=25s".to_owned(),
    ]))
    .await;
    let clients = BalancedLoad::start(&cluster, CLIENTS);
    // Always restart the current leader, so that every stop transfers leadership.
    for _ in 0..RESTARTS {
        let leader = cluster.leader().await.unwrap();
        let before = clients.successes();
        assert!(cluster.terminate(leader).await.unwrap().success());
        cluster.restart(leader).await.unwrap();
        if clients.successes() == before {
            // A client stops at its first failure, which is then the cause.
            panic!("no request succeeded: {:?}", clients.stop().await.err());
        }
    }
    let closed = clients.closed_connections();
    clients.stop().await.unwrap();
    assert!(closed > 0, "no node announced a connection close");
}
