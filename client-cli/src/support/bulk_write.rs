//! Sends the transactions of an import, a revert or a paged delete.
//!
//! Beside other requests, they go one at a time, so that the node's pacer can pause between them. Their
//! idempotency keys form a sequence, which takes one entry of the idempotency table however many there are.

use hearth_client::client::Client;
use hearth_client::error::{Code, Error, Problem};
use hearth_client::idempotency::{IdempotencyKey, WriteResult};
use hearth_client::txn::{Txn, TxnResponse};
use hearthdb_store::backend::SequencedKey;

use super::failure::Failure;
use super::import::without_idempotency_key;

/// The keys in a page of a delete or a revert beside other requests, which wait while it is applied.
pub(crate) const BUSY_PAGE_KEYS: usize = 500;
/// The pages that are sent at once to an idle cluster, so that one is prepared while the other is applied.
pub(crate) const PAGES_IN_FLIGHT_MAX: usize = 2;

/// The reason why a transaction has changed nothing, if only some of its rows may be the cause.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// A condition does not hold.
    Condition,
    /// An index has refused a row, or a row is invalid or too large.
    Row(Box<Problem>),
}

/// Commits transactions of several *units*, such as rows, and chooses their number.
///
/// That number is halved after a refusal and doubled after a success. A caller that resends the
/// refused units thus arrives at the one that is the cause, and then returns to full speed.
pub(crate) struct BulkWriter<'a> {
    client: &'a Client,
    units: usize,
    units_max: usize,
    is_cluster_busy: bool,
}

impl<'a> BulkWriter<'a> {
    pub(crate) fn new(client: &'a Client, units_max: usize) -> Self {
        Self { client, units: units_max, units_max, is_cluster_busy: false }
    }

    /// Returns whether other requests may have waited for the last transaction.
    pub(crate) fn is_cluster_busy(&self) -> bool {
        self.is_cluster_busy
    }

    /// Returns the maximum number of units in the next transaction, which is at least one.
    pub(crate) fn units(&self) -> usize {
        self.units
    }

    /// Commits `txn`, which has this number of `units`, and returns its revision.
    pub(crate) async fn commit(
        &mut self,
        txn: &Txn,
        units: usize,
    ) -> Result<Result<u64, Refusal>, Failure> {
        let is_about_row = |problem: &Problem| {
            let codes = [Code::Duplicate, Code::InvalidBody, Code::BodyTooLarge];
            codes.into_iter().any(|code| problem.has_code(code))
                || problem.index.is_some() && !problem.retryable
        };
        let response = send(self.client, txn).await;
        self.is_cluster_busy = response.as_ref().is_ok_and(|response| response.is_cluster_busy);
        let outcome = match response {
            Ok(response) if response.succeeded => Ok(response.revision),
            Ok(_) => Err(Refusal::Condition),
            Err(Failure::Client(Error::Api(problem))) if is_about_row(&problem) => {
                Err(Refusal::Row(problem))
            }
            Err(failure) => return Err(failure),
        };
        let next = if outcome.is_ok() { 2 * self.units } else { units / 2 };
        self.units = next.clamp(1, self.units_max);
        Ok(outcome)
    }
}

/// Applies `txn` at most once, and retries it on other nodes if necessary.
pub(crate) async fn send(client: &Client, txn: &Txn) -> Result<WriteResult<TxnResponse>, Failure> {
    let key = SequencedKey::acquire();
    let response = client.txn(txn, Some(&to_idempotency_key(&key)?)).await;
    response.map_err(without_idempotency_key)
}

/// `key` must be kept for as long as its write is retried.
pub(crate) fn to_idempotency_key(key: &SequencedKey) -> Result<IdempotencyKey, Failure> {
    key.as_str().parse::<IdempotencyKey>().map_err(|error| Failure::Failed(error.to_string()))
}
