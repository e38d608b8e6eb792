//! Writes the staged keys, a page at a time.

use std::time::SystemTime;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use hearth_client::batch::{BatchOpResult, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Code, Error, Outcome, Problem};
use hearth_client::kv::Consistency;
use hearth_client::txn::{Condition, Op, Txn};
use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::{BULK_PAGE_BYTES_MAX, BULK_PAGE_ROWS_MAX};

use super::duplicates::{Duplicates, find_conflict, refusing_index};
use super::staging::{Staged, StagedKey};
use crate::support::bulk_write::{BulkWriter, PAGES_IN_FLIGHT_MAX, Refusal, send};
use crate::support::failure::Failure;
use crate::support::import::{quote, write_failure};
use crate::support::output::Output;
use crate::support::progress::Progress;

/// The rows in a page beside other requests, which wait while it is applied. It must still be a bulk request.
const BUSY_PAGE_ROWS: usize = 250;

/// The policy for a key that already exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    /// Keeps it, and counts it as refused if its value differs. An import can thus be repeated.
    Compare,
    Skip,
    Overwrite,
    /// Like `Compare`, for a table that had no rows. Only another client can have written the key since.
    Unexpected,
}

impl Existing {
    fn is_kept(self) -> bool {
        self != Self::Overwrite
    }
}

/// Number of keys that were written, and that were not for each reason.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) set: u64,
    pub(crate) kept: u64,
    pub(crate) expired: u64,
    /// The keys that have another value, or that an index has refused.
    pub(crate) refused: u64,
}

struct KeyWriter<'a, 'o> {
    client: &'a Client,
    bulk: BulkWriter<'a>,
    existing: Existing,
    /// Whether the last keys that were read existed. The next page is then read before it is sent.
    expects_existing: bool,
    counts: &'a mut Counts,
    progress: Progress,
    output: &'a mut Output<'o>,
}

/// Writes the keys, which the bar calls `unit`. Lists every key that is refused, since nothing else
/// records that it is missing, and continues.
pub(crate) async fn write_keys(
    client: &Client,
    mut staged: Staged,
    existing: Existing,
    unit: &'static str,
    counts: &mut Counts,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut writer = KeyWriter {
        client,
        bulk: BulkWriter::new(client, BULK_PAGE_ROWS_MAX),
        existing,
        expects_existing: false,
        counts,
        progress: Progress::new(staged.keys, unit),
        output,
    };
    let mut keys = staged.read().map_err(Failure::Failed)?;
    loop {
        let mut page = writer.read_page(&mut keys)?;
        if page.is_empty() {
            return Ok(());
        }
        writer.write_page(&mut page).await?;
        if existing == Existing::Unexpected
            && writer.counts.refused == 0
            && !writer.expects_existing
            && !writer.bulk.is_cluster_busy()
        {
            for mut page in writer.write_overlapping(&mut keys).await? {
                writer.write_page(&mut page).await?;
            }
        }
    }
}

impl KeyWriter<'_, '_> {
    fn read_page(
        &self,
        keys: &mut impl Iterator<Item = Result<StagedKey, String>>,
    ) -> Result<Vec<StagedKey>, Failure> {
        let rows_max =
            if self.bulk.is_cluster_busy() { BUSY_PAGE_ROWS } else { BULK_PAGE_ROWS_MAX };
        let (mut page, mut bytes) = (Vec::new(), 0);
        while page.len() < rows_max
            && bytes < BULK_PAGE_BYTES_MAX
            && let Some(key) = keys.next()
        {
            let key = key.map_err(Failure::Failed)?;
            // The key is also in a condition.
            bytes += 2 * key.key.len() + key.value.len();
            page.push(key);
        }
        Ok(page)
    }

    /// Writes new rows without waiting for each page, until one is refused or the cluster is busy. Returns the
    /// pages that were read but not written.
    ///
    /// Each page requires the last key of the one before. They thus keep their order, which decides the row
    /// that gets a unique value.
    async fn write_overlapping(
        &mut self,
        keys: &mut impl Iterator<Item = Result<StagedKey, String>>,
    ) -> Result<Vec<Vec<StagedKey>>, Failure> {
        let (mut in_flight, mut unwritten) = (FuturesOrdered::new(), Vec::new());
        let (client, mut previous_key, mut may_continue) = (self.client, None, true);
        loop {
            while may_continue && in_flight.len() < PAGES_IN_FLIGHT_MAX {
                let page = self.read_page(keys)?;
                let Some(last) = page.last() else { break };
                let mut txn = to_txn(&page, self.existing, SystemTime::now());
                if let Some(key) = previous_key.replace(last.key.clone()) {
                    txn.conditions.push(Condition {
                        key,
                        exists: Some(true),
                        ..Condition::default()
                    });
                }
                in_flight.push_back(async move { (send(client, &txn).await, page) });
            }
            let Some((response, page)) = in_flight.next().await else { return Ok(unwritten) };
            match response {
                Ok(response) if response.succeeded => {
                    self.counts.set += page.len() as u64;
                    self.progress.add(page.len() as u64, self.output);
                    may_continue &= !response.is_cluster_busy;
                    continue;
                }
                // The next page is refused too. Both are repeated one by one, which finds the cause.
                Ok(_) => {}
                Err(Failure::Client(Error::Api(problem)))
                    if problem.outcome != Outcome::Unknown => {}
                Err(failure) => return Err(failure),
            }
            may_continue = false;
            unwritten.push(page);
        }
    }

