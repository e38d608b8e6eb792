//! Golden-byte tests for every peer message, and fuzz tests for the decoders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::*;
use crate::codec;
use crate::command::Command;
use crate::command::batch::CommandBatch;
use crate::command::op::Op;
use crate::command::query::{KeyValue, RangeResult};
use crate::command::reply::{
    Rejection, Reply, SessionError, TxnError, TxnReply, TxnResult, TxnValue,
};
use crate::testing::golden;
use crate::testing::seed::seed;
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HandshakeRejection, HandshakeResponseV1, HandshakeV1, NodeInfoV1,
    ProcessV1,
};
use crate::types::join_message::{JoinRequest, JoinResponse, ReservationV1};
use crate::types::member::{Member, Role};
use crate::types::member_change::{Change, ChangeMode, ChangeOutcome, MemberSummary};
use crate::types::member_change_error::{ChangeError, Risk};
use crate::types::raft::{LogId, Membership, Vote};

const VOTE: VoteV1 = VoteV1 {
    term: 3,
    node_id: 2,
    committed: true,
};
const DIGEST: DigestV1 = DigestV1 {
    recomputed: 1,
    incremental: 2,
};
const LOG_ID: Option<LogIdV1> = Some(LogIdV1 {
    term: 3,
    index: 258,
});

fn requests() -> Vec<RequestV1<'static>> {
    let vote = VoteRequestV1 {
        vote: VOTE,
        last_log_id: LOG_ID,
        leadership_transfer: true,
    };
    let members = vec![(
        1,
        MemberAddressV1 {
            name: "a".into(),
            peer: "h:1".into(),
        },
    )];
    let voter = Member {
        http: "h:2".into(),
        ..Member::new("a", "h:1")
    };
    let membership =
        Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, voter)])).unwrap();
    let membership = StoredMembershipV2 {
        log_id: LOG_ID,
        membership: (&membership).into(),
    };
    let change = |change| {
        RequestV1::Change(ChangeRequest {
            change,
            accepted: None,
            mode: ChangeMode::Apply,
        })
    };
    let dry_run = |risk| {
        RequestV1::Change(ChangeRequest {
            change: Change::Upgrade,
            accepted: Some(risk),
            mode: ChangeMode::DryRun,
        })
    };
    let member = || "a".to_owned();
    let join = |reserved_id| {
        RequestV1::Join(JoinRequest {
            name: "a".into(),
            peer: "h:1".into(),
            http: "h:2".into(),
            role: Role::Learner,
            replaces: None,
            reserved_id,
            level: 4,
        })
    };
    let entry = |kind, body| EntryV1 {
        log_id: LogIdV1 {
            term: 3,
            index: 259,
        },
        kind,
        body,
    };
    vec![
        RequestV1::Vote(vote),
        RequestV1::PreVote(VoteRequestV1 {
            last_log_id: None,
            leadership_transfer: false,
            ..vote
        }),
        RequestV1::Append(AppendV1 {
            vote: VOTE,
            prev_log_id: LOG_ID,
            committed: None,
            entries: vec![entry(0, b""), entry(1, b"a command")],
        }),
        RequestV1::TransferLeader {
            from: VOTE,
            to: 1,
            last_log_id: LOG_ID,
        },
        RequestV1::ReadIndex { sender_vote: VOTE },
        RequestV1::Status,
        RequestV1::Write {
            command: b"a command",
        },
        RequestV1::SnapshotBegin {
            vote: VOTE,
            last_log_id: LOG_ID,
            membership,
        },
        RequestV1::SnapshotManifest { bytes: b"files" },
        RequestV1::SnapshotChunk {
            bytes: b"some bytes",
        },
        RequestV1::SnapshotEnd,
        RequestV1::FetchCheckpoint { index_min: 258 },
        RequestV1::Bootstrap(BootstrapRequestV1 {
            cluster_id: None,
            members: members.clone(),
        }),
        RequestV1::Bootstrap(BootstrapRequestV1 {
            cluster_id: Some(7),
            members,
        }),
        RequestV1::CurrentVote,
        RequestV1::Clock,
        change(Change::Add {
            name: "a".into(),
            peer: "h:1".into(),
            role: Role::Voter,
            replaces: Some(member()),
        }),
        change(Change::Promote { member: member() }),
        change(Change::Demote { member: member() }),
        change(Change::Remove { member: member() }),
        change(Change::UpdateAddress {
            member: member(),
            peer: Some("h:1".into()),
            http: None,
        }),
        change(Change::Transfer { to: None }),
        change(Change::Upgrade),
        dry_run(Risk::Quorum),
        dry_run(Risk::EvenVoters),
        dry_run(Risk::Downgrade),
        join(None),
        join(Some(258)),
        RequestV1::Admin {
            topic: "logs",
            payload: b"a question",
        },
        RequestV1::StateHash { index: 258 },
        RequestV1::StateDiffers {
            index: 258,
            agreed: DIGEST,
        },
        RequestV1::RenewSessions {
            sender_vote: VOTE,
            ids: vec![258],
        },
        RequestV1::SessionTimeLeft { id: 258 },
        RequestV1::Capacity,
        RequestV1::WriteTraced {
            command: b"c",
            trace_id: 258,
            span_id: 3,
        },
    ]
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
        TxnResult::Set {
            previous: Some(entry.clone()),
        },
        TxnResult::RangeDeleted {
            keys: 4,
            previous: vec![entry.clone()],
        },
        TxnResult::Range(RangeResult {
            entries: vec![entry],
            has_more: true,
            count: 5,
        }),
        TxnResult::Txn(TxnReply {
            succeeded: true,
            results: vec![TxnResult::PastRange],
        }),
    ]
}

