//! One call of the etcd API, and its access to the store.

use std::collections::HashMap;
use std::ops::Deref;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_etcd::proto::ResponseHeader;
use hearth_raft::{CommittedWrite, KeyRange, Op, View};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::etcd::error::{Error, EtcdError};
use crate::request::buffers::Reservation;
use crate::request::caller::{Caller, Consistency};
use crate::request::record::RequestRecord;
use crate::security::grant::Role;

/// Maximum size of a message that is not charged to the buffer budget, because it is smaller than
/// the state of its call. Lease renewals therefore never wait for memory.
const UNCHARGED_BYTES_MAX: usize = 512;
/// Maximum size of a message to a public method. Anyone can send one, so it is never charged to the
/// budget that authenticated clients depend on.
const PUBLIC_BYTES_MAX: usize = 2048;

/// State shared by all calls on the listener.
pub(crate) struct ListenerState {
    pub(crate) progress_notify_interval: Duration,
    /// Maximum time from the first byte of a message to its last.
    pub(crate) body_timeout: Duration,
    /// Whether `http.admin_listen` confines cluster administration to its own address.
    pub(crate) has_admin_listener: bool,
    /// Becomes true when the node stops serving.
    pub(crate) stopped: watch::Receiver<bool>,
    /// The URL of each member's etcd API, by member ID.
    pub(crate) member_urls: Mutex<HashMap<u64, MemberUrl>>,
}

/// The latest known URL of a member's etcd API.
#[derive(Clone)]
pub(crate) struct MemberUrl {
    /// `None` if the member does not serve the API, or has never responded.
    pub(super) url: Option<String>,
    pub(super) requested_at: Instant,
}

/// One call. Before a handler receives it, it is authenticated and its role is checked, unless the
/// method is public.
pub(super) struct Call {
    pub(super) caller: Caller,
    pub(super) listener: &'static ListenerState,
    pub(super) record: RequestRecord<'static>,
    /// Whether the method needs no authentication.
    is_public: bool,
    /// Whether the call must fail while this node has no leader: the metadata `hasleader`.
    pub(super) requires_leader: bool,
    /// Memory for the next response.
    reservation: Mutex<Option<Reservation>>,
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
        listener: &'static ListenerState,
        record: RequestRecord<'static>,
        is_public: bool,
        requires_leader: bool,
    ) -> Self {
        Self { caller, listener, record, is_public, requires_leader, reservation: Mutex::default() }
    }

    /// Ends the call and frees its memory and turn, which a throttled response must not hold.
    pub(super) fn into_record(self) -> RequestRecord<'static> {
        self.record
    }

    /// Returns the header of a response at `revision`. It is always `Some`.
    pub(super) fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let mut header =
            ResponseHeader { revision: revision.cast_signed(), ..ResponseHeader::default() };
        if let Some(store) = self.app.store.get() {
            let identity = store.identity();
            // The upper 64 bits, which are the first 16 hexadecimal digits of the cluster ID.
            header.cluster_id = u64::try_from(identity.cluster_id >> 64).unwrap_or_default();
            header.member_id = identity.node_id;
            header.raft_term = store.term();
        }
        Some(header)
    }

    /// Fails unless the client has `role`, and `range` lies within one of its prefixes.
    pub(super) fn authorize(&self, role: Role, range: &KeyRange) -> Result<(), Error> {
        self.authorize_role(role)?;
        Ok(self.authorize_range("key", range)?)
    }

    /// Returns whether a request message of `bytes` must be charged to the buffer budget.
    ///
    /// # Errors
    /// Fails if the message is too large for a public method.
    pub(super) fn is_charged(&self, bytes: usize) -> Result<bool, Error> {
        match self.is_public {
            true if bytes > PUBLIC_BYTES_MAX => Err(EtcdError::RequestTooLarge.into()),
            true => Ok(false),
            false => Ok(bytes > UNCHARGED_BYTES_MAX),
        }
    }

    /// Keeps memory reserved until the next response of this call has been sent.
    pub(super) fn hold(&self, reservation: Reservation) {
        match &mut *self.reservation.lock() {
            Some(held) => held.merge(reservation),
            empty => *empty = Some(reservation),
        }
    }

    /// Ties the memory from [`Call::hold`] to an encoded response, and releases any excess.
    pub(super) fn charge(&self, response: Bytes) -> Bytes {
        let held = self.reservation.lock().take();
        match held {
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
        Ok(self.read(consistency, revision).await?.0)
    }

    /// Calls [`Caller::write`] with the default context. etcd has no idempotency keys.
    pub(super) async fn write(&self, op: &Op) -> Result<CommittedWrite, Error> {
        Ok(self.caller.write(op, &mut self.write_context(), None).await?)
    }
}
