//! The time for which one node holds the lock of a singleton or a queue, and the record that it leaves
//! to the next.

use anyhow::ensure;
use hearthdb_model::keys::JOB_RECORD_PREFIX;
use hearthdb_raft::RaftStore;
use hearthdb_store::{Code, Key, Store, Table};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::jobs::members::query_members;
use crate::jobs::session::Session;
use crate::jobs::{JobHost, RETRY_DELAY, placement};

/// By the name of the lock.
pub(super) const RECORDS: Table<HolderRecord> = Table::new(JOB_RECORD_PREFIX);
const OTHER_APPLICATION: &str = "the cluster has the name of another application";

/// Only the holder of the lock writes it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HolderRecord {
    /// The latest holder. A singleton removes it when it ends.
    running: Option<Holder>,
    /// The [start](hearthdb_server::status::unready::HealthReport::started_ms) of the latest holder's process.
    #[serde(rename = "holder_first_session")]
    pub(super) holder_started_ms: Option<u64>,
    /// The recent interruptions of a singleton, and the cluster clock at the latest.
    pub(super) interruptions: u32,
    pub(super) interrupted_at_ms: u64,
}

impl HolderRecord {
    pub(super) async fn read(store: &Store, lock: &str) -> anyhow::Result<Self> {
        match store.get(RECORDS.key(lock)).await {
            Ok(entry) => Ok(entry.map_or_default(|entry| entry.value)),
            Err(error) if error.code() == Code::UnexpectedValue => {
                tracing::warn!(%error, "replacing the record of a job");
                Ok(Self::default())
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Holder {
    node: String,
    session: u64,
    started_ms: Option<u64>,
}

impl Holder {
    /// Returns whether its node reports a new start that followed a shutdown. If the whole cluster is
    /// stopped, the last nodes have no quorum with which to record theirs.
    async fn was_shut_down(&self, raft: &RaftStore) -> bool {
        let members = query_members(raft).await;
        let member = members.into_iter().find(|member| member.name == self.node);
        let report = member.and_then(|member| member.report);
        report.is_some_and(|now| now.started_ms != self.started_ms && !now.started_after_crash)
    }
}

/// A lock that this node holds.
pub(super) struct Tenure {
    pub(super) session: Session,
    /// Fenced by the lock.
    pub(super) store: Store,
    /// The node of the previous holder, if that has neither recorded nor reported its end.
    pub(super) lost_node: Option<String>,
    /// The session of the previous holder, if that [was shut down](Holder::was_shut_down).
    pub(super) stopped_session: Option<u64>,
    /// The record without its holder, as [`Tenure::record_end`] writes it.
    pub(super) record: HolderRecord,
    key: Key<HolderRecord>,
    holder: Holder,
}

impl Tenure {
    /// Competes for `lock` until this node has it. Returns `None` when the node stops.
    pub(super) async fn acquire(host: &JobHost, lock: &str) -> Option<Self> {
        loop {
            let error = match host.stop.cancel(Self::try_acquire(host, lock)).await? {
                Ok(Some(tenure)) => return Some(tenure),
                Ok(None) => continue,
                Err(error) => error,
            };
            // A missing leader is logged elsewhere.
            if host.raft.leader_id().is_some()
                && host.node.hosted.jobs.log_throttle.should_log(lock)
            {
                tracing::warn!(job = lock, "cannot compete for the job; retrying: {error:#}");
            }
            host.stop.cancel(sleep(RETRY_DELAY)).await?;
        }
    }

    /// Returns `None` if another node was first. After an error, the session expires.
    async fn try_acquire(host: &JobHost, lock: &str) -> anyhow::Result<Option<Self>> {
        let JobHost { node, raft, .. } = host;
        raft.wait_for_leader().await?;
        // During a rename, the nodes with the old name run the job under another lock.
        ensure!(!raft.has_other_application(), OTHER_APPLICATION);
        raft.linearizable_view().await?;
        let started_ms = Some(*node.hosted.jobs.started_ms.get_or_init(|| raft.now_ms()));
        placement::wait_for_turn(host, lock).await?;
        let session = Session::open(host).await?;
        let Some(fence) = session.try_lock(lock, &node.name).await? else {
            session.close().await;
            return Ok(None);
        };
        // Only now is this node certain to have applied the name.
        ensure!(!raft.has_other_application(), OTHER_APPLICATION);
        let store = host.store(Some(fence));
        let mut record = HolderRecord::read(&store, lock).await?;
        let (lost_node, stopped_session) = match record.running.take() {
            Some(previous) if previous.was_shut_down(raft).await => (None, Some(previous.session)),
            previous => (previous.map(|previous| previous.node), None),
        };
        record.holder_started_ms = started_ms;
        let holder = Holder { node: node.name.clone(), session: session.id, started_ms };
        let key = RECORDS.key(lock);
        Ok(Some(Self { session, store, lost_node, stopped_session, record, key, holder }))
    }

    /// Records that the job runs here.
    pub(super) async fn record_start(&self) -> anyhow::Result<()> {
        let record = HolderRecord { running: Some(self.holder.clone()), ..self.record.clone() };
        Ok(self.store.put(&self.key, &record).await.map(drop)?)
    }

    /// Records that the job runs nowhere.
    pub(super) async fn record_end(&self) -> anyhow::Result<()> {
        Ok(self.store.put(&self.key, &self.record).await.map(drop)?)
    }
}
