//! Checks, copies and verifies the keys.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use hearth_client::limits::{KEY_BYTES_MAX, RESERVED_PREFIX};
use hearthdb_etcd_api::proto::{ImportRequest, KeyValue, MigrationLimits, RangeRequest};
use hearthdb_etcd_api::{Client, Code, IMPORT_BYTES_MAX, IMPORT_KEYS_MAX, Status};

use super::accounts::Policy;
use super::connection::{Connection, RequestError, ZERO_KEY};
use super::leases::{Leases, is_lease_not_found};
use super::progress::Progress;
use super::scan::{PAGE_BYTES, PAGE_KEYS_MAX, Scan, size_bytes};
use crate::support::failure::Failure;

/// Maximum number of times that an import is sent with a newer revision of the target.
const IMPORT_ATTEMPTS_MAX: usize = 20;
/// Approximate memory of a lease in the target.
const LEASE_MEMORY_BYTES: u64 = 500;
/// Maximum number of keys that an error names.
const NAMED_KEYS_MAX: usize = 10;
/// Maximum number of bytes of a key that an error shows.
const SHOWN_KEY_BYTES_MAX: usize = 100;

/// The amount of data that a scan read from the source.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) keys: u64,
    pub(super) bytes: u64,
}

/// The result of [`check`]. It is approximate, because the source keeps changing.
pub(super) struct Layout {
    keys: u64,
    /// Keys that divide the source into ranges of about one page.
    boundaries: Vec<Bytes>,
}

/// Returns the number of keys in a cluster.
pub(super) async fn count_keys(connection: &Connection) -> Result<u64, Failure> {
    let request = async |client: &Client| {
        let request = RangeRequest {
            key: ZERO_KEY,
            range_end: ZERO_KEY,
            count_only: true,
            ..RangeRequest::default()
        };
        client.range(request).await
    };
    let response = connection.call("count the keys of", request).await?;
    Ok(response.count.unsigned_abs())
}

/// Reads the whole source, and fails if Hearth cannot store some of its keys. Reads at no fixed
/// revision, so the source does not have to retain one for longer.
pub(super) async fn check(
    source: &Connection,
    limits: &MigrationLimits,
    progress: &Progress<'_, '_>,
) -> Result<Layout, Failure> {
    let keys = count_keys(source).await?;
    progress.start("checking", Some(keys));
    let (mut unsupported, mut boundaries) = (KeyProblems::default(), Vec::new());
    let (mut page_keys, mut page_bytes, mut earlier_keys) = (0, 0, 0);
    let (mut data_bytes, mut memory_bytes, mut lease_keys) = (0, 0, HashMap::new());
    let mut scan = Scan::new(source, 0, &[]);
    while let Some(entry) = scan.next().await? {
        if let Some(reason) = unsupported_reason(&entry, limits) {
            unsupported.add(&entry.key, &reason);
        }
        data_bytes += size_bytes(&entry) as u64;
        memory_bytes += memory_bytes_max(&entry, earlier_keys) as u64;
        earlier_keys += 1;
        if entry.lease != 0 {
            *lease_keys.entry(entry.lease).or_default() += 1;
        }
        if page_keys == PAGE_KEYS_MAX || page_bytes >= PAGE_BYTES {
            // A clone would keep the whole page in memory.
            boundaries.push(Bytes::copy_from_slice(&entry.key));
            (page_keys, page_bytes) = (0, 0);
        }
        page_keys += 1;
        page_bytes += size_bytes(&entry);
        progress.bar.inc(1);
    }
    memory_bytes += LEASE_MEMORY_BYTES * lease_keys.len() as u64;
    let lease_keys = lease_keys.into_values().max().unwrap_or(0);
    for (needed, limit, what, remedy) in [
        (data_bytes, limits.data_bytes_max, "bytes of data", "Raise storage.data_bytes_max"),
        (
            memory_bytes,
            limits.memory_bytes_max,
            "bytes of memory",
            "Raise storage.memory_bytes_max",
        ),
        (lease_keys, limits.lease_keys_max, "keys on one lease", "Use more leases"),
    ] {
        if needed > limit {
            return Err(Failure::Failed(format!(
                "the source needs {needed} {what}, but the target's limit is {limit}. Nothing was \
                 changed. {remedy}"
            )));
        }
    }
    match unsupported.summary() {
        None => Ok(Layout { keys, boundaries }),
        Some(keys) => Err(Failure::Failed(format!(
            "Hearth cannot store {keys}. Nothing was changed. Delete or change these keys in the \
             source, then repeat the migration"
        ))),
    }
}

