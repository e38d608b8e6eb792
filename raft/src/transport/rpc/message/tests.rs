//! Golden-byte tests for every peer message, and fuzz tests for the decoders.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use bytes::Bytes;
use hearthdb_io::codec;
use hearthdb_io::codec::CodecError;
use hearthdb_state::command::Command;
use hearthdb_state::command::batch::CommandBatch;
use hearthdb_state::command::index::IndexViolation;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::query::{KeyValue, RangeResult};
use hearthdb_state::command::reply::{
    Rejection, Reply, SessionError, TxnError, TxnReply, TxnResult, TxnValue,
};
use hearthdb_state::types::member::{Member, MemberRole};
use hearthdb_state::types::membership_codec::MemberAddressV1;
use hearthdb_state::types::raft::{Entry, LogId, Membership, TypeConfig, Vote};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::*;
use crate::messages::join::{JoinRequest, JoinResponse, ReservationV1};
use crate::messages::member_change::{Change, ChangeMode, ChangeOutcome, MemberSummary};
use crate::messages::member_change_error::{ChangeError, Risk};
use crate::testing::golden;
use crate::testing::seed::seed;
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HandshakeRejection, HandshakeResponseV1, HandshakeV1, NodeInfoV1,
    ProcessV1,
};
use crate::transport::rpc::message::replication::EntryV1;

const VOTE: VoteV1 = VoteV1 { term: 3, node_id: 2, committed: true };
const CAPACITY: CapacityV1 = CapacityV1 {
    disk_free_bytes: 258,
    disk_free_min: 1,
    data_bytes_max: 2,
    memory_bytes_max: 5,
    applied_index: 3,
    can_lead: true,
    needs_snapshot_after: Some(4),
};
const DIGEST: DigestV1 = DigestV1 { recomputed: 1, incremental: 2 };
const LOG_ID: Option<LogIdV1> = Some(LogIdV1 { term: 3, index: 258 });

/// Sample values, each with its name in the golden file.
type Samples<T> = Vec<(&'static str, T)>;

fn wrap<T, U>(samples: Samples<T>, wrapper: impl Fn(T) -> U) -> Samples<U> {
    samples.into_iter().map(|(name, sample)| (name, wrapper(sample))).collect()
}

fn members() -> Vec<(u64, MemberAddressV1)> {
    vec![(1, Member::new("a", "h:1").into())]
}

fn change_requests() -> Samples<RequestV1<'static>> {
    let change = |change| {
        RequestV1::Change(ChangeRequest { change, accepted: None, mode: ChangeMode::Apply })
    };
    let dry_run = |risk| {
        RequestV1::Change(ChangeRequest {
            change: Change::Upgrade,
            accepted: Some(risk),
            mode: ChangeMode::DryRun,
        })
    };
    let member = || "a".to_owned();
    vec![
        (
            "change, add",
            change(Change::Add {
                name: "a".into(),
                peer: "h:1".into(),
                role: MemberRole::Voter,
                replaces: Some(member()),
            }),
        ),
        ("change, promote", change(Change::Promote { member: member() })),
        ("change, demote", change(Change::Demote { member: member() })),
        ("change, remove", change(Change::Remove { member: member() })),
        (
            "change, update address",
            change(Change::UpdateAddress {
                member: member(),
                peer: Some("h:1".into()),
                http: None,
            }),
        ),
        ("change, transfer", change(Change::Transfer { to: None })),
        ("change, upgrade", change(Change::Upgrade)),
        ("change, dry run accepting quorum risk", dry_run(Risk::Quorum)),
        ("change, dry run accepting even voters", dry_run(Risk::EvenVoters)),
        ("change, dry run accepting no downgrade", dry_run(Risk::Downgrade)),
    ]
}

