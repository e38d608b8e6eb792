//! List pages and text search. The crate `hearthdb` re-exports it with its feature `search`.
//!
//! Each node derives an index from its own copy of a table, and keeps it in an SQLite file. Raft and the
//! backups know nothing of it, and it can be deleted whenever the node is stopped.
//!
//! | Module | Purpose |
//! |---|---|
//! | `search`, `find`, `hits` | The public declaration, request and result |
//! | `words`, `language`, `html` | Split rows, queries and highlights into words and stems |
//! | `query` | Parses the text of a visitor |
//! | `column`, `condition`, `cursor` | Encode the values of rows and requests as the terms of an index |
//! | `definition` | The fields and columns of an index, and the words of a row |
//! | `file`, `readers` | The SQLite file, and the connections that search it |
//! | `indexer` | Builds the file, and follows a watch |
//! | `run` | Waits for the indexer, asks the file for names, and reads their rows at its revision |

#![warn(missing_debug_implementations)]

mod column;
mod condition;
mod cursor;
mod definition;
mod file;
mod find;
mod hits;
mod html;
mod indexer;
mod language;
mod query;
mod readers;
mod run;
mod search;
mod words;

pub use find::Find;
pub use hits::{Fragment, Hits};
pub use search::Search;
