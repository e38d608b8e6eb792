//! Selects the items that a new cluster takes over from the state of the old one.
//!
//! The old cluster may have continued after that state. A credential that it has revoked must not
//! become valid again, a lock that it has passed on must not return to its former holder, and a job
//! that it has completed must not run again before an operator says so.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use hearthdb_model::keys::{
    DELETED_WEB_SESSION_PREFIX, PAUSED_BY_RESTORE, QUEUES_PAUSED_KEY, SCHEDULE_PREFIX,
    WEB_SESSION_PREFIX,
};
use hearthdb_state::command::key::Key;
use hearthdb_state::command::once_key::is_once_key;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::auth::{ACCOUNTS_KEY, TOKEN_PREFIX};
use hearthdb_state::state::contents::{APPLICATION_KEY, LOGIN_PREFIX, State, WALL_CLOCK_KEY};
use hearthdb_state::state::indexes::INDEX_PREFIX;
use hearthdb_state::state::locks::lock_name_of_key;
use hearthdb_state::state::record::{Metadata, Record, inline_bytes_max};
use hearthdb_state::state::sessions::{SESSION_PREFIX, session_key};
use hearthdb_state::value_log::builder::ValueImporter;

/// The policy for the API tokens of the old cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenPolicy {
    /// Drop them all.
    Drop,
    /// Keep them. Tokens revoked after this state was saved become valid again.
    Keep,
}

/// The first revision of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionPolicy {
    /// One above all that the old cluster can have reached.
    Bump,
    /// The next after the source's, so that a watch can resume. Any later revisions of the old
    /// cluster repeat.
    Keep,
}

/// The choices for a new cluster. The default is that of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorePolicy {
    /// The fate of the API tokens.
    pub tokens: TokenPolicy,
    /// The first revision.
    pub revisions: RevisionPolicy,
    /// Whether sessions are kept with their keys. Each then has its full TTL again.
    pub keeps_sessions: bool,
    /// Whether web sessions are kept, including those that have been logged out since.
    pub keeps_web_sessions: bool,
    /// Whether all queues are paused. Otherwise they stay as they were.
    pub pauses_queues: bool,
}

impl Default for RestorePolicy {
    fn default() -> Self {
        Self {
            tokens: TokenPolicy::Drop,
            revisions: RevisionPolicy::Bump,
            keeps_sessions: true,
            keeps_web_sessions: false,
            pauses_queues: true,
        }
    }
}

impl RestorePolicy {
    /// Returns the policy for a surviving node, whose state lacks at most the last few writes.
    pub(super) fn for_recovery(tokens: TokenPolicy) -> Self {
        Self {
            tokens,
            revisions: RevisionPolicy::Bump,
            keeps_sessions: false,
            keeps_web_sessions: true,
            pauses_queues: false,
        }
    }
}

/// Counts of the items that a new cluster keeps or drops from the source state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreCounts {
    /// Number of keys that are kept.
    pub keys: u64,
    /// Number of age lists, all of which are kept.
    pub age_lists: u64,
    /// Number of keys that are dropped because their TTL has passed.
    pub expired_keys: u64,
    /// Number of keys that are dropped with their sessions.
    pub session_keys: u64,
    /// Number of sessions that are kept.
    pub kept_sessions: u64,
    /// Number of sessions that are dropped.
    pub dropped_sessions: u64,
    /// Number of web sessions that are dropped.
    pub web_sessions: u64,
    /// Number of locks and elections, all of which are dropped.
    pub locks: u64,
    /// Number of API tokens that are kept.
    pub kept_tokens: u64,
    /// Number of API tokens that are dropped.
    pub dropped_tokens: u64,
    /// Number of users, all of which are kept, or 0 if they are disabled.
    pub enabled_users: u64,
    /// Number of jobs that have not failed.
    pub jobs: u64,
    /// Number of those that are due.
    pub due_jobs: u64,
    /// Number of schedules, including those that the application no longer has.
    pub schedules: u64,
    /// Whether all queues are paused.
    pub are_queues_paused: bool,
}

/// Changes `state` as `policy` says. `importer` has its large values.
///
/// # Errors
/// Fails if `importer` cannot write.
pub(super) fn apply(
    policy: RestorePolicy,
    state: &mut State,
    importer: &mut ValueImporter,
) -> io::Result<RestoreCounts> {
    let sessions = sessions_to_drop(policy, state);
    let accounts = &state.policy.accounts;
    let mut counts = RestoreCounts {
        enabled_users: if accounts.is_enabled { accounts.users.len() as u64 } else { 0 },
        age_lists: state.ages.len() as u64,
        kept_sessions: state.session_count() - sessions.len() as u64,
        dropped_sessions: sessions.len() as u64,
        schedules: state.scan_prefix(SCHEDULE_PREFIX).count() as u64,
        ..RestoreCounts::default()
    };
    for due_ms in state.runnable_job_times_ms() {
        counts.jobs += 1;
        counts.due_jobs += u64::from(due_ms <= state.clock_ms);
    }
    for key in keys_to_drop(policy, state, &sessions, &mut counts) {
        state.discard_key(&key);
    }
    drop_cached_responses(state, &sessions);
    if policy.pauses_queues {
        pause_queues(state, importer)?;
    }
    counts.are_queues_paused = state.get(QUEUES_PAUSED_KEY).is_some();
    Ok(counts)
}

