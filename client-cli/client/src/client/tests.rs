//! Tests for endpoint selection, retries and failover.

use std::assert_matches;
use std::time::{Duration, Instant};

use hyper::header::HeaderValue;

use super::Client;
use crate::endpoint::Endpoint;
use crate::error::{Code, EndpointFailure, Error, Outcome};
use crate::idempotency::WriteResult;
use crate::kv::{Consistency, PutOptions, PutResponse};
use crate::membership::{ChangeMode, MembershipChange};
use crate::mock_server::{
    MockServer, Reply, client_with, closed_endpoint, json, problem, problem_with_retry_after,
    rejection, text_reply,
};
use crate::options::{Options, Token};

const WRITTEN: &str = r#"{"key":"k","revision":7,"created":true}"#;

fn client(endpoints: &[&Endpoint]) -> Client {
    client_with(endpoints, Options::default())
}

fn with_timeout(request_timeout: Duration) -> Options {
    Options { request_timeout, ..Options::default() }
}

/// Starts one server that sends `first` and another that sends `second`.
async fn two_servers(first: Reply, second: Reply) -> (MockServer, MockServer) {
    (MockServer::start(vec![first]).await, MockServer::start(vec![second]).await)
}

fn request_counts(first: &MockServer, second: &MockServer) -> (usize, usize) {
    (first.requests().len(), second.requests().len())
}

async fn put(client: &Client) -> Result<WriteResult<PutResponse>, Error> {
    client.kv_put("k", "v", &PutOptions::default()).await
}

#[tokio::test]
async fn connection_is_reused_until_the_server_closes_it() {
    let close = json(WRITTEN).with_header("Connection: close");
    let replies = vec![close.clone(), close, json(WRITTEN), json(WRITTEN), json(WRITTEN)];
    let server = MockServer::start(replies).await;
    let client = server.client();
    for connection in [0, 1, 2, 2, 2] {
        put(&client).await.unwrap();
        assert_eq!(server.requests().pop().unwrap().connection, connection);
    }
}

#[tokio::test]
async fn fails_over_and_prefers_working_endpoint() {
    let down = closed_endpoint().await;
    let up = MockServer::start(vec![json(WRITTEN), json("5")]).await;
    let client = client(&[&down, &up.endpoint]);
    let written = put(&client).await.unwrap();
    assert_eq!((written.revision, written.replayed), (7, false));
    assert_eq!(client.endpoint_set().current().1, 1);
    assert_eq!(client.cpu().await.unwrap(), 5);
    assert_eq!(up.request_lines(), ["PUT /v1/kv/k", "GET /cpu"]);
}

#[tokio::test]
async fn error_lists_all_unreachable_endpoints() {
    let (first, second) = (closed_endpoint().await, closed_endpoint().await);
    let error = put(&client(&[&first, &second])).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied);
    let Error::Unreachable { tried } = error else { panic!("{error:?}") };
    let refused = |endpoint| EndpointFailure { endpoint, reason: "connection refused".into() };
    assert_eq!(tried, [refused(first), refused(second)]);
}

#[tokio::test]
async fn write_is_not_retried_after_connection_loss_or_timeout() {
    for (reply, timeout_ms) in [(Reply::Close, 10_000), (Reply::Hang, 200)] {
        let (failing, other) = two_servers(reply, json(WRITTEN)).await;
        let options = with_timeout(Duration::from_millis(timeout_ms));
        let client = client_with(&[&failing.endpoint, &other.endpoint], options);
        let error = put(&client).await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_matches!(error, Error::OutcomeUnknown { endpoint, .. } if endpoint == failing.endpoint);
        assert_eq!(request_counts(&failing, &other), (1, 0));
    }
}

#[tokio::test]
async fn write_is_not_retried_after_reused_connection_fails() {
    let server = MockServer::start(vec![json("1"), Reply::Close, json(WRITTEN)]).await;
    let client = server.client();
    client.cpu().await.unwrap();
    let error = put(&client).await.unwrap_err();
    assert_matches!(error, Error::OutcomeUnknown { .. });
    assert_eq!(server.request_lines(), ["GET /cpu", "PUT /v1/kv/k"]);
}

#[tokio::test]
async fn write_is_retried_only_if_not_applied() {
    for (status, retryable, outcome, is_retried) in [
        (503, true, "not_applied", true),
        (503, false, "not_applied", false),
        (504, true, "unknown", false),
    ] {
        let (rejecting, other) =
            two_servers(problem(status, "some_code", retryable, outcome), json(WRITTEN)).await;
        let client = client(&[&rejecting.endpoint, &other.endpoint]);
        let result = put(&client).await;
        assert_eq!(result.is_ok(), is_retried, "{status} {retryable} {outcome}");
        assert_eq!(other.request_lines().len(), usize::from(is_retried));
        if let Err(error) = result {
            let Error::Api(problem) = error else { panic!("{error:?}") };
            assert_eq!((problem.code.as_str(), problem.request_id.as_str()), ("some_code", "r1"));
        }
    }
}

