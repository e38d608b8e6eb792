//! The keys of jobs and web sessions, which are copied only if the user names them.
//!
//! Their import would run jobs a second time, and undo logouts.

use hearthdb_model::keys::{
    DELETED_WEB_SESSION_PREFIX, JOB_RECORD_PREFIX, QUEUE_PREFIX, SCHEDULE_PREFIX,
    WEB_SESSION_PREFIX,
};

const PREFIXES: [(&str, LiveState); 5] = [
    (QUEUE_PREFIX, LiveState::Jobs),
    (SCHEDULE_PREFIX, LiveState::Jobs),
    (JOB_RECORD_PREFIX, LiveState::Jobs),
    (WEB_SESSION_PREFIX, LiveState::WebSessions),
    (DELETED_WEB_SESSION_PREFIX, LiveState::WebSessions),
];

/// A kind of key that takes effect in the cluster that has it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LiveState {
    /// The jobs of queues, and the state of schedules and singletons
    Jobs,
    /// The logins of an application's users
    WebSessions,
}

impl LiveState {
    /// Returns the kind of a key, or of a prefix that selects no other keys.
    pub(crate) fn of(key: impl AsRef<[u8]>) -> Option<Self> {
        let found = PREFIXES.iter().find(|(prefix, _)| key.as_ref().starts_with(prefix.as_bytes()));
        found.map(|(_, kind)| *kind)
    }
}
