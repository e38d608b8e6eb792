use super::*;
use crate::command::Command;
use crate::command::context::Fence;
use crate::command::level::LEVEL_9;
use crate::command::op::{Expiry, LOCK_WAITERS_MAX};
use crate::command::principal::{Grant, Principal};
use crate::command::reply::Reply;
use crate::testing::fixtures::*;

const LOCK: &str = "shop/clean";
const CLIENT: Submitter = Submitter::Unnamed;
const RESERVED: Reply = Reply::Rejected(Rejection::ReservedForJob);
const ROW: &str = "hearth/queues/q/a/1";
const MOVED_ROW: &str = "hearth/queues/q/longer/1";

fn principal(name: &str, role: &str, prefix: &str) -> Principal {
    let prefixes = vec![prefix.into()];
    Principal::Configured(Grant { name: name.into(), role: role.into(), prefixes })
}

fn job() -> Submitter {
    Submitter::Principal(principal(APPLICATION_PRINCIPAL, "write", ""))
}

fn state_at(level: u16) -> State {
    let mut state = State::default();
    set_level(&mut state, level);
    state
}

fn command(submitter: Submitter, op: &Op) -> Command {
    Command::encode_with_context(&WriteContext { submitter, ..Default::default() }, op).unwrap()
}

fn submit(state: &mut State, submitter: Submitter, op: &Op) -> Reply {
    apply_when(state, 0, command(submitter, op)).reply
}

/// Opens a session that requests the lock, and returns its ID.
fn contend(state: &mut State, submitter: Submitter, permits: u32) -> u64 {
    assert_eq!(submit(state, submitter.clone(), &Op::open_session(None, 1000)), CREATED);
    let session = state.revision();
    submit(state, submitter, &acquire(LOCK, session, permits));
    session
}

fn entries(state: &State) -> Vec<(u64, bool)> {
    state.lock_entries(LOCK).map(|it| (it.request.session, it.granted)).collect()
}

#[test]
fn clients_cannot_use_the_session_or_the_lock_of_a_job_from_level_10() {
    let name = APPLICATION_PRINCIPAL.to_owned();
    let namesake =
        Submitter::Principal(Principal::User { name, password_id: None, is_admitted: true });
    let admin = Submitter::Principal(principal("admin", "admin", ""));
    for level in [LEVEL_9, LEVEL_10] {
        let mut state = state_at(level);
        let session = contend(&mut state, job(), 1);
        let token = state.revision();
        apply_next(&mut state, Op::open_session(Some(99), 1000));
        let held = Precondition::LockHeld { lock: LOCK.into(), token };
        let conditions = vec![condition(LOCK, Predicate::Precondition(held.clone()))];
        let ops = [
            acquire(LOCK, 99, 1),
            acquire(LOCK, 99, 2),
            acquire("hearth/queues/idle", 99, 1),
            acquire("other", session, 1),
            Op::ReleaseLock { lock: LOCK.into(), session },
            Op::CancelWait { lock: LOCK.into(), session, revision: token },
            Op::end_session(session),
            attach("key", session),
            put_with("key", Expiry::Never, vec![held]),
            txn_of([TxnOp::Txn(Txn { conditions, ..Txn::default() })]),
        ];
        let mut commands = vec![command(namesake.clone(), &Op::open_session(None, 1000))];
        for submitter in [CLIENT, admin.clone(), namesake.clone()] {
            commands.extend(ops.iter().map(|op| command(submitter.clone(), op)));
            let fences = vec![Fence { lock: LOCK.into(), token }];
            let context = WriteContext { submitter, fences, ..Default::default() };
            commands.push(Command::encode_with_context(&context, &put("key", b"")).unwrap());
        }
        for command in commands {
            let reply = apply_when(&mut state.clone(), 0, command.clone()).reply;
            assert_eq!(reply == RESERVED, level == LEVEL_10, "{:?}", command.decode());
        }
        apply_next(&mut state, Op::ExpireSession { created_revision: session });
        assert_eq!(entries(&state), []);
    }
}

#[test]
fn job_evicts_the_clients_that_came_first() {
    for (permits, clients) in [(1, 1 + LOCK_WAITERS_MAX), (2, 1), (2, 3)] {
        let mut state = state_at(LEVEL_10);
        for _ in 0..clients {
            contend(&mut state, CLIENT, permits);
        }
        let jobs = [true, false].map(|granted| (contend(&mut state, job(), 1), granted));
        assert_eq!(entries(&state), jobs);
    }
}

#[test]
fn jobs_keep_their_order_across_the_upgrade() {
    for submitters in [[CLIENT, job(), CLIENT, job()], [job(), CLIENT, CLIENT, job()]] {
        let mut state = state_at(LEVEL_9);
        let mut sessions = submitters.map(|it| contend(&mut state, it, 1)).to_vec();
        assert_eq!(entries(&state).len(), 4);
        set_level(&mut state, LEVEL_10);
        sessions.retain(|id| state.is_job_session(*id));
        submit(&mut state, job(), &acquire(LOCK, sessions[1], 1));
        assert_eq!(entries(&state), [(sessions[0], true), (sessions[1], false)]);
    }
}

