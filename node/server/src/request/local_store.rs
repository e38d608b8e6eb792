//! The backend of an application's [`Store`]: calls of the request layer, without HTTP.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use hearth_raft::{
    Action, AddOptions, Change, EventId, Fence, IdempotencyKey, Key, KeyRange, Op, PinnedRecord,
    Precondition, Predicate, RangeRequest, Reply, SessionError, Txn, TxnError, TxnOp, TxnResult,
    View, WatchOutcome, Watcher, WriteContext,
};
use hearth_store::backend::{
    self, Backend, CONTENT_TYPE, Changes, Condition, Expiry, Operation, Page, PageRequest, Write,
    Written,
};
use hearth_store::{Entry, Error, Event, Result, Store};
use ring::digest::{SHA256, digest};

use crate::request::access::authorization::Authorization;
use crate::request::caller::{Caller, Consistency, Idempotency, ResultSize};
use crate::request::health::wait_until_ready;
use crate::request::node_state::NodeState;
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Outcome, Problem};
use crate::request::streams::StreamPermit;

/// A page ends with the entry that makes it reach this size. A stream keeps its page without a
/// reservation, so this is less than for the HTTP API.
const PAGE_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of events read from the history at once. They keep inline values in memory.
const EVENT_BATCH_MAX: usize = 64;
const SETUP_RETRY_DELAY: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The store of the request that this task handles.
    static HANDLER_STORE: Arc<LocalStore>;
}

/// The store of one node, as one principal.
pub struct LocalStore {
    /// Weak, so that a store that outlives its node does not keep the data directory locked.
    node: Weak<NodeState>,
    authorization: Authorization,
    /// The lock that every write requires.
    fence: Option<Fence>,
    /// Number of writes that were applied, may have been, or are in progress.
    writes: AtomicUsize,
    /// The store that counts the writes of this one.
    parent: Option<Arc<Self>>,
}

impl LocalStore {
    pub fn new(
        node: &Arc<NodeState>,
        authorization: Authorization,
        fence: Option<Fence>,
    ) -> Arc<Self> {
        let node = Arc::downgrade(node);
        Arc::new(Self { node, authorization, fence, writes: 0.into(), parent: None })
    }

    /// Returns a store for another principal, whose writes count as writes of this one.
    pub fn acting_as(self: &Arc<Self>, authorization: Authorization) -> Store {
        let (node, parent) = (self.node.clone(), Some(Arc::clone(self)));
        Arc::new(Self { node, authorization, fence: None, writes: 0.into(), parent }).store()
    }

    /// Returns the typed interface to this backend.
    pub fn store(self: Arc<Self>) -> Store {
        Store::new(self)
    }

    /// Runs `handler`, and counts its writes through any other local store as writes of this one.
    pub fn scope<F: Future>(self: Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        HANDLER_STORE.scope(self, handler)
    }

    /// Returns whether any write through this store may have been applied.
    pub fn has_written(&self) -> bool {
        self.writes.load(Ordering::Relaxed) > 0
    }

    async fn caller(&self) -> Result<Caller, Problem> {
        let caller = new_caller(&self.node, &self.authorization)?;
        if is_setting_up(&caller.node) && caller.node.store.get().is_none() {
            drop(caller);
            Box::pin(wait_until_ready(&self.node, &["disk"])).await;
            return new_caller(&self.node, &self.authorization);
        }
        Ok(caller)
    }

    async fn get(&self, key: String, is_local: bool) -> Result<Option<Entry<Bytes>>, Problem> {
        let (caller, range) = (self.caller().await?, KeyRange::single(&key));
        let Some(record) = read_view(&caller, &range, is_local, None).await?.pin(&key) else {
            return Ok(None);
        };
        let value = caller.value(&record).await?;
        Ok(Some(new_entry(caller.store().await?, key, &record, value)))
    }

    async fn list(&self, page: PageRequest) -> Result<Page, Problem> {
        let request = &RangeRequest {
            after: page.after.map(Key::from),
            revision: page.revision,
            limit: page.limit.into(),
            bytes_max: PAGE_BYTES_MAX,
            count_values: !page.is_count,
            reverse: page.is_reverse,
            count: page.is_count,
            ..RangeRequest::new(KeyRange::prefix(page.prefix))
        };
        let caller = self.caller().await?;
        let store = caller.store().await?;
        let scan_permit = caller.admit_scan(request).await?;
        let view = read_view(&caller, &request.range, page.is_local, request.revision).await?;
        let read = |view: View| async move {
            let mut page = store.range(view, request.clone()).await?;
            page.records.retain(|_| !request.count);
            let bytes = page.records.iter().map(|(key, it)| key.len() + it.value_bytes()).sum();
            Ok::<_, Problem>((page, ResultSize::unpaced(bytes)))
        };
        let (page, _reservation) = caller.read_and_reserve(view, read).await?;
        drop(scan_permit);
        let values =
            store.read_values(page.records.iter().map(|it| it.1.clone()).collect()).await?;
        let entries = (page.records.iter().zip(values))
            .map(|((key, record), value)| Ok(new_entry(store, key_text(key)?, record, value)));
        Ok(Page {
            revision: page.revision,
            entries: entries.collect::<Result<_, Problem>>()?,
            has_more: page.has_more,
            count: page.count.unwrap_or_default(),
        })
    }

