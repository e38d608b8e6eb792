//! The reasons for refusing a data directory.

use std::io;
use std::path::Path;

use hearthdb_io::codec::MIGRATION_ADVICE;
use hearthdb_io::storage_error::is_newer_version;

/// The reason why a data directory cannot be used. Every message is a single line that includes the
/// remedy.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O operation failed.
    #[error("data_dir {path}: {source}")]
    Io {
        /// Path of the file or directory.
        path: String,
        /// Underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "data_dir {path} is in use by another process. Stop that process, or give this node its \
         own directory"
    )]
    InUse {
        /// Path of the directory.
        path: String,
    },
    /// The directory belongs to a node with a different name.
    #[error(
        "data_dir {path} belongs to node {found}, not to {configured}. Check the settings name \
         and data_dir"
    )]
    NameMismatch {
        /// Path of the directory.
        path: String,
        /// Node name stored in the directory.
        found: String,
        /// Configured node name.
        configured: String,
    },
    /// The directory contains files that do not belong to Hearth.
    #[error(
        "data_dir {path} is not a Hearth data directory and is not empty (found {found:?}); it \
         was left untouched. Use an empty or new directory"
    )]
    NotEmpty {
        /// Path of the directory.
        path: String,
        /// Name of one of the unrelated entries.
        found: String,
    },
    /// The directory contains files of two clusters.
    #[error(
        "data_dir has files of different clusters, and was left untouched: {first}, but {second}. \
         Check what is mounted there, and put the node's own files back. If the other members have \
         the data, move the contents of data_dir elsewhere and start the node once with --rejoin"
    )]
    MixedClusters {
        /// One file and its cluster.
        first: String,
        /// A file of another cluster, and that cluster.
        second: String,
    },
    /// The directory has a format that this build no longer reads.
    #[error(
        "data_dir {path} has format {found}, which is older than every release; it was left \
         untouched. {MIGRATION_ADVICE}"
    )]
    FormatTooOld {
        /// Path of the directory.
        path: String,
        /// The format in its identity file.
        found: u16,
    },
    /// The directory has a feature level or a format of a newer release.
    #[error(
        "data_dir is from a newer release, and was left untouched: {reason}. Run that release. \
         A cluster can go back after `hearth cluster upgrade --commit` only by restoring an earlier \
         backup. If the other members already run this version, move the contents of data_dir \
         elsewhere, so that the node joins again"
    )]
    NewerVersion {
        /// The file, and its level or format.
        reason: String,
    },
    /// A bootstrap was requested for a node that has a cluster.
    #[error(
        "data_dir {path} already belongs to cluster {cluster_id:032x}. Start the node without \
         bootstrapping. If it stopped for an older cluster, --confirm keeps this one"
    )]
    AlreadyBootstrapped {
        /// Path of the directory.
        path: String,
        /// The cluster in its identity file.
        cluster_id: u128,
    },
    /// A restore into an empty directory was interrupted.
    #[error(
        "data_dir {path}: a restore into this directory was not completed. Run the restore again, \
         or delete the contents of the directory. If a rejoin was interrupted, start the node with \
         --rejoin again"
    )]
    IncompleteRestore {
        /// Path of the directory.
        path: String,
    },
    /// The directory has a log or a state, but no identity.
    #[error(
        "{path}/identity.json is missing but the log or state is not empty, so the node cannot \
         determine its identity. Restore the file. Otherwise, to recover the node, start it once \
         with --rejoin, which moves the existing data aside and joins the node as its own \
         replacement"
    )]
    IdentityMissing {
        /// Path of the directory.
        path: String,
    },
    /// The identity file is corrupt.
    #[error(
        "{path}: {reason}. The node cannot determine its identity. To recover, start it once with \
         --rejoin, which moves the existing data aside and joins the node as its own replacement"
    )]
    IdentityCorrupt {
        /// Path of the file.
        path: String,
        /// Description of the problem.
        reason: String,
    },
}

impl DataDirError {
    /// Returns a function that attributes an I/O error to `path`.
    pub(crate) fn io_in(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| {
            if is_newer_version(&source) {
                Self::NewerVersion { reason: source.to_string() }
            } else {
                Self::Io { path: path.display().to_string(), source }
            }
        }
    }
}
