//! The writes of jobs.
//!
//! An enqueue needs the cluster clock and, if it has a key, that key's latest job. The closure
//! therefore only records a [`JobRequest`], and the rows are written after it has returned.

use std::borrow::Borrow;
use std::fmt::Display;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hearthdb_api::cluster::ClusterClock;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::Expiry;
use crate::queue::delay_ms;
use crate::queue::layout::{
    JobLocation, JobRow, JobState, QueueKeys, check_key, is_new_row, new_row,
};
use crate::transaction::change::Change;
use crate::transaction::job_request::{JobRequest, Start};
use crate::{Id, Queue, Result, Transaction};

const AT_ONCE: Start = Start::After(Duration::ZERO);

impl Transaction {
    /// Adds a job to a queue, if this transaction commits. Without a [key](Enqueue::key), this is one
    /// write, and causes no conflict.
    ///
    /// The transaction fails with [`Code::BodyTooLarge`](crate::Code::BodyTooLarge) if the JSON of `payload` exceeds 256 KiB.
    pub fn enqueue<T, V>(&self, queue: Queue<T>, payload: &V) -> Enqueue<'_>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let keys = QueueKeys(queue.options().name);
        Enqueue { tx: self, keys, payload: queue.encode(payload), key: None, start: AT_ONCE }
    }

    /// Cancels the job with this [key](Enqueue::key), if there is one and this transaction commits.
    /// An attempt that has started is not interrupted, but no other follows it.
    pub fn cancel_job<T>(&self, queue: Queue<T>, key: impl Display) {
        let keys = QueueKeys(queue.options().name);
        let key = Some(key.to_string());
        self.request_job(Ok(JobRequest { keys, key, payload: None, start: AT_ONCE }));
    }

    /// Adds the job of a schedule's slot.
    #[doc(hidden)]
    pub fn enqueue_slot(
        &self,
        keys: QueueKeys<'static>,
        key: &str,
        id: Id,
        slot_ms: u64,
        payload: Bytes,
    ) {
        self.request_job(Ok(JobRequest {
            keys,
            key: Some(key.to_owned()),
            payload: Some(payload),
            start: Start::Slot { id, slot_ms },
        }));
    }

    /// Returns whether the latest job with `key` waits or runs.
    #[doc(hidden)]
    pub async fn has_job(&self, keys: QueueKeys<'_>, key: &str) -> Result<bool> {
        let latest = decode_location(self.get_json(&keys.latest(key)).await?);
        let Some(job) = latest else { return Ok(false) };
        Ok(self.get_json(&keys.job(job)).await?.is_some()
            || self.get_json(&keys.job(JobLocation::running(job.id))).await?.is_some())
    }

    /// Returns whether the latest job with `key` waits, and has never started.
    #[doc(hidden)]
    pub async fn has_new_job(&self, keys: QueueKeys<'_>, key: &str) -> Result<bool> {
        let latest = decode_location(self.get_json(&keys.latest(key)).await?);
        let Some(job) = latest else { return Ok(false) };
        Ok(self.get_json(&keys.job(job)).await?.is_some_and(|row| is_new_row(&row)))
    }

    /// Deletes the row of a job, and returns its value.
    #[doc(hidden)]
    pub async fn take_job(&self, keys: QueueKeys<'_>, job: JobLocation) -> Result<Option<Bytes>> {
        let key = keys.job(job);
        let row = self.get_json(&key).await?;
        Ok(row.inspect(|_| self.write(|writes| writes.push(key, Change::Delete))))
    }

    #[doc(hidden)]
    pub fn put_job(&self, keys: QueueKeys<'_>, job: JobLocation, row: Bytes) {
        self.write(|writes| writes.push(keys.job(job), Change::Put(row, Expiry::Never)));
    }

    /// Returns false if the job `id` has a key, and was replaced or cancelled.
    #[doc(hidden)]
    pub async fn is_latest_job(&self, keys: QueueKeys<'_>, row: &JobRow, id: Id) -> Result<bool> {
        let Some(key) = &row.key else { return Ok(true) };
        let latest = self.get_json(&keys.latest(key)).await?;
        Ok(decode_location(latest).is_some_and(|latest| latest.id == id))
    }

    /// Records that the job `id` waits at `target` or, without one, has ended. Returns false, and changes
    /// nothing, unless it [is the latest](Self::is_latest_job).
    #[doc(hidden)]
    pub async fn move_job_key(
        &self,
        keys: QueueKeys<'_>,
        row: &JobRow,
        id: Id,
        target: Option<JobLocation>,
    ) -> Result<bool> {
        let is_latest = self.is_latest_job(keys, row, id).await?;
        if let Some(key) = row.key.as_ref().filter(|_| is_latest) {
            self.write(|writes| writes.push(keys.latest(key), encode_location(target)));
        }
        Ok(is_latest)
    }

    /// Returns whether an operator has paused the queue.
    #[doc(hidden)]
    pub async fn is_queue_paused(&self, keys: QueueKeys<'_>) -> Result<bool> {
        let [own, all] = keys.pauses();
        Ok(self.get_json(&own).await?.is_some() || self.get_json(&all).await?.is_some())
    }

    pub(crate) async fn cluster_clock(&self) -> Result<ClusterClock> {
        self.snapshot.cluster_clock().await
    }

    fn request_job(&self, request: Result<JobRequest>) {
        self.write(|writes| {
            let request = request?;
            request.key.as_deref().map(check_key).transpose()?;
            writes.push_job_request(request)
        });
    }

    /// Writes the rows of the recorded requests. An error fails the transaction.
    pub(super) async fn write_jobs(&self) {
        let requests = self.writes.lock().take_job_requests();
        let written = async {
            self.writes.lock().check()?;
            let clock = self.cluster_clock().await?;
            for request in requests {
                self.write_job(request, clock).await?;
            }
            Ok(())
        };
        let result = written.await;
        self.write(|_| result);
    }

    async fn write_job(&self, request: JobRequest, clock: ClusterClock) -> Result<()> {
        let JobRequest { keys, key, payload, start } = request;
        let (mut location, scheduled_at_ms) = start.locate(clock.clock_ms);
        let row = payload.map(|payload| new_row(&payload, key.as_deref(), scheduled_at_ms));
        if let Some(key) = &key {
            if !matches!(start, Start::Slot { .. }) {
                location.id = location.id.with_job_key(key);
            }
            let latest_key = keys.latest(key);
            let latest = decode_location(self.read_job_row(&latest_key).await?);
            if let Some(old) = latest
                && let Some(old_row) = self.read_job_row(&keys.job(old)).await?
            {
                // Otherwise, frequent enqueues would keep the job at the end of a long queue.
                if old.state == JobState::Waiting && start.is_at_once() {
                    location.due_ms = location.due_ms.min(old.due_ms);
                    // A worker could not claim a row that keeps moving.
                    if is_new_row(&old_row) && scheduled_at_ms.is_none() {
                        location.id = old.id;
                    }
                }
                // The read still makes this commit precede the claim, but cannot make that conflict.
                if location == old && row.as_ref() == Some(&old_row) {
                    return Ok(());
                }
                self.write_job_row(keys.job(old), Change::Delete);
            }
            let target = row.is_some().then_some(location);
            if target != latest {
                self.write_job_row(latest_key, encode_location(target));
            }
        }
        if let Some(row) = row {
            self.write_job_row(keys.job(location), Change::Put(row, Expiry::Never));
        }
        Ok(())
    }

    /// Reads as the application, because a handler's client needs no access to the queue.
    async fn read_job_row(&self, key: &str) -> Result<Option<Bytes>> {
        let is_written = self.writes.lock().change(key).is_some();
        if is_written { self.get_json(key).await } else { self.snapshot.get_job_row(key).await }
    }

    /// Writes as the application.
    fn write_job_row(&self, key: String, change: Change) {
        self.write(|writes| {
            writes.push(key.clone(), change)?;
            writes.enqueued.insert(key);
            Ok(())
        });
    }
}

