//! Reads stored values for async tasks: from memory, from disk, or from another member.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use crate::state::prefetch::Prefetch;
use crate::state::record::PinnedRecord;
use crate::value_log::ValueDirectory;
use crate::value_log::batch::read_batch;
use crate::value_log::replicas::both_failed;

/// Time after which a value is requested from the other members, although the disk may still
/// respond.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of values that are read within one [`SLOW_READ_TIMEOUT`].
const VALUES_PER_READ_MAX: usize = 64;
/// Maximum number and total size of the values that an async task copies from the page cache
/// itself, which takes about a millisecond.
const QUICK_READ_MAX: (usize, usize) = (2048, 2 << 20);

/// Returns the values of `records`, in order. A value that this node cannot read, or not within
/// [`SLOW_READ_TIMEOUT`], comes from another member. If it `is_scan`, the cache is left alone.
///
/// # Errors
/// Names the key. The kind is that of
/// [`Replicas::fetch`](crate::value_log::replicas::Replicas::fetch).
pub async fn read_values(
    directory: &ValueDirectory,
    records: &[PinnedRecord],
    is_scan: bool,
) -> io::Result<Vec<Bytes>> {
    let mut values: Vec<_> = records.iter().map(PinnedRecord::try_read).collect();
    let misses: Vec<_> =
        (0..records.len()).filter(|at| !is_scan && values[*at].is_none()).collect();
    let bytes: usize = records.iter().map(|record| record.value_bytes()).sum();
    if records.len() <= QUICK_READ_MAX.0 && bytes <= QUICK_READ_MAX.1 {
        fill(records, &mut values, false);
    }
    for first in 0..records.len() {
        if values[first].is_none() {
            let chunk = first..records.len().min(first + VALUES_PER_READ_MAX);
            // Boxed, so that it does not enlarge the future of every read.
            let read = Box::pin(read_chunk(directory, &records[chunk.clone()], &values[chunk]));
            for (index, value) in (first..).zip(read.await?) {
                values[index] = value.or(values[index].take());
            }
        }
    }
    let values: Vec<Bytes> = values.into_iter().flatten().collect();
    assert_eq!(values.len(), records.len(), "a value was not read");
    for at in misses {
        records[at].cache(&values[at]);
    }
    Ok(values)
}

/// Returns the stored values of `records` that this node can read at its first attempt. Blocks on
/// disk I/O, and leaves the cache alone.
pub fn read_stored_values(records: &[PinnedRecord]) -> Vec<Option<Bytes>> {
    let mut values = vec![None; records.len()];
    fill(records, &mut values, false);
    fill(records, &mut values, true);
    values
}

/// Reads as many of the missing `values` as it can.
fn fill(records: &[PinnedRecord], values: &mut [Option<Bytes>], may_block: bool) {
    let missing = records.iter().zip(values).filter(|(_, slot)| slot.is_none());
    let missing = missing.filter_map(|(it, slot)| Some((it.segment()?, it.stored_value()?, slot)));
    read_batch(missing, may_block);
}

/// Reads the first of `records`, and possibly others that are missing in `values`.
async fn read_chunk(
    directory: &ValueDirectory,
    records: &[PinnedRecord],
    values: &[Option<Bytes>],
) -> io::Result<Vec<Option<Bytes>>> {
    let (first, chunk, mut values) = (&records[0], records.to_vec(), values.to_vec());
    let mut local = pin!(directory.reads.run(move || {
        fill(&chunk, &mut values, true);
        if values[0].is_none() {
            values[0] = Some(chunk[0].read_uncached()?);
        }
        Ok(values)
    }));
    let error = match tokio::time::timeout(SLOW_READ_TIMEOUT, &mut local).await {
        Ok(Ok(values)) => return Ok(values),
        Ok(Err(error)) => Some(error),
        Err(_) => None,
    };
    if let Some((prefetch, request)) = Prefetch::new(records.iter().cloned()) {
        prefetch.complete(directory.replicas.fetch(request).await);
        let cached: Vec<_> = records.iter().map(PinnedRecord::try_read).collect();
        if cached[0].is_some() {
            return Ok(cached);
        }
    }
    let read = match (fetch(directory, first).await, error) {
        (Ok(value), _) => Ok(vec![Some(value)]),
        (Err(remote), Some(local)) => Err(both_failed(&local, &remote)),
        (Err(remote), None) => local.await.map_err(|local| both_failed(&local, &remote)),
    };
    read.map_err(|error| first.unreadable(&error))
}

/// Requests a value from the other members, and caches it until its file is repaired.
async fn fetch(directory: &ValueDirectory, record: &PinnedRecord) -> io::Result<Bytes> {
    let request = record.replica_request().ok_or(io::ErrorKind::InvalidInput)?;
    directory.replicas.fetch(request).await.inspect(|bytes| record.cache(bytes))
}
