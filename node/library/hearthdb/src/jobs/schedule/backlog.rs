//! The unfinished jobs of a schedule.
//!
//! The job of each slot has a key of its own, `hearth/schedules/NAME/SLOT`, so none replaces another.
//! The workers keep a row for each such key until its job succeeds or fails, so one count gives the
//! size of the backlog. The IDs of all of a schedule's jobs have the hash of `hearth/schedules/NAME`,
//! which keeps them from overlapping. The workers of release 0.7.0 do both too.
//!
//! A schedule that wants only the latest slot gives all of its jobs the key `hearth/schedules/NAME`,
//! as every schedule did in release 0.7.0.

use bytes::Bytes;
use hearthdb_raft::RaftStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_store::queue::layout::{JobLocation, JobRow, QueueKeys};
use hearthdb_store::{Error, Id, Result, Table, Transaction};

use crate::jobs::schedule::cursor::{CURSORS, Cursor, Overflow};

/// Maximum number of a schedule's jobs that have neither succeeded nor failed.
pub(super) const BACKLOG_JOBS_MAX: u64 = 1000;

/// The jobs of one schedule.
pub(super) struct Backlog {
    keys: QueueKeys<'static>,
    schedule_key: String,
    payload: Bytes,
    is_latest_only: bool,
}

impl Backlog {
    pub(super) fn new(
        name: &str,
        keys: QueueKeys<'static>,
        payload: Bytes,
        is_latest_only: bool,
    ) -> Self {
        Self { keys, schedule_key: CURSORS.key(name).as_str().to_owned(), payload, is_latest_only }
    }

    /// Enqueues the job of the slot to which `cursor` has just moved. Returns false if the backlog is
    /// full, so that the slot is listed as failed instead.
    pub(super) async fn add(
        &self,
        tx: &Transaction,
        raft: &RaftStore,
        cursor: &mut Cursor,
    ) -> Result<bool> {
        let slot_ms = cursor.slot_ms;
        let enqueue = |key: &str| {
            tx.enqueue_slot(self.keys, key, self.job_id(slot_ms), slot_ms, self.payload.clone());
        };
        if self.is_latest_only {
            enqueue(&self.schedule_key);
            return Ok(true);
        }
        let is_paused = tx.is_queue_paused(self.keys).await?;
        let paused_slot_ms = cursor.paused_slot_ms.take().filter(|_| is_paused);
        // The slots of a pause share the key of the first, unless a worker has started its job.
        let key_slot_ms = match paused_slot_ms {
            Some(first_ms) if tx.has_new_job(self.keys, &self.job_key(first_ms)).await? => first_ms,
            _ if self.make_room(tx, raft).await? => slot_ms,
            _ => return self.list_as_failed(tx, raft, cursor).await.map(|()| false),
        };
        cursor.paused_slot_ms = is_paused.then_some(key_slot_ms);
        enqueue(&self.job_key(key_slot_ms));
        Ok(true)
    }

    fn job_id(&self, slot_ms: u64) -> Id {
        Id::of_slot(&self.schedule_key, slot_ms)
    }

    fn job_key(&self, slot_ms: u64) -> String {
        format!("{}/{slot_ms}", self.schedule_key)
    }

    /// Returns whether the backlog can take another job.
    async fn make_room(&self, tx: &Transaction, raft: &RaftStore) -> Result<bool> {
        // A count in the transaction would conflict with every move of these jobs. This view is as
        // new as the cursor that the transaction has read, so it lacks none of them.
        let prefix = self.keys.latest(&format!("{}/", self.schedule_key));
        let view = raft.unchecked_view().map_err(Error::internal)?;
        if view.count_client_keys(&KeyRange::prefix(&prefix)) < BACKLOG_JOBS_MAX {
            return Ok(true);
        }
        let oldest = view.scan_prefix(&prefix).find_map(|record| {
            str::from_utf8(record.key().get(prefix.len()..)?).ok()?.parse().ok()
        });
        drop(view);
        let Some(key) = oldest.map(|slot_ms| self.job_key(slot_ms)) else { return Ok(false) };
        // A job that was deleted as a plain row has left the row of its key behind.
        let is_abandoned = !tx.has_job(self.keys, &key).await?;
        if is_abandoned {
            tx.delete(Table::<()>::new("").key(self.keys.latest(&key)));
        }
        Ok(is_abandoned)
    }

    /// Adds a failed job for the cursor's slot. While an earlier one of this kind is listed, the slot
    /// is only counted in its error, so that the failed jobs are bounded too.
    async fn list_as_failed(
        &self,
        tx: &Transaction,
        raft: &RaftStore,
        cursor: &mut Cursor,
    ) -> Result<()> {
        let mut overflow = Overflow { first_slot_ms: cursor.slot_ms, slots: 1 };
        if let Some(earlier) = cursor.overflow {
            let key = self.keys.job(JobLocation::failed(self.job_id(earlier.first_slot_ms)));
            let row = tx.get(Table::<serde_json::Value>::new("").key(key)).await?;
            // After an operator's retry, it has an error of its own.
            if row.is_some_and(|row| row["attempts"] == 0) {
                overflow = Overflow { slots: earlier.slots.saturating_add(1), ..earlier };
            }
        }
        cursor.overflow = Some(overflow);
        let Overflow { first_slot_ms, slots } = overflow;
        let mut row = JobRow::decode(&[br#"{"payload":"#, &self.payload[..], b"}"].concat())?;
        row.former_key = Some(self.job_key(first_slot_ms));
        row.scheduled_at_ms = Some(first_slot_ms);
        row.failed_at_ms = Some(raft.now_ms());
        row.set_error(&format!(
            "the schedule's backlog has reached the limit of {BACKLOG_JOBS_MAX} jobs. Slots that did \
             not run: {slots}, from {} to {}. This is the job of the first. Make the jobs succeed \
             within the schedule's period, or use Schedule::latest_only",
            format_slot(first_slot_ms),
            format_slot(cursor.slot_ms),
        ));
        tx.put_job(self.keys, JobLocation::failed(self.job_id(first_slot_ms)), row.encode()?);
        Ok(())
    }
}

fn format_slot(slot_ms: u64) -> String {
    jiff::Timestamp::from_millisecond(slot_ms.cast_signed())
        .map_or_else(|_| format!("{slot_ms} ms"), |time| time.to_string())
}