/// The next node may be frozen, which would turn a definite rejection into an unknown outcome.
#[tokio::test]
async fn membership_change_rejected_by_leader_is_not_retried() {
    let member_unreachable = || problem(409, "member_unreachable", true, "not_applied");
    for mode in [ChangeMode::Apply, ChangeMode::DryRun] {
        let (leader, frozen) = two_servers(member_unreachable(), Reply::Hang).await;
        let client = client(&[&leader.endpoint, &frozen.endpoint]);
        let change = MembershipChange::TransferLeadership(Some("n2".to_owned()));
        let error = client.change_membership(&change, mode, None).await.unwrap_err();
        assert!(error.has_code(Code::MemberUnreachable), "{error:?}");
        assert_eq!(request_counts(&leader, &frozen), (1, 0));
    }
}

#[tokio::test]
async fn proxy_error_makes_write_unknown_and_read_fail_over() {
    let page = || text_reply(502, "text/html", "<h1>502</h1>");
    let proxy = MockServer::start(vec![page(), page()]).await;
    let other = MockServer::start(vec![json("3")]).await;
    let client = client(&[&proxy.endpoint, &other.endpoint]);
    let error = client.delete_ages("n", None).await.unwrap_err();
    assert_matches!(error, Error::OutcomeUnknown { .. });
    assert_eq!(client.cpu().await.unwrap(), 3);
}

#[tokio::test]
async fn read_fails_over_on_disconnect_hang_or_retryable_error() {
    let busy = || problem(503, "no_leader", true, "not_applied");
    for reply in [Reply::Close, Reply::Hang, busy()] {
        let (failing, other) = two_servers(reply, json("[]")).await;
        let client = client_with(
            &[&failing.endpoint, &other.endpoint],
            with_timeout(Duration::from_secs(1)),
        );
        assert_eq!(client.list_ages("n", Consistency::Linearizable).await.unwrap(), []);
        assert_eq!(request_counts(&failing, &other), (1, 1));
    }
}

/// A node that is still processing a request responds to liveness probes.
#[tokio::test]
async fn only_unresponsive_node_is_abandoned_early() {
    let (frozen, other) = two_servers(Reply::Hang, json("5")).await;
    let slow = MockServer::start(vec![Reply::Hang]).await;
    let down = closed_endpoint().await;
    frozen.freeze();
    let cpu = async |endpoints: [&Endpoint; 2], timeout_s| {
        client_with(&endpoints, with_timeout(Duration::from_secs(timeout_s))).cpu().await
    };
    let (moved, on_slow, without_alternative) = tokio::join!(
        cpu([&frozen.endpoint, &other.endpoint], 30),
        cpu([&slow.endpoint, &other.endpoint], 3),
        cpu([&frozen.endpoint, &down], 3),
    );
    assert_eq!(moved.unwrap(), 5);
    assert!(on_slow.is_err() && without_alternative.is_err());
    assert_eq!(request_counts(&frozen, &other), (2, 1));
}

#[tokio::test]
async fn write_without_key_is_not_sent_to_frozen_node() {
    let (frozen, other) = two_servers(Reply::Hang, json(WRITTEN)).await;
    frozen.freeze();
    put(&client(&[&frozen.endpoint, &other.endpoint])).await.unwrap();
    assert_eq!(request_counts(&frozen, &other), (0, 1));
}

#[tokio::test]
async fn call_after_lost_response_starts_elsewhere() {
    let (failing, other) = two_servers(Reply::Close, json(WRITTEN)).await;
    let client = client(&[&failing.endpoint, &other.endpoint]);
    assert_eq!(put(&client).await.unwrap_err().outcome(), Outcome::Unknown);
    put(&client).await.unwrap();
    assert_eq!(request_counts(&failing, &other), (1, 1));
}

#[tokio::test]
async fn reports_rejection_rather_than_connection_error() {
    let rejecting = MockServer::start(vec![problem(503, "no_leader", true, "not_applied")]).await;
    let down = closed_endpoint().await;
    let error = put(&client(&[&rejecting.endpoint, &down])).await.unwrap_err();
    assert!(error.has_code(Code::NoLeader), "{error:?}");
}

#[tokio::test]
async fn failed_read_has_outcome_not_applied() {
    let server = MockServer::start(vec![problem(504, "timeout", false, "unknown")]).await;
    assert_eq!(server.client().cpu().await.unwrap_err().outcome(), Outcome::NotApplied);
}

