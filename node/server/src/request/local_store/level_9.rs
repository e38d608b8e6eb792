//! Commits transactions during an upgrade from 0.4.0, with the commands of that release.
//!
//! Those validate a range only by naming each of its keys. That is reserved for the application's
//! setup, where an error would stop the node, and with it the upgrade.

use hearth_api::limits::TRANSACTION_READS_MAX;
use hearth_raft::{
    Attachment, Comparison, Condition, LEVEL_10, Operand, Operator, Predicate, State, Txn, TxnOp,
};
use hearth_store::backend::Commit;

use crate::request::local_store::convert::{has_revision, to_range};
use crate::request::local_store::{SETUP_RETRY_DELAY, is_setting_up};
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};

/// Maximum size of the keys in the ranges of one commit.
const RANGE_KEY_BYTES_MAX: usize = 1 << 20;

/// Returns whether `commit` is impossible at the feature level of `view`.
pub(super) fn needs_upgrade(node: &NodeState, view: &State, commit: &Commit) -> bool {
    if view.feature_level() >= LEVEL_10 || commit.ranges.is_empty() {
        return false;
    }
    let ranges = Vec::from_iter(commit.ranges.iter().map(|(range, _)| to_range(range)));
    let keys = || ranges.iter().flat_map(|range| view.client_keys(range));
    !is_setting_up(node)
        || keys().nth(TRANSACTION_READS_MAX).is_some()
        || keys().map(|(key, _)| key.len()).sum::<usize>() > RANGE_KEY_BYTES_MAX
}

/// Waits for the upgrade during the setup, and fails otherwise.
pub(super) async fn require_upgrade(node: &NodeState) -> Result<(), Problem> {
    const REMEDY: &str = "Upgrade every member, then run hearth cluster upgrade --commit";
    if is_setting_up(node) {
        tracing::warn!(
            keys_max = TRANSACTION_READS_MAX,
            key_bytes_max = RANGE_KEY_BYTES_MAX,
            "the setup waits for feature level {LEVEL_10}, because the ranges of a transaction are \
             too large. {REMEDY}"
        );
    }
    while node.store.get().is_none_or(|store| store.unchecked_view().feature_level() < LEVEL_10) {
        if !is_setting_up(node) {
            let detail = format!(
                "a transaction that writes, and lists or deletes a range, requires feature level \
                 {LEVEL_10}, but the cluster is at level 9. {REMEDY}"
            );
            return Err(Problem::new(Code::InvalidBody, detail));
        }
        tokio::time::sleep(SETUP_RETRY_DELAY).await;
    }
    Ok(())
}

/// Replaces the parts of `txn` that need level 10. Its attempt has read `view`.
pub(super) fn lower(view: &State, txn: &mut Txn) {
    lower_ranges(view, txn);
    lower_puts(view, txn);
}

/// A range is unchanged if it has no newer key, and still has each of its old ones.
fn lower_ranges(view: &State, txn: &mut Txn) {
    let mut old_keys = Vec::new();
    for condition in &mut txn.conditions {
        let Predicate::Unchanged { revision, .. } = condition.predicate else { continue };
        let range = condition.range();
        old_keys.extend(view.client_keys(&range).map(|(key, record)| Condition {
            key: key.clone(),
            predicate: has_revision(Some(record.revision)),
        }));
        let (operator, operand) = (Operator::Less, Operand::Revision(revision.cast_signed() + 1));
        condition.predicate = Predicate::Compare(Comparison { end: range.end, operator, operand });
    }
    txn.conditions.extend(old_keys);
}

/// Replaces the puts that keep a TTL. A key that has one loses its media type.
fn lower_puts(view: &State, txn: &mut Txn) {
    for op in &mut txn.then {
        let TxnOp::PutKeepingExpiry { key, value, content_type } = op.clone() else { continue };
        let record = view.get(&key);
        let predicate = has_revision(record.map(|record| record.revision));
        txn.conditions.push(Condition { key: key.clone(), predicate });
        *op = if record.is_some_and(|it| it.expires_at_ms().or(it.session()).is_some()) {
            let session = Attachment::Unchanged;
            TxnOp::Set { key, value: Some(value), session, return_previous: false }
        } else {
            TxnOp::Put { key, value, content_type, ttl_ms: None, session: None }
        };
    }
}
