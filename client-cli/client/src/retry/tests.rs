//! Tests of the retry policy for every error code, transport failure and request kind.

use std::time::Duration;

use tokio::time::Instant;

use super::RetryDecision::{Failover, Retry, Stop};
use super::{EndpointBackoff, FailureKind, RequestKind, backoff_delay};
use crate::error::{Code, Outcome, Problem};

const SECOND: Option<Duration> = Some(Duration::from_secs(1));

/// Returns a problem for each API error code, plus one that a proxy may return.
fn problems() -> Vec<Problem> {
    let known = Code::ALL.iter().map(|code| {
        problem(
            code.status().as_u16(),
            code.as_str(),
            code.retryable(),
            code.outcome(),
            code.retry_after().is_some(),
        )
    });
    let unknown = problem(401, "unauthorized", false, Outcome::NotApplied, false);
    let mut problems: Vec<Problem> = known.chain([unknown]).collect();
    problems.sort_by(|a, b| a.code.cmp(&b.code));
    problems
}

fn problem(
    status: u16,
    code: &str,
    retryable: bool,
    outcome: Outcome,
    retry_after: bool,
) -> Problem {
    Problem {
        retryable,
        outcome,
        retry_after: SECOND.filter(|_| retry_after),
        ..Problem::new(status, code)
    }
}

#[test]
fn retry_decision_for_every_code_and_request_kind() {
    for problem in problems() {
        let decide = |kind: RequestKind| kind.retry_decision(&FailureKind::Rejected(&problem));
        // The decision is the same for all kinds unless the outcome is unknown.
        let (read, write, idempotent) = match problem.code.as_str() {
            "overloaded"
            | "idempotency_full"
            | "index_unavailable"
            | "too_many_attempts"
            | "no_leader"
            | "read_failed"
            | "revision_not_reached" => (Retry(SECOND), Retry(SECOND), Retry(SECOND)),
            "client_timeout"
            | "program_not_started"
            | "state_damaged"
            | "storage_full"
            | "not_caught_up"
            | "member_unreachable"
            | "change_underway"
            | "no_quorum" => (Failover, Failover, Failover),
            "program_busy" => (Retry(None), Retry(None), Retry(None)),
            "wait_interrupted" => (Retry(SECOND), Stop, Retry(SECOND)),
            _ => (Stop, Stop, Stop),
        };
        let actual = [
            RequestKind::Read,
            RequestKind::Compute,
            RequestKind::Write,
            RequestKind::IdempotentWrite,
        ]
        .map(decide);
        assert_eq!(actual, [read, read, write, idempotent], "{problem:?}");
        assert_eq!(decide(RequestKind::AcquireLock), idempotent, "{problem:?}");
        // A rejection by the leader is final, even if it is marked as retryable.
        let change = if problem.code == "no_leader" { Retry(SECOND) } else { Stop };
        assert_eq!(
            [RequestKind::MembershipChange, RequestKind::DryRun].map(decide),
            [change, change],
            "{problem:?}"
        );
    }
}

/// Some error codes determine the outcome of a write after a lost attempt, and the others do not. A
/// new code must be added to one of the two lists.
#[test]
fn every_code_is_classified_as_definitive_or_not() {
    let expected_definitive = [
        "body_too_large",
        "duplicate",
        "future_revision",
        "headers_too_large",
        "idempotency_key_reused",
        "integer_overflow",
        "invalid_age",
        "invalid_body",
        "invalid_header",
        "invalid_key",
        "invalid_name",
        "invalid_parameter",
        "invalid_request",
        "key_not_found",
        "key_too_long",
        "lock_lost",
        "lock_taken",
        "not_an_integer",
        "out_of_bounds",
        "precondition_failed",
        "prefix_too_large",
        "result_too_large",
        "session_full",
        "session_not_found",
        "unsupported_encoding",
        "unsupported_media_type",
        "uri_too_long",
    ];
    let expected_non_definitive = [
        "address_taken",
        "change_underway",
        "client_timeout",
        "compacted",
        "forbidden",
        "foreign_origin",
        "history_held",
        "idempotency_full",
        "impossible_change",
        "index_unavailable",
        "indexes_full",
        "internal",
        "level_too_low",
        "member_not_found",
        "member_unreachable",
        "method_not_allowed",
        "name_taken",
        "no_leader",
        "no_quorum",
        "not_caught_up",
        "not_elected",
        "not_found",
        "other_permits",
        "outcome_unknown",
        "overloaded",
        "pointless_change",
        "program_busy",
        "program_failed",
        "program_not_started",
        "program_timeout",
        "read_failed",
        "revision_not_reached",
        "risky_change",
        "state_damaged",
        "storage_full",
        "token_configured",
        "token_not_found",
        "tokens_full",
        "too_many_attempts",
        "unauthenticated",
        "unauthorized",
        "unexpected_value",
        "unknown_host",
        "unknown_transfer_coding",
        "wait_interrupted",
    ];
    let (definitive, non_definitive): (Vec<Problem>, Vec<Problem>) =
        problems().into_iter().partition(Problem::is_definitive);
    let codes = |problems: Vec<Problem>| {
        problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
    };
    assert_eq!(codes(definitive), expected_definitive);
    assert_eq!(codes(non_definitive), expected_non_definitive);
}

#[test]
fn error_of_a_proxy_counts_as_lost_response() {
    let problem = problem(502, "", false, Outcome::Unknown, false);
    let decide = |kind: RequestKind| kind.retry_decision(&FailureKind::Rejected(&problem));
    assert_eq!(decide(RequestKind::Read), Retry(None));
    assert_eq!(decide(RequestKind::Write), Stop);
    assert_eq!(decide(RequestKind::IdempotentWrite), Retry(None));
}

