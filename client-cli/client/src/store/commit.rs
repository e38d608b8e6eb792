//! Sends the commit of a transaction and, if the cluster is below feature level 10, an equivalent
//! that release 0.4.0 accepts.

use std::time::Duration;

use futures_util::future::try_join_all;
use hearth_api::limits::TRANSACTION_READS_MAX;
use hearth_store::backend::{self, SequencedKey};

use super::error::needs_upgrade;
use super::read_set::{detect_imports, has_revision};
use super::{Code, Error, Outcome, Result, parse_key};
use crate::client::Client;
use crate::error::Error as ClientError;
use crate::kv::{Consistency, PutOptions};
use crate::txn::{Condition, Op, Txn};
use crate::wire::format_ms;

/// Maximum number of concurrent reads in [`copy_expiries`].
const EXPIRY_READS_MAX: usize = 16;

/// Commits an attempt that has read `revision`, and returns whether its conditions held.
pub(super) async fn send(client: &Client, mut txn: Txn, revision: u64) -> Result<bool> {
    // One key for both requests, because a delayed copy of the first may arrive after the upgrade.
    let sequenced = SequencedKey::acquire();
    let (once, conditions) = (parse_key(sequenced.as_str())?, txn.conditions.clone());
    let has_range = conditions.iter().any(|it| it.unchanged.is_some());
    detect_imports(&mut txn.conditions, revision);
    let refusal = match client.txn(&txn, Some(&once)).await {
        Err(ClientError::Api(problem)) if !has_range && needs_upgrade(&problem) => problem,
        response => return Ok(response?.succeeded),
    };
    txn.conditions = conditions;
    let result = match &txn.then[..] {
        // A plain put keeps the expiry exactly.
        [Op::Put { key, value: Some(value), content_type, keep_expiry: true, .. }]
            if txn.conditions.iter().all(|it| it.key == *key) =>
        {
            let revision = txn.conditions.first().and_then(|it| it.revision);
            let options = PutOptions {
                content_type: content_type.clone(),
                ttl: None,
                keep_expiry: true,
                only_if: revision.map(backend::Condition::Revision),
                idempotency_key: Some(once),
            };
            client.kv_put(key, value.0.clone(), &options).await.map(|_| true)
        }
        _ => {
            copy_expiries(client, &mut txn).await?;
            if txn.conditions.len() > TRANSACTION_READS_MAX {
                return Err(ClientError::Api(refusal).into());
            }
            client.txn(&txn, Some(&once)).await.map(|response| response.succeeded)
        }
    };
    match result {
        Err(error) if error.has_code(Code::PreconditionFailed) => Ok(false),
        Err(error) if error.has_code(Code::IdempotencyKeyReused) => {
            Err(Error::from(error).with_outcome(Outcome::Unknown, false))
        }
        result => Ok(result?),
    }
}

/// Replaces `keep_expiry`, which needs feature level 10, with each key's session or remaining TTL.
async fn copy_expiries(client: &Client, txn: &mut Txn) -> Result<()> {
    for ops in txn.then.chunks_mut(EXPIRY_READS_MAX) {
        let reads = Vec::from_iter(ops.iter_mut().map(|op| copy_expiry(client, op)));
        for condition in try_join_all(reads).await?.into_iter().flatten() {
            if !txn.conditions.contains(&condition) {
                txn.conditions.push(condition);
            }
        }
    }
    Ok(())
}

/// Returns the condition under which the copy is correct.
async fn copy_expiry(client: &Client, op: &mut Op) -> Result<Option<Condition>> {
    let Op::Put { key, ttl, session, keep_expiry: keep_expiry @ true, .. } = op else {
        return Ok(None);
    };
    let old = client.kv_get(key, Consistency::Linearizable).await?;
    *keep_expiry = false;
    if let Some(old) = &old {
        *ttl = old.expires_in.map(|left| format_ms(left.max(Duration::from_millis(1))));
        *session = old.session;
    }
    Ok(Some(has_revision(key.clone(), old.map(|it| it.revision))))
}
