//! The Lock and Election services, on the same keys as etcd's `concurrency` package.
//!
//! A contender creates the key `name/<lease ID in hex>` with its lease. It holds the lock, or leads,
//! once no older key has that prefix.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_etcd_api::proto::{
    CampaignRequest, CampaignResponse, Compare, CompareTarget, DeleteRangeRequest, EmptyResponse,
    LeaderKey, LeaderRequest, LeaderResponse, LeaseGrantRequest, LockRequest, LockResponse,
    Operand, ProclaimRequest, PutRequest, RangeRequest, RequestOp, ResignRequest, TxnRequest,
    TxnRequestOp, TxnResponse, TxnResponseOp, UnlockRequest,
};
use hearthdb_raft::WatchError;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Op, Precondition};
use hearthdb_state::command::query::{RangeQuery, SortKey};
use hearthdb_state::mvcc::query::QueryLimits;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::event::Change;
use hearthdb_state::state::policy::Action;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};
use tokio::sync::oneshot;
use tonic::Code;

use crate::call::Call;
use crate::convert::{key_value, writable_key};
use crate::error::{Error, EtcdError};
use crate::transport::interruption;
use crate::{kv, lease};

/// The TTL of the lease that a request without one gets, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// Waits for a lock.
pub(super) async fn lock(call: &Arc<Call>, request: LockRequest) -> Result<LockResponse, Error> {
    let (LeaderKey { key, .. }, _) = acquire(call, request.name, request.lease, None).await?;
    Ok(LockResponse { header: call.header(call.store().await?.revision()), key })
}

/// Deletes the key of a lock.
pub(super) async fn unlock(
    call: &Call,
    UnlockRequest { key }: UnlockRequest,
) -> Result<EmptyResponse, Error> {
    let deleted = kv::delete_range(call, DeleteRangeRequest { key, ..Default::default() }).await?;
    Ok(EmptyResponse { header: deleted.header })
}

/// Waits to lead an election. Unlike in etcd, this fails if the lease ends first.
pub(super) async fn campaign(
    call: &Arc<Call>,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let (leader, revision) =
        acquire(call, request.name, request.lease, Some(request.value)).await?;
    Ok(CampaignResponse { header: call.header(revision), leader: Some(leader) })
}

/// Changes the value of a contender.
pub(super) async fn proclaim(
    call: &Call,
    request: ProclaimRequest,
) -> Result<EmptyResponse, Error> {
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or_else(missing_leader)?;
    let (value, lease) = (request.value, lease_or_new(call, lease).await?);
    let put =
        TxnRequestOp::Put(PutRequest { key: key.clone(), value, lease, ..Default::default() });
    match if_created_at(call, key, rev, put, None).await? {
        TxnResponse { succeeded: true, header, .. } => Ok(EmptyResponse { header }),
        _ => Err(Error::new(Code::Unknown, "election: not leader")),
    }
}

/// Deletes the key of a contender, unless it was created again since.
pub(super) async fn resign(call: &Call, request: ResignRequest) -> Result<EmptyResponse, Error> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or_else(missing_leader)?;
    let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let response = if_created_at(call, key, rev, TxnRequestOp::DeleteRange(delete), None).await?;
    Ok(EmptyResponse { header: response.header })
}

/// Returns the key and the value of the leader.
pub(super) async fn leader(call: &Call, request: LeaderRequest) -> Result<LeaderResponse, Error> {
    let (range, view) = (contenders(call, &request.name).await?, call.linearizable_view().await?);
    let revision = view.revision();
    match find(call, view, &range, None).await? {
        Some((key, record)) => describe(call, &key, &record, revision).await,
        None => Err(Error::new(Code::Unknown, "election: no leader")),
    }
}

/// Streams the current leader, and then each new value and each new leader.
pub(super) async fn observe(
    call: Arc<Call>,
    mut requests: BoxStream<'static, Result<LeaderRequest, Error>>,
) -> Result<BoxStream<'static, Result<LeaderResponse, Error>>, Error> {
    let permit = call.node.streams.acquire(call.principal_name())?;
    let leaders = stream::once(async move {
        let range = contenders(&call, &requests.try_next().await?.unwrap_or_default().name).await?;
        let start = (call, range, None, permit);
        Ok::<_, Error>(stream::try_unfold(start, |(call, range, mut watcher, permit)| async move {
            let response = next_leader(&call, &range, &mut watcher).await?;
            Ok(Some((response, (call, range, watcher, permit))))
        }))
    });
    Ok(leaders.try_flatten().boxed())
}

