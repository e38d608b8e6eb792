//! Tests which connections openraft's requests use, and when they are opened.

use std::assert_matches;
use std::sync::Mutex;

use futures_util::{StreamExt, stream};
use hearthdb_io::codec;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::{Entry, LogId, Payload};
use openraft::network::NetStreamAppend;

use super::*;
use crate::consensus::network::pipeline::SentAppend;
use crate::consensus::network::replication::EMPTY_SESSION_DURATION_MIN;
use crate::transport::handshake::message::{AdmissionV1, HandshakeV1, LocalIdentity};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::accept_handshake;
use crate::transport::metrics::PeerMetrics;
use crate::transport::rpc::link::Link;
use crate::transport::rpc::message::StreamAppendV1;
use crate::transport::socket::tcp::{TcpListener, TcpStream};

const CLUSTER: u128 = 7;
const TIMEOUT: Duration = Duration::from_secs(20);

/// A mock follower that acknowledges every append unless configured otherwise, and records the
/// channel of each connection.
#[derive(Clone, Default)]
struct MockFollower {
    channels: Arc<Mutex<Vec<Channel>>>,
    reports_conflicts: bool,
    /// If set, reports a partial success up to this index.
    reported_index: Option<u64>,
    /// Delay before each response.
    delay: Duration,
    /// Whether to announce shutdown before closing a forwarding connection. Such a connection is
    /// closed after its first request.
    announces_shutdown: bool,
}

impl MockFollower {
    async fn start(&self) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = listener.local_addr().unwrap().to_string();
        let follower = self.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(follower.clone().serve(stream));
            }
        });
        Member::new("n2", peer)
    }

    async fn serve(self, stream: TcpStream) {
        let local = LocalIdentity { cluster_id: CLUSTER, node_id: 2, name: "n2" };
        let registry = PeerRegistry::default();
        let accepted = accept_handshake(stream, &local, &registry).await;
        let mut caller = accepted.unwrap().unwrap();
        caller.read_node_info().await.unwrap();
        caller.send_admission(&AdmissionV1::Admitted).await.unwrap();
        let channel = caller.handshake.channel;
        self.channels.lock().unwrap().push(channel);
        let mut received = 0;
        while let Some(frame) = caller.reader.next_frame().await.unwrap() {
            received += 1;
            let response = match channel {
                Channel::Forward if received > 1 => {
                    if self.announces_shutdown {
                        let stopped = frame::encode("response", 0, &ResponseV1::Stopped).unwrap();
                        caller.writer.write_all(&stopped).await.unwrap();
                    }
                    return;
                }
                Channel::Append => {
                    ResponseV1::StreamAppend(StreamAppendV1::Matched(last_log_id_of(&frame.body)))
                }
                _ if self.reports_conflicts => ResponseV1::Append(AppendResultV1::Conflict),
                _ if self.reported_index.is_some() => {
                    let last = self.reported_index.map(|index| LogIdV1 { term: 1, index });
                    ResponseV1::Append(AppendResultV1::PartialSuccess(last))
                }
                _ => ResponseV1::Append(AppendResultV1::Success),
            };
            tokio::time::sleep(self.delay).await;
            caller
                .writer
                .write_all(&frame::encode("response", frame.id, &response).unwrap())
                .await
                .unwrap();
        }
    }

    fn channels(&self) -> Vec<Channel> {
        self.channels.lock().unwrap().clone()
    }
}

/// Returns the log ID that a follower acknowledges after accepting the whole append request.
fn last_log_id_of(request: &[u8]) -> Option<LogIdV1> {
    let RequestV1::Append(append) = codec::decode("request", request).unwrap() else { panic!() };
    let request = append.into_request().unwrap();
    SentAppend::new(&request).last
}

fn factory() -> NetworkFactory {
    let metrics = PeerMetrics::register(&prometheus::Registry::new()).unwrap();
    NetworkFactory(Peers::new(CLUSTER, 1, "n1".to_owned(), Arc::default(), metrics))
}

/// Starts a replication session and returns its responses.
async fn session(
    network: &mut Peer,
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
) -> BoxStream<'_, Result<AppendResult<TypeConfig>, RpcError>> {
    NetStreamAppend::stream_append(network, requests, RPCOption::new(TIMEOUT)).await.unwrap()
}

fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    }
}

fn entry() -> AppendEntriesRequest<TypeConfig> {
    let entry = Entry { log_id: LogId::new_term_index(1, 0), payload: Payload::Blank };
    AppendEntriesRequest { entries: vec![entry], ..heartbeat() }
}

