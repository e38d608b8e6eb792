//! The options of a store in unit tests and in the simulation.

use std::path::Path;
use std::time::Duration;

use hearthdb_state::types::member::MemberRole;

use crate::membership::reconfiguration::MembershipOptions;
use crate::store::options::StoreOptions;

/// Returns the options of a single node, with small limits that a short test reaches.
pub(crate) fn test_options(name: &str, disk: &Path) -> StoreOptions {
    StoreOptions {
        application: None,
        name: name.to_owned(),
        data_dir: disk.to_owned(),
        initial_cluster: Vec::new(),
        peer_advertise: format!("{name}:1"),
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
        http_advertise: format!("{name}:80"),
        heartbeat_interval: Duration::from_millis(100),
        election_timeout_min: Duration::from_millis(300),
        election_timeout_max: Duration::from_millis(600),
        request_timeout: Duration::from_secs(2),
        data_bytes_max: 1 << 20,
        memory_bytes_max: 1 << 30,
        memory_limit_bytes: None,
        second_state_bytes_max: 1 << 27,
        disk_free_min: 0,
        stall_timeout: Duration::from_secs(2),
        proposals_max: 1000,
        // Checkpoint often enough that restarted nodes find the leader's log purged.
        checkpoint_commands: 100,
        checkpoint_bytes: 8 << 20,
        checkpoint_interval: Duration::from_secs(5),
        log_keep_bytes: 8 << 10,
        log_catch_up_bytes: 1 << 20,
        idempotency_window: Duration::from_secs(600),
        idempotency_bytes_max: 1 << 20,
        idempotency_keys_max: 100_000,
        verify_interval: Duration::ZERO,
        // Small enough that values are read from their files.
        cache_bytes: 4 << 10,
        scrub_interval: Duration::from_secs(5),
        // Compact several times during a simulation, so that value files are collected.
        history_retention: Duration::from_secs(5),
        history_bytes_max: Some(1 << 20),
        tracer: None,
        clock_shift: Default::default(),
    }
}