/// Returns the created revision of each session that ends, by ID.
///
/// A session that has only locks ends in any case. Its holder takes a successful keepalive to mean
/// that it still has them.
fn sessions_to_drop(policy: RestorePolicy, state: &State) -> BTreeMap<u64, u64> {
    let has_only_locks = |id| {
        let locks = state.locks_of_session(id).count();
        locks > 0 && locks == state.attached_key_count(id)
    };
    let is_dropped = |id| !policy.keeps_sessions || state.is_job_session(id) || has_only_locks(id);
    let dropped = state.sessions_after(0).filter(|session| is_dropped(session.id));
    dropped.map(|session| (session.id, session.created_revision)).collect()
}

/// Returns the keys that the new cluster lacks, including those of `sessions`, and counts all keys.
fn keys_to_drop(
    policy: RestorePolicy,
    state: &State,
    sessions: &BTreeMap<u64, u64>,
    counts: &mut RestoreCounts,
) -> Vec<Key> {
    let mut dropped = Vec::from_iter(sessions.keys().map(|id| session_key(*id)));
    let mut locks = BTreeSet::new();
    for record in state.keys.iter() {
        let key = Key::from(record.key());
        let is_web_session = key.starts_with(WEB_SESSION_PREFIX.as_bytes());
        let is_deleted_web_session = key.starts_with(DELETED_WEB_SESSION_PREFIX.as_bytes());
        if let Some(id) = key.strip_prefix(TOKEN_PREFIX.as_bytes()) {
            // A token in the layout of an unreleased build decodes without a name, and cannot be
            // used.
            let token = str::from_utf8(id).ok().and_then(|id| state.token(id));
            if policy.tokens == TokenPolicy::Keep && token.is_some_and(|it| !it.name.is_empty()) {
                counts.kept_tokens += 1;
                continue;
            }
            counts.dropped_tokens += 1;
        } else if key.starts_with(SESSION_PREFIX.as_bytes()) || outlives_its_cluster(&key) {
            continue;
        } else if key.is_internal() {
            locks.extend(lock_name_of_key(record.key()));
        } else if !policy.keeps_web_sessions && (is_web_session || is_deleted_web_session) {
            counts.web_sessions += u64::from(is_web_session);
        } else if record.session().is_some_and(|id| sessions.contains_key(&id)) {
            counts.session_keys += 1;
        } else if record.expires_in_ms(state.clock_ms) == Some(0) {
            counts.expired_keys += 1;
        } else {
            counts.keys += 1;
            continue;
        }
        dropped.push(key);
    }
    counts.locks = locks.len() as u64;
    dropped
}

/// Returns whether `key` is an internal key that every new cluster keeps.
fn outlives_its_cluster(key: &Key) -> bool {
    // Without the users, the new cluster would admit anonymous clients. A login lasts as long as its
    // password.
    *key == ACCOUNTS_KEY
        || key.starts_with(LOGIN_PREFIX.as_bytes())
        // The data still belongs to its application, whichever program restores it.
        || *key == APPLICATION_KEY
        // The new cluster continues the cluster clock.
        || *key == WALL_CLOCK_KEY
        // The rows keep their terms, so even a build or a drop continues where it was.
        || key.starts_with(INDEX_PREFIX.as_bytes())
        // The writes of its request are kept, so a repetition must not apply them again.
        || is_once_key(key)
}

/// Without this, a retry with the same idempotency key would report that the client still has a
/// lock, or one of the dropped `sessions`.
fn drop_cached_responses(state: &mut State, sessions: &BTreeMap<u64, u64>) {
    let created_revisions = BTreeSet::from_iter(sessions.values().copied());
    for response in state.cached_responses.clone().iter() {
        let is_dropped = match response.reply() {
            // Commands that changed nothing may share the revision that opened a session.
            Ok(Reply::Written { .. }) => created_revisions.contains(&response.revision()),
            Ok(Reply::Lock { .. }) => true,
            _ => false,
        };
        if is_dropped {
            state.remove_cached_response(response.key());
        }
    }
}

/// Sets the key of `hearth queue pause --all`, which also stops the jobs of schedules, to the value that
/// holds back the singletons too.
fn pause_queues(state: &mut State, importer: &mut ValueImporter) -> io::Result<()> {
    let key = Key::from(QUEUES_PAUSED_KEY);
    state.discard_key(&key);
    let revision = state.revision().max(1);
    let metadata = Metadata::new("application/json".into(), revision, revision, 1, None);
    let bytes_max = inline_bytes_max(state.keys.len());
    let record = Record::import(&key, metadata, PAUSED_BY_RESTORE.as_bytes(), bytes_max, importer)?;
    state.track_record(&record);
    state.keys.insert(&record);
    Ok(())
}
