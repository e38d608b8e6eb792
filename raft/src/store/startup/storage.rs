//! Creates and opens a node's on-disk log and state, and checks that they are complete and
//! consistent.

use std::io;
use std::mem::DropGuard;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearthdb_io::fs::remove_if_exists;
use hearthdb_io::storage_error::{corrupt_file, corruption, is_corruption, with_message};
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::types::raft::{LogId, StoredMembership};
use hearthdb_storage::checkpoint::{Checkpoints, load, verify};
use hearthdb_storage::disk::data_dir::{DataDir, DataDirError, LOG_DIR, STATE_COPY_DIR, STATE_DIR};
use hearthdb_storage::disk::ownership;
use hearthdb_storage::log::salvage::CheckpointEnd;
use hearthdb_storage::log::{LogOptions, LogStore};
use prometheus::Registry;

use crate::consensus::state_machine::metrics::StateMetrics;
use crate::store::errors::{OpenError, run_blocking};

/// Size of the value cache for a state that is only inspected.
pub(crate) const INSPECTION_CACHE_BYTES: u64 = 1 << 20;

/// Runs a `step` of the startup, which may wait indefinitely, unless `dir` is displaced meanwhile.
pub(super) async fn while_in_place<T>(
    dir: &DataDir,
    cluster_id: Option<u128>,
    mut step: BoxFuture<'_, Result<T, OpenError>>,
) -> Result<T, OpenError> {
    // Dropped before an abandoned step, whose destructors wait for its threads.
    let unless_completed = DropGuard::new(dir, DataDir::stop_waiting);
    tokio::select! {
        biased;
        result = &mut step => result.inspect(|_| std::mem::forget(unless_completed)),
        error = dir.wait_until_displaced(cluster_id) => Err(OpenError::Storage(error)),
    }
}

/// Creates an empty log and an empty state for a node that has no identity yet.
///
/// # Errors
/// Fails if either already contains data, which means that the node's identity was lost.
pub(crate) async fn create(data_dir: Arc<DataDir>) -> Result<(), OpenError> {
    let (log_dir, state_dir) = (data_dir.subdirectory(LOG_DIR)?, data_dir.subdirectory(STATE_DIR)?);
    let is_empty = run_blocking(move || {
        if verify::has_data_files(&state_dir)? {
            return Ok(false);
        }
        LogStore::create(&log_dir).map_err(|error| classify_error(LOG_DIR, &log_dir, error))?;
        let log = open_log(&log_dir, &Registry::new())?;
        if !log.is_empty() {
            return Ok(false);
        }
        drop(log);
        Checkpoints::create(&state_dir)?;
        let metrics = StateMetrics::register(&Registry::new()).map_err(io::Error::other)?;
        let (checkpoints, _) = open_state(&state_dir, INSPECTION_CACHE_BYTES, &metrics)?;
        checkpoints.close();
        Ok(checkpoints.last_position().last_applied.is_none())
    });
    if is_empty.await? {
        Ok(())
    } else {
        Err(DataDirError::IdentityMissing { path: data_dir.path().display().to_string() }.into())
    }
}

/// Runs [`ownership::check_single_cluster`]. Call it before opening the log, which writes.
pub(super) async fn check_single_cluster(data_dir: &Path) -> Result<(), OpenError> {
    let data_dir = data_dir.to_owned();
    Ok(run_blocking(move || Ok(ownership::check_single_cluster(&data_dir))).await??)
}

/// Checks that the log and the state can be opened. Never recreates anything that is missing.
///
/// # Errors
/// Returns [`OpenError::Corrupt`] if data is missing, corrupt or inconsistent.
pub(crate) async fn check(data_dir: &Path) -> Result<(), OpenError> {
    check_single_cluster(data_dir).await?;
    let registry = Registry::new();
    let metrics = StateMetrics::register(&registry)?;
    let log_dir = data_dir.join(LOG_DIR);
    let log = run_blocking(move || {
        let log = open_log(&log_dir, &registry)?;
        log.lost_entries().map_or(Ok(log), |lost| Err(corrupt_file(&log_dir, lost)))
    });
    let log = log.await?;
    let opened = open_checkpoint(data_dir, &log, INSPECTION_CACHE_BYTES, &metrics).await?;
    opened.0.close();
    Ok(())
}

/// Opens the log, after salvaging it if it is damaged. Also returns whether it was.
///
/// # Errors
/// Returns [`OpenError::Corrupt`] if the log cannot be salvaged.
pub(super) async fn load_log(
    data_dir: &Path,
    registry: &Registry,
) -> Result<(LogStore, bool), OpenError> {
    let (log_dir, state_dir) = (data_dir.join(LOG_DIR), data_dir.join(STATE_DIR));
    let registry = registry.clone();
    run_blocking(move || {
        let damage = match open_log(&log_dir, &registry) {
            Err(error) if is_corruption(&error) => error,
            opened => return Ok((opened?, false)),
        };
        tracing::error!(error = %damage, "the log is corrupt; salvaging its intact entries");
        let checkpoint = match verify::stored_log_id(&state_dir) {
            Err(error) if is_corruption(&error) => CheckpointEnd::Unreadable,
            stored => CheckpointEnd::At(stored?),
        };
        LogStore::salvage(&log_dir, checkpoint).map_err(|error| {
            with_message(&error, format!("{damage}; cannot salvage the log: {error}"))
        })?;
        Ok((open_log(&log_dir, &registry)?, true))
    })
    .await
}