fn requests() -> Samples<RequestV1<'static>> {
    let vote = VoteRequestV1 { vote: VOTE, last_log_id: LOG_ID, leadership_transfer: true };

    let voter = Member { http: "h:2".into(), ..Member::new("a", "h:1") };
    let membership =
        Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, voter)])).unwrap();
    let membership = StoredMembershipV2 { log_id: LOG_ID, membership: (&membership).into() };
    let join = |reserved_id| {
        RequestV1::Join(JoinRequest {
            name: "a".into(),
            peer: "h:1".into(),
            http: "h:2".into(),
            role: MemberRole::Learner,
            replaces: None,
            reserved_id,
            level: 4,
        })
    };
    let entry = |kind, body| EntryV1 { log_id: LogIdV1 { term: 3, index: 259 }, kind, body };
    let mut requests = vec![
        ("vote", RequestV1::Vote(vote)),
        (
            "pre-vote",
            RequestV1::PreVote(VoteRequestV1 {
                last_log_id: None,
                leadership_transfer: false,
                ..vote
            }),
        ),
        (
            "append",
            RequestV1::Append(AppendV1 {
                vote: VOTE,
                prev_log_id: LOG_ID,
                committed: None,
                entries: vec![entry(0, b""), entry(1, b"a command")],
            }),
        ),
        ("transfer leader", RequestV1::TransferLeader { from: VOTE, to: 1, last_log_id: LOG_ID }),
        ("read index", RequestV1::ReadIndex { sender_vote: VOTE }),
        ("status", RequestV1::Status),
        ("write", RequestV1::Write { command: b"a command" }),
        (
            "snapshot begin",
            RequestV1::SnapshotBegin { vote: VOTE, last_log_id: LOG_ID, membership },
        ),
        ("snapshot manifest", RequestV1::SnapshotManifest { bytes: b"files" }),
        ("snapshot chunk", RequestV1::SnapshotChunk { bytes: b"some bytes" }),
        ("snapshot end", RequestV1::SnapshotEnd),
        ("fetch checkpoint", RequestV1::FetchCheckpoint { index_min: 258 }),
        (
            "bootstrap, query",
            RequestV1::Bootstrap(BootstrapRequestV1 { cluster_id: None, members: members() }),
        ),
        (
            "bootstrap, invite",
            RequestV1::Bootstrap(BootstrapRequestV1 { cluster_id: Some(7), members: members() }),
        ),
        ("current vote", RequestV1::CurrentVote),
        ("clock", RequestV1::Clock),
        ("join", join(None)),
        ("join, with a reservation", join(Some(258))),
        ("admin", RequestV1::Admin { topic: "logs", payload: b"a question" }),
        ("state hash", RequestV1::StateHash { index: 258 }),
        ("state differs", RequestV1::StateDiffers { index: 258, agreed: DIGEST }),
        ("renew sessions", RequestV1::RenewSessions { sender_vote: VOTE, ids: vec![258] }),
        ("session time left", RequestV1::SessionTimeLeft { id: 258 }),
        ("capacity", RequestV1::Capacity),
        ("capacity 2", RequestV1::CapacityV2),
        ("ungated read index", RequestV1::UngatedReadIndex { sender_vote: VOTE }),
        ("connectivity", RequestV1::Connectivity),
        ("claim member", RequestV1::ClaimMember { name: "n1" }),
        (
            "claim application member",
            RequestV1::ClaimApplicationMember { name: "n1", application: "shop" },
        ),
        ("superseded", RequestV1::Superseded { caller: "n4" }),
        (
            "compare log",
            RequestV1::CompareLog(LogSampleV1 {
                committed: LogIdV1 { term: 2, index: 258 },
                entries: [None, Some((LogIdV1 { term: 3, index: 259 }, 7))],
            }),
        ),
        ("aside directories", RequestV1::AsideDirectories),
        ("application", RequestV1::Application),
        ("policy", RequestV1::Policy { known_digest: 258 }),
        ("write, traced", RequestV1::WriteTraced { command: b"c", trace_id: 258, span_id: 3 }),
        (
            "write, traced 2",
            RequestV1::WriteTracedV2 { command: b"c", trace_id: 258, span_id: 3, state: "s" },
        ),
    ];
    requests.extend(change_requests());
    requests
}

/// Returns the results of operations on single keys.
fn txn_results() -> Vec<TxnResult> {
    let key_value = TxnValue {
        value: Bytes::from_static(b"v"),
        content_type: "t".into(),
        revision: 2,
        created_revision: 1,
        expires_in_ms: Some(258),
        version: 3,
    };
    vec![
        TxnResult::Put { created: true },
        TxnResult::Deleted { existed: true },
        TxnResult::Get(None),
        TxnResult::Get(Some(key_value)),
        TxnResult::Added(-258),
    ]
}

