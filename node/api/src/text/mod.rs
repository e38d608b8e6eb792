//! Text that people write: files, durations, sizes, times and paths. The server, the client and the
//! CLI all use these functions, so that a spelling means the same wherever it is typed.

pub mod colours;
pub mod file;
pub mod path;
pub mod quantity;
pub mod time;
