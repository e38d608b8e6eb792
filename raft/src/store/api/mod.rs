//! Public methods of [`RaftStore`](crate::RaftStore), one feature per file.

mod access;
mod admin;
mod backup_download;
pub(crate) mod history;
mod idempotent_write;
#[cfg(test)]
#[cfg(feature = "simulation")]
pub(crate) mod introspection;
mod program_record;
pub(super) mod read;
mod readiness;
mod sessions;
mod shutdown;
mod status;
mod verify;
mod views;
mod watch;
mod write;