/// Returns the results of the other operations.
fn range_results() -> Vec<TxnResult> {
    let entry = KeyValue {
        key: "a".into(),
        value: Bytes::from_static(b"v"),
        revision: 3,
        created_revision: 2,
        version: 1,
        session: Some(258),
    };
    vec![
        TxnResult::Set { previous: Some(entry.clone()) },
        TxnResult::RangeDeleted { keys: 4, previous: vec![entry.clone()] },
        TxnResult::Range(RangeResult { entries: vec![entry], has_more: true, count: 5 }),
        TxnResult::Txn(TxnReply { succeeded: true, results: vec![TxnResult::PastRange] }),
    ]
}

fn replies() -> Samples<Reply> {
    let txn_errors = vec![
        ("txn failed", TxnError::NotAnInteger),
        ("txn failed, overflow", TxnError::Overflow),
        (
            "txn failed, out of bounds",
            TxnError::OutOfBounds { value: 1, bound: 2, expires_in_ms: Some(258) },
        ),
        ("txn failed, result too large", TxnError::ResultTooLarge { bytes_max: 258 }),
        ("txn failed, session", TxnError::Session(258, SessionError::NoSession)),
        ("txn failed, key not found", TxnError::KeyNotFound),
        ("txn failed, compacted", TxnError::Compacted),
        ("txn failed, future revision", TxnError::FutureRevision),
        ("txn failed, too many keys", TxnError::TooManyKeys { keys_max: 258 }),
    ];
    let rejections = vec![
        ("rejected, token revoked", Rejection::TokenRevoked),
        ("rejected, access changed", Rejection::AccessChanged),
        ("rejected, forbidden", Rejection::Forbidden),
        ("rejected, reserved for job", Rejection::ReservedForJob),
        ("rejected, token expired", Rejection::TokenExpired),
        ("rejected, foreign session", Rejection::ForeignSession(258)),
        ("rejected", Rejection::QuotaExceeded(258)),
        ("rejected, too many sessions", Rejection::TooManySessions(258)),
        ("rejected, too many tokens", Rejection::TooManyTokens(258)),
        ("rejected, token name taken", Rejection::TokenNameTaken),
        ("rejected, future revision", Rejection::FutureRevision { requested: 258, current: 1 }),
    ];
    let session_errors = vec![
        ("no session", SessionError::NoSession),
        ("session full", SessionError::SessionFull { keys_max: 258 }),
        ("lock taken", SessionError::LockTaken),
        ("permits mismatch", SessionError::PermitsMismatch { permits: 258 }),
        ("too many waiters", SessionError::TooManyWaiters { queue_max: 258 }),
        ("not held", SessionError::NotHeld),
        ("session ID taken", SessionError::IdTaken),
    ];
    let mut replies = vec![
        ("written nothing", Reply::Nothing),
        ("written", Reply::Written { created: true }),
        ("deleted", Reply::Deleted { existed: true }),
        ("deleted prefix", Reply::PrefixDeleted { keys: 258 }),
        ("prefix too large", Reply::PrefixTooLarge { keys_max: 258 }),
        ("precondition failed", Reply::PreconditionFailed { current: Some(258) }),
        ("txn", Reply::Txn(Box::new(TxnReply { succeeded: true, results: txn_results() }))),
        (
            "txn with ranges",
            Reply::Txn(Box::new(TxnReply { succeeded: false, results: range_results() })),
        ),
        ("expired", Reply::Expired { keys: 258 }),
        ("key reused", Reply::KeyReused),
        ("lock", Reply::Lock { token: 258, granted: true }),
        ("added", Reply::Added(-258)),
        ("compacted", Reply::Compacted { revision: 258 }),
        ("hash check", Reply::HashCheck { log_index: 258 }),
    ];
    replies.extend(wrap(txn_errors, |reason| Reply::TxnFailed {
        succeeded: true,
        operation: 258,
        reason,
    }));
    let violations = vec![
        ("duplicate", IndexViolation::Duplicate { index: "i".into() }),
        (
            "invalid value",
            IndexViolation::InvalidValue { index: "i".into(), key: "a".into(), reason: "e".into() },
        ),
        ("too many indexes", IndexViolation::TooManyIndexes { index: "i".into(), limit: 258 }),
    ];
    replies.extend(wrap(violations, |violation| Reply::IndexViolated(Box::new(violation))));
    replies.extend(wrap(rejections, Reply::Rejected));
    replies.extend(wrap(session_errors, Reply::SessionFailed));
    replies
}

