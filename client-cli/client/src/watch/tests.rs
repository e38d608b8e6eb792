//! Tests of watches on streams that break, stall or are malformed.

use std::assert_matches;
use std::time::Duration;

use super::{Change, ElectionUpdate, Event, PutEvent, Watch, WatchOptions, WatchUpdate};
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::mock_server::{
    MockServer, Reply, StreamEnd, client_with, closed_endpoint, problem_with_retry_after,
    text_reply,
};
use crate::options::Options;

fn put_event(id: &str, key: &str) -> String {
    let revision = id.split('.').next().unwrap();
    format!(
        "event: put\n\
         id: {id}\n\
         data: \
         {{\"key\":\"{key}\",\"revision\":{revision},\"created_revision\":2,\"created\":false,\"content_type\":null,\"size\":2,\"value\":\"AP8=\"}}\n\n\
         "
    )
}

fn removal_event(event: &str, id: &str, key: &str) -> String {
    format!("event: {event}\nid: {id}\ndata: {{\"key\":\"{key}\",\"revision\":{id}}}\n\n")
}

/// Returns a stream that starts after `revision`.
fn stream(revision: u64, parts: &[&str], end: StreamEnd) -> Reply {
    let header = format!("Hearth-Revision: {revision}\r\n\r\n");
    let parts = parts.iter().map(|part| (*part).to_owned());
    Reply::Stream([header].into_iter().chain(parts).collect(), end)
}

/// Starts a server whose only stream stays open after `parts`.
async fn serve(revision: u64, parts: &[&str]) -> MockServer {
    MockServer::start(vec![stream(revision, parts, StreamEnd::Hang)]).await
}

