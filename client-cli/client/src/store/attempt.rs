//! One attempt of a transaction: reads of a [`Snapshot`], and a `POST /v1/txn` that validates them.
//! The nodes keep no state for it, so each request may go to another one.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::BoxFuture;
use hearthdb_api::cluster::ClusterClock;
use hearthdb_api::encoding::Base64;
use hearthdb_store::backend::{
    self, Attempt, CONTENT_TYPE, Catalog, Commit, CommitOutcome, Expiry, Operation, Page,
    PageRequest, Progress, SequencedKey,
};
use tokio::task::JoinSet;

use super::read_set::{has_revision, is_unchanged};
use super::snapshot::Snapshot;
use super::{Code, Error, RemoteStore, Result, catalog, parse_key, to_range};
use crate::retry::queues::Turn;
use crate::txn::{Op, Txn};

struct RemoteAttempt {
    store: Arc<RemoteStore>,
    snapshot: Arc<Snapshot>,
    /// The keys that were read and have no TTL or session, so that a put has nothing to keep.
    without_expiry: Mutex<HashSet<String>>,
    turn: Option<Turn>,
    is_first: bool,
}

pub(super) async fn begin(store: Arc<RemoteStore>, progress: Progress) -> Box<dyn Attempt> {
    let turn = store.0.retry_queues.wait(&progress).await;
    Box::new(RemoteAttempt {
        snapshot: Arc::new(Snapshot::new(Arc::clone(&store))),
        store,
        without_expiry: Mutex::default(),
        turn,
        is_first: progress.conflicts == 0,
    })
}

impl Attempt for RemoteAttempt {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<backend::UnnamedEntry>>> {
        Box::pin(async move {
            let value = run_read(Arc::clone(&self.snapshot).get(key.to_owned())).await?;
            if value.as_ref().is_none_or(|it| it.expires_in.is_none() && it.session.is_none()) {
                self.without_expiry().insert(key.to_owned());
            }
            Ok(value.map(|it| backend::entry((), it.bytes, it.revision, it.expires_in)))
        })
    }

    /// The first attempt lets the commit check the inserted keys, which saves requests. A retry reads them,
    /// to tell a duplicate from a conflict.
    fn skips_insert_reads(&self) -> bool {
        self.is_first
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(run_read(Arc::clone(&self.snapshot).list(request)))
    }

    fn lowers_every_letter<'a>(&'a self, index: &'a str) -> BoxFuture<'a, Result<bool>> {
        let (store, index) = (Arc::clone(&self.store), index.to_owned());
        Box::pin(run_read(async move { Ok(store.0.lowers_every_letter(&index).await?) }))
    }

    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>> {
        Box::pin(self.store.load_catalog())
    }

    fn cached_catalog(&self) -> Option<Arc<Catalog>> {
        self.store.0.catalog.get()
    }

    fn cluster_clock(&self) -> BoxFuture<'_, Result<ClusterClock>> {
        Box::pin(async move { Ok(self.store.0.read("/v1/cluster/clock").await?) })
    }

    fn is_speculative(&self) -> bool {
        false
    }

    fn commit(self: Box<Self>, mut commit: Commit) -> BoxFuture<'static, Result<CommitOutcome>> {
        Box::pin(async move {
            let client = &self.store.0;
            let keys = commit.reads.keys.iter().map(|(key, _)| key);
            let mut read = keys.chain(commit.reads.ranges.iter().map(|(range, _)| &range.prefix));
            if self.turn.is_none()
                && let Some(key) = read.find(|key| client.retry_queues.is_busy(key))
            {
                // It would otherwise starve the transactions that wait.
                return Ok(CommitOutcome::Busy(Some(key.clone())));
            }
            let revision = self.snapshot.revision().await;
            let catalog = commit.catalog.take();
            let reported_revision = commit.revision.take();
            let mut txn = self.to_txn(commit, revision);
            txn.conditions.extend(catalog.as_deref().map(catalog::condition));
            let sequenced = SequencedKey::acquire();
            let idempotency_key = parse_key(sequenced.as_str())?;
            match client.txn(&txn, Some(&idempotency_key)).await {
                Ok(response) if response.succeeded => {
                    if let Some(revision) = reported_revision {
                        revision.store(response.revision, Ordering::Relaxed);
                    }
                    return Ok(CommitOutcome::Committed);
                }
                Ok(_) => {}
                // The principal may have lost only the right to read the catalog.
                Err(error)
                    if error.has_code(Code::Forbidden) && catalog.is_some() && self.is_first => {}
                Err(error) => return Err(error.into()),
            }
            if catalog.is_some() {
                client.catalog.clear();
            }
            Ok(CommitOutcome::Conflict)
        })
    }
}

impl RemoteAttempt {
    fn to_txn(&self, Commit { reads, operations, .. }: Commit, revision: u64) -> Txn {
        let backend::ReadSet { keys, ranges } = reads;
        let keys = keys.into_iter().map(|(key, revision)| has_revision(key, revision));
        let ranges = ranges.into_iter().map(|(range, count)| is_unchanged(range, revision, count));
        let then = operations.into_iter().map(|mut operation| {
            if let Operation::Put { key, expiry: expiry @ Expiry::Keep, .. } = &mut operation
                && self.without_expiry().contains(key)
            {
                *expiry = Expiry::Never;
            }
            to_op(operation)
        });
        Txn { conditions: keys.chain(ranges).collect(), then: then.collect(), or_else: Vec::new() }
    }

    fn without_expiry(&self) -> MutexGuard<'_, HashSet<String>> {
        self.without_expiry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn to_op(operation: Operation) -> Op {
    match operation {
        Operation::Put { key, value, expiry } => Op::Put {
            keep_expiry: expiry == Expiry::Keep,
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
    }
}

/// Runs a read in a task, which ends if this future is dropped. The closure could otherwise stop
/// polling a read that has locked the snapshot, and wait forever for the next one.
async fn run_read<T: Send + 'static>(
    read: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let mut task = JoinSet::new();
    task.spawn(read);
    let result = task.join_next().await.ok_or_else(|| Error::internal("the read has no task"))?;
    result.map_err(Error::internal)?.map_err(|error| match error.code() {
        Code::Compacted => Error::new(Code::PreconditionFailed, error.full_detail()).private(),
        _ => error,
    })
}
