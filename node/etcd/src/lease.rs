//! The Lease service. A lease is a session, and its ID is the session ID read as an `i64`.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::{KeyRange, is_internal};
use hearthdb_state::command::op::{Op, SESSION_TTL_MS_MAX, is_valid_session_id};
use hearthdb_state::command::reply::{Reply, SessionError};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::policy::Action;
use hearthdb_state::state::sessions::Session;

use crate::call::Call;
use crate::error::{Error, EtcdError};
use crate::kv::read::UNRESERVED_BYTES_MAX;

/// A shorter TTL is raised to this one, as in etcd with its default election timeout.
const TTL_SECONDS_MIN: i64 = 2;
/// Maximum number of renewals in flight per stream. A client renews all its leases over one stream,
/// and the store delays a renewal in order to batch it with others.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;
/// Memory for one lease or key in a response and its encoding, without the bytes of the key.
const ITEM_MEMORY_BYTES: usize = 48;
/// Memory per byte of a key in a response: the message, and its encoding as protobuf or base64.
const KEY_MEMORY_FACTOR: usize = 3;

/// Creates a lease. The ID 0 lets the store choose one. An imported lease gets no owner, so that
/// its holder can renew it.
pub(super) async fn grant(
    call: &Call,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Error> {
    let ttl = request.ttl.max(TTL_SECONDS_MIN);
    let ttl_ms = ttl.cast_unsigned().saturating_mul(1000);
    if ttl_ms > SESSION_TTL_MS_MAX {
        return Err(EtcdError::LeaseTtlTooLarge.into());
    }
    let op = match request.id.cast_unsigned() {
        0 => Op::open_session(None, ttl_ms),
        id if is_valid_session_id(id) => Op::open_session(Some(id), ttl_ms),
        _ => {
            let message = format!(
                "ID: {} is among the 2^46 lowest 64-bit integers, which are reserved. Choose \
                 another lease ID",
                request.id
            );
            return Err(Error::new(Code::InvalidArgument, message));
        }
    };
    let written = call.write(&op).await?;
    match written.reply {
        Reply::Written { .. } => Ok(LeaseGrantResponse {
            header: call.header(written.revision),
            id: match request.id {
                0 => written.revision.cast_signed(),
                chosen => chosen,
            },
            ttl,
            error: String::new(),
        }),
        Reply::SessionFailed(SessionError::IdTaken) => Err(EtcdError::LeaseExists.into()),
        _ => Err(Problem::unexpected_response().into()),
    }
}

/// Ends a lease and deletes its keys in one revision.
pub(super) async fn revoke(
    call: &Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    let session = request.id.cast_unsigned();
    let store = call.store().await?;
    let keys = store.unchecked_view()?.attached_key_count(session);
    call.pace(Cost(keys)).await?;
    let written = call.write(&Op::end_session(session)).await?;
    match written.reply {
        Reply::Deleted { existed: true } => {
            Ok(LeaseRevokeResponse { header: call.header(written.revision) })
        }
        Reply::Deleted { existed: false } => Err(EtcdError::LeaseNotFound.into()),
        _ => Err(Problem::unexpected_response().into()),
    }
}

/// Renews leases, and responds in the order of the requests.
pub(super) async fn keep_alive(
    call: Arc<Call>,
    requests: BoxStream<'static, Result<LeaseKeepAliveRequest, Error>>,
) -> Result<BoxStream<'static, Result<LeaseKeepAliveResponse, Error>>, Error> {
    let permit = call.node.streams.acquire_keepalive(call.principal_name())?;
    let mut has_renewed = false;
    let renewals = requests.map(move |request| {
        let _held_until_the_stream_ends = &permit;
        let call = Arc::clone(&call);
        async move {
            let id = request?.id;
            Ok((renew(&call, id).await, id, call))
        }
    });
    let responses =
        renewals.buffered(RENEWALS_IN_FLIGHT_MAX).map(move |renewal: Result<_, Error>| {
            match renewal? {
                // An error would also end the renewals of the client's other leases.
                (Err(error), id, call)
                    if has_renewed && error.status().code() == Code::PermissionDenied =>
                {
                    call.record.audit_outcome(&call.node, error.completion());
                    Ok(LeaseKeepAliveResponse { header: call.header(0), id, ttl: 0 })
                }
                (result, ..) => result.inspect(|_| has_renewed = true),
            }
        });
    Ok(responses.boxed())
}

