//! One call of the etcd API, and its access to the store.

use std::collections::HashMap;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearthdb_etcd_api::proto::ResponseHeader;
use hearthdb_server::limits::STREAM_WINDOW_BYTES;
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::body::BODY_COPIES;
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::record::RequestRecord;
use hearthdb_server::security::certificates::ClientCertificate;
use hearthdb_server::transactions::scheduler::Scheduler;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{LARGE_TXN_READ_BYTES_MAX, Op};
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_state::types::write_outcome::CommittedWrite;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::Code;

use crate::error::{Error, EtcdError};
use crate::leader::LeaderMonitor;

/// Maximum size of a message that is not charged to the buffer budget, because it is smaller than
/// the state of its call. Lease renewals therefore never wait for memory.
const UNCHARGED_BYTES_MAX: usize = 512;
/// Maximum size of a message to a public method. Anyone can send one, so it is never charged to the
/// budget that authenticated clients depend on.
const PUBLIC_BYTES_MAX: usize = 2048;
/// Size by which a message may exceed `etcd.request_bytes_max`, as in etcd.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;
/// Maximum number of open health watches.
pub(crate) const HEALTH_WATCHES_MAX: usize = 256;
/// Maximum number of concurrent snapshots. Each takes a thread, and 16 bytes per key.
const SNAPSHOTS_MAX: usize = 2;

/// State shared by all calls on the listener.
pub struct ListenerState {
    pub progress_notify_interval: Duration,
    /// Whether a snapshot may lose the data that etcd's format cannot hold.
    pub allows_lossy_snapshots: bool,
    /// Maximum time from the first byte of a message to its last.
    pub body_timeout: Duration,
    pub write_timeout: Duration,
    /// The scheme of peer URLs: `https` if the members use TLS.
    pub peer_scheme: &'static str,
    pub leader: LeaderMonitor,
    pub scheduler: Arc<Scheduler>,
    /// Becomes true when the node stops serving.
    pub stopped: watch::Receiver<bool>,
    /// The URL of each member's etcd API, by member ID.
    pub member_urls: Mutex<HashMap<u64, MemberUrl>>,
    pub permits: Permits,
}

/// The limits on the concurrency of some methods.
pub struct Permits {
    /// One change of users or roles at a time bounds their copies, and avoids most conflicts.
    pub(crate) accounts: Semaphore,
    /// Anyone can open a health watch, so it does not use the budget of the watches.
    pub(crate) health_watches: Arc<Semaphore>,
    pub(crate) snapshots: Arc<Semaphore>,
}

impl Default for Permits {
    fn default() -> Self {
        Self {
            accounts: Semaphore::new(1),
            health_watches: Arc::new(Semaphore::new(HEALTH_WATCHES_MAX)),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
        }
    }
}

/// The latest known URL of a member's etcd API.
#[derive(Clone)]
pub struct MemberUrl {
    /// `None` if the member does not serve the API, or has never responded.
    pub(super) url: Option<String>,
    pub(super) requested_at: Instant,
}

/// One call. Before a handler receives it, its client is admitted for the method's action.
pub(super) struct Call {
    pub(super) caller: Caller,
    pub(super) listener: Arc<ListenerState>,
    pub(super) record: RequestRecord<'static>,
    /// The client certificate. Only a public method has it.
    pub(super) certificate: Option<Arc<ClientCertificate>>,
    /// Whether the call must fail while this node has no leader: the metadata `hasleader`.
    pub(super) requires_leader: bool,
    /// Memory for the next response.
    reservation: Mutex<Option<Reservation>>,
    /// The view whose rows the next response keeps in memory.
    view: Mutex<Option<View>>,
}

impl Deref for Call {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl Call {
    pub(super) fn new(
        caller: Caller,
        listener: Arc<ListenerState>,
        record: RequestRecord<'static>,
        requires_leader: bool,
    ) -> Self {
        Self {
            caller,
            listener,
            record,
            certificate: None,
            requires_leader,
            reservation: Mutex::default(),
            view: Mutex::default(),
        }
    }

    /// Ends the call and frees its memory and turn, which a throttled response must not hold.
    pub(super) fn into_record(self) -> RequestRecord<'static> {
        self.record
    }