#[tokio::test]
async fn heartbeats_share_one_control_connection() {
    let follower = MockFollower::default();
    let mut network = factory().new_heartbeat_client(2, &follower.start().await).await;
    for _ in 0..5 {
        let mut responses = session(&mut network, stream::iter([heartbeat()])).await;
        assert_matches!(responses.next().await, Some(Ok(Ok(_))));
        assert!(responses.next().await.is_none());
    }
    assert_eq!(follower.channels(), [Channel::Control]);
}

/// A peer that receives an unsupported request closes the connection, which would fail all other
/// requests on it.
#[tokio::test]
async fn does_not_send_unsupported_request_to_older_peer() {
    let follower = MockFollower::default();
    let member = follower.start().await;
    let handshake = HandshakeV1::new(Channel::Control, CLUSTER, 1, "n1", 2);
    let link = Link::new(member.peer, handshake, Arc::default());
    for _ in 0..2 {
        // Stands in for a request of the next protocol version.
        let encode = |id| frame::encode("request", id, &RequestV1::Status);
        let result = link.call_frame(PROTOCOL_VERSIONS.end() + 1, encode, TIMEOUT).await;
        assert_matches!(result, Err(CallError::UnsupportedByPeer(_)));
        link.call(&RequestV1::Status, TIMEOUT).await.unwrap();
    }
    assert_eq!(follower.channels(), [Channel::Control], "the connection must stay open");
}

