//! What a power loss leaves, and what makes names durable.

use std::fmt;

use clap::ValueEnum;

/// What a power loss leaves of what was not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum Loss {
    /// Nothing: neither data nor names.
    All,
    /// Any pages of 4 KiB, with each file's old or new length. All names.
    Pages,
    /// Any sectors of 512 bytes, with each file's old or new length. All names.
    Sectors,
    /// All data. Any names, as far as the rules allow: files that were created, renamed and removed.
    Names,
}

/// What makes the names in a directory durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum Names {
    /// Default ext4 behaviour. Directory changes are journalled in order, and any fsync that commits the journal
    /// makes all earlier ones durable. A file that replaces another by rename is flushed first.
    Ext4,
    /// POSIX guarantees only. An entry, including a new subdirectory, is durable only after an fsync of its
    /// directory. Unsynced entries are kept or lost independently. Renames remain atomic.
    Strict,
}

impl fmt::Display for Loss {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Loss::All => "all",
            Loss::Pages => "pages",
            Loss::Sectors => "sectors",
            Loss::Names => "names",
        })
    }
}

impl fmt::Display for Names {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Names::Ext4 => "ext4",
            Names::Strict => "strict",
        })
    }
}