/// Opens the state, and checks that `log` continues it. See [`check`].
pub(super) async fn open_checkpoint(
    data_dir: &Path,
    log: &LogStore,
    cache_bytes: u64,
    metrics: &StateMetrics,
) -> Result<(Checkpoints, Option<View>), OpenError> {
    let (state_dir, metrics) = (data_dir.join(STATE_DIR), metrics.clone());
    let purged = log.last_purged_log_id();
    run_blocking(move || {
        let (checkpoints, view) = open_state(&state_dir, cache_bytes, &metrics)?;
        check_continuity(&state_dir, checkpoints.last_position().last_applied, purged)?;
        Ok((checkpoints, view))
    })
    .await
}

/// Removes what a crash or an interrupted repair left; see [`Checkpoints::remove_leftovers`].
pub(super) async fn remove_leftovers(
    data_dir: &Path,
    checkpoints: Arc<Checkpoints>,
) -> Result<(), OpenError> {
    let copy_dir = data_dir.join(STATE_COPY_DIR);
    run_blocking(move || checkpoints.remove_leftovers().and_then(|()| remove_if_exists(&copy_dir)))
        .await
}

/// Opens the log, and loads the state with [`load::salvage`], whose results it returns.
///
/// # Errors
/// See [`check`].
pub(crate) async fn open_for_recovery(
    data_dir: &Path,
) -> Result<Option<(LogStore, State, bool)>, OpenError> {
    check_single_cluster(data_dir).await?;
    let (log, _) = load_log(data_dir, &Registry::new()).await?;
    let state_dir = data_dir.join(STATE_DIR);
    run_blocking(move || {
        let Some((state, is_damaged)) = load::salvage(&state_dir, INSPECTION_CACHE_BYTES)? else {
            return Ok(None);
        };
        check_continuity(&state_dir, state.last_applied, log.last_purged_log_id())?;
        Ok(Some((log, state, is_damaged)))
    })
    .await
}

/// Entries are purged only once a durable checkpoint covers them.
fn check_continuity(
    state_dir: &Path,
    applied: Option<LogId>,
    purged: Option<LogId>,
) -> io::Result<()> {
    if purged <= applied {
        return Ok(());
    }
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let reason = format!(
        "state in {} is older than the log: it ends at log index {}, but the log was purged up to \
         index {}",
        state_dir.display(),
        index(applied),
        index(purged)
    );
    Err(corruption(reason))
}

/// Returns the latest membership in the checkpoint. Modifies nothing.
///
/// # Errors
/// See [`check`].
pub(crate) async fn load_membership(data_dir: Arc<DataDir>) -> Result<StoredMembership, OpenError> {
    run_blocking(move || verify::stored_membership(&data_dir.path().join(STATE_DIR))).await
}

fn open_log(dir: &Path, registry: &Registry) -> io::Result<LogStore> {
    LogStore::open(dir, &LogOptions::default(), registry)
        .map_err(|error| classify_error(LOG_DIR, dir, error))
}

pub(super) fn open_state(
    dir: &Path,
    cache_bytes: u64,
    metrics: &StateMetrics,
) -> io::Result<(Checkpoints, Option<View>)> {
    let opened = Checkpoints::open(
        dir,
        cache_bytes,
        metrics.checkpoint_duration_seconds.clone(),
        metrics.checkpoint_written_unix_seconds.clone(),
    );
    opened.map_err(|error| {
        // The error already names the corrupt file.
        if is_corruption(&error) {
            return error;
        }
        with_message(&error, format!("{STATE_DIR} in {}: {error}", dir.display()))
    })
}

/// Adds the path to `error` and classifies it. An error from the OS never counts as corruption,
/// even if it was wrapped, because it must not lead anyone to discard data.
fn classify_error(component: &str, path: &Path, error: io::Error) -> io::Error {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, Other, UnexpectedEof};
    let message = format!("{component} in {}: {error}", path.display());
    match error.kind() {
        InvalidData | InvalidInput | NotFound | Other | UnexpectedEof
            if error.raw_os_error().is_none() =>
        {
            corruption(message)
        }
        _ => with_message(&error, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_errors_are_not_classified_as_corruption() {
        let os_error = io::Error::from_raw_os_error(libc::EIO);
        let wrapped =
            |kind| io::Error::new(kind, "Permission denied (os error 13); when:(create lock file)");
        for (error, kind) in [
            (wrapped(io::ErrorKind::PermissionDenied), io::ErrorKind::PermissionDenied),
            (wrapped(io::ErrorKind::WouldBlock), io::ErrorKind::WouldBlock),
            (wrapped(io::ErrorKind::StorageFull), io::ErrorKind::StorageFull),
            (wrapped(io::ErrorKind::Other), io::ErrorKind::InvalidData),
            (wrapped(io::ErrorKind::UnexpectedEof), io::ErrorKind::InvalidData),
            (wrapped(io::ErrorKind::InvalidData), io::ErrorKind::InvalidData),
        ] {
            let classified = classify_error(LOG_DIR, Path::new("/d/log"), error);
            assert_eq!(classified.kind(), kind);
            assert_eq!(is_corruption(&classified), kind == io::ErrorKind::InvalidData);
            assert!(
                classified.to_string().starts_with("log in /d/log: Permission denied"),
                "{classified}"
            );
        }
        for error in [wrapped(os_error.kind()), os_error] {
            let classified = classify_error(LOG_DIR, Path::new("/d/log"), error);
            assert!(!is_corruption(&classified));
        }
    }
}
