//! The checks of a start that change nothing, for `--check-config`.

use std::io;

use anyhow::Context as _;
use hearthdb_monitoring::logs::LogError;
use hearthdb_raft::RaftStore;
use hearthdb_server::security::Security;

use crate::backups::BackupSchedule;
use crate::backups::location::{BackupDirectory, BackupLocation};
use crate::config::descriptors;
use crate::config::options::NodeOptions;
use crate::jobs::{JobDeclarations, Jobs};

/// Performs the startup checks without changing anything. Addresses and a data directory
/// that are in use are accepted, because the node itself may be running.
///
/// # Errors
/// Returns the errors of a start, and those of unusable certificates. Otherwise, returns the
/// warnings about certificates.
pub(crate) fn run(
    options: &NodeOptions,
    jobs: JobDeclarations,
    client_certs: &[std::path::PathBuf],
) -> anyhow::Result<Vec<String>> {
    descriptors::available(options.admin_listen.as_deref())?;
    let admin = options.admin_listen.iter().map(|address| ("http.admin_listen", address));
    let etcd = options.etcd.iter().map(|etcd| ("etcd.listen", &etcd.listen));
    let metrics = options.metrics_listen.iter().map(|address| ("etcd.metrics_listen", address));
    let peer = (!options.is_compute_only).then_some(("peer_listen", &options.peer_listen));
    let app = options.app.listen.iter().map(|address| ("app.listen", address));
    let http = app.chain([("http_listen", &options.http_listen)]);
    for (key, address) in http.chain(peer).chain(admin).chain(etcd).chain(metrics) {
        match std::net::TcpListener::bind(address) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                return Err(error).with_context(|| format!("{key} {address}"));
            }
            _ => {}
        }
    }
    if let Some(path) = &options.log.dir {
        hearthdb_storage::disk::access::check_writable(path)
            .map_err(|source| LogError::Dir { path: path.clone(), source })?;
    }
    backup_directory(options)?;
    if let Some(backup) = &options.bootstrap_backup {
        backup.directory().context("bootstrap_backup")?;
    }
    if !options.is_store_only {
        Jobs::validate(jobs, options)?;
    }
    let warnings = Security::load(&options.security)?.check(client_certs)?;
    if !options.is_compute_only {
        RaftStore::validate_options(&options.store)?;
    }
    Ok(warnings)
}

/// Returns the directory for scheduled backups, if any. An unreachable S3 server does not prevent
/// startup.
pub(super) fn backup_directory(options: &NodeOptions) -> anyhow::Result<Option<BackupDirectory>> {
    let Some(BackupSchedule { directory, .. }) = &options.backups else {
        return Ok(None);
    };
    #[allow(irrefutable_let_patterns, reason = "without the feature s3")]
    if let BackupLocation::Path(path) = directory {
        hearthdb_storage::disk::access::check_writable(path)
            .with_context(|| format!("backup.directory {directory}"))?;
    }
    directory.directory().map(Some).context("backup.directory")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::builder::Config;
    use crate::jobs::schedule::slots::Schedule;
    use crate::{App, Queue};

    #[test]
    fn invalid_schedule_fails_the_check() {
        for (expression, is_valid) in [("30 6 * * *", true), ("61 6 * * *", false)] {
            let schedule = Schedule::cron(expression, "UTC");
            let app =
                App::new("shop", "1").schedule("report", schedule, Queue::<u8>::new("q"), &0_u8);
            let directory = tempfile::tempdir().unwrap();
            let any_port = ([127, 0, 0, 1], 0);
            let config = Config::new().data_dir(directory.path().join("data"));
            let config = config.http_listen(any_port).peer_listen(any_port);
            let options = app.resolve(&config).unwrap();
            match run(&options, app.jobs, &[]) {
                Ok(_) => assert!(is_valid),
                Err(error) => assert!(!is_valid && error.to_string().contains("report"), "{error}"),
            }
        }
    }
}
