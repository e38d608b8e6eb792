//! The writes of jobs.

use std::borrow::Borrow;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::Expiry;
use crate::queue::delay_ms;
use crate::queue::layout::{QueueKeys, new_row};
use crate::transaction::write_set::Change;
use crate::value::encode;
use crate::{Id, Queue, Result, Transaction};

impl Transaction {
    /// Adds a job to a queue, if this transaction commits. This is one write, and causes no conflict.
    ///
    /// The transaction fails with [`Code::BodyTooLarge`](crate::Code::BodyTooLarge) if the JSON of
    /// `payload` exceeds 256 KiB.
    pub fn enqueue<T, V>(&self, queue: Queue<T>, payload: &V) -> Enqueue<'_>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let row = encode::<T, V>(payload).and_then(|payload| new_row(&payload));
        Enqueue { tx: self, keys: QueueKeys(queue.options().name), row, delay: Duration::ZERO }
    }

    /// Deletes the row of a job, and returns its value.
    #[doc(hidden)]
    pub async fn take_job(&self, key: String) -> Result<Option<Bytes>> {
        let row = self.get_json(&key).await?;
        Ok(row.inspect(|_| self.write(|writes| writes.push(key, Change::Delete))))
    }

    #[doc(hidden)]
    pub fn put_job(&self, key: String, row: Bytes) {
        self.write(|writes| writes.push(key, Change::Put(row, Expiry::Never)));
    }

    /// Returns the cluster clock or, outside a node, the system clock.
    #[doc(hidden)]
    pub fn now_ms(&self) -> u64 {
        self.snapshot.cluster_clock_ms().unwrap_or_else(|| {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            now.as_millis().try_into().unwrap_or(u64::MAX)
        })
    }
}

/// The options of a [`Transaction::enqueue`]. The job is added without them too.
#[derive(Debug)]
pub struct Enqueue<'a> {
    tx: &'a Transaction,
    keys: QueueKeys<'static>,
    row: Result<Bytes>,
    delay: Duration,
}

impl Enqueue<'_> {
    /// Starts the job no earlier than `delay` after this call. A node reads the current time from the
    /// cluster clock, and the Rust client from its own.
    pub fn delay(mut self, delay: Duration) {
        self.delay = delay;
    }
}

// The key depends on the options.
impl Drop for Enqueue<'_> {
    fn drop(&mut self) {
        let due_ms = self.tx.now_ms().saturating_add(delay_ms(self.delay));
        let key = self.keys.waiting(due_ms, Id::new());
        self.tx.write(|writes| {
            writes.push(key.clone(), Change::Put(self.row.clone()?, Expiry::Never))?;
            writes.enqueued.insert(key);
            Ok(())
        });
    }
}