/// Returns the next value of the key that `watcher` follows or, after its end, the next leader.
async fn next_leader(
    call: &Call,
    range: &KeyRange,
    watcher: &mut Option<Watcher>,
) -> Result<LeaderResponse, Error> {
    let mut is_vacant = false;
    loop {
        if let Some((key, record)) = next_put(watcher).await? {
            if is_vacant {
                *watcher = watch(call, KeyRange::single(&key), record.revision).await?;
            }
            return describe(call, &key, &record, record.revision).await;
        }
        let view = current_view(call).await?;
        let revision = view.revision();
        if let Some((key, record)) = find(call, view, range, None).await? {
            *watcher = watch(call, KeyRange::single(&key), revision).await?;
            return describe(call, &key, &record, revision).await;
        }
        (*watcher, is_vacant) = (watch(call, range.clone(), revision).await?, true);
    }
}

/// Enters the queue of `name` and waits for its head. Also returns the revision of the entry.
async fn acquire(
    call: &Arc<Call>,
    name: Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<(LeaderKey, u64), Error> {
    let (range, call) = (contenders(call, &name).await?, Arc::clone(call));
    let permit = call.node.streams.acquire(call.principal_name())?;
    let (mut sender, receiver) = oneshot::channel();
    // In its own task, so that a call that is cancelled at any point still deletes its key.
    tokio::spawn(async move {
        let _permit = permit;
        let (own, revision, is_new) = match enter(&call, name, lease, value).await {
            Ok(entered) => entered,
            Err(error) => return drop(sender.send(Err(error))),
        };
        let waited = tokio::select! {
            waited = wait_for_turn(&call, &range, &own) => waited,
            error = interruption(Arc::clone(&call)) => Err(error),
            () = sender.closed() => Err(Error::new(Code::Cancelled, "the call was cancelled")),
        };
        // A key that existed may stand for a lock that an earlier call has acquired.
        let leave = async {
            if is_new && let Err(error) = leave_queue(&call, &own).await {
                tracing::debug!(?error, "the key of an abandoned wait stays until its lease ends");
            }
        };
        if let Err(error) = waited {
            leave.await;
            drop(sender.send(Err(error)));
        } else if sender.send(Ok((own.clone(), revision))).is_err() {
            leave.await;
        }
    });
    receiver.await.map_err(|_| EtcdError::Stopped)?
}

/// Deletes the key of a wait unless it has changed, even if the client has lost its access.
async fn leave_queue(call: &Call, own: &LeaderKey) -> Result<(), Error> {
    let only_if = vec![Precondition::Revisions(vec![own.rev.cast_unsigned()])];
    call.write_as_node(&Op::Delete { key: own.key[..].into(), only_if }).await.map(drop)
}

/// Creates the key of a contender, or sets its `value`. Returns the revision, and whether it is new.
async fn enter(
    call: &Call,
    name: Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<(LeaderKey, u64, bool), Error> {
    let lease = lease_or_new(call, lease).await?;
    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = Bytes::from([&name, suffix.as_bytes()].concat());
    call.set_scope(Action::Write, KeyRange::single(&key)).await?;
    let put = PutRequest {
        key: key.clone(),
        value: value.clone().unwrap_or_default(),
        lease,
        ..Default::default()
    };
    let get = TxnRequestOp::Range(RangeRequest { key: key.clone(), ..Default::default() });
    let mut response =
        if_created_at(call, key.clone(), 0, TxnRequestOp::Put(put), Some(get)).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    let mut own = LeaderKey { name: key.slice(..name.len()), key, rev: revision, lease };
    if let Some(TxnResponseOp::Range(found)) = response.responses.pop().and_then(|it| it.response)
        && let Some(existing) = found.kvs.first()
    {
        own.rev = existing.create_revision;
        if let Some(value) = value.filter(|value| *value != existing.value) {
            proclaim(call, ProclaimRequest { leader: Some(own.clone()), value }).await?;
        }
    }
    drop(call.take_reservation());
    Ok((own, revision.cast_unsigned(), response.succeeded))
}

/// Waits until `own` is the oldest key in `range`. Each contender watches only its predecessor.
async fn wait_for_turn(call: &Call, range: &KeyRange, own: &LeaderKey) -> Result<(), Error> {
    let (mut view, created) = (call.read_view(true, None).await?, own.rev.cast_unsigned());
    loop {
        if view.get(&own.key).is_none_or(|record| record.created_revision() != created) {
            return Err(Error::new(Code::Unknown, "mutex: session is expired"));
        }
        let revision = view.revision();
        let Some(predecessor) = find(call, view, range, Some(created)).await?.map(|it| it.0) else {
            return Ok(());
        };
        let mut ahead = watch(call, KeyRange::single(predecessor), revision).await?;
        let mut itself = watch(call, KeyRange::single(&own.key), revision).await?;
        tokio::select! {
            changed = next_put(&mut ahead) => changed?,
            changed = next_put(&mut itself) => changed?,
        };
        view = current_view(call).await?;
    }
}

/// Returns the range of the contenders for `name`, which the client must be allowed to read.
async fn contenders(call: &Call, name: &[u8]) -> Result<KeyRange, Error> {
    let range = KeyRange::prefix(writable_key(&[name, b"/"].concat())?);
    call.set_scope(Action::Read, range.clone()).await.map(|()| range)
}

/// Returns the newest key in `range` that was created `before` a revision, or else the oldest.
async fn find(
    call: &Call,
    view: View,
    range: &KeyRange,
    before: Option<u64>,
) -> Result<Option<(Key, PinnedRecord)>, Error> {
    let query = RangeQuery {
        range: range.clone(),
        revision: None,
        limit: 1,
        sort_by: SortKey::CreatedRevision,
        reverse: before.is_some(),
        revisions: 0..=u64::MAX,
        created_revisions: 0..=before.map_or(u64::MAX, |revision| revision - 1),
        keys_only: true,
    };
    let mut page =
        call.store().await?.query(view, query, QueryLimits::of_result(usize::MAX)).await?;
    Ok(page.records.pop().map(|record| (record.key().into(), record)))
}

/// Returns a linearizable view, however long an outage lasts.
async fn current_view(call: &Call) -> Result<View, Error> {
    loop {
        match call.read_view(false, None).await {
            Err(error) if error.is_leaderless() => call.store().await?.wait_for_leader().await?,
            result => return result,
        }
    }
}

/// Watches `range` after `revision`. Returns `None` if changes may have been compacted already.
async fn watch(call: &Call, range: KeyRange, revision: u64) -> Result<Option<Watcher>, Error> {
    match call.store().await?.watch_local(range, Some(revision)).await {
        Ok(mut watcher) => {
            watcher.outlive_outages();
            Ok(Some(watcher))
        }
        Err(WatchError::Compacted { .. }) => Ok(None),
        Err(WatchError::Read(error)) => Err(error.into()),
    }
}

/// Waits for the next change. Returns `None` if it is a deletion or was compacted.
async fn next_put(watcher: &mut Option<Watcher>) -> Result<Option<(Key, PinnedRecord)>, Error> {
    let Some(watcher) = watcher else { return Ok(None) };
    let mut events = VecDeque::new();
    if poll_fn(|cx| watcher.poll_events(cx, 1, &mut events)).await == WatchOutcome::Stopped {
        return Err(EtcdError::Stopped.into());
    }
    Ok(events.pop_front().and_then(|event| match event.change {
        Change::Put(record) => Some((event.key, record)),
        Change::Deleted | Change::Expired => None,
    }))
}

async fn describe(
    call: &Call,
    key: &Key,
    record: &PinnedRecord,
    revision: u64,
) -> Result<LeaderResponse, Error> {
    call.hold(call.reserve(record.value_bytes()).await?);
    let kv = Some(key_value(key, record, call.store().await?.read_value(record).await?));
    Ok(LeaderResponse { header: call.header(revision), kv })
}

/// Applies `then` if `key` was created at `revision`, where 0 means that it does not exist.
async fn if_created_at(
    call: &Call,
    key: Bytes,
    revision: i64,
    then: TxnRequestOp,
    or_else: Option<TxnRequestOp>,
) -> Result<TxnResponse, Error> {
    let (target, operand) = (CompareTarget::Create.into(), Some(Operand::CreateRevision(revision)));
    let compare = vec![Compare { key, target, operand, ..Compare::default() }];
    let [success, failure] = [Some(then), or_else]
        .map(|op| Vec::from_iter(op.map(|op| RequestOp { request: Some(op) })));
    kv::txn(call, TxnRequest { compare, success, failure }).await
}

async fn lease_or_new(call: &Call, id: i64) -> Result<i64, Error> {
    match id {
        0 => Ok(lease::grant(call, LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id }).await?.id),
        id => Ok(id),
    }
}

fn missing_leader() -> Error {
    Error::new(Code::Unknown, r#""leader" field must be provided"#)
}