    async fn write(&self, write: Write, once: Option<String>) -> Result<Written, Problem> {
        let (caller, mut bytes) = (self.caller().await?, 0);
        let op = to_op(write, &mut bytes);
        // As in the HTTP API, a write needs both permissions, because its result reveals data.
        match &op {
            Op::Put { key, .. } | Op::Delete { key, .. } => authorize_update(&caller, key).await?,
            Op::Txn(txn) => {
                let operations = txn.then.iter().filter_map(|op| match op {
                    TxnOp::Put { key, .. } | TxnOp::Delete { key } | TxnOp::Add { key, .. } => {
                        Some(key)
                    }
                    _ => None,
                });
                let keys = txn.conditions.iter().map(|it| &it.key).chain(operations);
                for key in Vec::from_iter(keys) {
                    authorize_update(&caller, key).await?;
                }
            }
            _ => {}
        }
        caller.pace(Cost::of_bytes(bytes)).await?;
        let key = once.map(|key| parse_key(&key)).transpose()?;

        // Counted first, because the handler may drop this future, or fail while it is pending.
        let handler = HANDLER_STORE.try_with(Arc::clone).ok();
        let writes = &handler.as_deref().or(self.parent.as_deref()).unwrap_or(self).writes;
        writes.fetch_add(1, Ordering::Relaxed);
        let result = self.commit(&caller, &op, key).await;
        if result.as_ref().map_or_else(
            |problem| problem.outcome() == Outcome::NotApplied,
            |written| written.is_conflict,
        ) {
            writes.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }

    async fn commit(
        &self,
        caller: &Caller,
        op: &Op,
        mut key: Option<IdempotencyKey>,
    ) -> Result<Written, Problem> {
        let (fences, sent_at) = (Vec::from_iter(self.fence.clone()), Instant::now());
        let mut context = WriteContext { fences, are_fences_implicit: true, ..Default::default() };
        if key.is_none() && is_setting_up(&caller.node) {
            key = Some(parse_key(&rand::random::<u128>().to_string())?);
        }
        loop {
            let once = key.as_ref().map(|key| Idempotency { key, age: Duration::ZERO, sent_at });
            let mut is_unknown = false;
            let written = loop {
                match caller.write(op, &mut context, once).await {
                    Err(problem) if should_retry(&caller.node, &problem).await => {
                        is_unknown |= problem.outcome() == Outcome::Unknown;
                    }
                    Err(problem) if is_unknown => return Err(problem.with_unknown_outcome()),
                    written => break written?,
                }
            };
            match (key, &written.reply) {
                // A former instance of the job has spent the key on a refusal. All instances then
                // derive the same successor, so the write is still applied once.
                (Some(spent), Reply::SessionFailed(SessionError::NotHeld)) if written.replayed => {
                    let hash = digest(&SHA256, spent.as_str().as_bytes());
                    key = Some(parse_key(&BASE64_STANDARD.encode(hash))?);
                }
                _ => return to_written(written.reply, written.revision),
            }
        }
    }

    async fn watch(&self, prefix: String, after: Option<u64>) -> Result<Changes, Problem> {
        let (caller, range) = (self.caller().await?, KeyRange::prefix(prefix));
        let permit = caller.node.streams.acquire(caller.principal_name())?;
        let revision = read_view(&caller, &range, false, None).await?.revision();
        let watch = LocalWatch {
            watcher: open_watcher(&caller, range, EventId::end_of(after.unwrap_or(revision)))
                .await?,
            access_changes: self.authorization.changes(&caller.node).boxed(),
            node: self.node.clone(),
            authorization: self.authorization.clone(),
            events: VecDeque::new(),
            _permit: permit,
        };
        let next = async |mut watch: LocalWatch| Ok(Some((watch.next().await?, watch)));
        Ok(stream::try_unfold(watch, next).boxed())
    }
}

impl Backend for LocalStore {
    fn get(&self, key: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move { Ok(self.get(key, is_local).await?) })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { Ok(self.list(request).await?) })
    }

    fn write(&self, write: Write, once: Option<String>) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move { Ok(self.write(write, once).await?) })
    }

    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>> {
        Box::pin(async move { Ok(self.watch(prefix, after).await?) })
    }
}