/// Requests that a node did not accept before it shut down can safely be retried on the next
/// leader.
#[tokio::test]
async fn requests_not_accepted_before_shutdown_count_as_not_sent() {
    for announces_shutdown in [true, false] {
        let follower = MockFollower { announces_shutdown, ..MockFollower::default() };
        let handshake = HandshakeV1::new(Channel::Forward, CLUSTER, 1, "n1", 2);
        let link = Link::new(follower.start().await.peer, handshake, Arc::default());
        let write = || link.call(&RequestV1::Write { command: b"command" }, TIMEOUT);
        write().await.unwrap();
        let outcome = futures_util::future::join_all([write(), write(), write()]).await;
        for outcome in outcome {
            match outcome {
                Err(CallError::NotSent(_)) if announces_shutdown => {}
                Err(CallError::NoResponse(_)) if !announces_shutdown => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn replication_session_connects_on_first_entry() {
    let follower = MockFollower::default();
    let mut network = factory().new_client(2, &follower.start().await).await;

    {
        let mut responses = session(&mut network, stream::pending()).await;
        let response = tokio::time::timeout(Duration::from_millis(50), responses.next());
        assert!(response.await.is_err(), "the session must wait for a request");
    }
    assert_eq!(follower.channels(), []);
    {
        let input =
            stream::iter([heartbeat(), entry(), heartbeat(), entry()]).chain(stream::pending());
        let mut responses = session(&mut network, input).await;
        for expected_channels in [&[Channel::Control][..], &[Channel::Control, Channel::Append]] {
            assert_matches!(responses.next().await, Some(Ok(Ok(_))));
            assert_eq!(follower.channels(), expected_channels);
        }
        for _ in 0..2 {
            assert_matches!(responses.next().await, Some(Ok(Ok(_))));
        }
        assert_eq!(
            follower.channels(),
            [Channel::Control, Channel::Append],
            "all entries must share one connection"
        );
    }
    let mut empty_session = session(&mut network, stream::empty()).await;
    assert!(empty_session.next().await.is_none());
}

/// While openraft sends a snapshot, each commit starts a replication session that consists of one
/// empty append request.
#[tokio::test]
async fn empty_sessions_are_rate_limited_and_open_no_connections() {
    const SESSIONS: u32 = 5;
    let follower = MockFollower::default();
    let mut network = factory().new_client(2, &follower.start().await).await;
    let started = Instant::now();
    for _ in 0..SESSIONS {
        let mut responses = session(&mut network, stream::iter([heartbeat()])).await;
        assert_matches!(responses.next().await, Some(Ok(Ok(_))));
        assert!(responses.next().await.is_none());
    }
    assert!(started.elapsed() >= EMPTY_SESSION_DURATION_MIN * SESSIONS);
    assert_eq!(follower.channels(), [Channel::Control]);
}

#[tokio::test]
async fn rejects_impossible_conflict() {
    let follower = MockFollower { reports_conflicts: true, ..MockFollower::default() };
    let member = follower.start().await;
    let factory = &mut factory();
    for mut network in
        [factory.new_client(2, &member).await, factory.new_heartbeat_client(2, &member).await]
    {
        let mut responses = session(&mut network, stream::iter([heartbeat()])).await;
        let error = responses.next().await.unwrap().unwrap_err().to_string();
        assert!(error.contains("does not match the request"), "{error}");
        assert!(responses.next().await.is_none());
    }
}

/// The check also applies to the control channel, where `chaos peer-fuzz` once caused a leader to
/// panic.
#[tokio::test]
async fn rejects_acknowledgement_of_unsent_entries() {
    let member = MockFollower { reported_index: Some(5), ..MockFollower::default() }.start().await;
    let mut factory = factory();
    for mut network in
        [factory.new_client(2, &member).await, factory.new_heartbeat_client(2, &member).await]
    {
        let up_to = |index| AppendEntriesRequest {
            prev_log_id: Some(LogId::new_term_index(1, index)),
            ..heartbeat()
        };
        for request in [heartbeat(), up_to(4), up_to(5)] {
            let error = first_response(&mut network, request).await.unwrap_err().to_string();
            assert!(error.contains("does not match the request"), "{error}");
        }
    }
}

/// Sends `request` and returns the first response.
async fn first_response(
    network: &mut Peer,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RpcError> {
    first_response_within(TIMEOUT, network, request).await
}

/// Sends `request` with the RPC timeout `timeout` and returns the first response.
async fn first_response_within(
    timeout: Duration,
    network: &mut Peer,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RpcError> {
    let requests = stream::iter([request]);
    let responses =
        NetStreamAppend::stream_append(network, requests, RPCOption::new(timeout)).await;
    responses.unwrap().next().await.unwrap()
}

#[tokio::test]
async fn slow_heartbeat_falls_back_to_earlier_response() {
    let follower = MockFollower { delay: Duration::from_millis(100), ..MockFollower::default() };
    let mut network = factory().new_heartbeat_client(2, &follower.start().await).await;
    let until_success = async {
        while let Err(error) =
            first_response_within(Duration::from_millis(20), &mut network, heartbeat()).await
        {
            assert!(error.to_string().contains("no response yet"), "{error}");
        }
    };
    tokio::time::timeout(TIMEOUT, until_success).await.unwrap();
}

/// Simulates a follower restored from an older copy of its data directory, which would make
/// openraft panic.
#[tokio::test]
async fn peer_with_log_regression_is_reported_unreachable() {
    let follower = MockFollower { reports_conflicts: true, ..MockFollower::default() };
    let (member, mut factory) = (follower.start().await, factory());
    let mut heartbeats = factory.new_heartbeat_client(2, &member).await;
    let after_first_entry =
        || AppendEntriesRequest { prev_log_id: Some(LogId::new_term_index(1, 0)), ..heartbeat() };
    assert!(
        first_response(&mut heartbeats, after_first_entry()).await.unwrap().is_err(),
        "a conflict is valid before anything was acknowledged"
    );
    let mut replication = factory.new_client(2, &member).await;
    first_response(&mut replication, entry()).await.unwrap().unwrap();
    for network in [&mut heartbeats, &mut replication] {
        let error = first_response(network, after_first_entry()).await.unwrap_err();
        assert_matches!(error, RPCError::Unreachable(_), "{error}");
    }
    // In a later term the conflict is valid, because another leader may have truncated the entry.
    let later = AppendEntriesRequest { vote: Vote::new_committed(3, 1), ..after_first_entry() };
    assert!(first_response(&mut heartbeats, later).await.unwrap().is_err());
}

/// openraft trusts a follower's acknowledgement, and considers one for unsent entries impossible.
#[test]
fn response_must_match_request() {
    let (prev, last) = (LogIdV1 { term: 1, index: 4 }, LogIdV1 { term: 2, index: 5 });
    let vote = VoteV1 { term: 2, node_id: 1, committed: true };
    let sent = SentAppend { vote, prev: Some(prev), last: Some(last) };
    let higher = |term| StreamAppendV1::HigherVote(VoteV1 { term, ..vote });
    for valid in [StreamAppendV1::Matched(Some(last)), StreamAppendV1::Conflict(prev), higher(3)] {
        sent.check(&valid).unwrap();
    }
    let beyond = LogIdV1 { term: 2, index: 6 };
    for invalid in [
        StreamAppendV1::Matched(Some(beyond)),
        StreamAppendV1::Matched(None),
        StreamAppendV1::Conflict(beyond),
        higher(u64::MAX),
    ] {
        assert!(sent.check(&invalid).is_err(), "{invalid:?}");
    }
}