fn responses() -> Vec<ResponseV1> {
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
    let written = |reply| {
        ResponseV1::Write(Ok(WriteOutcomeV1 {
            revision: 258,
            reply,
            replayed: false,
        }))
    };
    let txn_failed = |reason| {
        written(Reply::TxnFailed {
            succeeded: true,
            operation: 258,
            reason,
        })
    };
    let rejected = |rejection| ResponseV1::Write(Err(rejection));
    vec![
        ResponseV1::Vote(VoteResponseV1 {
            vote: VOTE,
            granted: true,
            last_log_id: LOG_ID,
        }),
        ResponseV1::Append(AppendResultV1::Success),
        ResponseV1::Append(AppendResultV1::PartialSuccess(LOG_ID)),
        ResponseV1::Append(AppendResultV1::Conflict),
        ResponseV1::Append(AppendResultV1::HigherVote(VOTE)),
        ResponseV1::StreamAppend(StreamAppendV1::Matched(LOG_ID)),
        ResponseV1::StreamAppend(StreamAppendV1::Conflict(LogIdV1 { term: 1, index: 2 })),
        ResponseV1::StreamAppend(StreamAppendV1::HigherVote(VOTE)),
        ResponseV1::TransferLeader,
        ResponseV1::ReadIndex(Ok(258)),
        ResponseV1::ReadIndex(Err(ReadRejectionV1::NotLeader(Some(2)))),
        ResponseV1::ReadIndex(Err(ReadRejectionV1::NoQuorum)),
        ResponseV1::Status(Box::new(status)),
        written(Reply::Nothing),
        written(Reply::Written { created: true }),
        written(Reply::Deleted { existed: true }),
        written(Reply::PrefixDeleted { keys: 258 }),
        written(Reply::PrefixTooLarge { keys_max: 258 }),
        written(Reply::PreconditionFailed { current: Some(258) }),
        written(Reply::Txn(Box::new(TxnReply {
            succeeded: true,
            results: txn_results(),
        }))),
        written(Reply::Txn(Box::new(TxnReply {
            succeeded: false,
            results: range_results(),
        }))),
        txn_failed(TxnError::NotAnInteger),
        txn_failed(TxnError::Overflow),
        txn_failed(TxnError::ResultTooLarge { bytes_max: 258 }),
        txn_failed(TxnError::Session(258, SessionError::NoSession)),
        txn_failed(TxnError::KeyNotFound),
        txn_failed(TxnError::Compacted),
        txn_failed(TxnError::FutureRevision),
        txn_failed(TxnError::TooManyKeys { keys_max: 258 }),
        written(Reply::Expired { keys: 258 }),
        written(Reply::KeyReused),
        written(Reply::Lock {
            token: 258,
            granted: true,
        }),
        written(Reply::Added(-258)),
        written(Reply::Compacted { revision: 258 }),
        written(Reply::HashCheck { log_index: 258 }),
        written(Reply::Rejected(Rejection::TokenRevoked)),
        written(Reply::Rejected(Rejection::TokenExpired)),
        written(Reply::Rejected(Rejection::ForeignSession(258))),
        written(Reply::Rejected(Rejection::QuotaExceeded(258))),
        written(Reply::Rejected(Rejection::TooManySessions(258))),
        written(Reply::Rejected(Rejection::TooManyTokens(258))),
        written(Reply::Rejected(Rejection::TokenNameTaken)),
        written(Reply::Rejected(Rejection::FutureRevision {
            requested: 258,
            current: 1,
        })),
        written(Reply::SessionFailed(SessionError::NoSession)),
        written(Reply::SessionFailed(SessionError::SessionFull {
            keys_max: 258,
        })),
        written(Reply::SessionFailed(SessionError::LockTaken)),
        written(Reply::SessionFailed(SessionError::PermitsMismatch {
            permits: 258,
        })),
        written(Reply::SessionFailed(SessionError::TooManyWaiters {
            queue_max: 258,
        })),
        written(Reply::SessionFailed(SessionError::NotHeld)),
        written(Reply::SessionFailed(SessionError::IdTaken)),
        rejected(WriteRejectionV1::NotLeader(None)),
        rejected(WriteRejectionV1::StorageFull {
            data_bytes_max: 258,
        }),
        rejected(WriteRejectionV1::MemoryFull {
            memory_bytes_max: 258,
        }),
        rejected(WriteRejectionV1::Overloaded),
        rejected(WriteRejectionV1::OutcomeUnknown("why".into())),
        rejected(WriteRejectionV1::DiskLow {
            free_bytes: 1,
            free_min: 2,
        }),
        rejected(WriteRejectionV1::IdempotencyTableFull {
            cached_responses: 1,
            expires_in_ms: 2,
        }),
        rejected(WriteRejectionV1::Invalid {
            field: "key".into(),
            reason: "why".into(),
        }),
        ResponseV1::Snapshot { vote: VOTE },
        ResponseV1::SnapshotOffsets(vec![258, 0]),
        ResponseV1::SnapshotFileMismatch { index: 2 },
        ResponseV1::Bootstrap(BootstrapResponseV1::Empty),
        ResponseV1::Bootstrap(BootstrapResponseV1::Member { cluster_id: 258 }),
        ResponseV1::Bootstrap(BootstrapResponseV1::ListMismatch("a=h:1".into())),
        ResponseV1::Bootstrap(BootstrapResponseV1::Invited { cluster_id: 258 }),
        ResponseV1::Bootstrap(BootstrapResponseV1::Admitted { cluster_id: 258 }),
        ResponseV1::Bootstrap(BootstrapResponseV1::Lost { cluster_id: 258 }),
        ResponseV1::Bootstrap(BootstrapResponseV1::FormedWith {
            cluster_id: 258,
            members: "a=h:1".into(),
        }),
        ResponseV1::Bootstrap(BootstrapResponseV1::Restored),
        ResponseV1::Failed("why".into()),
        ResponseV1::CurrentVote(VOTE),
        ResponseV1::Clock(ClockV1::Known(258)),
        ResponseV1::Clock(ClockV1::Estimated(258)),
        ResponseV1::Change(Ok(change_outcome())),
        ResponseV1::Join(JoinResponse::Redirect("h:1".into())),
        ResponseV1::Join(JoinResponse::RetryLater("why".into())),
        ResponseV1::Join(JoinResponse::Reserved(reservation())),
        ResponseV1::Join(JoinResponse::Claimed(reservation())),
        ResponseV1::Join(JoinResponse::Rejected(ChangeError::NoEffect("why".into()))),
        ResponseV1::Admin(Bytes::from_static(b"an answer")),
        ResponseV1::StateHash(StateHashV1::Hashed(DIGEST)),
        ResponseV1::StateHash(StateHashV1::Hashing),
        ResponseV1::StateHash(StateHashV1::Behind { applied: 258 }),
        ResponseV1::StateHash(StateHashV1::Missed),
        ResponseV1::StateHash(StateHashV1::Quarantined("why".into())),
        ResponseV1::StateHash(StateHashV1::Failed("why".into())),
        ResponseV1::StateDiffers,
        ResponseV1::SessionTimeLeft(Some(258)),
        ResponseV1::Capacity(CapacityV1 {
            disk_free_bytes: 258,
            disk_free_min: 1,
            data_bytes_max: 2,
            memory_bytes_max: 5,
            applied_index: 3,
            can_lead: true,
            needs_snapshot_after: Some(4),
        }),
        ResponseV1::RenewSessions(None),
        ResponseV1::RenewSessions(Some(vec![258])),
        ResponseV1::Stopped,
    ]
    .into_iter()
    .chain(change_errors().map(|rejection| ResponseV1::Change(Err(rejection))))
    .collect()
}