/// A watch. It reads the history at the pace of its consumer.
struct LocalWatch {
    node: Weak<NodeState>,
    authorization: Authorization,
    access_changes: BoxStream<'static, ()>,
    watcher: Watcher,
    /// The events that were read but not delivered.
    events: VecDeque<hearth_raft::Event>,
    _permit: StreamPermit,
}

impl LocalWatch {
    async fn next(&mut self) -> Result<Event<Bytes>, Error> {
        let mut outcome = WatchOutcome::Events;
        loop {
            let (caller, range) =
                (new_caller(&self.node, &self.authorization)?, self.watcher.range().clone());
            caller.authorize(Action::Read, "prefix", &range)?;
            match outcome {
                WatchOutcome::Events => {}
                WatchOutcome::Stopped => return Err(stopped().into()),
                // This waits for a leader, or reports the compaction.
                WatchOutcome::Stale | WatchOutcome::Overflow => {
                    if outcome == WatchOutcome::Overflow {
                        caller.node.streams.record_overflow();
                    }
                    self.watcher = open_watcher(&caller, range, self.watcher.position()).await?;
                }
            }
            self.events.retain(|event| !event.key.is_internal());
            if let Some(event) = self.events.pop_front() {
                let (name, revision) = (key_text(&event.key)?, event.id.revision());
                let Change::Put(record) = event.change else {
                    let is_expired = matches!(event.change, Change::Expired);
                    return Ok(backend::deletion(name, revision, is_expired));
                };
                let value = caller.value(&record).await?;
                return Ok(Event::Put(new_entry(caller.store().await?, name, &record, value)));
            }
            drop(caller);
            let Self { watcher, events, access_changes, .. } = self;
            outcome = tokio::select! {
                biased;
                outcome = poll_fn(|cx| watcher.poll_events(cx, EVENT_BATCH_MAX, events)) => outcome,
                _ = access_changes.next() => WatchOutcome::Events,
            };
        }
    }
}

fn new_caller(node: &Weak<NodeState>, authorization: &Authorization) -> Result<Caller, Problem> {
    Ok(Caller::new(node.upgrade().ok_or_else(stopped)?, authorization.clone()))
}

/// Returns whether calls must outlast an outage. An error would end the application's setup and so
/// the node, whose vote the others need.
fn is_setting_up(node: &NodeState) -> bool {
    node.is_setting_up.load(Ordering::Relaxed) && !node.is_stopping() && !node.store.is_compute_only
}

/// Returns true, after a delay, if a call of the setup has failed for lack of a leader.
async fn should_retry(node: &NodeState, problem: &Problem) -> bool {
    let is_outage = matches!(problem.code(), Code::NoLeader | Code::OutcomeUnknown);
    let should_retry = is_outage && problem.is_retryable() && is_setting_up(node);
    if should_retry {
        Box::pin(tokio::time::sleep(SETUP_RETRY_DELAY)).await;
    }
    should_retry
}

fn parse_key(key: &str) -> Result<IdempotencyKey, Problem> {
    key.parse().map_err(|reason: String| Problem::new(Code::InvalidRequest, reason))
}

fn stopped() -> Problem {
    Problem::new(Code::NoLeader, "this node is stopping or has stopped. Use another node")
}

/// Returns a view in which the caller may read `range`.
async fn read_view(
    caller: &Caller,
    range: &KeyRange,
    is_local: bool,
    revision: Option<u64>,
) -> Result<View, Problem> {
    // Any view that includes a past revision has the same contents for it.
    let is_local = is_local || revision.is_some();
    let consistency = if is_local { Consistency::Local } else { Consistency::Linearizable };
    let (view, _) = loop {
        match caller.read(consistency, revision).await {
            Err(problem) if should_retry(&caller.node, &problem).await => {}
            read => break read?,
        }
    };
    caller.authorization.require(&caller.node, Action::Read, "key", range).await?;
    Ok(view)
}

async fn authorize_update(caller: &Caller, key: &Key) -> Result<(), Problem> {
    caller.authorize_update("key", &KeyRange::single(key)).await
}

async fn open_watcher(
    caller: &Caller,
    range: KeyRange,
    after: EventId,
) -> Result<Watcher, Problem> {
    let store = caller.store().await?;
    let watcher = store.watch(range, Some(after)).await;
    watcher.map_err(|error| Problem::from_watch_error(error, store.revision()))
}

