//! Every message in frozen bytes, and decoders under fire.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::*;
use crate::command::Command;
use crate::command::op::Op;
use crate::command::reply::{Got, Reply, SessionRefusal, TxnRefusal, TxnReply, TxnResult};
use crate::consensus::member::{Member, Role};
use crate::consensus::types::{LogId, Membership, Vote};
use crate::membership::change::{Change, Changed, MemberSummary, Step};
use crate::membership::join::{Join, JoinAnswer, PlaceV1};
use crate::membership::refusal::{ChangeRefusal, Risk};
use crate::peer::hello::{AdmissionV1, HelloAnswerV1, HelloV1, IntroductionV1, Lane, ProcessV1, Refusal};
use crate::seed::seed;
use crate::snapshot::transfer;
use crate::state::tests::{Nowhere, sample_state};
use crate::{codec, golden};

const VOTE: VoteV1 = VoteV1 { term: 3, node_id: 2, committed: true };
const DIGEST: DigestV1 = DigestV1 { contents: 1, kept: 2 };
const ID: Option<LogIdV1> = Some(LogIdV1 { term: 3, index: 258 });

fn requests() -> Vec<RequestV1<'static>> {
    let vote = VoteRequestV1 { vote: VOTE, last_log_id: ID, leadership_transfer: true };
    let members = vec![(1, MemberAddressV1 { name: "a".into(), peer: "h:1".into() })];
    let voter = Member { http: "h:2".into(), ..Member::new("a", "h:1") };
    let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, voter)])).unwrap();
    let membership = StoredMembershipV2 { log_id: ID, membership: (&membership).into() };
    let change = |change| RequestV1::Change(ChangeRequest { change, accepted: None, step: Step::Make });
    let member = || "a".to_owned();
    let join = |place| {
        RequestV1::Join(Join {
            name: "a".into(),
            peer: "h:1".into(),
            http: "h:2".into(),
            role: Role::Learner,
            replaces: None,
            place,
            level: 4,
        })
    };
    let entry = |kind, body| EntryV1 { log_id: LogIdV1 { term: 3, index: 259 }, kind, body };
    vec![
        RequestV1::Vote(vote),
        RequestV1::PreVote(VoteRequestV1 { last_log_id: None, leadership_transfer: false, ..vote }),
        RequestV1::Append(AppendV1 {
            vote: VOTE,
            prev_log_id: ID,
            committed: None,
            entries: vec![entry(0, b""), entry(1, b"a command")],
        }),
        RequestV1::TransferLeader { from: VOTE, to: 1, last_log_id: ID },
        RequestV1::ReadIndex { held: VOTE },
        RequestV1::Status,
        RequestV1::Write { command: b"a command" },
        RequestV1::SnapshotBegin { vote: VOTE, last_log_id: ID, membership },
        RequestV1::SnapshotChunk { bytes: b"some bytes" },
        RequestV1::SnapshotEnd,
        RequestV1::Found(FoundV1 { cluster_id: None, members: members.clone() }),
        RequestV1::Found(FoundV1 { cluster_id: Some(7), members }),
        RequestV1::HeldVote,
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
        change(Change::UpdateAddress { member: member(), peer: Some("h:1".into()), http: None }),
        change(Change::Transfer { to: None }),
        change(Change::Upgrade),
        join(None),
        join(Some(258)),
        RequestV1::Ask { topic: "logs", question: b"a question" },
        RequestV1::StateHash { index: 258 },
        RequestV1::StateDiffers { index: 258, agreed: DIGEST },
        RequestV1::RenewSessions { held: VOTE, ids: vec![258] },
        RequestV1::WriteTraced { command: b"c", trace_id: 258, span_id: 3 },
    ]
}

