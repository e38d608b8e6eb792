//! Header names, media types and entity tags.

use http::HeaderName;

/// Media type of problem details (RFC 9457).
pub const PROBLEM_JSON: &str = "application/problem+json";

/// The ID of the responding node's cluster. Absent while the node is starting.
pub const HEARTH_CLUSTER_ID: HeaderName = HeaderName::from_static("hearth-cluster-id");
/// The store revision that a response reflects.
pub const HEARTH_REVISION: HeaderName = HeaderName::from_static("hearth-revision");
/// Behind an application's layer `LocalReads`, the newest state that the client has seen.
pub const HEARTH_POSITION: HeaderName = HeaderName::from_static("hearth-position");
/// The name of the current leader.
pub const HEARTH_LEADER: HeaderName = HeaderName::from_static("hearth-leader");
/// On local reads, an upper bound on the staleness of the response, in milliseconds.
pub const HEARTH_STALENESS_MS: HeaderName = HeaderName::from_static("hearth-staleness-ms");
/// The time until a key expires, such as `1500ms`.
pub const HEARTH_EXPIRES_IN: HeaderName = HeaderName::from_static("hearth-expires-in");
/// The session that a key is attached to.
pub const HEARTH_SESSION: HeaderName = HeaderName::from_static("hearth-session");
/// Marks the cached response to an earlier request with the same idempotency key.
pub const HEARTH_IDEMPOTENT_REPLAY: HeaderName =
    HeaderName::from_static("hearth-idempotent-replay");
/// Marks the response to a large transaction if the cluster also serves other requests.
pub const HEARTH_BUSY: HeaderName = HeaderName::from_static("hearth-busy");
/// Marks a list of keys as a part of whole-table work, so that the cluster stays idle.
pub const HEARTH_BACKGROUND: HeaderName = HeaderName::from_static("hearth-background");
/// On a request for a backup: the client will confirm that it has stored it. The response repeats the
/// header, unless the node counts the download itself.
pub const HEARTH_CONFIRM: HeaderName = HeaderName::from_static("hearth-confirm");
/// Number of writes to a key since it was created, starting at 1.
pub const HEARTH_VERSION: HeaderName = HeaderName::from_static("hearth-version");
/// On 410 `compacted`: the oldest revision that can be read, or after which a watch can resume.
pub const HEARTH_OLDEST_REVISION: HeaderName = HeaderName::from_static("hearth-oldest-revision");
/// On 409 `risky_change`: the name of the risk. The client sends it back to force the change.
pub const HEARTH_RISK: HeaderName = HeaderName::from_static("hearth-risk");
/// On `/livez`: `unoptimised` if the node is a debug build. Otherwise absent.
pub const HEARTH_BUILD: HeaderName = HeaderName::from_static("hearth-build");
/// On `/livez`: the absolute path of the admin token that the node has generated. Otherwise absent.
pub const HEARTH_TOKEN_FILE: HeaderName = HeaderName::from_static("hearth-token-file");
/// On `/local_program`: `false` if the request must be refused instead of queued.
pub const HEARTH_QUEUE: HeaderName = HeaderName::from_static("hearth-queue");
/// On `POST /local_program`: the program's exit status.
pub const HEARTH_EXIT_STATUS: HeaderName = HeaderName::from_static("hearth-exit-status");
/// Makes a write conditional on a lock, given as `name/token`.
pub const IF_FENCE: HeaderName = HeaderName::from_static("if-fence");
/// A client-chosen key under which a write is applied at most once.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Seconds since a write was first sent with its idempotency key. If this exceeds the time for
/// which the node caches responses, the write is not applied.
pub const IDEMPOTENCY_KEY_AGE: HeaderName = HeaderName::from_static("idempotency-key-age");
/// The ID of the last event received, after which a watch resumes.
pub const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Returns the revision that an entity tag such as `"5"` names, or `None` if it names none.
///
/// Also accepts the forms that compressing proxies produce: `W/"5"` (nginx), `"5-gzip"` (Caddy,
/// Apache) and `"5--gzip"` (Jetty). They still identify exactly one revision.
pub fn etag_revision(etag: &str) -> Option<u64> {
    let quoted = etag.trim_prefix("W/");
    let mut parts = quoted.strip_circumfix('"', '"')?.split('-');
    let digits = parts.next()?;
    let is_encoding = |part| matches!(part, "" | "br" | "compress" | "deflate" | "gzip" | "zstd");
    // "05" and "5" are different tags.
    let is_canonical = digits == "0" || !digits.starts_with(['0', '+']);
    let revision = digits.parse().ok()?;
    (is_canonical && parts.all(is_encoding)).then_some(revision)
}