/// The key's age lets a node detect a retry that arrives after its cached response has expired.
#[tokio::test]
async fn retried_write_sends_idempotency_key_age() {
    let server = MockServer::start(vec![Reply::Close, json(WRITTEN)]).await;
    put_once(&[&server.endpoint], Options::default()).await.unwrap();
    let ages = server.header_values("idempotency-key-age");
    assert!(ages[0].is_empty() && !ages[1].is_empty(), "{ages:?}");
}

#[tokio::test]
async fn local_program_is_not_retried_if_it_may_have_run() {
    let failed = problem(502, "program_failed", false, "unknown");
    let missing = problem(502, "program_not_started", true, "not_applied");
    for (first, retries, outcome) in [
        (failed, 0, Some(Outcome::Unknown)),
        (Reply::Close, 0, Some(Outcome::Unknown)),
        (missing, 1, None),
    ] {
        let (failing, other) = two_servers(first, json("7")).await;
        let client = client(&[&failing.endpoint, &other.endpoint]);
        let result = client.local_program().await;
        assert_eq!(other.request_lines().len(), retries, "{result:?}");
        assert_eq!(result.err().map(|error| error.outcome()), outcome);
    }
}

#[tokio::test]
async fn enforces_response_size_limit() {
    let server = MockServer::start(vec![json(&"1".repeat(200))]).await;
    let options = Options { response_bytes_max: 100, ..Options::default() };
    let client = client_with(&[&server.endpoint], options);
    let error = client.cpu().await.unwrap_err();
    assert!(error.to_string().ends_with("the response exceeds the limit of 100 bytes"), "{error}");
    assert_eq!(server.request_lines().len(), 1);
}

#[tokio::test]
async fn ipv6_endpoints_work() {
    // Containers often lack `::1`. A mapped address uses the same syntax and socket family.
    let server = MockServer::start_on("[::ffff:127.0.0.1]:0", vec![json("4")]).await;
    assert_eq!(server.client().cpu().await.unwrap(), 4);
    let host = format!("host: {}", server.endpoint);
    server.requests()[0].assert_header(&host);
}

#[tokio::test]
async fn sends_traceparent_and_token_but_never_prints_the_token() {
    let server = MockServer::start(vec![json("1")]).await;
    let token: Token = " s3cret ".parse().unwrap();
    let options = Options {
        token: Some(token),
        traceparent: Some(HeaderValue::from_static("00-1-2-01")),
        ..Options::default()
    };
    assert!(!format!("{options:?}").contains("s3cret"));
    let client = client_with(&[&server.endpoint], options);
    client.cpu().await.unwrap();
    server.requests()[0].assert_header("authorization: Bearer s3cret");
    server.requests()[0].assert_header("traceparent: 00-1-2-01");

    let options = Options { token: Some("s3cret\n2".parse().unwrap()), ..Options::default() };
    let error = Client::new(vec![server.endpoint.clone()], options).err().unwrap();
    assert_matches!(&error, Error::Usage(text) if !text.contains("s3cret"));
}

#[test]
fn rejects_ambiguous_credentials_and_never_prints_the_password() {
    for (name, token) in [("root:s3cret", None), ("root", Some(Token::new("t")))] {
        let user = Some(crate::options::User { name: name.into(), password: "s3cret".into() });
        let options = Options { user, token, ..Options::default() };
        let error = options.authorization().unwrap_err();
        assert!(!format!("{options:?} {error:?}").contains("s3cret"));
    }
}

#[test]
fn requires_at_least_one_endpoint() {
    assert_matches!(Client::new(Vec::new(), Options::default()), Err(Error::Usage(_)));
}

#[tokio::test]
async fn health_check_queries_only_the_given_endpoint() {
    let failing = "[+]storage ok\n[-]leader failed: none\n";
    let server = MockServer::start(vec![
        text_reply(503, "text/plain", failing),
        problem(503, "not_ready", true, "not_applied"),
        text_reply(200, "text/plain", "[+]storage ok\n"),
    ])
    .await;
    let other = closed_endpoint().await;
    let client = client(&[&other]);
    for failing in [&[("leader", "none")][..], &[("ready", "why")], &[]] {
        let health = client.check_readiness(&server.endpoint).await.unwrap();
        assert_eq!(health.failing_checks().collect::<Vec<_>>(), failing);
        assert_eq!(health.healthy, failing.is_empty());
    }
    assert_matches!(client.check_readiness(&other).await, Err(Error::Unreachable { .. }));
    assert_eq!(server.request_lines(), ["GET /readyz?verbose"; 3]);
}

/// Sends a put with the idempotency key `once`, using the timeouts in `options`.
async fn put_once(
    endpoints: &[&Endpoint],
    options: Options,
) -> Result<WriteResult<PutResponse>, Error> {
    let put =
        PutOptions { idempotency_key: Some("once".parse().unwrap()), ..PutOptions::default() };
    client_with(endpoints, options).kv_put("k", "v", &put).await
}

