//! The names of the entries of a data directory.

/// File that is locked while a process uses the directory.
pub const LOCK_FILE: &str = "LOCK";
/// Subdirectory that holds the Raft log.
pub const LOG_DIR: &str = "log";
/// Subdirectory that holds the checkpoint.
pub const STATE_DIR: &str = "state";
/// Subdirectory that holds the [spare files](crate::spare).
pub(crate) const SPARE_DIR: &str = "spare";
/// Subdirectory that receives another member's checkpoint to replace a corrupt one.
pub const STATE_COPY_DIR: &str = "state.part";
/// File that anchors the cluster clock to the wall clock.
pub const CLOCK_FILE: &str = "clock";
/// The boot anchor of the cluster clock.
pub const BOOT_CLOCK_FILE: &str = "clock-boot";

/// File that records why this node is out of service. See [`crate::quarantine`].
pub const QUARANTINE_FILE: &str = "quarantine";
/// File that records a log regression or a copied directory, with the ID of the member that detected it.
pub const REFUSAL_FILE: &str = "shortened";
/// Marks a cluster that was bootstrapped by mistake; see
/// `hearthdb_raft::store::repair::superseded`.
pub const SUPERSEDED_FILE: &str = "superseded";
/// An empty file that overrides [`SUPERSEDED_FILE`]; see [`confirm_cluster`](super::confirm_cluster).
pub const CONFIRMED_FILE: &str = "confirmed";
/// A file that permits one bootstrap; see [`request_bootstrap`](super::request_bootstrap).
pub const BOOTSTRAP_FILE: &str = "bootstrap";
/// The token that a node has generated. It stays when the data is replaced.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
/// The [secret](super::peer_secret) that a node has generated. It stays too.
pub const PEER_SECRET_FILE: &str = "peer.secret";
/// An empty file that lets members connect without [`PEER_SECRET_FILE`].
pub const PEER_PLAINTEXT_FILE: &str = "peer-plaintext";
/// File that holds the [identity](super::Identity).
pub const IDENTITY_FILE: &str = "identity.json";
/// The checksum and a copy of [`IDENTITY_FILE`], which has no checksum itself. It is inside the log
/// directory so that every version, when it replaces the node's data, replaces it too.
pub(crate) const IDENTITY_COPY_FILE: &str = "log/.identity";
/// The time of the last download of a backup. It is inside the log directory for the same reason.
pub const BACKUP_DOWNLOAD_FILE: &str = "log/.backup-download";

/// Returns whether a directory with an entry of this name still counts as empty, because the file
/// system or desktop environment has created it, or a node that has no data yet.
pub fn is_system_entry(name: &str) -> bool {
    const NAMES: [&str; 16] = [
        // Quotas and snapshots of ext4, XFS, ZFS, btrfs and network storage
        "lost+found",
        "aquota.user",
        "aquota.group",
        "quota.user",
        "quota.group",
        ".zfs",
        ".snapshot",
        ".snapshots",
        "~snapshot",
        ".glusterfs",
        // Desktop environments
        ".DS_Store",
        ".Trashes",
        ".fseventsd",
        ".Spotlight-V100",
        ".directory",
        // Directories tracked in Git
        ".gitkeep",
    ];
    // Files deleted while open on NFS or FUSE, and per-user trash directories.
    const PREFIXES: [&str; 3] = [".nfs", ".fuse_hidden", ".Trash-"];
    [ADMIN_TOKEN_FILE, PEER_SECRET_FILE, PEER_PLAINTEXT_FILE].contains(&name)
        || NAMES.contains(&name)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
