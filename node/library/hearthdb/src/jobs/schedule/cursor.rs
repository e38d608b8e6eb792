//! The row that a schedule keeps in the store, its status, and its removal.

use std::time::Duration;

use hearthdb_api::cluster::ScheduleStatus;
use hearthdb_model::keys::SCHEDULE_PREFIX;
use hearthdb_server::status::jobs::wall_clock_ms;
use hearthdb_store::Table;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::jobs::JobHost;
use crate::jobs::members::query_members;

/// By the name of the schedule.
pub(super) const CURSORS: Table<Cursor> = Table::new(SCHEDULE_PREFIX);
const REPLACED_MAX: usize = 8;
/// Maximum number of cursors to read, and size of each. Clients can write under the same prefix.
const CURSORS_MAX: usize = 1024;
const CURSOR_BYTES_MAX: usize = 16 << 10;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a schedule. Release 0.6.0 has only the first member.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// No slot up to this time gets another job.
    pub(super) slot_ms: u64,
    /// The definition whose slots get jobs.
    #[serde(default)]
    pub(super) definition: String,
    /// The earlier definitions, newest first.
    #[serde(default)]
    pub(super) replaced: Vec<String>,
    /// For the status.
    pub(super) last_slot_ms: Option<u64>,
    pub(super) next_slot_ms: Option<u64>,
    /// If the queue was paused at the latest slot, the slot in the key of the job of that pause.
    pub(super) paused_slot_ms: Option<u64>,
    /// The latest failed job that a full backlog has caused.
    pub(super) overflow: Option<Overflow>,
}

/// The slots that one failed job stands for, because the backlog was full.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Overflow {
    /// The slot of the job.
    pub(super) first_slot_ms: u64,
    pub(super) slots: u64,
}

impl Cursor {
    /// Makes `definition` begin with its first slot after `since_ms`.
    pub(super) fn redefine(&mut self, definition: &str, since_ms: u64) {
        let previous = std::mem::replace(&mut self.definition, definition.to_owned());
        self.replaced.insert(0, previous);
        self.replaced.retain(|other| !other.is_empty() && other != definition);
        self.replaced.truncate(REPLACED_MAX);
        self.slot_ms = self.slot_ms.max(since_ms);
    }
}

/// Maintains the status of all schedules, including those that this node does not declare.
pub(in crate::jobs) async fn supervise(host: JobHost) {
    let publish = async {
        loop {
            let now_ms = wall_clock_ms() + host.raft.clock_shift().as_ms();
            let cursors = read_cursors(&host).await.into_iter();
            let current = cursors.filter(|(_, _, cursor)| !cursor.definition.is_empty());
            let statuses = current.map(|(name, _, cursor)| ScheduleStatus {
                name,
                definition: cursor.definition,
                last_slot_ms: cursor.last_slot_ms,
                next_slot_ms: cursor.next_slot_ms,
                overdue_ms: cursor.next_slot_ms.map_or(0, |next_ms| now_ms.saturating_sub(next_ms)),
                ahead_ms: cursor.slot_ms.saturating_sub(now_ms),
            });
            *host.node.hosted.jobs.schedules.lock() = statuses.collect();
            sleep(STATUS_INTERVAL).await;
        }
    };
    let clean = async {
        let mut checked_members = Vec::new();
        loop {
            let members = Vec::from_iter(host.raft.local_members().into_iter().map(|(id, ..)| id));
            if members != checked_members && delete_undeclared(&host).await.is_some() {
                checked_members = members;
            }
            sleep(STATUS_INTERVAL).await;
        }
    };
    host.stop.cancel(async { tokio::join!(publish, clean) }).await;
}

/// Deletes the cursors that no member declares, so that a later declaration begins anew. That needs
/// a restart or a removal of a member. Returns `None` if the store or a member does not respond.
async fn delete_undeclared(host: &JobHost) -> Option<()> {
    let Some(own) = host.node.hosted.jobs.declared() else { return Some(()) };
    host.raft.wait_for_leader().await.ok()?;
    host.raft.linearizable_view().await.ok()?;
    let mut cursors = read_cursors(host).await;
    cursors.retain(|(name, ..)| !own.schedules.contains_key(name));
    if cursors.is_empty() {
        return Some(());
    }
    for member in query_members(&host.raft).await {
        let declared = member.report?.schedules?;
        cursors.retain(|(name, ..)| !declared.contains_key(name));
    }
    for (name, revision, _) in cursors {
        host.store(None).delete(CURSORS.key(&name)).if_revision(revision).await.ok()?;
        tracing::info!(schedule = name, "no member declares the schedule, so it has ended");
    }
    Some(())
}

/// Returns the names, revisions and values of this node's cursors. A schedule reports its invalid one.
async fn read_cursors(host: &JobHost) -> Vec<(String, u64, Cursor)> {
    let Ok(view) = host.raft.unchecked_view() else { return Vec::new() };
    let rows = view.scan_prefix(SCHEDULE_PREFIX).take(CURSORS_MAX);
    let rows = rows.filter(|record| record.value_bytes() <= CURSOR_BYTES_MAX);
    let rows = Vec::from_iter(rows.map(|record| {
        let name = String::from_utf8_lossy(&record.key()[SCHEDULE_PREFIX.len()..]).into_owned();
        (name, record.revision, view.pin_record(record))
    }));
    let mut cursors = Vec::new();
    for (name, revision, record) in rows {
        if let Ok(json) = host.raft.read_value(&record).await
            && let Ok(cursor) = serde_json::from_slice(&json)
        {
            cursors.push((name, revision, cursor));
        }
    }
    cursors
}