#[tokio::test]
async fn idempotent_write_is_retried_after_unknown_outcome() {
    let unknown = || problem(504, "outcome_unknown", true, "unknown");
    let replay = || json(WRITTEN).with_header("Hearth-Idempotent-Replay: true");
    for reply in [Reply::Close, Reply::Hang, unknown(), text_reply(502, "text/html", "")] {
        let (failing, other) = two_servers(reply, replay()).await;
        let options = with_timeout(Duration::from_secs(1));
        let written = put_once(&[&failing.endpoint, &other.endpoint], options).await.unwrap();
        assert_eq!((written.revision, written.replayed), (7, true));
        for server in [failing, other] {
            let requests = server.requests();
            assert_eq!(requests.len(), 1);
            requests[0].assert_header("idempotency-key: once");
            assert_eq!(requests[0].body, b"v");
        }
    }
}

#[tokio::test]
async fn retries_same_endpoint_with_backoff() {
    let unknown = || problem(504, "outcome_unknown", true, "unknown");
    let server =
        MockServer::start(vec![Reply::Close, unknown(), Reply::Close, json(WRITTEN)]).await;
    let started = Instant::now();
    put_once(&[&server.endpoint], Options::default()).await.unwrap();
    // At least half of 50, 100 and 200 ms.
    assert!(started.elapsed() >= Duration::from_millis(175), "{:?}", started.elapsed());
    assert_eq!(server.request_lines(), ["PUT /v1/kv/k"; 4]);
}

#[tokio::test]
async fn honors_retry_after_within_deadline() {
    let busy = || problem_with_retry_after(429, "overloaded", 1);
    let server = MockServer::start(vec![busy(), json(WRITTEN)]).await;
    let started = Instant::now();
    put(&server.client()).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());

    let long = || problem_with_retry_after(503, "no_leader", 60);
    let (first, second) = two_servers(long(), long()).await;
    let started = Instant::now();
    let error = client(&[&first.endpoint, &second.endpoint]).cpu().await.unwrap_err();
    assert!(error.has_code(Code::NoLeader), "{error}");
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "the client waited for a retry that falls after the deadline"
    );
    assert_eq!(request_counts(&first, &second), (1, 1));
}

#[tokio::test]
async fn rejection_without_retry_after_is_not_retried_on_same_endpoint() {
    let full = || problem(507, "storage_full", true, "not_applied");
    let (first, second) = two_servers(full(), full()).await;
    let error =
        put_once(&[&first.endpoint, &second.endpoint], Options::default()).await.unwrap_err();
    assert!(error.has_code(Code::StorageFull), "{error}");
    assert_eq!(request_counts(&first, &second), (1, 1));
}

#[tokio::test]
async fn lost_write_stays_unknown_without_definitive_response() {
    let failing = MockServer::start(vec![Reply::Close]).await;
    let rejecting = MockServer::start(vec![problem_with_retry_after(503, "no_leader", 60)]).await;
    let options = with_timeout(Duration::from_millis(300));
    let error = put_once(&[&failing.endpoint, &rejecting.endpoint], options).await.unwrap_err();
    let Error::OutcomeUnknown { endpoint, idempotency_key, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!((endpoint, idempotency_key.as_ref().unwrap().as_str()), (&failing.endpoint, "once"));

    // A response that the cluster caches under the idempotency key is definitive.
    let failing = MockServer::start(vec![Reply::Close]).await;
    let failed = rejection(412, "precondition_failed");
    let healthy = MockServer::start(vec![failed]).await;
    let error =
        put_once(&[&failing.endpoint, &healthy.endpoint], Options::default()).await.unwrap_err();
    assert!(error.has_code(Code::PreconditionFailed), "{error:?}");
}

#[tokio::test]
async fn waits_for_node_until_unreachable_timeout() {
    let endpoint = closed_endpoint().await;
    let options = Options { unreachable_timeout: Duration::from_secs(8), ..Options::default() };
    let endpoints = [&endpoint];
    let mut waiting = std::pin::pin!(put_once(&endpoints, options));
    // Without `unreachable_timeout`, the call would have failed long before this.
    assert!(
        tokio::time::timeout(Duration::from_millis(300), &mut waiting).await.is_err(),
        "the client gave up too early"
    );
    let late = MockServer::start_on(&endpoint.to_string(), vec![json(WRITTEN)]).await;
    waiting.await.unwrap();
    assert_eq!(late.request_lines().len(), 1);
}

#[test]
fn debug_output_omits_the_token() {
    let options = Options { token: Some("s3cret".parse().unwrap()), ..Options::default() };
    let client = Client::new(vec!["http://host1:1".parse().unwrap()], options).unwrap();
    let text = format!("{client:?}");
    assert!(text.contains("host1") && !text.contains("s3cret"), "{text}");
}