#[test]
fn job_starts_despite_the_session_limit_and_the_quota_from_level_10() {
    let open = Op::open_session(None, 1000);
    for (level, submitter, passes) in
        [(LEVEL_9, job(), false), (LEVEL_10, CLIENT, false), (LEVEL_10, job(), true)]
    {
        for (sessions, quota) in [(SESSIONS_MAX, u64::MAX), (0, 1)] {
            let mut state = state_at(level);
            state.sessions.usage.add("", sessions);
            let command = command(submitter.clone(), &open).with_quota(quota);
            assert_eq!(apply_when(&mut state, 0, command).reply == CREATED, passes);
        }
    }
}

#[test]
fn full_store_accepts_only_bounded_bookkeeping() {
    let mut state = state_at(LEVEL_10);
    apply_next(&mut state, txn_of([txn_put("data", [0; 3200]), txn_put(ROW, [0; 10])]));
    let revision = Precondition::Revisions(vec![state.revision()]);
    let read = condition(ROW, Predicate::Precondition(revision));
    let moved = |key: &str, bytes, other: Option<TxnOp>| {
        let ops = [txn_delete(ROW), txn_put(key, vec![0; bytes])].into_iter().chain(other);
        txn(vec![read.clone()], ops.collect(), vec![])
    };
    let long_key = format!("{QUEUE_PREFIX}{}/1", "k".repeat(ROW_KEY_BYTES_MAX));
    // The last columns say whether it passes at the quota, and far above it.
    for (name, submitter, op, expected) in [
        ("claim", job(), moved(MOVED_ROW, 11, None), [true, true]),
        ("claim in place", job(), txn_of([txn_put(ROW, [0; 11])]), [true, true]),
        ("failure", job(), moved(MOVED_ROW, 150, None), [true, false]),
        ("beyond the reserve", job(), moved(MOVED_ROW, 300, None), [false; 2]),
        ("successor", job(), moved("hearth/queues/q/a/2", 11, None), [false; 2]),
        ("own put", job(), moved(MOVED_ROW, 10, Some(txn_put("k", ""))), [false; 2]),
        ("own counter", job(), moved(MOVED_ROW, 10, Some(txn_add("k", 1))), [false; 2]),
        ("retry", CLIENT, moved(MOVED_ROW, 10, None), [true, false]),
        ("longer value", CLIENT, moved(MOVED_ROW, 11, None), [false; 2]),
        ("long key", CLIENT, moved(&long_key, 10, None), [false; 2]),
        ("copy", CLIENT, moved(MOVED_ROW, 10, Some(txn_put(ROW, ""))), [false; 2]),
        ("blind", CLIENT, txn_of([txn_delete(ROW), txn_put(MOVED_ROW, [0; 10])]), [false; 2]),
    ] {
        let passes = [state.data_bytes, 1].map(|quota| {
            let command = command(submitter.clone(), &op).with_quota(quota);
            matches!(apply_when(&mut state.clone(), 0, command).reply, Reply::Txn(_))
        });
        assert_eq!(passes, expected, "{name}");
    }
}

#[test]
fn full_store_accepts_the_record_of_a_running_job_from_level_11() {
    for (level, submitter, lock, bytes, expected) in [
        (LEVEL_11, job(), LOCK, 100, true),
        (LEVEL_10, job(), LOCK, 100, false),
        (LEVEL_11, CLIENT, LOCK, 100, false),
        (LEVEL_11, job(), "no job", 100, false),
        (LEVEL_11, job(), LOCK, JOB_RECORD_BYTES_MAX + 1, false),
    ] {
        let mut state = state_at(level);
        contend(&mut state, job(), 1);
        let put = Op::put(format!("{JOB_RECORD_PREFIX}{lock}"), vec![0; bytes]);
        let reply = apply_when(&mut state, 0, command(submitter, &put).with_quota(1)).reply;
        assert_eq!(matches!(reply, Reply::Written { .. }), expected, "{level} {lock} {bytes}");
    }
}

#[test]
fn enqueuer_gains_only_the_right_to_put_job_rows() {
    let (writer, reader) = (principal("w", "write", "own/"), principal("r", "read", "own/"));
    let enqueuer = || Submitter::Enqueuer(writer.clone());
    for (submitter, op, is_allowed) in [
        (enqueuer(), txn_put("own/key", ""), true),
        (enqueuer(), txn_put("other", ""), false),
        (enqueuer(), txn_get(ROW), false),
        (enqueuer(), txn_delete(ROW), false),
        (Submitter::Principal(writer.clone()), txn_get("own/key"), false),
        (Submitter::Enqueuer(reader), txn_get("own/key"), false),
    ] {
        let op = txn_of([txn_put(ROW, ""), op]);
        let reply = submit(&mut state_at(LEVEL_10), submitter, &op);
        assert_eq!(reply != Reply::Rejected(Rejection::Forbidden), is_allowed, "{op:?}");
    }
    // It may replace the job of a key.
    for (op, is_allowed) in
        [(txn_delete(ROW), true), (txn_delete("other"), false), (txn_get(ROW), false)]
    {
        let reply = submit(&mut state_at(LEVEL_11), enqueuer(), &txn_of([op]));
        assert_eq!(reply != Reply::Rejected(Rejection::Forbidden), is_allowed);
    }
    assert_eq!(command(enqueuer(), &txn_of([])).check().unwrap().0, LEVEL_11);
}