fn write_responses() -> Samples<ResponseV1> {
    let rejections = vec![
        ("write not leader", WriteRejectionV1::NotLeader(None)),
        ("write storage full", WriteRejectionV1::StorageFull { data_bytes_max: 258 }),
        ("write memory full", WriteRejectionV1::MemoryFull { memory_bytes_max: 258 }),
        ("write overloaded", WriteRejectionV1::Overloaded),
        ("write unknown", WriteRejectionV1::OutcomeUnknown("why".into())),
        ("write disk low", WriteRejectionV1::DiskLow { free_bytes: 1, free_min: 2 }),
        (
            "write idempotency table full",
            WriteRejectionV1::IdempotencyTableFull { cached_responses: 1, expires_in_ms: 2 },
        ),
        ("write invalid", WriteRejectionV1::Invalid { field: "key".into(), reason: "why".into() }),
    ];
    let mut results =
        wrap(replies(), |reply| Ok(WriteOutcomeV1 { revision: 258, reply, replayed: false }));
    results.extend(wrap(rejections, Err));
    wrap(results, ResponseV1::Write)
}

fn membership_responses() -> Samples<ResponseV1> {
    let bootstraps = vec![
        ("bootstrap empty", BootstrapResponseV1::Empty),
        ("bootstrap member", BootstrapResponseV1::Member { cluster_id: 258 }),
        ("bootstrap list mismatch", BootstrapResponseV1::ListMismatch("a=h:1".into())),
        ("bootstrap invited", BootstrapResponseV1::Invited { cluster_id: 258 }),
        ("bootstrap admitted", BootstrapResponseV1::Admitted { cluster_id: 258 }),
        ("bootstrap lost", BootstrapResponseV1::Lost { cluster_id: 258 }),
        (
            "bootstrap formed with",
            BootstrapResponseV1::FormedWith { cluster_id: 258, members: "a=h:1".into() },
        ),
        ("bootstrap restored", BootstrapResponseV1::Restored),
        ("bootstrap empty with backups", BootstrapResponseV1::EmptyWithBackups),
    ];
    let joins = vec![
        ("join redirect", JoinResponse::Redirect("h:1".into())),
        ("join in progress", JoinResponse::InProgress("why".into())),
        ("join retry later", JoinResponse::RetryLater("why".into())),
        ("join reserved", JoinResponse::Reserved(reservation())),
        ("join claimed", JoinResponse::Claimed(reservation())),
        ("join rejected", JoinResponse::Rejected(ChangeError::NoEffect("why".into()))),
    ];
    let mut responses = wrap(change_errors(), |error| ResponseV1::Change(Err(error)));
    responses.extend(wrap(bootstraps, ResponseV1::Bootstrap));
    responses.extend(wrap(joins, ResponseV1::Join));
    responses
}