/// Returns an upper bound on the memory of a key in the target. See docs/reference/limits.md.
fn memory_bytes_max(entry: &KeyValue, earlier_keys: usize) -> usize {
    let inline_bytes_max = if earlier_keys < 40_000 { 512 } else { 64 };
    let name = if entry.key.len() > 22 { entry.key.len() + 16 } else { 0 };
    let value = if entry.value.len() > inline_bytes_max { 39 } else { entry.value.len() };
    (121 + name + value + usize::from(entry.lease != 0) * (92 + name)) * 5 / 4
}

/// The clusters of a migration, and the state that its steps share.
pub(super) struct Migration<'a, 'p, 'w> {
    pub(super) source: &'a Connection,
    pub(super) target: &'a Connection,
    pub(super) leases: Leases<'a>,
    pub(super) policy: Policy<'a>,
    pub(super) layout: Layout,
    pub(super) limits: MigrationLimits,
    /// The last key that was written, as opposed to deleted.
    pub(super) last_put: Cell<Option<Bytes>>,
    /// The latest revision seen in the target.
    pub(super) target_revision: Cell<i64>,
    pub(super) progress: &'a Progress<'p, 'w>,
}

/// Changes that wait to be imported: the latest state of each key, or `None` to delete it.
#[derive(Default)]
pub(super) struct Batch {
    changes: BTreeMap<Bytes, Option<KeyValue>>,
    /// Includes changes that a later one replaced.
    bytes: usize,
}

/// A key that differs between the source and the target.
struct Difference {
    key: Bytes,
    source: Option<KeyValue>,
    target: Option<KeyValue>,
}

