//! One attempt of a transaction: reads at one revision, and a `POST /v1/txn` that validates them.
//! The nodes keep no state for it, so each request may go to another one.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use hearth_api::encoding::Base64;
use hearth_store::backend::{
    self, Attempt, Backend, CONTENT_TYPE, Commit, Expiry, Operation, Page, PageRequest, Progress,
    SequencedKey,
};
use tokio::sync::OnceCell;

use super::error::needs_upgrade;
use super::queue::Turn;
use super::{Code, Entry, Error, Outcome, RemoteStore, Result, consistency, parse_key, to_range};
use crate::client::Client;
use crate::error::Error as ClientError;
use crate::fence::Fence;
use crate::kv::Consistency;
use crate::txn::{Condition, Op, Range, Txn, Unchanged};
use crate::wire::format_ms;

/// Maximum number of concurrent reads in [`copy_expiries`].
const EXPIRY_READS_MAX: usize = 16;

struct RemoteAttempt {
    store: Arc<RemoteStore>,
    /// The revision of the first read.
    revision: OnceCell<u64>,
    /// The keys that were read and have no TTL or session, so that a put has nothing to keep.
    without_expiry: Mutex<HashSet<String>>,
    turn: Option<Turn>,
    is_first: bool,
}

pub(super) async fn begin(store: Arc<RemoteStore>, progress: Progress) -> Box<dyn Attempt> {
    let turn = store.0.retry_queues.wait(&progress).await;
    let (revision, without_expiry) = Default::default();
    Box::new(RemoteAttempt {
        store,
        revision,
        without_expiry,
        turn,
        is_first: progress.conflicts == 0,
    })
}

impl Attempt for RemoteAttempt {
    fn get(&self, key: String) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move {
            let (client, name) = (&self.store.0, &key);
            let read = |revision: Option<u64>| async move {
                Ok(client.get_value(name, revision, consistency(revision.is_some())).await?)
            };
            let value = self.read(read).await?;
            if value.as_ref().is_none_or(|it| it.expires_in.is_none() && it.session.is_none()) {
                self.without_expiry().insert(key.clone());
            }
            Ok(value.map(|it| backend::entry(key, it.bytes, it.revision, it.expires_in)))
        })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(self.read(move |revision| {
            let request = PageRequest { revision, is_local: revision.is_some(), ..request.clone() };
            async move {
                let page = self.store.list(request).await?;
                let revision = page.revision;
                Ok((page, Some(revision)))
            }
        }))
    }

    fn is_speculative(&self) -> bool {
        false
    }

    fn commit(self: Box<Self>, commit: Commit) -> BoxFuture<'static, Result<bool>> {
        Box::pin(async move {
            let client = &self.store.0;
            let is_busy = |key: &str| client.retry_queues.is_busy(key);
            if let Some(turn) = &self.turn {
                turn.extend_for_commit();
            } else if self.is_first
                && (commit.keys.iter().any(|it| is_busy(&it.0))
                    || commit.ranges.iter().any(|it| is_busy(&it.0.prefix)))
            {
                // New transactions would otherwise starve those that wait.
                return Ok(false);
            }
            let may_fall_back = commit.ranges.is_empty();
            let (mut txn, sequenced) = (self.to_txn(commit), SequencedKey::acquire());
            let key = parse_key(&sequenced.to_string())?;
            match client.txn(&txn, Some(&key)).await {
                Err(ClientError::Api(problem)) if may_fall_back && needs_upgrade(&problem) => {}
                response => return Ok(response?.succeeded),
            }
            copy_expiries(client, &mut txn).await?;
            // The same key, because a delayed copy of the first request may arrive after the upgrade.
            match client.txn(&txn, Some(&key)).await {
                Err(error) if error.has_code(Code::IdempotencyKeyReused) => {
                    Err(Error::from(error).with_outcome(Outcome::Unknown, false))
                }
                response => Ok(response?.succeeded),
            }
        })
    }
}

impl RemoteAttempt {
    /// Calls `read` with the revision of the snapshot. The first read has none, and reports it.
    async fn read<T, F>(&self, read: impl Fn(Option<u64>) -> F) -> Result<T>
    where
        F: Future<Output = Result<(T, Option<u64>)>>,
    {
        let mut first = None;
        let read_first = async {
            let (result, revision) = read(None).await?;
            first = Some(result);
            // A token never returns, so a lock that is held now was held at that revision.
            for fence in &self.store.0.fences {
                check_fence(&self.store.0, fence).await?;
            }
            revision.ok_or_else(|| {
                Error::new(Code::Internal, "Hearth-Revision is missing. Let the proxy pass it on")
            })
        };
        let revision = *self.revision.get_or_try_init(|| read_first).await?;
        if let Some(result) = first {
            return Ok(result);
        }
        match read(Some(revision)).await {
            Err(error) if error.code() == Code::Compacted => {
                Err(Error::new(Code::PreconditionFailed, error.detail()))
            }
            result => Ok(result?.0),
        }
    }

    fn to_txn(&self, Commit { keys, ranges, operations }: Commit) -> Txn {
        let revision = self.revision.get().copied().unwrap_or_default();
        let keys = keys.into_iter().map(|(key, revision)| has_revision(key, revision));
        let ranges = ranges.into_iter().map(|(range, count)| {
            let Range { prefix, start, end } = to_range(range);
            let unchanged = Some(Unchanged { prefix, start, end, revision, count });
            Condition { unchanged, ..Condition::default() }
        });
        let then = operations.into_iter().map(|operation| match operation {
            Operation::Put { key, value, expiry } => Op::Put {
                keep_expiry: expiry == Expiry::Keep && !self.without_expiry().contains(&key),
                key,
                value: Some(Base64(value)),
                text: None,
                content_type: Some(CONTENT_TYPE.to_owned()),
                ttl: if let Expiry::TtlMs(ms) = expiry { Some(format!("{ms}ms")) } else { None },
                session: None,
            },
            Operation::Delete { key } => Op::Delete { key },
            Operation::Add { key, by } => Op::add(key, by),
            Operation::DeleteRange(range) => Op::DeleteRange(to_range(range)),
        });
        Txn { conditions: keys.chain(ranges).collect(), then: then.collect(), or_else: Vec::new() }
    }

    fn without_expiry(&self) -> MutexGuard<'_, HashSet<String>> {
        self.without_expiry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_revision(key: String, revision: Option<u64>) -> Condition {
    Condition { key, revision: Some(revision.unwrap_or(0)), ..Condition::default() }
}

async fn check_fence(client: &Client, fence: &Fence) -> Result<()> {
    let (name, token) = fence.parts();
    if client.get_lock(&name).await?.holders.iter().any(|holder| holder.token == token) {
        return Ok(());
    }
    let detail = format!("the lock {name:?} is not held with the token {token}. Acquire it again");
    Err(Error::new(Code::LockLost, detail))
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