fn responses() -> Samples<ResponseV1> {
    let status = StatusV1 {
        version: "0.1.0".into(),
        http: "h:80".into(),
        state: "leader".into(),
        term: 1,
        last_log_index: 2,
        applied_index: 3,
        revision: 8,
        keys: 4,
        data_bytes: 5,
        disk_free_bytes: 6,
        state_hash: 7,
    };
    let hashes = vec![
        ("state hashed", StateHashV1::Hashed(DIGEST)),
        ("state hashing", StateHashV1::Hashing),
        ("state behind", StateHashV1::Behind { applied: 258 }),
        ("state missed", StateHashV1::Missed),
        ("state quarantined", StateHashV1::Quarantined("why".into())),
        ("state failed", StateHashV1::Failed("why".into())),
    ];
    let mut responses = vec![
        (
            "vote",
            ResponseV1::Vote(VoteResponseV1 { vote: VOTE, granted: true, last_log_id: LOG_ID }),
        ),
        ("append success", ResponseV1::Append(AppendResultV1::Success)),
        ("append partial success", ResponseV1::Append(AppendResultV1::PartialSuccess(LOG_ID))),
        ("append conflict", ResponseV1::Append(AppendResultV1::Conflict)),
        ("append higher vote", ResponseV1::Append(AppendResultV1::HigherVote(VOTE))),
        ("stream matched", ResponseV1::StreamAppend(StreamAppendV1::Matched(LOG_ID))),
        (
            "stream conflict",
            ResponseV1::StreamAppend(StreamAppendV1::Conflict(LogIdV1 { term: 1, index: 2 })),
        ),
        ("stream higher vote", ResponseV1::StreamAppend(StreamAppendV1::HigherVote(VOTE))),
        ("transfer leader", ResponseV1::TransferLeader),
        ("read index", ResponseV1::ReadIndex(Ok(258))),
        ("read not leader", ResponseV1::ReadIndex(Err(ReadRejectionV1::NotLeader(Some(2))))),
        ("read no quorum", ResponseV1::ReadIndex(Err(ReadRejectionV1::NoQuorum))),
        ("status", ResponseV1::Status(Box::new(status))),
        ("snapshot", ResponseV1::Snapshot { vote: VOTE }),
        ("snapshot offsets", ResponseV1::SnapshotOffsets(vec![258, 0])),
        ("snapshot file mismatch", ResponseV1::SnapshotFileMismatch { index: 2 }),
        ("failed", ResponseV1::Failed("why".into())),
        ("current vote", ResponseV1::CurrentVote(VOTE)),
        ("clock known", ResponseV1::Clock(ClockV1::Known(258))),
        ("clock estimated", ResponseV1::Clock(ClockV1::Estimated(258))),
        ("changed", ResponseV1::Change(Ok(change_outcome()))),
        ("admin", ResponseV1::Admin(Bytes::from_static(b"an answer"))),
        ("state differs", ResponseV1::StateDiffers),
        ("session time left", ResponseV1::SessionTimeLeft(Some(258))),
        ("capacity", ResponseV1::Capacity(CAPACITY)),
        (
            "capacity 2",
            ResponseV1::CapacityV2(CapacityV2 { capacity: CAPACITY, is_short_of_memory: true }),
        ),
        ("precedence, yields", ResponseV1::Precedence(PrecedenceV1::Yields)),
        ("precedence, continues", ResponseV1::Precedence(PrecedenceV1::Continues)),
        ("precedence, confirmed", ResponseV1::Precedence(PrecedenceV1::Confirmed)),
        (
            "policy",
            ResponseV1::Policy(Box::new(PolicyV1 {
                cluster_id: 258,
                application: Some("a".into()),
                clock_ms: 3,
                peers: vec!["p".into()],
                digest: 4,
                records: Some(vec![("k".into(), "v".into())]),
            })),
        ),
        ("compare log", ResponseV1::CompareLog(Some(258))),
        ("aside directories", ResponseV1::AsideDirectories(vec!["/a".into()])),
        (
            "application",
            ResponseV1::Application(ApplicationV1 {
                name: "b".into(),
                version: "1".into(),
                recorded: Some("a".into()),
            }),
        ),
        (
            "connectivity",
            ResponseV1::Connectivity(ConnectivityV1 {
                reached: [1, 258].into(),
                connected: [1].into(),
                coverage: CoverageV1 { majority_voters: 2, voters: 3 },
                can_lead: true,
            }),
        ),
        ("sessions not renewed", ResponseV1::RenewSessions(None)),
        ("sessions renewed", ResponseV1::RenewSessions(Some(vec![258]))),
        ("stopped", ResponseV1::Stopped),
    ];
    responses.extend(wrap(hashes, ResponseV1::StateHash));
    responses.extend(write_responses());
    responses.extend(membership_responses());
    responses
}

fn change_outcome() -> ChangeOutcome {
    let member = MemberSummary { id: 1, name: "a".into(), is_voter: true, is_reachable: false };
    ChangeOutcome {
        before: vec![member],
        after: Vec::new(),
        leader_before: "a".into(),
        leader_after: "b".into(),
        log_index: Some(258),
    }
}

fn reservation() -> ReservationV1 {
    ReservationV1 { cluster_id: 258, id: 1, members: members() }
}