/// One of each.
fn txn_results() -> Vec<TxnResult> {
    let got = Got {
        value: Bytes::from_static(b"v"),
        content_type: "t".into(),
        revision: 2,
        created_revision: 1,
        expires_in_ms: Some(258),
    };
    vec![
        TxnResult::Put { created: true },
        TxnResult::Deleted { existed: true },
        TxnResult::Got(None),
        TxnResult::Got(Some(got)),
        TxnResult::Added(-258),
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
        keys: 4,
        data_bytes: 5,
        disk_free_bytes: 6,
        state_hash: 7,
    };
    let written = |reply| ResponseV1::Write(Ok(WrittenV1 { revision: 258, reply, replayed: false }));
    let refused = |refusal| ResponseV1::Write(Err(refusal));
    vec![
        ResponseV1::Vote(VoteResponseV1 { vote: VOTE, granted: true, last_log_id: ID }),
        ResponseV1::Append(AppendResultV1::Success),
        ResponseV1::Append(AppendResultV1::PartialSuccess(ID)),
        ResponseV1::Append(AppendResultV1::Conflict),
        ResponseV1::Append(AppendResultV1::HigherVote(VOTE)),
        ResponseV1::StreamAppend(StreamAppendV1::Matched(ID)),
        ResponseV1::StreamAppend(StreamAppendV1::Conflict(LogIdV1 { term: 1, index: 2 })),
        ResponseV1::StreamAppend(StreamAppendV1::HigherVote(VOTE)),
        ResponseV1::TransferLeader,
        ResponseV1::ReadIndex(Ok(258)),
        ResponseV1::ReadIndex(Err(ReadRefusalV1::NotLeader(Some(2)))),
        ResponseV1::ReadIndex(Err(ReadRefusalV1::NoQuorum)),
        ResponseV1::Status(Box::new(status)),
        written(Reply::Nothing),
        written(Reply::Written { created: true }),
        written(Reply::Deleted { existed: true }),
        written(Reply::PrefixDeleted { keys: 258 }),
        written(Reply::PrefixTooLarge { keys_max: 258 }),
        written(Reply::PreconditionFailed { current: Some(258) }),
        written(Reply::Txn(Box::new(TxnReply { succeeded: true, results: txn_results() }))),
        written(Reply::TxnRefused { succeeded: true, operation: 258, reason: TxnRefusal::NotAnInteger }),
        written(Reply::Expired { keys: 258 }),
        written(Reply::KeyReused),
        written(Reply::Lock { token: 258, granted: true }),
        written(Reply::Added(-258)),
        written(Reply::Rejected(crate::Rejection::QuotaExceeded(258))),
        written(Reply::SessionRefused(SessionRefusal::NoSession)),
        written(Reply::SessionRefused(SessionRefusal::SessionFull { keys_max: 258 })),
        written(Reply::SessionRefused(SessionRefusal::LockTaken)),
        written(Reply::SessionRefused(SessionRefusal::OtherPermits { permits: 258 })),
        written(Reply::SessionRefused(SessionRefusal::TooManyWait { waiting_max: 258 })),
        written(Reply::SessionRefused(SessionRefusal::NotHeld)),
        refused(WriteRefusalV1::NotLeader(None)),
        refused(WriteRefusalV1::StorageFull { data_bytes_max: 258 }),
        refused(WriteRefusalV1::Overloaded),
        refused(WriteRefusalV1::OutcomeUnknown("why".into())),
        refused(WriteRefusalV1::DiskLow { free_bytes: 1, free_min: 2 }),
        refused(WriteRefusalV1::AnswersFull { answers: 1, ends_in_ms: 2 }),
        refused(WriteRefusalV1::Invalid { field: "key".into(), reason: "why".into() }),
        ResponseV1::Snapshot { vote: VOTE },
        ResponseV1::Found(FoundAnswerV1::Blank),
        ResponseV1::Found(FoundAnswerV1::Member { cluster_id: 258 }),
        ResponseV1::Found(FoundAnswerV1::OtherList("a=h:1".into())),
        ResponseV1::Found(FoundAnswerV1::Invited { cluster_id: 258 }),
        ResponseV1::Found(FoundAnswerV1::Admitted { cluster_id: 258 }),
        ResponseV1::Found(FoundAnswerV1::Lost { cluster_id: 258 }),
        ResponseV1::Found(FoundAnswerV1::FormedWith { cluster_id: 258, members: "a=h:1".into() }),
        ResponseV1::Found(FoundAnswerV1::Restored),
        ResponseV1::Failed("why".into()),
        ResponseV1::HeldVote(VOTE),
        ResponseV1::Clock(ClockV1::Known(258)),
        ResponseV1::Clock(ClockV1::Estimated(258)),
        ResponseV1::Change(Ok(changed())),
        ResponseV1::Join(JoinAnswer::Ask("h:1".into())),
        ResponseV1::Join(JoinAnswer::Wait("why".into())),
        ResponseV1::Join(JoinAnswer::Place(place())),
        ResponseV1::Join(JoinAnswer::Taken(place())),
        ResponseV1::Join(JoinAnswer::Refused(ChangeRefusal::Pointless("why".into()))),
        ResponseV1::Answer(Bytes::from_static(b"an answer")),
        ResponseV1::StateHash(StateHashV1::Hashed(DIGEST)),
        ResponseV1::StateHash(StateHashV1::Hashing),
        ResponseV1::StateHash(StateHashV1::Behind { applied: 258 }),
        ResponseV1::StateHash(StateHashV1::Missed),
        ResponseV1::StateHash(StateHashV1::Quarantined { index: 258 }),
        ResponseV1::StateHash(StateHashV1::Failed("why".into())),
        ResponseV1::StateDiffers,
        ResponseV1::RenewSessions(None),
        ResponseV1::RenewSessions(Some(vec![258])),
        ResponseV1::Stopped,
    ]
    .into_iter()
    .chain(change_refusals().map(|refusal| ResponseV1::Change(Err(refusal))))
    .collect()
}

