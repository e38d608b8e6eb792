//! Power loss modes and directory durability semantics.

use std::fmt;

use clap::ValueEnum;

/// The unsynced state that a power loss discards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum Loss {
    /// All unsynced data and directory changes are lost.
    All,
    /// Random unsynced 4 KiB pages are lost, and each file has its old or new length. Directory
    /// changes survive.
    Pages,
    /// Random unsynced 512-byte sectors are lost, and each file has its old or new length.
    /// Directory changes survive.
    Sectors,
    /// Random unsynced creates, renames and removals are lost, as far as the directory semantics
    /// allow. All data survives.
    Dirents,
}

/// The rules that determine when directory changes become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum DirectorySemantics {
    /// Default ext4 behaviour. Directory changes are journalled in order, and any fsync that
    /// commits the journal makes all earlier ones durable. A file that replaces another by rename
    /// is flushed first.
    Ext4,
    /// POSIX guarantees only. An entry, including a new subdirectory, is durable only after an
    /// fsync of its directory. Unsynced entries are kept or lost independently. Renames remain
    /// atomic.
    Strict,
}

impl fmt::Display for Loss {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Loss::All => "all",
            Loss::Pages => "pages",
            Loss::Sectors => "sectors",
            Loss::Dirents => "dirents",
        })
    }
}

impl fmt::Display for DirectorySemantics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            DirectorySemantics::Ext4 => "ext4",
            DirectorySemantics::Strict => "strict",
        })
    }
}