#[test]
fn retryable_unknown_outcome_is_retried_unless_write_has_no_key() {
    let problem = problem(504, "outcome_unknown", true, Outcome::Unknown, true);
    let decide = |kind: RequestKind| kind.retry_decision(&FailureKind::Rejected(&problem));
    assert_eq!(decide(RequestKind::Read), Retry(SECOND));
    assert_eq!(decide(RequestKind::Write), Stop);
    assert_eq!(decide(RequestKind::IdempotentWrite), Retry(SECOND));
}

#[test]
fn retry_without_response_depends_on_whether_request_was_sent() {
    for (kind, lost) in [
        (RequestKind::Read, Retry(None)),
        (RequestKind::Compute, Retry(None)),
        (RequestKind::Write, Stop),
        (RequestKind::IdempotentWrite, Retry(None)),
        (RequestKind::MembershipChange, Stop),
        (RequestKind::DryRun, Retry(None)),
    ] {
        assert_eq!(kind.retry_decision(&FailureKind::NotSent), Retry(None), "{kind:?}");
        assert_eq!(kind.retry_decision(&FailureKind::ResponseLost), lost, "{kind:?}");
    }
}

#[test]
fn backoff_doubles_up_to_one_second_with_jitter() {
    let ms = |failures, jitter| backoff_delay(failures, jitter).as_millis();
    assert_eq!([1, 2, 3, 4, 5, 6, 40].map(|n| ms(n, 1.0)), [50, 100, 200, 400, 800, 1000, 1000]);
    assert_eq!([1, 5, 6].map(|n| ms(n, 0.0)), [25, 400, 500]);
    assert_eq!(ms(2, 0.5), 75);
}

#[test]
fn tries_each_endpoint_immediately_then_after_backoff() {
    let now = Instant::now();
    let mut backoff = EndpointBackoff::new(3, 1, now);
    for (step, expected) in [1, 2, 0].into_iter().enumerate() {
        assert!(!backoff.all_tried());
        assert_eq!(backoff.next_endpoint(), Some((expected, now)));
        // `Retry-After` overrides the backoff only if it is longer.
        let retry_after = [Some(Duration::from_secs(2)), None, Some(Duration::from_millis(1))];
        backoff.schedule_retry(expected, now, retry_after[step], 1.0);
    }
    assert!(backoff.all_tried());
    let after = |ms| now + Duration::from_millis(ms);
    assert_eq!(backoff.next_endpoint(), Some((2, after(50))));
    backoff.schedule_retry(2, after(50), None, 1.0);
    assert_eq!(backoff.next_endpoint(), Some((0, after(50))));
    backoff.exclude(0);
    assert_eq!(backoff.next_endpoint(), Some((2, after(150))));
    backoff.exclude(2);
    assert_eq!(backoff.next_endpoint(), Some((1, after(2000))));
    backoff.exclude(1);
    assert_eq!(backoff.next_endpoint(), None);
}

#[test]
fn overflowing_retry_after_excludes_endpoint() {
    let now = Instant::now();
    let mut backoff = EndpointBackoff::new(1, 0, now);
    backoff.schedule_retry(0, now, Some(Duration::MAX), 0.0);
    assert_eq!(backoff.next_endpoint(), None);
}

#[test]
fn abandonable_attempt_gets_fraction_of_remaining_time() {
    let now = Instant::now();
    let after = |ms| now + Duration::from_millis(ms);
    for kind in [RequestKind::Read, RequestKind::IdempotentWrite] {
        assert_eq!(kind.deadline_for_attempt(now, after(10_000), 3), after(5500));
        assert_eq!(kind.deadline_for_attempt(now, after(60_000), 3), after(6000));
        assert_eq!(kind.deadline_for_attempt(now, after(10_000), 1), after(10_000));
        assert_eq!(kind.deadline_for_attempt(now, after(150), 3), after(100));
        assert_eq!(kind.deadline_for_attempt(now, after(5), 3), after(5));
        assert_eq!(kind.deadline_for_attempt(after(10), after(5), 3), after(5));
    }
    assert_eq!(RequestKind::DryRun.deadline_for_attempt(now, after(30_000), 3), after(12_000));
    for kind in [RequestKind::Compute, RequestKind::Write, RequestKind::MembershipChange] {
        assert_eq!(kind.deadline_for_attempt(now, after(9000), 3), after(9000));
    }
}

/// A node reports after 10 s that there is no leader. If the last attempt timed out before that,
/// the outcome of the change would be unknown.
#[test]
fn membership_change_is_retried_only_with_time_for_response() {
    let now = Instant::now();
    let after = |seconds| now + Duration::from_secs(seconds);
    let previous_duration = Duration::from_secs(10);
    assert_eq!(
        RequestKind::MembershipChange.latest_retry_time(after(30), previous_duration),
        after(15)
    );
    assert_eq!(
        RequestKind::MembershipChange.latest_retry_time(after(30), Duration::ZERO),
        after(30)
    );
    for kind in [
        RequestKind::Read,
        RequestKind::Compute,
        RequestKind::Write,
        RequestKind::IdempotentWrite,
        RequestKind::DryRun,
    ] {
        assert_eq!(kind.latest_retry_time(after(30), previous_duration), after(30));
    }
}

#[test]
fn local_program_leaves_time_for_its_last_attempt() {
    let reserved = |seconds| RequestKind::Program.reserved_time(Duration::from_secs(seconds));
    assert_eq!([30, 600].map(|seconds| reserved(seconds).as_secs()), [20, 22]);
}
