//! Reads stored values for async tasks: from memory, from disk, or from another member.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use crate::state::record::PinnedRecord;
use crate::value_log::ValueDirectory;
use crate::value_log::replicas::both_failed;

/// Time after which a value is requested from the other members, although the disk may still
/// respond.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of values that are read within one [`SLOW_READ_TIMEOUT`].
const VALUES_PER_READ_MAX: usize = 64;

/// Returns the values of `records`, in order. A value that this node cannot read, or not within
/// [`SLOW_READ_TIMEOUT`], comes from another member.
///
/// # Errors
/// Names the key. The kind is that of
/// [`Replicas::fetch`](crate::value_log::replicas::Replicas::fetch).
pub(crate) async fn read_values(
    directory: &ValueDirectory,
    records: &[PinnedRecord],
) -> io::Result<Vec<Bytes>> {
    let mut values = Vec::with_capacity(records.len());
    loop {
        let in_memory = records[values.len()..].iter();
        values.extend(in_memory.map_while(PinnedRecord::try_read));
        let rest = &records[values.len()..];
        let Some(next) = rest.first() else {
            return Ok(values);
        };
        let chunk = rest[..rest.len().min(VALUES_PER_READ_MAX)].to_vec();
        let mut local = pin!(directory.reads.run(move || {
            let mut read = vec![chunk[0].read_blocking()?];
            // The next round repeats a failed read.
            read.extend(chunk[1..].iter().map_while(|it| it.read_blocking().ok()));
            Ok(read)
        }));
        let error = match tokio::time::timeout(SLOW_READ_TIMEOUT, &mut local).await {
            Ok(Ok(read)) => {
                values.extend(read);
                continue;
            }
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };
        match (fetch(directory, next).await, error) {
            (Ok(value), _) => values.push(value),
            (Err(remote), Some(local)) => {
                return Err(next.unreadable(&both_failed(&local, &remote)));
            }
            (Err(remote), None) => {
                let read = local.await.map_err(|local| both_failed(&local, &remote));
                values.extend(read.map_err(|error| next.unreadable(&error))?);
            }
        }
    }
}

/// Requests a value from the other members, and caches it until its file is repaired.
async fn fetch(directory: &ValueDirectory, record: &PinnedRecord) -> io::Result<Bytes> {
    let request = record.replica_request().ok_or(io::ErrorKind::InvalidInput)?;
    let bytes = directory.replicas.fetch(request).await?;
    if let (Some(segment), Some(value)) = (record.segment(), record.stored_value()) {
        segment.cache(value, &bytes);
    }
    Ok(bytes)
}