fn change_errors() -> Samples<ChangeError> {
    let reason = || "why".to_owned();
    vec![
        ("change not leader", ChangeError::NotLeader(Some(2))),
        (
            "change unknown member",
            ChangeError::UnknownMember { member: "a".into(), members: "b, c".into() },
        ),
        ("change name taken", ChangeError::NameTaken { name: "a".into(), id: 1 }),
        (
            "change address taken",
            ChangeError::AddressTaken { address: "h:1".into(), by: "a".into() },
        ),
        ("change invalid", ChangeError::Invalid { field: "name".into(), reason: reason() }),
        ("change no effect", ChangeError::NoEffect(reason())),
        ("change risky", ChangeError::Risky { risk: Risk::EvenVoters, explanation: reason() }),
        ("change impossible", ChangeError::Impossible(reason())),
        (
            "change not caught up",
            ChangeError::NotCaughtUp { member: "a".into(), lag_entries: 2, lag_max: 1 },
        ),
        ("change unreachable", ChangeError::Unreachable { member: "a".into() }),
        ("change in progress", ChangeError::InProgress(reason())),
        ("change no quorum", ChangeError::NoQuorum { reachable: 1, voters: 3, quorum: 2 }),
        ("change level too low", ChangeError::LevelTooLow(reason())),
        ("change unknown", ChangeError::OutcomeUnknown(reason())),
    ]
}

fn handshakes() -> Vec<HandshakeV1> {
    let channels = [
        Channel::Control,
        Channel::Append,
        Channel::Forward,
        Channel::Snapshot,
        Channel::Bootstrap,
        Channel::Admin,
    ];
    let of_first_release = |channel| HandshakeV1::new(channel, 258, 1, "a", 2).of_first_release();
    channels.map(of_first_release).to_vec()
}

fn handshake_responses() -> Samples<HandshakeResponseV1> {
    let rejections = vec![
        ("rejected, not Hearth", HandshakeRejection::NotHearth),
        ("rejected, version", HandshakeRejection::Version { supported_min: 1, supported_max: 2 }),
        ("rejected, cluster mismatch", HandshakeRejection::ClusterMismatch),
        ("rejected, node mismatch", HandshakeRejection::NodeMismatch { name: "b".into(), id: 3 }),
        ("rejected, empty node", HandshakeRejection::EmptyNode { name: "b".into() }),
        ("rejected, not a member", HandshakeRejection::NotMember { name: "b".into() }),
        (
            "rejected, duplicate process",
            HandshakeRejection::DuplicateProcess { address: "h:1".into() },
        ),
        ("rejected, TLS required", HandshakeRejection::TlsRequired),
        (
            "rejected, certificate mismatch",
            HandshakeRejection::CertificateMismatch { name: "b".into() },
        ),
    ];
    let mut responses = wrap(rejections, HandshakeResponseV1::Rejected);
    responses.push(("accepted", HandshakeResponseV1::Accepted { version: 7 }));
    responses
}

fn admissions() -> [(&'static str, AdmissionV1); 2] {
    let rejection = HandshakeRejection::DuplicateProcess { address: "h:1".into() };
    [("admitted", AdmissionV1::Admitted), ("rejected", AdmissionV1::Rejected(rejection))]
}

fn encode_all<T: Serialize>(
    kind: &str,
    samples: impl IntoIterator<Item = (impl Display, T)>,
) -> Vec<(String, Vec<u8>)> {
    let encoded = samples.into_iter().map(|(name, message)| {
        (format!("{kind} {name}"), codec::encode("message", &message).unwrap())
    });
    encoded.collect()
}

/// Returns the name and encoding of every sample message.
fn encoded_messages() -> Vec<(String, Vec<u8>)> {
    let node_info = NodeInfoV1 {
        process: ProcessV1 { incarnation: 258, level_max: 5 },
        membership: 258,
        peer: "h:1".into(),
        http: "h:2".into(),
    };
    [
        encode_all("request", requests()),
        encode_all("response", responses()),
        encode_all("handshake", handshakes().into_iter().map(|it| (it.channel, it))),
        encode_all("handshake-response", handshake_responses()),
        encode_all("node-info", [("of a member", node_info)]),
        encode_all("admission", admissions()),
    ]
    .concat()
}

fn reencode<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<Vec<u8>, CodecError> {
    codec::encode("message", &codec::decode::<T>("message", bytes)?)
}

#[test]
fn golden_bytes() {
    let messages = encoded_messages();
    let names: BTreeSet<&str> = messages.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names.len(), messages.len(), "duplicate message name");
    golden::check(golden::PEER, "", &messages);
    for (name, bytes) in &messages {
        let reencoded = match name.split(' ').next() {
            Some("request") => reencode::<RequestV1<'_>>(bytes),
            Some("response") => reencode::<ResponseV1>(bytes),
            Some("handshake") => reencode::<HandshakeV1>(bytes),
            Some("node-info") => reencode::<NodeInfoV1>(bytes),
            Some("admission") => reencode::<AdmissionV1>(bytes),
            _ => reencode::<HandshakeResponseV1>(bytes),
        };
        assert_eq!(reencoded.ok().as_ref(), Some(bytes), "{name} does not round-trip");
    }
}