fn changed() -> Changed {
    let member = MemberSummary { id: 1, name: "a".into(), is_voter: true, is_reachable: false };
    Changed {
        before: vec![member],
        after: Vec::new(),
        leader_before: "a".into(),
        leader_after: "b".into(),
        revision: Some(258),
    }
}

fn place() -> PlaceV1 {
    PlaceV1 {
        cluster_id: 258,
        id: 1,
        members: vec![(1, MemberAddressV1 { name: "a".into(), peer: "h:1".into() })],
    }
}

fn change_refusals() -> [ChangeRefusal; 14] {
    let why = || "why".to_owned();
    [
        ChangeRefusal::NotLeader(Some(2)),
        ChangeRefusal::UnknownMember { member: "a".into(), members: "b, c".into() },
        ChangeRefusal::NameTaken { name: "a".into(), id: 1 },
        ChangeRefusal::AddressTaken { address: "h:1".into(), by: "a".into() },
        ChangeRefusal::Invalid { field: "name".into(), reason: why() },
        ChangeRefusal::Pointless(why()),
        ChangeRefusal::Risky { risk: Risk::EvenVoters, explanation: why() },
        ChangeRefusal::Impossible(why()),
        ChangeRefusal::NotCaughtUp { member: "a".into(), lag_entries: 2, lag_max: 1 },
        ChangeRefusal::Unreachable { member: "a".into() },
        ChangeRefusal::Underway(why()),
        ChangeRefusal::NoQuorum { reachable: 1, voters: 3, quorum: 2 },
        ChangeRefusal::Level(why()),
        ChangeRefusal::OutcomeUnknown(why()),
    ]
}

fn hellos() -> Vec<HelloV1> {
    let lanes = [Lane::Vital, Lane::Append, Lane::Forward, Lane::Snapshot, Lane::Found, Lane::Ask];
    lanes.map(|lane| HelloV1::new(lane, 258, 1, "a", 2)).to_vec()
}

fn answers() -> Vec<HelloAnswerV1> {
    let refused = HelloAnswerV1::Refused;
    vec![
        HelloAnswerV1::Accepted { version: 7 },
        refused(Refusal::NotHearth),
        refused(Refusal::Version { spoken_min: 1, spoken_max: 2 }),
        refused(Refusal::OtherCluster),
        refused(Refusal::OtherNode { name: "b".into(), id: 3 }),
        refused(Refusal::Blank { name: "b".into() }),
        refused(Refusal::NotMember { name: "b".into() }),
        refused(Refusal::Copy { address: "h:1".into() }),
        refused(Refusal::Exposed),
        refused(Refusal::OtherName { name: "b".into() }),
    ]
}

const PROCESS: ProcessV1 = ProcessV1 { incarnation: 258, command_level: 5 };

fn introduction() -> IntroductionV1 {
    IntroductionV1 { process: PROCESS, membership: 258, peer: "h:1".into(), http: "h:2".into() }
}