impl Start {
    fn is_at_once(self) -> bool {
        matches!(self, Self::After(Duration::ZERO) | Self::Slot { .. })
    }

    /// Returns the location of a new job, and the wall time for which it is enqueued.
    fn locate(self, clock_ms: u64) -> (JobLocation, Option<u64>) {
        match self {
            Self::After(delay) => {
                (JobLocation::waiting(clock_ms.saturating_add(delay_ms(delay)), Id::new()), None)
            }
            Self::At(due_ms) => {
                (JobLocation { state: JobState::Scheduled, due_ms, id: Id::new() }, Some(due_ms))
            }
            Self::Slot { id, slot_ms } => (JobLocation::waiting(clock_ms, id), Some(slot_ms)),
        }
    }
}

/// An invalid value counts as absent, and so is replaced by the next enqueue.
fn decode_location(json: Option<Bytes>) -> Option<JobLocation> {
    let location = JobLocation::parse(&serde_json::from_slice::<String>(&json?).ok()?)?;
    location.state.is_pending().then_some(location)
}

fn encode_location(location: Option<JobLocation>) -> Change {
    match location {
        Some(location) => Change::Put(format!(r#""{location}""#).into(), Expiry::Never),
        None => Change::Delete,
    }
}

/// The options of a [`Transaction::enqueue`]. The job is added without them too.
#[derive(Debug)]
pub struct Enqueue<'a> {
    tx: &'a Transaction,
    keys: QueueKeys<'static>,
    payload: Result<Bytes>,
    key: Option<String>,
    start: Start,
}

impl Enqueue<'_> {
    /// Gives the job a key of 1 to 128 bytes, which applies within its queue:
    /// `tx.enqueue(REINDEX, &id).key(id)`.
    ///
    /// The job replaces one with that key that waits, whether for its first attempt or for a retry. If
    /// one is running, this job starts after it, and takes the place of its retries. So the last
    /// enqueue is always followed by a run, and two jobs of one key never overlap.
    ///
    /// Transactions that use the same key at once conflict, and are repeated. A job with a key counts
    /// as three writes. The transaction fails with [`Code::InvalidKey`](crate::Code::InvalidKey) for a key of another length.
    #[allow(clippy::return_self_not_must_use, reason = "dropping the result adds the job")]
    pub fn key(mut self, key: impl Display) -> Self {
        self.key = Some(key.to_string());
        self
    }

    /// Starts the job no earlier than `delay` after this call. The cluster clock measures that, so the
    /// clock of the caller does not matter.
    pub fn delay(mut self, delay: Duration) {
        self.start = Start::After(delay);
    }

    /// Starts the job once the leader's wall clock shows `time`, or at once if that has passed. The
    /// timestamps of chrono, jiff and time convert to a `SystemTime`.
    pub fn at(mut self, time: impl Into<SystemTime>) {
        let since_epoch = time.into().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time_ms = since_epoch.as_nanos().div_ceil(1_000_000);
        self.start = Start::At(time_ms.try_into().unwrap_or(u64::MAX));
    }
}

// The request depends on the options.
impl Drop for Enqueue<'_> {
    fn drop(&mut self) {
        let request = self.payload.clone().map(|payload| JobRequest {
            keys: self.keys,
            key: self.key.take(),
            payload: Some(payload),
            start: self.start,
        });
        self.tx.request_job(request);
    }
}
