//! Text search. The crate `hearthdb` re-exports it with its feature `search`.
//!
//! Each node derives an index from its own copy of a table, and keeps it in an SQLite file. Raft and the
//! backups know nothing of it, and it can be deleted whenever the node is stopped.
//!
//! | Module | Purpose |
//! |---|---|
//! | `words` | Splits rows and queries into words |
//! | `query` | Parses the text of a visitor |
//! | `definition` | The fields of an index, and the words of a row |
//! | `file`, `readers` | The SQLite file, and the connections that search it |
//! | `indexer` | Builds the file, and follows a watch |
//! | `find` | Waits for the indexer, asks the file for keys, and reads their rows at its revision |

#![warn(missing_debug_implementations)]

mod definition;
mod file;
mod find;
mod indexer;
mod query;
mod readers;
mod search;
mod words;

pub use find::{Find, Fragment, Hits};
pub use search::Search;
