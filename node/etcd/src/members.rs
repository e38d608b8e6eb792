//! The Cluster service and leadership transfer, through the store's reconfiguration and its safety
//! checks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hearthdb_etcd_api::proto::{
    EmptyResponse, Member, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberRequest, MemberUpdateRequest, MoveLeaderRequest,
};
use hearthdb_raft::{ChangeError, ChangeMode, ChangeOutcome, ChangeRequest, MemberChange, Risk};
use hearthdb_server::addresses::parse_address;
use hearthdb_server::request::node_state::{ETCD_URL_TOPIC, NodeState};
use hearthdb_server::request::problem::Problem;
use hearthdb_state::types::member::{MemberRole, UNNAMED_MEMBER_PREFIX};
use tonic::Code;

use crate::call::{Call, ListenerState, MemberUrl};
use crate::error::{Error, EtcdError};

/// Time after which a member's URL is requested again.
const MEMBER_URL_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for requesting a member's URL.
const MEMBER_URL_TIMEOUT: Duration = Duration::from_millis(250);

/// Lists the members. A member has no client URL if it does not serve the etcd API, or has not
/// been reachable since this node started.
pub(super) async fn list(
    call: &Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Error> {
    let store = call.store().await?;
    if request.linearizable {
        call.linearizable_view().await?;
    }
    let members = store.local_members();
    call.listener.member_urls.lock().retain(|id, _| members.iter().any(|member| member.0 == *id));
    let members = members.into_iter().map(|(id, member, is_voter)| async move {
        Member {
            id,
            name: if member.is_unnamed() { String::new() } else { member.name },
            peer_urls: vec![format!("{}://{}", call.listener.peer_scheme, member.peer)],
            client_urls: member_url(call, id).await.into_iter().collect(),
            is_learner: !is_voter && (member.role == MemberRole::Learner || !member.reserved),
        }
    });
    Ok(MemberListResponse {
        members: join_all(members).await,
        header: call.header(store.revision()),
    })
}

/// Returns the URL of a member's etcd API. A known URL is refreshed in the background, so that a
/// dead member does not delay the call.
async fn member_url(call: &Call, id: u64) -> Option<String> {
    let refresh = request_member_url(Arc::clone(&call.node), Arc::clone(&call.listener), id);
    let known = {
        let mut urls = call.listener.member_urls.lock();
        urls.get_mut(&id).map(|known| {
            let is_due = known.requested_at.elapsed() >= MEMBER_URL_AGE_MAX;
            if is_due {
                known.requested_at = Instant::now();
            }
            (known.url.clone(), is_due)
        })
    };
    match known {
        Some((url, false)) => url,
        Some((Some(url), true)) => {
            tokio::spawn(refresh);
            Some(url)
        }
        Some((None, true)) | None => refresh.await,
    }
}

/// Requests a member's URL, and returns the latest one that is known.
async fn request_member_url(
    node: Arc<NodeState>,
    listener: Arc<ListenerState>,
    id: u64,
) -> Option<String> {
    let store = node.store.get()?;
    let response = store.query_member(id, &ETCD_URL_TOPIC, &(), MEMBER_URL_TIMEOUT).await;
    let mut urls = listener.member_urls.lock();
    let known =
        urls.entry(id).or_insert_with(|| MemberUrl { url: None, requested_at: Instant::now() });
    match response {
        Ok(url) => {
            known.url = (!url.is_empty()).then(|| String::from_utf8_lossy(&url).into_owned())
        }
        Err(error) => tracing::debug!(id, error, "cannot request a member's etcd URL"),
    }
    known.url.clone()
}

/// Reserves an ID for the node that will join from the given peer URL.
pub(super) async fn add(
    call: &Call,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Error> {
    let peer = peer_address(&request.peer_urls)?;
    let members = current_members(call).await?;
    if request.is_learner
        && members.iter().any(|(_, it, _)| it.role == MemberRole::Learner && it.peer != peer)
    {
        return Err(EtcdError::TooManyLearners.into());
    }
    let name = format!("{UNNAMED_MEMBER_PREFIX}{:08x}", rand::random::<u32>());
    let role = if request.is_learner { MemberRole::Learner } else { MemberRole::Voter };
    let added = apply(call, MemberChange::Add { name: name.clone(), peer, role, replaces: None });
    let id =
        added.await?.into_iter().flat_map(|it| it.after).find(|it| it.name == name).map(|it| it.id);
    let MemberListResponse { header, members } = list_after_change(call).await?;
    let member = members.iter().find(|member| Some(member.id) == id).ok_or(EtcdError::Timeout)?;
    Ok(MemberAddResponse { header, member: Some(member.clone()), members })
}

/// Removes a member for good.
pub(super) async fn remove(
    call: &Call,
    request: MemberRequest,
) -> Result<MemberListResponse, Error> {
    let member = find(call, request.id).await?;
    apply(call, MemberChange::Remove { member }).await?;
    // A removed node can no longer ask the leader.
    let linearizable = request.id != call.store().await?.identity().node_id;
    let mut response = list(call, MemberListRequest { linearizable }).await?;
    response.members.retain(|member| member.id != request.id);
    Ok(response)
}

/// Changes the peer URL of a member, which must then restart and advertise it.
pub(super) async fn update(
    call: &Call,
    request: MemberUpdateRequest,
) -> Result<MemberListResponse, Error> {
    let peer = Some(peer_address(&request.peer_urls)?);
    let member = find(call, request.id).await?;
    apply(call, MemberChange::UpdateAddress { member, peer, http: None }).await?;
    list_after_change(call).await
}

/// Makes a learner that has caught up a voter.
pub(super) async fn promote(
    call: &Call,
    request: MemberRequest,
) -> Result<MemberListResponse, Error> {
    let member = find(call, request.id).await?;
    apply(call, MemberChange::Promote { member }).await?.ok_or(EtcdError::MemberNotLearner)?;
    list_after_change(call).await
}

/// Transfers leadership from this node to another voter.
pub(super) async fn move_leader(
    call: &Call,
    request: MoveLeaderRequest,
) -> Result<EmptyResponse, Error> {
    let store = call.store().await?;
    if !store.status().is_leader {
        return Err(EtcdError::NotLeader.into());
    }
    let mut members = store.local_members().into_iter();
    let target = members.find(|(id, _, is_voter)| *id == request.target_id && *is_voter);
    let (_, member, _) = target.ok_or(EtcdError::BadTransferee)?;
    apply(call, MemberChange::Transfer { to: Some(member.name) }).await?;
    // etcd sends no header.
    Ok(EmptyResponse::default())
}

async fn list_after_change(call: &Call) -> Result<MemberListResponse, Error> {
    list(call, MemberListRequest { linearizable: true }).await
}

async fn current_members(
    call: &Call,
) -> Result<Vec<(u64, hearthdb_state::types::member::Member, bool)>, Error> {
    call.linearizable_view().await?;
    Ok(call.store().await?.local_members())
}

/// Returns the text that selects member `id` in a change. With its sign, it cannot be mistaken for
/// a name or for a hexadecimal ID.
async fn find(call: &Call, id: u64) -> Result<String, Error> {
    current_members(call).await?.iter().find(|it| it.0 == id).ok_or(EtcdError::MemberNotFound)?;
    Ok(format!("+{id}"))
}

/// Returns the `host:port` of the only URL in `urls`.
fn peer_address(urls: &[String]) -> Result<String, Error> {
    if urls.len() > 1 {
        let message = format!("peerURLs: {} URLs, but a member has only one", urls.len());
        return Err(Error::new(Code::InvalidArgument, message));
    }
    let url = urls.first().map_or_default(String::as_str);
    let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    Ok(address.and_then(|it| parse_address(it).ok()).ok_or(EtcdError::MemberBadUrls)?)
}

/// Applies `change`. Returns `None` if it has no effect.
async fn apply(call: &Call, change: MemberChange) -> Result<Option<ChangeOutcome>, Error> {
    call.record.audit(change.to_string());
    call.check_with_leader().await?;
    // etcd's tools grow and shrink a cluster by one member at a time.
    let request =
        ChangeRequest { change, accepted: Some(Risk::EvenVoters), mode: ChangeMode::Apply };
    match (call.store().await?.change_membership(&request).await, &request.change) {
        (Ok(outcome), _) => Ok(Some(outcome)),
        (Err(ChangeError::NoEffect(_)), _) => Ok(None),
        (
            Err(ChangeError::NotCaughtUp { .. } | ChangeError::Unreachable { .. }),
            MemberChange::Promote { .. },
        ) => Err(EtcdError::LearnerNotReady.into()),
        (Err(ChangeError::NoQuorum { .. } | ChangeError::Risky { .. }), _)
        | (Err(ChangeError::Impossible(_)), MemberChange::Remove { .. }) => {
            Err(EtcdError::NotEnoughStarted.into())
        }
        (Err(error), _) => Err(Problem::from(error).into()),
    }
}