fn admissions() -> [(&'static str, AdmissionV1); 2] {
    let refusal = Refusal::Copy { address: "h:1".into() };
    [("admitted", AdmissionV1::Admitted), ("refused", AdmissionV1::Refused(refusal))]
}

/// Without a wildcard: a new variant does not compile until it is in the lists above.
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
        RequestV1::SnapshotChunk { .. } => "snapshot chunk",
        RequestV1::SnapshotEnd => "snapshot end",
        RequestV1::Found(FoundV1 { cluster_id: None, .. }) => "found, question",
        RequestV1::Found(FoundV1 { cluster_id: Some(_), .. }) => "found, order",
        RequestV1::HeldVote => "held vote",
        RequestV1::Clock => "clock",
        RequestV1::Change(request) => match request.change {
            Change::Add { .. } => "change, add",
            Change::Promote { .. } => "change, promote",
            Change::Demote { .. } => "change, demote",
            Change::Remove { .. } => "change, remove",
            Change::UpdateAddress { .. } => "change, update address",
            Change::Transfer { .. } => "change, transfer",
            Change::Upgrade => "change, upgrade",
        },
        RequestV1::Join(Join { place: None, .. }) => "join",
        RequestV1::Join(Join { place: Some(_), .. }) => "join, with a place",
        RequestV1::Ask { .. } => "ask",
        RequestV1::StateHash { .. } => "state hash",
        RequestV1::StateDiffers { .. } => "state differs",
        RequestV1::RenewSessions { .. } => "renew sessions",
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
            Err(ReadRefusalV1::NotLeader(_)) => "read not leader",
            Err(ReadRefusalV1::NoQuorum) => "read no quorum",
        },
        ResponseV1::Status(_) => "status",
        ResponseV1::Write(Ok(WrittenV1 { reply, .. })) => match reply {
            Reply::Nothing => "written nothing",
            Reply::Written { .. } => "written",
            Reply::Deleted { .. } => "deleted",
            Reply::PrefixDeleted { .. } => "deleted prefix",
            Reply::PrefixTooLarge { .. } => "prefix too large",
            Reply::PreconditionFailed { .. } => "precondition failed",
            Reply::Txn(_) => "txn",
            Reply::TxnRefused { .. } => "txn refused",
            Reply::Expired { .. } => "expired",
            Reply::KeyReused => "key reused",
            Reply::Lock { .. } => "lock",
            Reply::Added(_) => "added",
            Reply::Rejected(_) => "rejected",
            Reply::SessionRefused(refusal) => match refusal {
                SessionRefusal::NoSession => "no session",
                SessionRefusal::SessionFull { .. } => "session full",
                SessionRefusal::LockTaken => "lock taken",
                SessionRefusal::OtherPermits { .. } => "other permits",
                SessionRefusal::TooManyWait { .. } => "too many wait",
                SessionRefusal::NotHeld => "not held",
            },
        },
        ResponseV1::Write(Err(refusal)) => match refusal {
            WriteRefusalV1::NotLeader(_) => "write not leader",
            WriteRefusalV1::StorageFull { .. } => "write storage full",
            WriteRefusalV1::Overloaded => "write overloaded",
            WriteRefusalV1::OutcomeUnknown(_) => "write unknown",
            WriteRefusalV1::DiskLow { .. } => "write disk low",
            WriteRefusalV1::AnswersFull { .. } => "write answers full",
            WriteRefusalV1::Invalid { .. } => "write invalid",
        },
        ResponseV1::Snapshot { .. } => "snapshot",
        ResponseV1::Found(answer) => match answer {
            FoundAnswerV1::Blank => "found blank",
            FoundAnswerV1::Member { .. } => "found member",
            FoundAnswerV1::OtherList(_) => "found other list",
            FoundAnswerV1::Invited { .. } => "found invited",
            FoundAnswerV1::Admitted { .. } => "found admitted",
            FoundAnswerV1::Lost { .. } => "found lost",
            FoundAnswerV1::FormedWith { .. } => "found formed with",
            FoundAnswerV1::Restored => "found restored",
        },
        ResponseV1::Failed(_) => "failed",
        ResponseV1::HeldVote(_) => "held vote",
        ResponseV1::Clock(ClockV1::Known(_)) => "clock known",
        ResponseV1::Clock(ClockV1::Estimated(_)) => "clock estimated",
        ResponseV1::Change(Ok(_)) => "changed",
        ResponseV1::Change(Err(refusal)) => match refusal {
            ChangeRefusal::NotLeader(_) => "change not leader",
            ChangeRefusal::UnknownMember { .. } => "change unknown member",
            ChangeRefusal::NameTaken { .. } => "change name taken",
            ChangeRefusal::AddressTaken { .. } => "change address taken",
            ChangeRefusal::Invalid { .. } => "change invalid",
            ChangeRefusal::Pointless(_) => "change pointless",
            ChangeRefusal::Risky { .. } => "change risky",
            ChangeRefusal::Impossible(_) => "change impossible",
            ChangeRefusal::NotCaughtUp { .. } => "change not caught up",
            ChangeRefusal::Unreachable { .. } => "change unreachable",
            ChangeRefusal::Underway(_) => "change underway",
            ChangeRefusal::NoQuorum { .. } => "change no quorum",
            ChangeRefusal::Level(_) => "change level",
            ChangeRefusal::OutcomeUnknown(_) => "change unknown",
        },
        ResponseV1::Join(answer) => match answer {
            JoinAnswer::Ask(_) => "join ask",
            JoinAnswer::Wait(_) => "join wait",
            JoinAnswer::Place(_) => "join place",
            JoinAnswer::Taken(_) => "join taken",
            JoinAnswer::Refused(_) => "join refused",
        },
        ResponseV1::Answer(_) => "answer",
        ResponseV1::StateHash(hash) => match hash {
            StateHashV1::Hashed(_) => "state hashed",
            StateHashV1::Hashing => "state hashing",
            StateHashV1::Behind { .. } => "state behind",
            StateHashV1::Missed => "state missed",
            StateHashV1::Quarantined { .. } => "state quarantined",
            StateHashV1::Failed(_) => "state failed",
        },
        ResponseV1::StateDiffers => "state differs",
        ResponseV1::RenewSessions(None) => "sessions not renewed",
        ResponseV1::RenewSessions(Some(_)) => "sessions renewed",
        ResponseV1::Stopped => "stopped",
    }
}

