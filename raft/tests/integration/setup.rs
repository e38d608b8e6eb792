//! Store options, metrics and waiting, shared by all tests.

use std::path::Path;
use std::time::Duration;

use hearthdb_raft::{MembershipOptions, RaftStore, StoreOptions};
use hearthdb_state::types::member::{Member, MemberRole};
use prometheus::Registry;
use tokio::net::TcpListener;

/// Timeout that far exceeds the duration of any step on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Options for `n1`, the only member of a new cluster, with peer address `peer`.
pub fn single_node_options(data_dir: &Path, peer: String) -> StoreOptions {
    StoreOptions {
        application: None,
        name: "n1".into(),
        data_dir: data_dir.to_owned(),
        initial_cluster: vec![Member::new("n1", peer)],
        http_advertise: "127.0.0.1:0".into(),
        peer_advertise: String::new(),
        bootstrap: Default::default(),
        peer_security: None,
        join: Vec::new(),
        replace: None,
        members: MembershipOptions {
            role: MemberRole::Voter,
            auto_promote: true,
            promote_lag_entries: 100,
            remove_dead_after: None,
        },
        heartbeat_interval: Duration::from_millis(100),
        election_timeout_min: Duration::from_millis(300),
        election_timeout_max: Duration::from_millis(600),
        // A store opens before it has a leader, and a slow disk delays the first election.
        request_timeout: Duration::from_secs(60),
        data_bytes_max: 1 << 20,
        memory_bytes_max: 1 << 30,
        memory_limit_bytes: None,
        second_state_bytes_max: 1 << 27,
        disk_free_min: 0,
        proposals_max: 100,
        checkpoint_commands: 10,
        checkpoint_bytes: 1 << 20,
        stall_timeout: Duration::from_secs(60),
        checkpoint_interval: Duration::from_secs(60),
        log_keep_bytes: 500,
        log_catch_up_bytes: 1 << 30,
        idempotency_window: Duration::from_secs(600),
        idempotency_bytes_max: 1 << 20,
        idempotency_keys_max: 1000,
        verify_interval: Duration::ZERO,
        cache_bytes: 8 << 20,
        scrub_interval: Duration::ZERO,
        history_retention: Duration::from_secs(3600),
        history_bytes_max: None,
        tracer: None,
        clock_shift: Default::default(),
    }
}

pub async fn close(store: RaftStore) {
    store.transfer_leadership().await;
    store.close(TIMEOUT).await.unwrap();
}

/// Returns the value of a gauge or counter.
pub fn metric(store: &RaftStore, registry: &Registry, name: &str) -> f64 {
    store.refresh_metrics();
    let families = registry.gather();
    let family = families.iter().find(|family| family.name() == name);
    let metric = &family.unwrap().get_metric()[0];
    metric.get_gauge().get_value() + metric.get_counter().get_value()
}

pub async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, waiting).await;
    waited.expect(description);
}

/// Returns a listener on a free port, and its address.
pub async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}