#[test]
fn golden_messages_cover_every_variant() {
    use golden::assert_all_variants;

    let handshakes = (handshakes(), handshake_responses(), admissions());
    let samples = format!("{:?}", (requests(), responses(), handshakes));
    assert_all_variants::<RequestV1<'_>>(&samples);
    assert_all_variants::<ResponseV1>(&samples);
    assert_all_variants::<AppendResultV1>(&samples);
    assert_all_variants::<StreamAppendV1>(&samples);
    assert_all_variants::<ReadRejectionV1>(&samples);
    assert_all_variants::<WriteRejectionV1>(&samples);
    assert_all_variants::<StateHashV1>(&samples);
    assert_all_variants::<BootstrapResponseV1>(&samples);
    assert_all_variants::<ClockV1>(&samples);
    assert_all_variants::<JoinResponse>(&samples);
    assert_all_variants::<Change>(&samples);
    assert_all_variants::<ChangeMode>(&samples);
    assert_all_variants::<ChangeError>(&samples);
    assert_all_variants::<Risk>(&samples);
    assert_all_variants::<MemberRole>(&samples);
    assert_all_variants::<Reply>(&samples);
    assert_all_variants::<IndexViolation>(&samples);
    assert_all_variants::<Rejection>(&samples);
    assert_all_variants::<SessionError>(&samples);
    assert_all_variants::<TxnResult>(&samples);
    assert_all_variants::<TxnError>(&samples);
    assert_all_variants::<Channel>(&samples);
    assert_all_variants::<HandshakeResponseV1>(&samples);
    assert_all_variants::<HandshakeRejection>(&samples);
    assert_all_variants::<AdmissionV1>(&samples);
}

fn sample_batch() -> CommandBatch {
    let commands = ["j", "k"].map(|key| Command::encode(&Op::delete(key)).unwrap());
    commands[..].into()
}

/// Append requests round-trip unchanged for every kind of entry.
#[test]
fn append_requests_round_trip() {
    let members = BTreeMap::from([(1, Member::new("a", "h:1"))]);
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(sample_batch()),
        EntryPayload::Membership(Membership::new(vec![[1].into()], members).unwrap()),
    ];
    let entries: Vec<Entry> = (5..)
        .zip(payloads)
        .map(|(index, payload)| Entry { log_id: LogId::new_term_index(2, index), payload })
        .collect();
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: Some(LogId::new_term_index(1, 4)),
        leader_commit: Some(LogId::new_term_index(1, 3)),
        entries: entries.clone(),
    };
    let round_trip = |request: &AppendEntriesRequest<TypeConfig>| {
        let frame = RequestV1::encode_append_frame(9, request).unwrap();
        let RequestV1::Append(append) = codec::decode("request", &frame[12..]).unwrap() else {
            panic!()
        };
        append.into_request()
    };
    let mut request_with_gap = request.clone();
    request_with_gap.entries.remove(1);
    assert!(
        round_trip(&request_with_gap).is_err(),
        "a gap in the entries must be rejected before it reaches openraft"
    );
    let decoded = round_trip(&request).unwrap();
    assert_eq!(decoded.entries, entries);
    assert_eq!(
        (decoded.vote, decoded.prev_log_id, decoded.leader_commit),
        (request.vote, request.prev_log_id, request.leader_commit)
    );
}

