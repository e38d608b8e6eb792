//! The prefixes of the keys that the server keeps for itself. They are frozen.

/// Prefix of internal keys, such as those that store tokens. They are written and stored like any
/// other key, but are hidden from watchers. Any API that accepts keys from clients must reject
/// them.
pub const INTERNAL_KEY_PREFIX: &str = "\0hearth/";
/// Prefix of the internal keys that hold the ID and the phase of each index, by name.
pub const INDEX_PREFIX: &str = "\0hearth/indexes/";

/// The releases of the application. Every application writes it, or [`BUILDS_KEY`] below it.
pub const RELEASES_KEY: &str = "hearth/releases";
/// The builds of the application, in the order of their first start.
pub const BUILDS_KEY: &str = "hearth/releases/builds";

/// Prefix of the rows and the locks of queues. The last segment of a row's key is its job's ID.
pub const QUEUE_PREFIX: &str = "hearth/queues/";
/// While this key exists, all queues are paused.
pub const QUEUES_PAUSED_KEY: &str = "hearth/queues/paused";
/// The value that a restore gives [`QUEUES_PAUSED_KEY`], in JSON. No singleton starts while it has that.
pub const PAUSED_BY_RESTORE: &str = r#""restore""#;
/// Prefix of the locks of the workers of queues.
pub const WORKER_PREFIX: &str = "hearth/workers/";
/// Prefix of the cursors of schedules.
pub const SCHEDULE_PREFIX: &str = "hearth/schedules/";
/// Prefix of the record that the holder of a job's lock leaves to the next. The name of the lock follows.
pub const JOB_RECORD_PREFIX: &str = "hearth/jobs/";

/// Prefix of the web sessions of an application, by the hash of their ID.
pub const WEB_SESSION_PREFIX: &str = "web_sessions/";
/// Prefix of the web sessions that were deleted recently, and may still get a new ID.
pub const DELETED_WEB_SESSION_PREFIX: &str = "web_sessions_deleted/";
