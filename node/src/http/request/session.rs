//! Session IDs in requests, and the errors about sessions.

use hearth_raft::SessionRefusal;

use crate::http::problem::{Code, Problem};
use crate::http::request::parameters::invalid;

/// An id of a session, given as `field`.
pub(crate) fn parse_id(field: &str, text: &str) -> Result<u64, Problem> {
    let digits = Some(text).filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let id = digits.and_then(|text| text.parse().ok()).filter(|id| (1..1 << 63).contains(id));
    id.ok_or_else(|| invalid(format!("{field}: {text:?} is not the id of a session")))
}

/// 404 for session `id`.
pub(crate) fn not_found(id: u64) -> Problem {
    Problem::new(Code::SessionNotFound, format!("session: {id} has ended, or never was"))
}

/// Why nothing was done with session `id`, or for it.
pub(crate) fn refusal(id: u64, refusal: SessionRefusal) -> Problem {
    match refusal {
        SessionRefusal::NoSession => not_found(id),
        SessionRefusal::SessionFull { keys_max } => {
            let detail = format!("session: {id} has {keys_max} keys and places at locks, as many as it may");
            Problem::new(Code::SessionFull, detail)
        }
        SessionRefusal::LockTaken => {
            Problem::new(Code::LockTaken, "lock: others hold it; wait=30s waits for it")
        }
        SessionRefusal::OtherPermits { permits } => {
            let detail = format!("permits: those who hold the lock, or wait for it, say {permits}");
            Problem::new(Code::OtherPermits, detail)
        }
        SessionRefusal::TooManyWait { waiting_max } => {
            Problem::new(Code::Overloaded, format!("lock: {waiting_max} wait for it, as many as may"))
        }
        SessionRefusal::NotHeld => not_held(),
    }
}

/// A write came with the token of a lock that is not held by it.
pub(crate) fn not_held() -> Problem {
    let detail = "If-Fence: the lock is not held by this token: it has moved on, and nothing was written";
    Problem::new(Code::LockLost, detail)
}