/// Feeds the decoders random bytes and messages with flipped, truncated, duplicated or inserted
/// bytes. No decoder may panic, or make a single allocation larger than serde's 1 MiB cap for an
/// untrusted length.
#[test]
fn decoders_never_panic_or_overallocate() {
    const ALLOCATION_BYTES_MAX: usize = (1 << 20) + (64 << 10);
    let mut rng = StdRng::seed_from_u64(seed());
    let mut valid_messages: Vec<Vec<u8>> =
        encoded_messages().into_iter().map(|(_, bytes)| bytes).collect();
    valid_messages.push(Command::encode(&Op::delete("k")).unwrap().bytes().to_vec());
    valid_messages.push(sample_batch().bytes().to_vec());
    allocations::reset();
    for _ in 0..20_000 {
        let mut bytes = valid_messages[rng.random_range(0..valid_messages.len())].clone();
        mutate(&mut bytes, &mut rng);
        drop(codec::decode::<HandshakeV1>("handshake", &bytes));
        drop(codec::decode::<HandshakeResponseV1>("handshake response", &bytes));
        drop(codec::decode::<NodeInfoV1>("process", &bytes));
        drop(codec::decode::<AdmissionV1>("admission", &bytes));
        drop(codec::decode::<ResponseV1>("response", &bytes));
        match codec::decode("request", &bytes) {
            Ok(RequestV1::Append(append)) => drop(append.into_request()),
            Ok(RequestV1::SnapshotBegin { last_log_id, membership, .. }) => {
                drop(snapshot_meta(last_log_id, membership));
            }
            _ => {}
        }
        if let Ok(batch) = CommandBatch::from_bytes(bytes.clone().into()) {
            for command in batch.commands() {
                drop(command.decode().map(|decoded| decoded.deciding_ranges()));
            }
        }
        drop(Command::from_bytes(bytes.into()).and_then(|command| command.decode()));
    }
    let largest = allocations::largest();
    println!("largest allocation: {largest} bytes");
    assert!(
        largest <= ALLOCATION_BYTES_MAX,
        "decoding a message allocated {largest} bytes at once"
    );
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..4) {
        let offset = rng.random_range(0..=bytes.len());
        match rng.random_range(0..6) {
            0 => bytes.truncate(offset),
            1 => bytes.insert(offset, rng.random()),
            2 if offset + 8 <= bytes.len() => bytes[offset..offset + 8].fill(0xff),
            3 => {
                let tail = bytes[offset..].to_vec();
                bytes.extend(tail);
            }
            4 => {
                bytes.resize(rng.random_range(0..64), 0);
                rng.fill_bytes(bytes);
                if let Some(format) = bytes.first_mut() {
                    *format = 1;
                }
            }
            _ if offset < bytes.len() => bytes[offset] ^= 1 << rng.random_range(0..8),
            _ => {}
        }
    }
}

mod allocations {
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;

    thread_local! {
        static LARGEST: Cell<usize> = const { Cell::new(0) };
    }

    struct TrackingAllocator;

    fn record(bytes: usize) {
        LARGEST.with(|largest| largest.set(largest.get().max(bytes)));
    }

    #[allow(
        unsafe_code,
        reason = "implementing GlobalAlloc requires unsafe; this allocator only records sizes"
    )]
    // SAFETY: every call is forwarded unchanged to the system allocator.
    unsafe impl GlobalAlloc for TrackingAllocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            record(layout.size());
            unsafe { System.alloc(layout) }
        }
        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            record(layout.size());
            unsafe { System.alloc_zeroed(layout) }
        }
        unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
            unsafe { System.dealloc(memory, layout) }
        }
        unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            record(bytes);
            unsafe { System.realloc(memory, layout, bytes) }
        }
    }

    #[global_allocator]
    static ALLOCATOR: TrackingAllocator = TrackingAllocator;

    pub(super) fn reset() {
        LARGEST.with(|largest| largest.set(0));
    }

    /// Returns the size of this thread's largest allocation since [`reset`], in bytes.
    pub(super) fn largest() -> usize {
        LARGEST.with(Cell::get)
    }
}
