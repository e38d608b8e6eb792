//! Background tasks that find damaged or misplaced data, and repair it or stop the node.
//!
//! [`scrub`] reads the files before anything needs them. [`value_files`], [`history`] and
//! [`log_recovery`] replace what is damaged from the other members. [`refusal`] and [`superseded`] stop a
//! node whose data is intact, but must not be used.

pub(crate) mod file_scrub;
pub(crate) mod history;
pub(crate) mod log_recovery;
pub(crate) mod refusal;
pub(crate) mod scrub;
pub(crate) mod superseded;
pub(crate) mod value_files;
