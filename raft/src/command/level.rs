//! Feature levels: the set of features that every member of a cluster supports, see
//! [`crate::membership`].

/// The oldest level that this build supports. Data directories with a lower level are rejected.
///
/// Levels 1 to 6 belonged to unreleased builds and must not be reused. Release 0.2.0 has level 7.
pub(crate) const LEVEL_OLDEST: u16 = 7;

/// Adds larger keys, values, transactions and replies, range deletes of any number of keys,
/// compactions with a summary of their deletions, users and roles, and small values in the value
/// log.
pub(crate) const LEVEL_8: u16 = 8;

/// Adds authorization by roles in the state machine, and stored login tokens.
pub const LEVEL_9: u16 = 9;

/// The newest level that this build supports.
pub(crate) const LEVEL_LATEST: u16 = LEVEL_9;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    use prometheus::Registry;

    use super::*;
    use crate::recovery::new_cluster::{StagedCluster, TokenPolicy};
    use crate::storage::checkpoint;
    use crate::storage::disk::data_dir::{ADDED_MEMBER_ID_MIN, DataDir, STATE_DIR};
    use crate::testing::simulation;
    use crate::transport::socket::tcp::TcpListener;
    use crate::types::raft::{LogId, Membership, StoredMembership};
    use crate::{
        ChangeMode, ChangeRequest, Member, MemberChange, Risk, State, Store, StoreOptions,
    };

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn upgrade_raises_feature_level_durably() {
        // Create a single-node cluster that is one feature level behind this build.
        let dir = tempfile::TempDir::new().unwrap();
        let data_dir = Arc::new(DataDir::lock(dir.path()).unwrap());
        let created = StagedCluster::create(data_dir, 0, 0).unwrap().commit(
            Member::new("n1", "h:1"),
            State::default(),
            TokenPolicy::Drop,
        );
        let revision = created.await.unwrap().revision;
        let id = ADDED_MEMBER_ID_MIN + revision;
        let member = Member { level: LEVEL_LATEST - 1, ..Member::new("n1", "h:1") };
        let membership =
            Membership::new(vec![[id].into()], BTreeMap::from([(id, member)])).unwrap();
        let last_applied = Some(LogId::new_term_index(0, revision));
        let membership = Arc::new(StoredMembership::new(last_applied, membership));
        checkpoint::write_initial(
            &dir.path().join(STATE_DIR),
            &State { last_applied, membership, ..State::default() },
        )
        .unwrap();
        let open = async || {
            let options = StoreOptions {
                initial_cluster: Vec::new(),
                peer_advertise: "h:1".into(),
                http_advertise: String::new(),
                request_timeout: TIMEOUT,
                stall_timeout: TIMEOUT,
                ..simulation::node::options("n1", dir.path())
            };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let store = Store::open(options, listener, &Registry::new()).await.unwrap();
            store.linearizable_view().await.unwrap();
            store
        };

        let store = open().await;
        assert_eq!(store.cluster_status().await.feature_level, LEVEL_LATEST - 1);
        let upgrade = ChangeRequest {
            change: MemberChange::Upgrade,
            accepted: Some(Risk::Downgrade),
            mode: ChangeMode::Apply,
        };
        store.change_membership(&upgrade).await.unwrap();
        store.close(TIMEOUT).await.unwrap();
        drop(store);

        let store = open().await;
        assert_eq!(store.cluster_status().await.feature_level, LEVEL_LATEST);
        store.close(TIMEOUT).await.unwrap();
    }
}