fn answer_name(answer: &HelloAnswerV1) -> &'static str {
    match answer {
        HelloAnswerV1::Accepted { .. } => "accepted",
        HelloAnswerV1::Refused(refusal) => match refusal {
            Refusal::NotHearth => "refused, not Hearth",
            Refusal::Version { .. } => "refused, version",
            Refusal::OtherCluster => "refused, other cluster",
            Refusal::OtherNode { .. } => "refused, other node",
            Refusal::Blank { .. } => "refused, blank",
            Refusal::NotMember { .. } => "refused, not a member",
            Refusal::Copy { .. } => "refused, copy",
            Refusal::Exposed => "refused, exposed",
            Refusal::OtherName { .. } => "refused, other name",
        },
    }
}

/// Every message in bytes, by name.
fn all() -> Vec<(String, Vec<u8>)> {
    fn line(kind: &str, name: impl std::fmt::Display, message: &impl Serialize) -> (String, Vec<u8>) {
        (format!("{kind} {name}"), codec::encode("message", message).unwrap())
    }
    let mut all = Vec::new();
    all.extend(requests().iter().map(|message| line("request", request_name(message), message)));
    all.extend(responses().iter().map(|message| line("response", response_name(message), message)));
    all.extend(hellos().iter().map(|message| line("hello", message.lane, message)));
    all.extend(answers().iter().map(|message| line("answer", answer_name(message), message)));
    all.push(line("introduction", "of a member", &introduction()));
    all.extend(admissions().iter().map(|(name, message)| line("admission", name, message)));
    all
}

/// Decodes and encodes again, whatever kind of message `name` says; `None` when it cannot be decoded.
fn recode(name: &str, bytes: &[u8]) -> Option<Vec<u8>> {
    let encode = |message: &dyn erased::Encode| message.encode();
    match name.split(' ').next() {
        Some("request") => {
            codec::decode::<RequestV1<'_>>("request", bytes).ok().map(|message| encode(&message))
        }
        Some("response") => {
            codec::decode::<ResponseV1>("response", bytes).ok().map(|message| encode(&message))
        }
        Some("hello") => codec::decode::<HelloV1>("hello", bytes).ok().map(|message| encode(&message)),
        Some("introduction") => {
            codec::decode::<IntroductionV1>("process", bytes).ok().map(|message| encode(&message))
        }
        Some("admission") => {
            codec::decode::<AdmissionV1>("admission", bytes).ok().map(|message| encode(&message))
        }
        _ => codec::decode::<HelloAnswerV1>("answer", bytes).ok().map(|message| encode(&message)),
    }
}

mod erased {
    /// What can be written again.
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
    let all = all();
    let names: BTreeSet<&str> = all.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names.len(), all.len(), "a name is there twice");
    golden::check(golden::PEER, "", &all);
    for (name, bytes) in &all {
        assert_eq!(recode(name, bytes).as_ref(), Some(bytes), "{name} does not come back");
    }
}