fn change_outcome() -> ChangeOutcome {
    let member = MemberSummary {
        id: 1,
        name: "a".into(),
        is_voter: true,
        is_reachable: false,
    };
    ChangeOutcome {
        before: vec![member],
        after: Vec::new(),
        leader_before: "a".into(),
        leader_after: "b".into(),
        log_index: Some(258),
    }
}

fn reservation() -> ReservationV1 {
    ReservationV1 {
        cluster_id: 258,
        id: 1,
        members: vec![(
            1,
            MemberAddressV1 {
                name: "a".into(),
                peer: "h:1".into(),
            },
        )],
    }
}

fn change_errors() -> [ChangeError; 14] {
    let reason = || "why".to_owned();
    [
        ChangeError::NotLeader(Some(2)),
        ChangeError::UnknownMember {
            member: "a".into(),
            members: "b, c".into(),
        },
        ChangeError::NameTaken {
            name: "a".into(),
            id: 1,
        },
        ChangeError::AddressTaken {
            address: "h:1".into(),
            by: "a".into(),
        },
        ChangeError::Invalid {
            field: "name".into(),
            reason: reason(),
        },
        ChangeError::NoEffect(reason()),
        ChangeError::Risky {
            risk: Risk::EvenVoters,
            explanation: reason(),
        },
        ChangeError::Impossible(reason()),
        ChangeError::NotCaughtUp {
            member: "a".into(),
            lag_entries: 2,
            lag_max: 1,
        },
        ChangeError::Unreachable { member: "a".into() },
        ChangeError::InProgress(reason()),
        ChangeError::NoQuorum {
            reachable: 1,
            voters: 3,
            quorum: 2,
        },
        ChangeError::LevelTooLow(reason()),
        ChangeError::OutcomeUnknown(reason()),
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
    let of_first_release = |channel| HandshakeV1::new(channel, 258, 1, "a", 2).up_to_version(10);
    channels.map(of_first_release).to_vec()
}

fn handshake_responses() -> Vec<HandshakeResponseV1> {
    let rejected = HandshakeResponseV1::Rejected;
    vec![
        HandshakeResponseV1::Accepted { version: 7 },
        rejected(HandshakeRejection::NotHearth),
        rejected(HandshakeRejection::Version {
            supported_min: 1,
            supported_max: 2,
        }),
        rejected(HandshakeRejection::ClusterMismatch),
        rejected(HandshakeRejection::NodeMismatch {
            name: "b".into(),
            id: 3,
        }),
        rejected(HandshakeRejection::EmptyNode { name: "b".into() }),
        rejected(HandshakeRejection::NotMember { name: "b".into() }),
        rejected(HandshakeRejection::DuplicateProcess {
            address: "h:1".into(),
        }),
        rejected(HandshakeRejection::TlsRequired),
        rejected(HandshakeRejection::CertificateMismatch { name: "b".into() }),
    ]
}

const PROCESS: ProcessV1 = ProcessV1 {
    incarnation: 258,
    level_max: 5,
};

fn node_info() -> NodeInfoV1 {
    NodeInfoV1 {
        process: PROCESS,
        membership: 258,
        peer: "h:1".into(),
        http: "h:2".into(),
    }
}

fn admissions() -> [(&'static str, AdmissionV1); 2] {
    let rejection = HandshakeRejection::DuplicateProcess {
        address: "h:1".into(),
    };
    [
        ("admitted", AdmissionV1::Admitted),
        ("rejected", AdmissionV1::Rejected(rejection)),
    ]
}

/// Returns the key of `request` in the golden file. The match has no wildcard, so a new variant
/// fails to compile until it is covered.
fn request_name(request: &RequestV1<'_>) -> &'static str {
    match request {
        RequestV1::Vote(_) => "vote",
        RequestV1::PreVote(_) => "pre-vote",
        RequestV1::Append(_) => "append",
        RequestV1::TransferLeader { .. } => "transfer leader",
        RequestV1::ReadIndex { .. } => "read index",
        RequestV1::Status => "status",
        RequestV1::Write { .. } => "write",
        RequestV1::SnapshotBegin { .. } => "snapshot begin",
        RequestV1::SnapshotManifest { .. } => "snapshot manifest",
        RequestV1::SnapshotChunk { .. } => "snapshot chunk",
        RequestV1::SnapshotEnd => "snapshot end",
        RequestV1::FetchCheckpoint { .. } => "fetch checkpoint",
        RequestV1::Bootstrap(BootstrapRequestV1 {
            cluster_id: None, ..
        }) => "bootstrap, query",
        RequestV1::Bootstrap(BootstrapRequestV1 {
            cluster_id: Some(_),
            ..
        }) => "bootstrap, invite",
        RequestV1::CurrentVote => "current vote",
        RequestV1::Clock => "clock",
        RequestV1::Change(ChangeRequest {
            accepted: Some(risk),
            ..
        }) => match risk {
            Risk::Quorum => "change, dry run accepting quorum risk",
            Risk::EvenVoters => "change, dry run accepting even voters",
            Risk::Downgrade => "change, dry run accepting no downgrade",
        },
        RequestV1::Change(request) => match request.change {
            Change::Add { .. } => "change, add",
            Change::Promote { .. } => "change, promote",
            Change::Demote { .. } => "change, demote",
            Change::Remove { .. } => "change, remove",
            Change::UpdateAddress { .. } => "change, update address",
            Change::Transfer { .. } => "change, transfer",
            Change::Upgrade => "change, upgrade",
        },
        RequestV1::Join(JoinRequest {
            reserved_id: None, ..
        }) => "join",
        RequestV1::Join(JoinRequest {
            reserved_id: Some(_),
            ..
        }) => "join, with a reservation",
        RequestV1::Admin { .. } => "admin",
        RequestV1::StateHash { .. } => "state hash",
        RequestV1::StateDiffers { .. } => "state differs",
        RequestV1::RenewSessions { .. } => "renew sessions",
        RequestV1::SessionTimeLeft { .. } => "session time left",
        RequestV1::Capacity => "capacity",
        RequestV1::WriteTraced { .. } => "write, traced",
    }
}

fn response_name(response: &ResponseV1) -> &'static str {
    match response {
        ResponseV1::Vote(_) => "vote",
        ResponseV1::Append(result) => match result {
            AppendResultV1::Success => "append success",
            AppendResultV1::PartialSuccess(_) => "append partial success",
            AppendResultV1::Conflict => "append conflict",
            AppendResultV1::HigherVote(_) => "append higher vote",
        },
        ResponseV1::StreamAppend(result) => match result {
            StreamAppendV1::Matched(_) => "stream matched",
            StreamAppendV1::Conflict(_) => "stream conflict",
            StreamAppendV1::HigherVote(_) => "stream higher vote",
        },
        ResponseV1::TransferLeader => "transfer leader",
        ResponseV1::ReadIndex(result) => match result {
            Ok(_) => "read index",
            Err(ReadRejectionV1::NotLeader(_)) => "read not leader",
            Err(ReadRejectionV1::NoQuorum) => "read no quorum",
        },
        ResponseV1::Status(_) => "status",
        ResponseV1::Write(Ok(WriteOutcomeV1 { reply, .. })) => match reply {
            Reply::Nothing => "written nothing",
            Reply::Written { .. } => "written",
            Reply::Deleted { .. } => "deleted",
            Reply::PrefixDeleted { .. } => "deleted prefix",
            Reply::PrefixTooLarge { .. } => "prefix too large",
            Reply::PreconditionFailed { .. } => "precondition failed",
            Reply::Txn(txn) if txn.succeeded => "txn",
            Reply::Txn(_) => "txn with ranges",
            Reply::TxnFailed { reason, .. } => match reason {
                TxnError::NotAnInteger => "txn failed",
                TxnError::Overflow => "txn failed, overflow",
                TxnError::ResultTooLarge { .. } => "txn failed, result too large",
                TxnError::Session(..) => "txn failed, session",
                TxnError::KeyNotFound => "txn failed, key not found",
                TxnError::Compacted => "txn failed, compacted",
                TxnError::FutureRevision => "txn failed, future revision",
                TxnError::TooManyKeys { .. } => "txn failed, too many keys",
            },
            Reply::Expired { .. } => "expired",
            Reply::KeyReused => "key reused",
            Reply::Lock { .. } => "lock",
            Reply::Added(_) => "added",
            Reply::Compacted { .. } => "compacted",
            Reply::HashCheck { .. } => "hash check",
            Reply::Rejected(rejection) => match rejection {
                Rejection::TokenRevoked => "rejected, token revoked",
                Rejection::TokenExpired => "rejected, token expired",
                Rejection::ForeignSession(..) => "rejected, foreign session",
                Rejection::QuotaExceeded(..) => "rejected",
                Rejection::TooManySessions(..) => "rejected, too many sessions",
                Rejection::TooManyTokens(..) => "rejected, too many tokens",
                Rejection::TokenNameTaken => "rejected, token name taken",
                Rejection::FutureRevision { .. } => "rejected, future revision",
            },
            Reply::SessionFailed(rejection) => match rejection {
                SessionError::NoSession => "no session",
                SessionError::SessionFull { .. } => "session full",
                SessionError::LockTaken => "lock taken",
                SessionError::PermitsMismatch { .. } => "permits mismatch",
                SessionError::TooManyWaiters { .. } => "too many waiters",
                SessionError::NotHeld => "not held",
                SessionError::IdTaken => "session ID taken",
            },
        },
        ResponseV1::Write(Err(rejection)) => match rejection {
            WriteRejectionV1::NotLeader(_) => "write not leader",
            WriteRejectionV1::StorageFull { .. } => "write storage full",
            WriteRejectionV1::MemoryFull { .. } => "write memory full",
            WriteRejectionV1::Overloaded => "write overloaded",
            WriteRejectionV1::OutcomeUnknown(_) => "write unknown",
            WriteRejectionV1::DiskLow { .. } => "write disk low",
            WriteRejectionV1::IdempotencyTableFull { .. } => "write idempotency table full",
            WriteRejectionV1::Invalid { .. } => "write invalid",
        },
        ResponseV1::Snapshot { .. } => "snapshot",
        ResponseV1::SnapshotOffsets(_) => "snapshot offsets",
        ResponseV1::SnapshotFileMismatch { .. } => "snapshot file mismatch",
        ResponseV1::Bootstrap(status) => match status {
            BootstrapResponseV1::Empty => "bootstrap empty",
            BootstrapResponseV1::Member { .. } => "bootstrap member",
            BootstrapResponseV1::ListMismatch(_) => "bootstrap list mismatch",
            BootstrapResponseV1::Invited { .. } => "bootstrap invited",
            BootstrapResponseV1::Admitted { .. } => "bootstrap admitted",
            BootstrapResponseV1::Lost { .. } => "bootstrap lost",
            BootstrapResponseV1::FormedWith { .. } => "bootstrap formed with",
            BootstrapResponseV1::Restored => "bootstrap restored",
        },
        ResponseV1::Failed(_) => "failed",
        ResponseV1::CurrentVote(_) => "current vote",
        ResponseV1::Clock(ClockV1::Known(_)) => "clock known",
        ResponseV1::Clock(ClockV1::Estimated(_)) => "clock estimated",
        ResponseV1::Change(Ok(_)) => "changed",
        ResponseV1::Change(Err(rejection)) => match rejection {
            ChangeError::NotLeader(_) => "change not leader",
            ChangeError::UnknownMember { .. } => "change unknown member",
            ChangeError::NameTaken { .. } => "change name taken",
            ChangeError::AddressTaken { .. } => "change address taken",
            ChangeError::Invalid { .. } => "change invalid",
            ChangeError::NoEffect(_) => "change no effect",
            ChangeError::Risky { .. } => "change risky",
            ChangeError::Impossible(_) => "change impossible",
            ChangeError::NotCaughtUp { .. } => "change not caught up",
            ChangeError::Unreachable { .. } => "change unreachable",
            ChangeError::InProgress(_) => "change in progress",
            ChangeError::NoQuorum { .. } => "change no quorum",
            ChangeError::LevelTooLow(_) => "change level too low",
            ChangeError::OutcomeUnknown(_) => "change unknown",
        },
        ResponseV1::Join(status) => match status {
            JoinResponse::Redirect(_) => "join redirect",
            JoinResponse::RetryLater(_) => "join retry later",
            JoinResponse::Reserved(_) => "join reserved",
            JoinResponse::Claimed(_) => "join claimed",
            JoinResponse::Rejected(_) => "join rejected",
        },
        ResponseV1::Admin(_) => "admin",
        ResponseV1::StateHash(hash) => match hash {
            StateHashV1::Hashed(_) => "state hashed",
            StateHashV1::Hashing => "state hashing",
            StateHashV1::Behind { .. } => "state behind",
            StateHashV1::Missed => "state missed",
            StateHashV1::Quarantined(_) => "state quarantined",
            StateHashV1::Failed(_) => "state failed",
        },
        ResponseV1::StateDiffers => "state differs",
        ResponseV1::RenewSessions(None) => "sessions not renewed",
        ResponseV1::RenewSessions(Some(_)) => "sessions renewed",
        ResponseV1::SessionTimeLeft(_) => "session time left",
        ResponseV1::Capacity(_) => "capacity",
        ResponseV1::Stopped => "stopped",
    }
}

fn handshake_response_name(response: &HandshakeResponseV1) -> &'static str {
    match response {
        HandshakeResponseV1::Accepted { .. } => "accepted",
        HandshakeResponseV1::Rejected(rejection) => match rejection {
            HandshakeRejection::NotHearth => "rejected, not Hearth",
            HandshakeRejection::Version { .. } => "rejected, version",
            HandshakeRejection::ClusterMismatch => "rejected, cluster mismatch",
            HandshakeRejection::NodeMismatch { .. } => "rejected, node mismatch",
            HandshakeRejection::EmptyNode { .. } => "rejected, empty node",
            HandshakeRejection::NotMember { .. } => "rejected, not a member",
            HandshakeRejection::DuplicateProcess { .. } => "rejected, duplicate process",
            HandshakeRejection::TlsRequired => "rejected, TLS required",
            HandshakeRejection::CertificateMismatch { .. } => "rejected, certificate mismatch",
        },
    }
}

/// Returns the name and encoding of every sample message.
fn encoded_messages() -> Vec<(String, Vec<u8>)> {
    fn golden_entry(
        kind: &str,
        name: impl std::fmt::Display,
        message: &impl Serialize,
    ) -> (String, Vec<u8>) {
        (
            format!("{kind} {name}"),
            codec::encode("message", message).unwrap(),
        )
    }
    let mut messages = Vec::new();
    messages.extend(
        requests()
            .iter()
            .map(|message| golden_entry("request", request_name(message), message)),
    );
    messages.extend(
        responses()
            .iter()
            .map(|message| golden_entry("response", response_name(message), message)),
    );
    messages.extend(
        handshakes()
            .iter()
            .map(|message| golden_entry("handshake", message.channel, message)),
    );
    messages.extend(handshake_responses().iter().map(|message| {
        golden_entry(
            "handshake-response",
            handshake_response_name(message),
            message,
        )
    }));
    messages.push(golden_entry("node-info", "of a member", &node_info()));
    messages.extend(
        admissions()
            .iter()
            .map(|(name, message)| golden_entry("admission", name, message)),
    );
    messages
}

/// Decodes and re-encodes `bytes` as the message kind that `name` starts with. Returns `None` if
/// decoding fails.
fn reencode(name: &str, bytes: &[u8]) -> Option<Vec<u8>> {
    let encode = |message: &dyn erased::Encode| message.encode();
    match name.split(' ').next() {
        Some("request") => codec::decode::<RequestV1<'_>>("request", bytes)
            .ok()
            .map(|message| encode(&message)),
        Some("response") => codec::decode::<ResponseV1>("response", bytes)
            .ok()
            .map(|message| encode(&message)),
        Some("handshake") => codec::decode::<HandshakeV1>("handshake", bytes)
            .ok()
            .map(|message| encode(&message)),
        Some("node-info") => codec::decode::<NodeInfoV1>("process", bytes)
            .ok()
            .map(|message| encode(&message)),
        Some("admission") => codec::decode::<AdmissionV1>("admission", bytes)
            .ok()
            .map(|message| encode(&message)),
        _ => codec::decode::<HandshakeResponseV1>("handshake response", bytes)
            .ok()
            .map(|message| encode(&message)),
    }
}

mod erased {
    /// A type-erased encodable message.
    pub(super) trait Encode {
        fn encode(&self) -> Vec<u8>;
    }
    impl<T: serde::Serialize> Encode for T {
        fn encode(&self) -> Vec<u8> {
            crate::codec::encode("message", self).unwrap()
        }
    }
}

#[test]
fn golden_bytes() {
    let messages = encoded_messages();
    let names: BTreeSet<&str> = messages.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names.len(), messages.len(), "duplicate message name");
    golden::check(golden::PEER, "", &messages);
    for (name, bytes) in &messages {
        assert_eq!(
            reencode(name, bytes).as_ref(),
            Some(bytes),
            "{name} does not round-trip"
        );
    }
}

