//! Writes that are applied once, however often they are sent.

use std::time::Duration;

use crate::command::Command;
use crate::command::context::WriteContext;
use crate::command::op::{IdempotencyKey, Op};
use crate::consensus::outcome::Written;
use crate::store::errors::WriteError;
use crate::store::{Delivery, Store};

impl Store {
    /// Writes through the leader, once however often it is called with the same `key` and operation:
    /// the later ones get the answer of the first. For as long as answers are kept, see
    /// [`StoreOptions::idempotency_window`](crate::store::options::StoreOptions::idempotency_window). `age` is how long ago the caller
    /// sent the first one.
    ///
    /// What may have been proposed is sent again while there is time, which does no harm here.
    ///
    /// # Errors
    /// As [`Store::write`]. [`WriteError::OutcomeUnknown`] also when the answer to the first one may be forgotten.
    pub async fn write_once(
        &self,
        context: &WriteContext,
        op: &Op,
        key: &IdempotencyKey,
        age: Duration,
    ) -> Result<Written, WriteError> {
        let (window, request_timeout) = (self.options.idempotency_window, self.options.request_timeout);
        let left = time_left(window, age, request_timeout);
        if left.is_zero() {
            let reason = format!(
                "it was sent first {age:.0?} ago, and answers are kept for {window:?}: it might be applied again"
            );
            return Err(WriteError::OutcomeUnknown { reason });
        }
        let encode = || Command::encode_once(context, op, key, window);
        self.submit(encode, Delivery::Idempotent, request_timeout.min(left)).await
    }
}

/// For how long a write that was sent first `age` ago may still be sent.
///
/// A leader that gets it may propose it nearly a request timeout later, whether this node still waits or not. The first
/// answer must still be kept then.
///
/// **Known shortcoming.** Of a window that is shorter than two request timeouts half has to do for that.
fn time_left(window: Duration, age: Duration, request_timeout: Duration) -> Duration {
    window.saturating_sub(request_timeout.min(window / 2)).saturating_sub(age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_leader_may_hold_back_is_not_sent_at_the_end_of_the_window() {
        let left = |window, age| {
            time_left(Duration::from_secs(window), Duration::from_secs(age), Duration::from_secs(5)).as_secs()
        };
        assert_eq!([left(600, 0), left(600, 590), left(600, 594)], [595, 5, 1]);
        assert_eq!([left(600, 595), left(600, 599), left(600, 700)], [0; 3]);
        assert_eq!(left(4, 0), 2, "a short window is of some use");
    }
}