    /// Returns the header of a response at `revision`. It is always `Some`.
    pub(super) fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let mut header =
            ResponseHeader { revision: revision.cast_signed(), ..ResponseHeader::default() };
        if let Some(store) = self.node.store.get() {
            let identity = store.identity();
            // The upper 64 bits, which are the first 16 hexadecimal digits of the cluster ID.
            header.cluster_id = u64::try_from(identity.cluster_id >> 64).unwrap_or_default();
            header.member_id = identity.node_id;
            header.raft_term = store.term();
        }
        Some(header)
    }

    /// Fails unless the client may perform `action` on `range`, now and in every later check.
    pub(super) async fn set_scope(&self, action: Action, range: KeyRange) -> Result<(), Error> {
        Ok(self.authorization.set_scope(&self.node, action, "key", range).await?)
    }

    /// Returns whether a client without a role may make this call.
    fn is_public(&self) -> bool {
        matches!(self.authorization.action, Action::Public | Action::Discover | Action::Probe)
    }

    /// Returns the maximum size of any request in protobuf.
    pub(super) fn message_bytes_max(&self) -> usize {
        self.listener.leader.limits().request_bytes_max + MESSAGE_OVERHEAD_BYTES
    }

    /// Fails if a write exceeds `etcd.request_bytes_max`.
    pub(super) fn check_write_size(&self, request: &impl prost::Message) -> Result<(), Error> {
        match request.encoded_len() > self.listener.leader.limits().request_bytes_max {
            true => Err(EtcdError::RequestTooLarge.into()),
            false => Ok(()),
        }
    }

    /// Waits for the memory for a request of `bytes` and the work on it, if it needs any.
    /// `received_bytes` of it are in memory already.
    ///
    /// # Errors
    /// Fails if the request is too large for a public method, or the backlog is full.
    pub(super) async fn reserve_request(
        &self,
        bytes: usize,
        received_bytes: usize,
    ) -> Result<Option<Reservation>, Error> {
        if self.is_public() && bytes > PUBLIC_BYTES_MAX {
            return Err(EtcdError::RequestTooLarge.into());
        }
        if self.is_public() || bytes <= UNCHARGED_BYTES_MAX {
            return Ok(None);
        }
        let (buffers, principal) = (&self.store().await?.buffers, self.principal_name());
        let window_bytes = self.connection.as_ref().and_then(|it| it.window_bytes.get());
        let window_bytes = *window_bytes.unwrap_or(&STREAM_WINDOW_BYTES) as usize;
        let unread_bytes = bytes.min(window_bytes + received_bytes);
        Ok(Some(buffers.reserve_patient_body(principal, bytes * BODY_COPIES, unread_bytes).await?))
    }

    /// Waits for a part of a request, until `http.body_timeout` has passed since `started`.
    pub(super) async fn receive<T>(
        &self,
        started: Instant,
        part: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut part = pin!(part);
        if let Poll::Ready(result) =
            std::future::poll_fn(|cx| Poll::Ready(part.as_mut().poll(cx))).await
        {
            return result;
        }
        // All unauthenticated clients use a single share.
        let principal = if self.is_public() { Some("") } else { self.principal_name() };
        let store = self.node.store.get();
        let _waiting = store.map(|it| it.buffers.join_backlog(principal, 0)).transpose()?;
        let timeout = self.listener.body_timeout;
        let part = Box::pin(tokio::time::timeout(timeout.saturating_sub(started.elapsed()), part));
        part.await.map_err(|_| {
            let message =
                format!("request: not fully received within {timeout:?} (http.body_timeout)");
            Error::new(Code::DeadlineExceeded, message)
        })?
    }

    /// Keeps memory reserved until the next response of this call has been sent.
    pub(super) fn hold(&self, reservation: Reservation) {
        match &mut *self.reservation.lock() {
            Some(held) => held.merge(reservation),
            empty => *empty = Some(reservation),
        }
    }

    /// Takes the memory from [`Call::hold`].
    pub(super) fn take_reservation(&self) -> Option<Reservation> {
        self.reservation.lock().take()
    }

    /// Lets the node abort the next response if the rows that change in `view` take too much memory.
    pub(super) fn keep_view(&self, view: Option<View>) {
        *self.view.lock() = view;
    }

    /// Takes the view from [`Call::keep_view`].
    pub(super) fn take_view(&self) -> Option<View> {
        self.view.lock().take()
    }

    /// Ties the memory from [`Call::hold`] to an encoded response, and releases any excess.
    pub(super) fn charge(&self, response: Bytes) -> Bytes {
        match self.take_reservation() {
            Some(reservation) => reservation.into_body(response),
            None => response,
        }
    }

    /// Calls [`Caller::read`] with etcd's choice of consistency.
    pub(super) async fn read_view(
        &self,
        serializable: bool,
        revision: Option<u64>,
    ) -> Result<View, Error> {
        let consistency = if serializable { Consistency::Local } else { Consistency::Linearizable };
        let (view, _) = self.read(consistency, revision).await?;
        self.store().await?.record_client_read();
        Ok(view)
    }

    /// Writes `op` with the rights of the node instead of the client's.
    pub(super) async fn write_as_node(&self, op: &Op) -> Result<CommittedWrite, Error> {
        let (store, _permit) = (self.store().await?, self.admit(Work::Write).await?);
        let submitter = Submitter::Principal(Principal::Node);
        let context = WriteContext { submitter, ..WriteContext::default() };
        Ok(store.write_with_context(&context, op).await?)
    }

    /// Calls [`Caller::write`], and waits until this node has applied the write, so that a
    /// serializable read sees it. etcd has no idempotency keys.
    pub(super) async fn write(&self, op: &Op) -> Result<CommittedWrite, Error> {
        let (store, mut context) = (self.store().await?, WriteContext::default());
        if matches!(op, Op::Txn(_)) {
            context.read_bytes_max = LARGE_TXN_READ_BYTES_MAX;
        }
        let permit = self.listener.scheduler.schedule_api_write(&self.node, op).await;
        let written = self.caller.write(op, &mut context, None).await?;
        drop(permit);
        store.wait_for_revision(written.revision).await?;
        Ok(written)
    }
}
