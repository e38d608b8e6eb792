//! Text that people write and read: files, durations, sizes and times on the way in, and terminals
//! and shells on the way out. The server, the client and the CLI all use these functions, so that
//! a spelling means the same wherever it is typed.

pub mod colours;
pub mod file;
pub mod path;
pub mod quantity;
pub mod time;

pub use hearthdb_model::terminal;