#[test]
fn version_10_gets_memory_quota_as_data_quota() {
    let full = |version| {
        WriteRejectionV1::MemoryFull {
            memory_bytes_max: 7,
        }
        .for_version(version)
    };
    assert!(matches!(
        full(10),
        WriteRejectionV1::StorageFull { data_bytes_max: 7 }
    ));
    assert!(matches!(full(11), WriteRejectionV1::MemoryFull { .. }));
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
    assert_all_variants::<Role>(&samples);
    assert_all_variants::<Reply>(&samples);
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
        .map(|(index, payload)| Entry {
            log_id: LogId::new_term_index(2, index),
            payload,
        })
        .collect();
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: Some(LogId::new_term_index(1, 4)),
        leader_commit: Some(LogId::new_term_index(1, 3)),
        entries: entries.clone(),
    };
    let mut request_with_gap = request.clone();
    request_with_gap.entries.remove(1);
    let frame = RequestV1::encode_append_frame(9, &request_with_gap).unwrap();
    let RequestV1::Append(append) = codec::decode("request", &frame[12..]).unwrap() else {
        panic!()
    };
    assert!(
        append.into_request().is_err(),
        "a gap in the entries must be rejected before it reaches openraft"
    );

    let frame = RequestV1::encode_append_frame(9, &request).unwrap();
    let RequestV1::Append(append) = codec::decode("request", &frame[12..]).unwrap() else {
        panic!()
    };
    let decoded = append.into_request().unwrap();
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
    let mut valid_messages: Vec<Vec<u8>> = encoded_messages()
        .into_iter()
        .map(|(_, bytes)| bytes)
        .collect();
    valid_messages.push(Command::encode(&Op::delete("k")).unwrap().bytes().to_vec());
    valid_messages.push(sample_batch().bytes().to_vec());
    allocations::reset();
    for _ in 0..20_000 {
        let mut bytes = valid_messages[rng.random_range(0..valid_messages.len())].clone();
        mutate(&mut bytes, &mut rng);
        drop(codec::decode::<HandshakeV1>("handshake", &bytes));
        drop(codec::decode::<HandshakeResponseV1>(
            "handshake response",
            &bytes,
        ));
        drop(codec::decode::<NodeInfoV1>("process", &bytes));
        drop(codec::decode::<AdmissionV1>("admission", &bytes));
        drop(codec::decode::<ResponseV1>("response", &bytes));
        match codec::decode("request", &bytes) {
            Ok(RequestV1::Append(append)) => drop(append.into_request()),
            Ok(RequestV1::SnapshotBegin {
                last_log_id,
                membership,
                ..
            }) => {
                drop(snapshot_meta(last_log_id, membership));
            }
            _ => {}
        }
        if let Ok(batch) = CommandBatch::from_bytes(bytes.clone().into()) {
            for command in batch.commands() {
                drop((command.deciding_ranges(), command.decode()));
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