    /// Empties `page`.
    async fn write_page(&mut self, page: &mut Vec<StagedKey>) -> Result<(), Failure> {
        let total = page.len() as u64;
        if self.expects_existing && !page.is_empty() {
            self.remove_existing(page).await?;
        }
        let mut duplicates = Duplicates::default();
        loop {
            let now = SystemTime::now();
            let expired = page.extract_if(.., |key| key.expires_at.is_some_and(|it| it <= now));
            self.counts.expired += expired.count() as u64;
            if page.is_empty() {
                self.progress.add(total, self.output);
                return Ok(());
            }
            let selection = duplicates.select(page, self.bulk.units());
            let selected = page.iter().zip(&selection.refusals);
            let accepted = selected.filter(|(_, refusal)| refusal.is_none()).map(|(key, _)| key);
            let txn = to_txn(accepted, self.existing, now);
            let count = txn.then.len();
            let refusal = if count > 0 { self.bulk.commit(&txn, count).await?.err() } else { None };
            match refusal {
                None => {
                    let refusals = duplicates.confirm(selection);
                    for (key, refusal) in page.drain(..refusals.len()).zip(refusals) {
                        match refusal {
                            Some(reason) => self.refuse(&key, &reason),
                            None => self.counts.set += 1,
                        }
                    }
                }
                Some(Refusal::Condition) => {
                    // Otherwise, the key was deleted again. It is counted, so that this loop ends.
                    if !self.remove_existing(page).await? && count == 1 {
                        self.count_existing(&page.remove(0), false);
                    }
                }
                Some(Refusal::Row(problem)) => {
                    let index = refusing_index(self.client, &problem).await?;
                    if count == 1 {
                        self.refuse_row(page.remove(0), problem, index.as_ref()).await?;
                    }
                    if let Some(index) = index
                        && !page.is_empty()
                        && !duplicates.has_index(&index)
                    {
                        // A key that exists counts as such, even if its new value is a duplicate.
                        if self.existing.is_kept() {
                            self.remove_existing(page).await?;
                        }
                        duplicates.add_index(self.client, index, page).await?;
                    }
                }
            }
        }
    }

    /// Removes the keys that exist from `page`, and returns whether there were any.
    async fn remove_existing(&mut self, page: &mut Vec<StagedKey>) -> Result<bool, Failure> {
        let reads = Vec::from_iter(page.iter().map(|key| Operation::get(&key.key)));
        let results = self.client.batch(&reads, None).await?;
        for (key, result) in std::mem::take(page).into_iter().zip(results) {
            let stored = match result {
                BatchOpResult::Read { value: Some(stored), .. } => Some(stored.0),
                BatchOpResult::Failed { code, .. } if code == Code::KeyNotFound.as_str() => None,
                // The stored values may be too large for one response.
                _ => {
                    let stored = self.client.kv_get(&key.key, Consistency::Linearizable).await?;
                    stored.map(|stored| stored.bytes)
                }
            };
            match stored {
                Some(stored) => self.count_existing(&key, stored == key.value),
                None => page.push(key),
            }
        }
        self.expects_existing = page.len() < reads.len();
        Ok(self.expects_existing)
    }

    fn count_existing(&mut self, key: &StagedKey, has_same_value: bool) {
        if has_same_value || self.existing == Existing::Skip {
            self.counts.kept += 1;
        } else {
            self.refuse(key, "it has another value. Pass --overwrite or --skip-existing");
        }
    }

    /// Lists a row that an index has refused. Any other problem ends the import.
    async fn refuse_row(
        &mut self,
        key: StagedKey,
        mut problem: Box<Problem>,
        unique_index: Option<&IndexDefinition>,
    ) -> Result<(), Failure> {
        if problem.index.is_none() {
            problem.detail = format!("{}: {}", key.place, problem.detail);
            return Err(write_failure(&key.key, problem));
        }
        let conflict = match unique_index {
            Some(index) => find_conflict(self.client, index, &key).await?,
            None => None,
        };
        self.refuse(&key, conflict.as_ref().unwrap_or(&problem.detail));
        Ok(())
    }

    fn refuse(&mut self, key: &StagedKey, reason: &str) {
        self.counts.refused += 1;
        let text = format!("{}: {} was refused: {reason}", key.place, quote(&key.key));
        self.progress.note(&text, self.output);
    }
}

/// Each TTL is the time from `now` to the key's deadline.
pub(crate) fn to_txn<'a>(
    keys: impl IntoIterator<Item = &'a StagedKey>,
    existing: Existing,
    now: SystemTime,
) -> Txn {
    let mut txn = Txn::default();
    for StagedKey { key, value, content_type, expires_at, .. } in keys {
        if existing.is_kept() {
            let (key, exists) = (key.clone(), Some(false));
            txn.conditions.push(Condition { key, exists, ..Condition::default() });
        }
        let ttl = expires_at.map(|deadline| deadline.duration_since(now).unwrap_or_default());
        txn.then.push(Op::put(key.clone(), value.clone(), content_type.clone(), ttl, None));
    }
    txn
}