/// Renews one lease. The response has TTL 0 if the lease does not exist.
async fn renew(call: &Call, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
    let session = id.cast_unsigned();
    let store = call.store().await?;
    let ttl = call.session(&*call.renewal_view().await?, Action::Write, session)?.map(ttl_seconds);
    let is_alive = ttl.is_some() && store.renew_session(session).await?;
    Ok(LeaseKeepAliveResponse {
        header: call.header(store.revision()),
        id,
        ttl: ttl.filter(|_| is_alive).unwrap_or(0),
    })
}

/// Returns the remaining TTL of a lease in whole seconds, or -1 if it does not exist.
pub(super) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let id = request.id.cast_unsigned();
    let mut view = call.linearizable_view().await?;
    if request.keys && call.session(&view, Action::Read, id)?.is_some() {
        let key_bytes = |key: &[u8]| ITEM_MEMORY_BYTES + KEY_MEMORY_FACTOR * key.len();
        let size_bytes = |view: &State| visible_keys(view, id).map(key_bytes).sum();
        let (bytes, revision, mut list) = (size_bytes(&view), view.revision(), None);
        if bytes > UNRESERVED_BYTES_MAX {
            drop(view);
            let list = list.insert(call.store().await?.open_list());
            list.check(bytes, "Omit keys, and find them by their lease in the pages of a Range")?;
            call.resize_list(list, bytes).await?;
            list.check_reserve(bytes)?;
            view = call.view_at_least(revision).await?;
        }
        let (newer, reservation) = call.reserve_response(view, size_bytes).await?;
        call.hold(reservation.with_list(list));
        view = newer;
    }
    let mut response = LeaseTimeToLiveResponse {
        header: call.header(view.revision()),
        id: request.id,
        ttl: -1,
        ..LeaseTimeToLiveResponse::default()
    };
    if let Some(session) = call.session(&view, Action::Read, id)?
        && let Some(left) = call.store().await?.session_time_left(id).await?
    {
        response.ttl = left.as_secs().cast_signed();
        response.granted_ttl = ttl_seconds(session);
        for key in visible_keys(&view, id).take_while(|_| request.keys) {
            call.authorize(Action::Read, "key", &KeyRange::single(key))?;
            response.keys.push(Bytes::copy_from_slice(key));
        }
    }
    Ok(response)
}

/// Lists the leases that the client may see.
pub(super) async fn leases(
    call: &Call,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Error> {
    let size_bytes = |view: &State| {
        let count = usize::try_from(view.session_count()).unwrap_or(usize::MAX);
        count.saturating_mul(ITEM_MEMORY_BYTES)
    };
    let view = call.linearizable_view().await?;
    let (view, reservation) = call.reserve_response(view, size_bytes).await?;
    call.hold(reservation);
    let principal = call.check()?;
    let leases = view
        .sessions_after(0)
        .filter(|session| view.may_use_session(&principal, Action::Read, session))
        .map(|session| LeaseStatus { id: session.id.cast_signed() })
        .collect();
    Ok(LeaseLeasesResponse { header: call.header(view.revision()), leases })
}

/// Returns the keys attached to a lease, without its lock entries.
fn visible_keys(view: &State, id: u64) -> impl Iterator<Item = &[u8]> {
    view.attached_keys(id).filter(|key| !is_internal(key))
}

/// Rounds down, so that a client never overestimates the TTL of a session from the HTTP API.
fn ttl_seconds(session: Session<'_>) -> i64 {
    (session.ttl_ms / 1000).cast_signed()
}