impl Migration<'_, '_, '_> {
    /// Makes the target's keys equal to those of the source at `revision`.
    pub(super) async fn copy(&self, revision: i64) -> Result<(), Failure> {
        self.progress.start("copying", Some(self.layout.keys));
        // This pass restores any keys that were lost so far.
        self.leases.take_keys_lost();
        let mut batch = Batch::default();
        self.compare(revision, async |Difference { key, source, .. }| {
            self.add(&mut batch, key, source).await
        })
        .await?;
        self.flush(&mut batch).await
    }

    /// Fails unless every field of every key is equal in the target and in the source at
    /// `revision`.
    pub(super) async fn verify(&self, revision: i64) -> Result<Totals, Failure> {
        self.progress.start("verifying", Some(self.layout.keys));
        let mut different = KeyProblems::default();
        let totals = self
            .compare(revision, async |difference| {
                different.add(&difference.key, difference.describe());
                Ok(())
            })
            .await?;
        match different.summary() {
            None => Ok(totals),
            Some(keys) => Err(Failure::Failed(format!(
                "the target differs from revision {revision} of the source in {keys}. Stop all \
                 clients of the target, then repeat the migration with --overwrite"
            ))),
        }
    }

    /// Adds a change to `batch`. If the change does not fit, imports the batch first.
    pub(super) async fn add(
        &self,
        batch: &mut Batch,
        key: Bytes,
        entry: Option<KeyValue>,
    ) -> Result<(), Failure> {
        if let Some(reason) = entry.as_ref().and_then(|it| unsupported_reason(it, &self.limits)) {
            return Err(Failure::Failed(format!(
                "Hearth cannot store the new key {} ({reason}). Delete or change it in the \
                 source, then repeat the migration with --overwrite",
                quote(&key)
            )));
        }
        let bytes = entry.as_ref().map_or(key.len(), size_bytes);
        if batch.changes.len() == IMPORT_KEYS_MAX || batch.bytes + bytes > IMPORT_BYTES_MAX {
            self.flush(batch).await?;
        }
        if entry.is_some() {
            self.last_put.set(Some(key.clone()));
        }
        batch.bytes += bytes;
        batch.changes.insert(key, entry);
        Ok(())
    }

    /// Imports `batch` and empties it.
    pub(super) async fn flush(&self, batch: &mut Batch) -> Result<(), Failure> {
        if batch.changes.is_empty() {
            return Ok(());
        }
        self.policy.synchronize(self.progress).await?;
        let mut request = ImportRequest::default();
        for (key, entry) in std::mem::take(batch).changes {
            match entry {
                Some(entry) => request.puts.push(entry),
                None => request.deletes.push(key),
            }
        }
        let leases = request.puts.iter().map(|entry| entry.lease);
        let leases: HashSet<i64> = leases.filter(|id| *id != 0).collect();
        self.leases.ensure(&leases).await?;
        match self.import("import keys into", &mut request).await {
            Ok(_) => return Ok(()),
            // A lease expired because the target was unavailable for longer than its TTL.
            Err(error) if is_lease_not_found(&error.status) => {}
            Err(error) => return Err(error.into()),
        }
        self.leases.renew_all().await?;
        self.leases.ensure(&leases).await?;
        self.import("import keys into", &mut request).await?;
        Ok(())
    }

    /// Raises the target's revision above `revision_min`, at which the source had the target's
    /// keys. Returns the new revision.
    pub(super) async fn raise_revision(
        &self,
        revision_min: i64,
        keep_watches: bool,
    ) -> Result<i64, Failure> {
        let mut request = ImportRequest { revision_min, keep_watches, ..ImportRequest::default() };
        Ok(self.import("raise the revision of", &mut request).await?)
    }

    /// Imports `request`, and returns the target's new revision. That revision is above the
    /// `revision_max` of all attempts so far, so none that timed out can still take effect.
    async fn import(&self, action: &str, request: &mut ImportRequest) -> Result<i64, RequestError> {
        for _ in 0..IMPORT_ATTEMPTS_MAX {
            request.revision_max = self.target_revision.get();
            let import = async |client: &Client| {
                let header = client.import(request.clone()).await?.header;
                header.ok_or_else(|| Status::data_loss("the response has no header"))
            };
            match self.target.call(action, import).await {
                Ok(header) => {
                    self.target_revision.set(header.revision);
                    return Ok(header.revision);
                }
                // A lease was granted or revoked, or an earlier attempt took effect.
                Err(error) if error.status.code() == Code::Aborted => {
                    self.target_revision.set(self.target.revision().await?);
                }
                Err(error) => return Err(error),
            }
        }
        let status = Status::aborted(format!(
            "its revision changed during each of {IMPORT_ATTEMPTS_MAX} attempts. Stop all clients \
             of the target"
        ));
        Err(self.target.error(action, status))
    }

    /// Merges a scan of the source at `revision` with a scan of the target, and passes each
    /// difference to `visit`. The target's scan is already past the key, so `visit` may change it.
    async fn compare(
        &self,
        revision: i64,
        mut visit: impl AsyncFnMut(Difference) -> Result<(), Failure>,
    ) -> Result<Totals, Failure> {
        let mut sources = Scan::new(self.source, revision, &self.layout.boundaries);
        let mut targets = Scan::new(self.target, 0, &self.layout.boundaries);
        let (mut next_source, mut next_target) = (sources.next().await?, targets.next().await?);
        let mut totals = Totals::default();
        loop {
            let (order, key) = match (&next_source, &next_target) {
                (None, None) => return Ok(totals),
                (Some(source), None) => (Ordering::Less, &source.key),
                (None, Some(target)) => (Ordering::Greater, &target.key),
                (Some(source), Some(target)) => {
                    (source.key.cmp(&target.key), (&source.key).min(&target.key))
                }
            };
            let (key, mut source, mut target) = (key.clone(), None, None);
            if order.is_le() {
                source = std::mem::replace(&mut next_source, sources.next().await?);
                totals.keys += 1;
                totals.bytes += source.as_ref().map_or(0, size_bytes) as u64;
                self.progress.bar.inc(1);
            }
            if order.is_ge() {
                target = std::mem::replace(&mut next_target, targets.next().await?);
            }
            if source != target {
                visit(Difference { key, source, target }).await?;
            }
        }
    }
}

