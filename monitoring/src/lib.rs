//! The metrics registry, the logs and the traces of a Hearth process.
//!
//! # Design
//! A process has one [`prometheus::Registry`], created by [`registry::registry`] and passed to each
//! module, which registers its own metrics in it. A process has one log, set up by [`logs::init`]:
//! `tracing` events are written as lines to standard output and, optionally, as JSON lines to daily
//! files. Individual requests can be traced across all nodes (see [`traces`]). The [`supervisor`] keeps
//! background tasks from ending unnoticed.
//!
//! # Invariants
//! - Logging never blocks the calling thread. Lines pass through a bounded queue to a dedicated
//!   thread, and are dropped if the queue is full.
//! - No line is lost silently. Lines dropped by the queue or rejected by an output (a full disk, a
//!   closed pipe) are counted in `hearth_log_lines_dropped_total{output}`.
//! - Each event is exactly one line, regardless of its fields. Both the JSON and the text format
//!   escape values, so a request cannot forge a log line.
//! - Field values are truncated at [`logs::FIELD_BYTES_MAX`], so the queue is also bounded in
//!   bytes.
//!
//! # Non-goals
//! - Global state: there is no default registry and there are no metrics macros. Only the
//!   `tracing` subscriber and the lookup of the current trace are process-wide, because events and
//!   spans have no other way to reach them.
//! - Serving HTTP: the node serves the output of [`registry::encode`].
//! - Log shipping: collectors read standard output or the files.
//!
//! # Known limitations
//! - The size of a daily file is not limited, only the number of files.
//! - Two processes with different values of `log.files_max` must not share a log directory, because
//!   each deletes the oldest log files according to its own limit.

pub mod log_throttle;
pub mod logs;
pub mod metrics;
pub mod registry;
pub mod supervisor;
mod sys;
pub mod traces;
