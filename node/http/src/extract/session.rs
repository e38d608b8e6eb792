//! Session ID parsing and session errors.

use hearthdb_server::connections::parameters::{invalid_parameter, parse_digits};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::is_valid_session_id;
use hearthdb_state::command::reply::SessionError;

/// Parses a session ID. `field` names its source in the error.
pub(crate) fn parse_id(field: &str, text: &str) -> Result<u64, Problem> {
    // etcdctl pads hexadecimal IDs with zeros. Read as decimal, they identify another session.
    if text.starts_with('0')
        && let Ok(id @ 1..) = u64::from_str_radix(text, 16)
    {
        return Err(invalid_parameter(format!(
            "{field}: {text:?} must be decimal without leading zeros. If it is a lease ID from \
             etcdctl, use {id}"
        )));
    }
    let id = parse_digits(text).filter(|id| is_valid_session_id(*id));
    id.ok_or_else(|| invalid_parameter(format!("{field}: {text:?} is not a valid session ID")))
}

/// Returns the 404 problem for session `id`.
pub(crate) fn not_found(id: u64) -> Problem {
    Problem::new(
        Code::SessionNotFound,
        format!("session: {id} does not exist. It may have expired or been closed"),
    )
}

/// Converts a rejected operation on session `id` into a problem.
pub(crate) fn rejection_problem(id: u64, rejection: SessionError) -> Problem {
    match rejection {
        SessionError::NoSession => not_found(id),
        SessionError::SessionFull { keys_max } => {
            let detail = format!(
                "session: {id} has reached the limit of {keys_max} keys or lock queue entries"
            );
            Problem::new(Code::SessionFull, detail)
        }
        SessionError::LockTaken => Problem::new(
            Code::LockTaken,
            "lock: held by another session. Add wait=30s to wait for it",
        ),
        SessionError::PermitsMismatch { permits } => {
            let detail = format!(
                "permits: the current holders and waiters of this lock use permits={permits}"
            );
            Problem::new(Code::PermitCountMismatch, detail)
        }
        SessionError::TooManyWaiters { queue_max } => Problem::new(
            Code::Overloaded,
            format!("lock: the limit of {queue_max} waiters has been reached"),
        ),
        SessionError::NotHeld => lock_not_held(),
        // The HTTP API never chooses a session ID.
        SessionError::IdTaken => Problem::unexpected_response(),
    }
}

/// Returns the problem for a write whose fencing token is not that of a current lock holder.
pub(crate) fn lock_not_held() -> Problem {
    let detail =
        "If-Fence: the lock is not held with this fencing token. The write was not applied";
    Problem::new(Code::LockLost, detail)
}

#[cfg(test)]
mod tests {
    use super::parse_id;

    #[test]
    fn never_reads_a_lease_id_as_decimal() {
        assert_eq!(parse_id("id", "18").ok(), Some(18));
        for text in ["0000000000000018", "000000000000001a", "018", "0x18", "+18", "0", ""] {
            assert!(parse_id("id", text).is_err(), "{text}");
        }
    }
}