/// Starts a server whose history begins at revision `oldest`.
async fn serve_compacted(oldest: u64) -> MockServer {
    let body = format!(r#"{{"code":"compacted","detail":"oldest is {oldest}"}}"#);
    let reply = text_reply(410, "application/problem+json", &body);
    MockServer::start(vec![reply.with_header(&format!("Hearth-Oldest-Revision: {oldest}"))]).await
}

fn client(endpoints: &[&Endpoint]) -> Client {
    client_with(
        endpoints,
        Options { request_timeout: Duration::from_secs(2), ..Options::default() },
    )
}

fn watch_all(endpoints: &[&Endpoint]) -> Watch {
    client(endpoints).watch(WatchOptions::default())
}

fn options_after(id: &str) -> WatchOptions {
    WatchOptions { after: Some(id.to_owned()), ..WatchOptions::default() }
}

async fn next_id(watch: &mut Watch) -> String {
    watch.next_event().await.unwrap().id
}

async fn assert_disconnected(watch: &mut Watch, server: &MockServer, reason: &str) {
    let expected =
        WatchUpdate::Disconnected { endpoint: server.endpoint.clone(), reason: reason.to_owned() };
    assert_eq!(watch.next().await.unwrap(), expected);
}

#[tokio::test]
async fn decodes_events_in_order() {
    let set = "event: put\n\
        id: 7\n\
        data: \
        {\"key\":\"a\\nb\",\"revision\":7,\"created_revision\":7,\"version\":1,\"created\":true,\"content_type\":\"text/plain\",\"size\":5,\"expires_in_ms\":1500}\n\n\
        ";
    let all = [
        "Hearth-Revision: 5\r\n\r\n",
        ": hello\n\n",
        set,
        &removal_event("delete", "8", "k"),
        &removal_event("expire", "9", "l"),
    ]
    .concat();
    // Send the stream both in one chunk and byte by byte.
    let bytes: Vec<String> = all.chars().map(String::from).collect();
    for parts in [vec![all], bytes] {
        let server = MockServer::start(vec![Reply::Stream(parts, StreamEnd::Hang)]).await;
        let options =
            WatchOptions { prefix: "a/b c".into(), values: false, ..WatchOptions::default() };
        let mut watch = server.client().watch(options);
        assert_eq!(watch.last_event_id(), None);
        let opened = WatchUpdate::Opened { endpoint: server.endpoint.clone(), revision: Some(5) };
        assert_eq!(watch.next().await.unwrap(), opened);
        assert_eq!(watch.last_event_id(), Some("5"));
        let set = PutEvent {
            created: true,
            created_revision: 7,
            version: 1,
            content_type: Some("text/plain".into()),
            size: 5,
            expires_in: Some(Duration::from_millis(1500)),
            value: None,
        };
        for (id, key, change) in [
            ("7", "a\nb", Change::Put(set)),
            ("8", "k", Change::Delete),
            ("9", "l", Change::Expire),
        ] {
            let revision = id.parse().unwrap();
            let event = Event {
                binary_key: None,
                id: id.into(),
                key: key.into(),
                revision,
                change,
                previous: None,
            };
            assert_eq!(watch.next().await.unwrap(), WatchUpdate::Event(event));
            assert_eq!(watch.last_event_id(), Some(id));
        }
        assert_eq!(server.request_lines(), ["GET /v1/watch?prefix=a%2Fb%20c&values=false"]);
        assert_eq!(server.header_values("last-event-id"), [""]);
    }
}

#[tokio::test]
async fn resumes_on_another_node_after_last_event() {
    // The third event of the first stream is truncated, so its ID must be ignored.
    let truncated = put_event("8", "c");
    let truncated = truncated.split_at(truncated.len() - 1).0;
    let first =
        stream(5, &[&put_event("6.1", "a"), &put_event("6", "b"), truncated], StreamEnd::Close);
    let first_server = MockServer::start(vec![first]).await;
    let second_server = serve(6, &[&put_event("8", "c")]).await;
    let mut watch = watch_all(&[&first_server.endpoint, &second_server.endpoint]);
    assert_matches!(watch.next().await.unwrap(), WatchUpdate::Opened { .. });
    for id in ["6.1", "6"] {
        let WatchUpdate::Event(event) = watch.next().await.unwrap() else {
            panic!("expected an event")
        };
        assert_eq!(event.id, id);
    }
    assert_disconnected(&mut watch, &first_server, "the stream ended").await;
    let reopened =
        WatchUpdate::Opened { endpoint: second_server.endpoint.clone(), revision: Some(6) };
    assert_eq!(watch.next().await.unwrap(), reopened);
    assert_eq!(next_id(&mut watch).await, "8");
    assert_eq!(first_server.header_values("last-event-id"), [""]);
    assert_eq!(second_server.header_values("last-event-id"), ["6"]);
}

#[tokio::test]
async fn heartbeat_advances_resume_position() {
    let first = stream(5, &[": heartbeat\nid: 17\n\n"], StreamEnd::Close);
    let second = stream(17, &[&put_event("20", "a")], StreamEnd::Hang);
    let server = MockServer::start(vec![first, second]).await;
    let mut watch = server.client().watch(options_after("4.2"));
    assert_eq!(next_id(&mut watch).await, "20");
    let line = "GET /v1/watch?prefix=&after=4.2";
    assert_eq!(server.request_lines(), [line, line]);
    assert_eq!(server.header_values("last-event-id"), ["", "17"]);
}

#[tokio::test]
async fn abandons_idle_stream() {
    let silent = serve(5, &[&put_event("6", "a")]).await;
    let other = serve(6, &[&put_event("7", "b")]).await;
    let options =
        WatchOptions { idle_timeout: Duration::from_millis(200), ..WatchOptions::default() };
    let mut watch = client(&[&silent.endpoint, &other.endpoint]).watch(options);
    next_id(&mut watch).await;
    assert_disconnected(&mut watch, &silent, "no data received for 200 ms").await;
    assert_eq!(next_id(&mut watch).await, "7");
}

#[tokio::test]
async fn leaves_frozen_node_within_an_event_although_reads_are_cancelled() {
    let frozen = serve(5, &[&put_event("6", "a"), "event: put\nid: 7\nda"]).await;
    let other = serve(6, &[&put_event("7", "b")]).await;
    let mut watch = watch_all(&[&frozen.endpoint, &other.endpoint]);
    next_id(&mut watch).await;
    frozen.freeze();
    for reads in 0.. {
        assert!(reads < 200, "the watch stays on the frozen node");
        let read = assert_disconnected(&mut watch, &frozen, crate::liveness::SILENT);
        if tokio::time::timeout(Duration::from_millis(100), read).await.is_ok() {
            break;
        }
    }
    assert_eq!(next_id(&mut watch).await, "7");
    assert_eq!(other.header_values("last-event-id"), ["6"]);
}

#[tokio::test]
async fn comments_keep_a_stream_alive() {
    let server = serve(5, &[":\n\n"; 2000]).await;
    let options =
        WatchOptions { idle_timeout: Duration::from_millis(300), ..WatchOptions::default() };
    let mut watch = server.client().watch(options);
    watch.next().await.unwrap();
    assert_disconnected(&mut watch, &server, "no data received for 300 ms").await;
}

#[tokio::test]
async fn slow_reader_resumes_after_last_received_event() {
    let overflow = "event: overflow\n\
        id: 99\n\
        data: {\"code\":\"overflow\",\"detail\":\"too slow\",\"resume_after\":\"99\"}\n\n";
    let first = stream(5, &[&put_event("6", "a"), overflow], StreamEnd::Close);
    let server =
        MockServer::start(vec![first, stream(6, &[&put_event("7", "b")], StreamEnd::Hang)]).await;
    let mut watch = server.client().watch(WatchOptions::default());
    next_id(&mut watch).await;
    assert_disconnected(&mut watch, &server, "the client could not keep up: too slow").await;
    next_id(&mut watch).await;
    assert_eq!(server.header_values("last-event-id"), ["", "6"]);
}

#[tokio::test]
async fn tries_every_node_once_after_compaction() {
    let (first, second) = (serve_compacted(70).await, serve_compacted(50).await);
    let longer_history = serve(5, &[&put_event("6", "a")]).await;
    let mut watch = client(&[&first.endpoint, &second.endpoint, &longer_history.endpoint])
        .watch(options_after("5"));
    next_id(&mut watch).await;

    let (first, second, down) =
        (serve_compacted(70).await, serve_compacted(50).await, closed_endpoint().await);
    let mut watch = client(&[&first.endpoint, &second.endpoint, &down]).watch(options_after("5"));
    let error = watch.next().await.unwrap_err();
    assert_matches!(&error, Error::Compacted { oldest_revision: Some(50), .. });
    assert_eq!(error.to_string(), "events were missed: oldest is 50");
    assert_eq!((first.request_lines().len(), second.request_lines().len()), (1, 1));
}

#[tokio::test]
async fn fails_over_from_overloaded_or_unreachable_node() {
    let busy = MockServer::start(vec![problem_with_retry_after(429, "overloaded", 60)]).await;
    let down = closed_endpoint().await;
    let good = serve(5, &[&put_event("6", "a")]).await;
    let mut watch = watch_all(&[&busy.endpoint, &down, &good.endpoint]);
    next_id(&mut watch).await;
}

#[tokio::test]
async fn fails_if_initially_unreachable_or_reconnect_times_out() {
    let down = closed_endpoint().await;
    let error = watch_all(&[&down]).next().await.unwrap_err();
    assert_matches!(error, Error::Unreachable { .. });

    let server =
        MockServer::start(vec![stream(5, &[], StreamEnd::Close), Reply::Close, Reply::Close]).await;
    let options =
        WatchOptions { reconnect_timeout: Duration::from_millis(100), ..WatchOptions::default() };
    let mut watch = server.client().watch(options);
    watch.next().await.unwrap();
    assert_matches!(watch.next().await.unwrap(), WatchUpdate::Disconnected { .. });
    let error = watch.next().await.unwrap_err();
    assert_matches!(error, Error::Unreachable { .. });
}

#[tokio::test]
async fn backs_off_after_short_lived_streams() {
    let server = MockServer::start(vec![stream(5, &[], StreamEnd::Close); 100]).await;
    let mut watch = server.client().watch(WatchOptions::default());
    let steps = async {
        loop {
            watch.next().await.unwrap();
        }
    };
    let result: Result<(), _> = tokio::time::timeout(Duration::from_millis(500), steps).await;
    assert!(result.is_err());
    // One immediate attempt, then backoffs of at least 25, 50, 100 and 200 ms.
    assert!((2..=6).contains(&server.request_lines().len()), "{:?}", server.request_lines());
}

#[tokio::test]
async fn malformed_stream_error_names_the_node() {
    let large = format!("event: put\nid: 6\ndata: {}\n\n", "x".repeat(200));
    for (events, expected) in [
        (
            format!("{}{}", put_event("7", "a"), put_event("6", "b")),
            "event out of order: revision 6 arrived after revision 7",
        ),
        ("event: put\nid: 6\ndata: {}\n\n".to_owned(), "invalid data in \"put\" event: missing"),
        ("event: delete\ndata: {\"key\":\"k\",\"revision\":6}\n\n".to_owned(), "event has no ID"),
        (large, "event exceeds the limit of 150 bytes"),
    ] {
        let server = serve(5, &[&events]).await;
        let options =
            WatchOptions { event_bytes_max: 150.try_into().unwrap(), ..WatchOptions::default() };
        let mut watch = server.client().watch(options);
        let error = loop {
            if let Err(error) = watch.next().await {
                break error.to_string();
            }
        };
        assert!(
            error.starts_with(&format!("unexpected response from {}: {expected}", server.endpoint)),
            "{error}"
        );
    }
}

#[tokio::test]
async fn skips_unknown_event_types() {
    let events = format!("event: lease\nid: 6\ndata: [1]\n\nretry: 5\n\n{}", put_event("7", "a"));
    let server = serve(5, &[&events]).await;
    let mut watch = server.client().watch(WatchOptions::default());
    assert_eq!(next_id(&mut watch).await, "7");
}

#[tokio::test]
async fn next_event_is_cancel_safe() {
    let (first, rest) = (put_event("6", "a"), put_event("7", "b"));
    let (start, end) = rest.split_at(20);
    let server = serve(5, &[&first, start, end]).await;
    let mut watch = server.client().watch(WatchOptions::default());
    watch.next().await.unwrap();
    let mut ids = Vec::new();
    while ids.len() < 2 {
        // Repeatedly poll the future once and drop it.
        tokio::select! {
            biased;
            event = watch.next_event() => ids.push(event.unwrap().id),
            () = tokio::task::yield_now() => {}
        }
    }
    assert_eq!(ids, ["6", "7"]);
    assert_eq!(server.request_lines().len(), 1);
}

const STALE_ERROR_EVENT: &str =
    "event: error\ndata: {\"code\":\"no_leader\",\"detail\":\"stale\",\"retryable\":true}\n\n";

#[tokio::test]
async fn watch_reports_error_event_and_resumes_on_another_node() {
    let stale = serve(4, &["id: 6\n\n", STALE_ERROR_EVENT]).await;
    let current = serve(6, &[&put_event("7", "k")]).await;
    let mut watch = watch_all(&[&stale.endpoint, &current.endpoint]);
    assert_matches!(watch.next().await.unwrap(), WatchUpdate::Opened { .. });
    assert_disconnected(&mut watch, &stale, "stale (no_leader)").await;
    assert_eq!(next_id(&mut watch).await, "7");
    current.requests()[0].assert_header("last-event-id: 6");
}

#[tokio::test]
async fn election_stream_reports_error_event_and_resumes_on_another_node() {
    let leader =
        "event: leader\ndata: {\"name\":\"e\",\"session\":2,\"token\":3,\"value\":\"v\"}\n\n";
    let stale = serve(4, &[leader, STALE_ERROR_EVENT]).await;
    let current = serve(6, &["event: vacant\ndata: {}\n\n"]).await;
    let mut watch = client(&[&stale.endpoint, &current.endpoint]).watch_election("e");
    assert_matches!(watch.next().await.unwrap(), ElectionUpdate::Leader(Some(leader)) if leader.token == 3);
    let disconnected = ElectionUpdate::Disconnected {
        endpoint: stale.endpoint.clone(),
        reason: "stale (no_leader)".to_owned(),
    };
    assert_eq!(watch.next().await.unwrap(), disconnected);
    assert_eq!(watch.next().await.unwrap(), ElectionUpdate::Leader(None));
}