fn key_text(key: &Key) -> Result<String, Problem> {
    str::from_utf8(key).map(str::to_owned).map_err(|_| {
        let detail = format!("the key {:?} is not UTF-8. Delete it", key.to_string_lossy());
        Problem::new(Code::UnexpectedValue, detail)
    })
}

fn new_entry(
    store: &hearth_raft::RaftStore,
    name: String,
    record: &PinnedRecord,
    value: Bytes,
) -> Entry<Bytes> {
    let time_left = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(store.now_ms()));
    backend::entry(name, value, record.revision, record.expires_at_ms().map(time_left))
}

/// Converts a write, and adds the size of its values to `bytes`.
fn to_op(write: Write, bytes: &mut usize) -> Op {
    let precondition = |condition| match condition {
        Condition::Absent => Precondition::Absent,
        Condition::Exists => Precondition::Exists,
        Condition::Revision(revision) => Precondition::Revisions(vec![revision]),
    };
    let content_type = || CONTENT_TYPE.to_owned();
    match write {
        Write::Put { key, value, expiry, only_if } => {
            *bytes += value.len();
            let expiry = match expiry {
                Expiry::Never => hearth_raft::Expiry::Never,
                Expiry::TtlMs(ms) => hearth_raft::Expiry::new(None, NonZeroU64::new(ms)),
                Expiry::Keep => hearth_raft::Expiry::Keep,
            };
            let only_if = Vec::from_iter(only_if.map(precondition));
            Op::Put { key: key.into(), value, content_type: content_type(), expiry, only_if }
        }
        Write::Delete { key, only_if } => {
            Op::Delete { key: key.into(), only_if: Vec::from_iter(only_if.map(precondition)) }
        }
        Write::Txn { conditions, operations } => {
            let to_ms = |ttl: Option<Duration>| NonZeroU64::new(ttl?.as_millis().try_into().ok()?);
            let to_txn_op = |operation| match operation {
                Operation::Put { key, value, ttl } => {
                    *bytes += value.len();
                    let (key, content_type) = (key.into(), content_type());
                    TxnOp::Put { key, value, content_type, ttl_ms: to_ms(ttl), session: None }
                }
                Operation::Delete { key } => TxnOp::Delete { key: key.into() },
                Operation::Add { key, by, ttl, max } => {
                    let options = AddOptions { ttl_ms: to_ms(ttl), min: None, max };
                    TxnOp::Add { key: key.into(), by, options }
                }
            };
            let conditions =
                conditions.into_iter().map(|(key, condition)| hearth_raft::Condition {
                    key: key.into(),
                    predicate: Predicate::Precondition(precondition(condition)),
                });
            Op::Txn(Txn {
                conditions: conditions.collect(),
                then: operations.into_iter().map(to_txn_op).collect(),
                or_else: Vec::new(),
            })
        }
    }
}

fn to_written(reply: Reply, revision: u64) -> Result<Written, Problem> {
    let written = Written { revision, ..Written::default() };
    let (code, detail) = match reply {
        Reply::Written { .. } => return Ok(written),
        Reply::Deleted { existed } => return Ok(Written { is_deleted: existed, ..written }),
        Reply::PreconditionFailed { .. } => return Ok(Written { is_conflict: true, ..written }),
        Reply::Txn(reply) => {
            let sum = match reply.results.last() {
                Some(TxnResult::Added(sum)) => Some(*sum),
                _ => None,
            };
            return Ok(Written { is_conflict: !reply.succeeded, sum, ..written });
        }
        Reply::TxnFailed { reason: TxnError::NotAnInteger, .. } => {
            (Code::NotAnInteger, "add: the value is not a decimal 64-bit integer")
        }
        Reply::TxnFailed { reason: TxnError::Overflow, .. } => {
            (Code::IntegerOverflow, "add: the sum overflows a 64-bit integer")
        }
        Reply::TxnFailed {
            reason: TxnError::OutOfBounds { value, bound, expires_in_ms }, ..
        } => {
            return Err(Problem::out_of_bounds("", value, bound, expires_in_ms));
        }
        Reply::KeyReused => {
            (Code::IdempotencyKeyReused, "the idempotency key was used for a different write")
        }
        Reply::SessionFailed(SessionError::NotHeld) => (
            Code::LockLost,
            "this instance of the job has lost its lock. The write was not applied",
        ),
        _ => return Err(Problem::unexpected_response()),
    };
    Err(Problem::new(code, detail))
}
