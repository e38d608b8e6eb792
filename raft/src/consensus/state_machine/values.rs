//! Reads the stored values of transactions outside the state lock, before and after they are
//! applied. See [`hearthdb_state::state::value_reads`].

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_state::mvcc::values::read_values;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::state::value_reads::DeferredReply;
use hearthdb_state::types::write_outcome::{ProposeError, ProposeResult};
use hearthdb_state::value_log::ValueDirectory;

use crate::consensus::state_machine::{PendingEntry, StateHandle};

/// Maximum size of the values that are held for one batch. The others are left to the cache.
const PREFETCHED_BYTES_MAX: usize = 32 << 20;
/// Interval between attempts to get a deciding value.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the stored values that decide each command of `batch`, with the log index of its entry.
pub(super) fn deciding_values(
    state: &StateHandle,
    batch: &[PendingEntry],
) -> Vec<(u64, Vec<PinnedRecord>)> {
    let mut all = Vec::new();
    for (decoded, _) in batch {
        let records = decoded.commands().iter().map(|command| state.deciding_values(command));
        let records = records.filter(|records| !records.is_empty());
        all.extend(records.map(|records| (decoded.entry.log_id.index, records)));
    }
    all
}

/// Reads [`deciding_values`], and returns them by address. Waits until the disk or a member supplies
/// each, or the state is unloaded.
///
/// # Errors
/// Fails if a value is unreadable and the other members cannot be asked.
pub(super) async fn prefetch(
    state: &StateHandle,
    directory: &ValueDirectory,
    deciding: Vec<(u64, Vec<PinnedRecord>)>,
) -> io::Result<HashMap<u64, Bytes>> {
    let (mut prefetched, mut bytes) = (HashMap::new(), 0);
    for (index, records) in deciding {
        let values = wait_for_values(state, directory, &records, index).await;
        state.set_blocked_index(None);
        let stored = records.iter().filter_map(|record| record.stored_value());
        for (stored, value) in stored.zip(values?) {
            if bytes + value.len() <= PREFETCHED_BYTES_MAX {
                let value_bytes = value.len();
                if prefetched.insert(stored.address, value).is_none() {
                    bytes += value_bytes;
                }
            }
        }
    }
    Ok(prefetched)
}

async fn wait_for_values(
    state: &StateHandle,
    directory: &ValueDirectory,
    records: &[PinnedRecord],
    index: u64,
) -> io::Result<Vec<Bytes>> {
    let mut logged_kind = None;
    while state.has_state() {
        let error = match read_values(directory, records, false).await {
            Err(error) if error.kind() != io::ErrorKind::NotConnected => error,
            result => return result,
        };
        if error.kind() == io::ErrorKind::NotFound {
            state.set_blocked_index(Some(index));
        }
        if logged_kind.replace(error.kind()) != Some(error.kind()) {
            tracing::error!(
                %error,
                index,
                "a transaction is waiting for a value. If no member can apply it, stop all nodes and \
                 run `hearth cluster recover --omit-damaged` on one"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(Vec::new())
}

/// Adds the `deferred` values to the `results` of one log entry, and passes them to `respond`. Does
/// not wait for the disk.
pub(super) fn complete_replies(
    directory: &Arc<ValueDirectory>,
    mut results: Vec<ProposeResult>,
    mut deferred: Vec<DeferredReply>,
    respond: impl FnOnce(Vec<ProposeResult>) + Send + 'static,
) {
    deferred.retain(|reply| {
        let values: Option<_> = reply.records().iter().map(PinnedRecord::try_read).collect();
        let result = &mut results[reply.command];
        values.map(|it| complete(result, reply, Ok(it))).is_none()
    });
    if deferred.is_empty() {
        return respond(results);
    }
    let directory = Arc::clone(directory);
    tokio::spawn(async move {
        for reply in deferred {
            let values = read_values(&directory, &reply.records(), true).await;
            complete(&mut results[reply.command], &reply, values);
        }
        respond(results);
    });
}

fn complete(result: &mut ProposeResult, reply: &DeferredReply, values: io::Result<Vec<Bytes>>) {
    let Ok(written) = result else { return };
    match values {
        Ok(values) => reply.complete(&mut written.reply, values),
        Err(error) => {
            let reason = format!("it was applied, but its response is incomplete: {error}");
            *result = Err(ProposeError::OutcomeUnknown(reason));
        }
    }
}