/// What openraft hands over arrives as it was, for every kind of entry.
#[test]
fn appends_come_back_as_they_were() {
    let members = BTreeMap::from([(1, Member::new("a", "h:1"))]);
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Command::encode(&Op::Delete { key: "k".into() }).unwrap()),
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
    let mut gap = request.clone();
    gap.entries.remove(1);
    let frame = RequestV1::append_frame(9, &gap).unwrap();
    let RequestV1::Append(append) = codec::decode("request", &frame[12..]).unwrap() else { panic!() };
    assert!(append.into_request().is_err(), "openraft would take it for impossible");

    let frame = RequestV1::append_frame(9, &request).unwrap();
    let RequestV1::Append(append) = codec::decode("request", &frame[12..]).unwrap() else { panic!() };
    let back = append.into_request().unwrap();
    assert_eq!(back.entries, entries);
    assert_eq!(
        (back.vote, back.prev_log_id, back.leader_commit),
        (request.vote, request.prev_log_id, request.leader_commit)
    );
}

/// Random bytes, and messages with bytes changed, cut off, doubled or put in: no decoder panics, and none
/// takes more memory at once than serde's own bound of 1 MiB for a length that is only claimed.
#[test]
fn no_input_makes_a_decoder_panic_or_take_memory() {
    const PIECE_MAX: usize = (1 << 20) + (64 << 10);
    let mut random = StdRng::seed_from_u64(seed());
    let mut good: Vec<Vec<u8>> = all().into_iter().map(|(_, bytes)| bytes).collect();
    let mut stream = Vec::new();
    transfer::write(&sample_state(), &mut stream).unwrap();
    good.push(Command::encode(&Op::Delete { key: "k".into() }).unwrap().bytes().to_vec());
    allocations::forget();
    for _ in 0..20_000 {
        let mut bytes = good[random.random_range(0..good.len())].clone();
        mutate(&mut bytes, &mut random);
        drop(codec::decode::<HelloV1>("hello", &bytes));
        drop(codec::decode::<HelloAnswerV1>("answer", &bytes));
        drop(codec::decode::<IntroductionV1>("process", &bytes));
        drop(codec::decode::<AdmissionV1>("admission", &bytes));
        drop(codec::decode::<ResponseV1>("response", &bytes));
        match codec::decode("request", &bytes) {
            Ok(RequestV1::Append(append)) => drop(append.into_request()),
            Ok(RequestV1::SnapshotBegin { last_log_id, membership, .. }) => {
                drop(snapshot_meta(last_log_id, membership));
            }
            _ => {}
        }
        drop(Command::from_bytes(bytes.into()).and_then(|command| command.decode()));
    }
    let most = allocations::largest();
    println!("at most {most} bytes at once");
    assert!(most <= PIECE_MAX, "{most} bytes at once for a message");

    // A file's records are as long as their heads say, up to the bound of a record.
    for _ in 0..2_000 {
        let mut bytes = stream.clone();
        mutate(&mut bytes, &mut random);
        drop(transfer::read(&bytes[..], |_| Nowhere));
    }
    let most = allocations::largest();
    println!("at most {most} bytes at once for a snapshot");
    assert!(most as u64 <= codec::RECORD_BYTES_MAX, "{most} bytes at once for a snapshot");
}

fn mutate(bytes: &mut Vec<u8>, random: &mut StdRng) {
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..=bytes.len());
        match random.random_range(0..6) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.random()),
            2 if at + 8 <= bytes.len() => bytes[at..at + 8].fill(0xff),
            3 => {
                let tail = bytes[at..].to_vec();
                bytes.extend(tail);
            }
            4 => {
                bytes.resize(random.random_range(0..64), 0);
                random.fill_bytes(bytes);
                if let Some(format) = bytes.first_mut() {
                    *format = 1;
                }
            }
            _ if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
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

    struct Watched;

    fn note(bytes: usize) {
        LARGEST.with(|largest| largest.set(largest.get().max(bytes)));
    }

    #[allow(unsafe_code, reason = "an allocator is unsafe by its nature; this one only counts")]
    // SAFETY: every call goes to the system's allocator as it is.
    unsafe impl GlobalAlloc for Watched {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            note(layout.size());
            unsafe { System.alloc(layout) }
        }
        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            note(layout.size());
            unsafe { System.alloc_zeroed(layout) }
        }
        unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
            unsafe { System.dealloc(memory, layout) }
        }
        unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            note(bytes);
            unsafe { System.realloc(memory, layout, bytes) }
        }
    }

    #[global_allocator]
    static ALLOCATOR: Watched = Watched;

    pub(super) fn forget() {
        LARGEST.with(|largest| largest.set(0));
    }

    /// The largest piece that this thread asked for since [`forget`], in bytes.
    pub(super) fn largest() -> usize {
        LARGEST.with(Cell::get)
    }
}