impl Difference {
    fn describe(&self) -> &'static str {
        match (&self.source, &self.target) {
            (_, None) => "missing from the target",
            (None, _) => "not in the source",
            (Some(source), Some(target)) if source.value != target.value => "different value",
            (Some(source), Some(target)) if source.lease != target.lease => "different lease",
            _ => "different revision or version",
        }
    }
}

/// Counts keys that have a problem, and describes the first few.
#[derive(Default)]
struct KeyProblems {
    count: usize,
    named: Vec<String>,
}

impl KeyProblems {
    fn add(&mut self, key: &[u8], problem: &str) {
        self.count += 1;
        if self.named.len() < NAMED_KEYS_MAX {
            self.named.push(format!("{} ({problem})", quote(key)));
        }
    }

    /// Returns a text such as `2 keys: "a" (…), "b" (…)`, or `None` if there is no problem.
    fn summary(&self) -> Option<String> {
        let named = self.named.join(", ");
        match self.count {
            0 => None,
            1 => Some(format!("1 key: {named}")),
            count @ ..=NAMED_KEYS_MAX => Some(format!("{count} keys: {named}")),
            count => Some(format!("{count} keys, including {named}")),
        }
    }
}

/// Returns the reason why Hearth cannot store `entry`, or `None` if it can.
fn unsupported_reason(entry: &KeyValue, limits: &MigrationLimits) -> Option<String> {
    let (key_bytes, value_bytes) = (entry.key.len(), entry.value.len());
    if key_bytes > KEY_BYTES_MAX {
        Some(format!("key of {key_bytes} bytes, maximum {KEY_BYTES_MAX}"))
    } else if entry.key.starts_with(RESERVED_PREFIX) {
        Some(format!("the prefix {} is reserved", quote(RESERVED_PREFIX)))
    } else if value_bytes as u64 > limits.value_bytes_max {
        Some(format!(
            "value of {value_bytes} bytes, maximum {} by etcd.request_bytes_max",
            limits.value_bytes_max
        ))
    } else {
        None
    }
}

/// Quotes the beginning of a key, and escapes bytes other than printable ASCII.
pub(super) fn quote(key: &[u8]) -> String {
    match key.split_at_checked(SHOWN_KEY_BYTES_MAX) {
        Some((start, [_, ..])) => format!("\"{}…\"", start.escape_ascii()),
        _ => format!("\"{}\"", key.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use hearth_client::limits::VALUE_BYTES_MAX;

    use super::*;

    #[test]
    fn names_keys_that_hearth_cannot_store() {
        let limits =
            MigrationLimits { value_bytes_max: VALUE_BYTES_MAX as u64, ..Default::default() };
        let mut problems = KeyProblems::default();
        for (key, value_bytes) in [
            (vec![b'k'; KEY_BYTES_MAX], VALUE_BYTES_MAX),
            (b"\0hearth".to_vec(), 0),
            (vec![b'k'; KEY_BYTES_MAX + 1], 0),
            (b"\0hearth/x".to_vec(), 0),
            (b"\xff".to_vec(), VALUE_BYTES_MAX + 1),
        ] {
            let entry = KeyValue {
                key: key.into(),
                value: vec![0; value_bytes].into(),
                ..KeyValue::default()
            };
            if let Some(reason) = unsupported_reason(&entry, &limits) {
                problems.add(&entry.key, &reason);
            }
        }
        let expected = format!(
            "3 keys: \"{}…\" (key of 16385 bytes, maximum 16384), \
             \"\\x00hearth/x\" (the prefix \"\\x00hearth/\" is reserved), \
             \"\\xff\" (value of 1572865 bytes, maximum 1572864 by etcd.request_bytes_max)",
            "k".repeat(100)
        );
        assert_eq!(problems.summary(), Some(expected));
    }
}
