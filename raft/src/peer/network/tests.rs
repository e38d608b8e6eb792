//! Which connection openraft's requests take, and when.

use std::sync::Mutex;

use futures_util::{StreamExt, stream};
use openraft::network::NetStreamAppend;

use super::*;
use crate::consensus::types::{Entry, LogId, Payload};
use crate::peer::greet::{Caller, greet};
use crate::peer::hello::{AdmissionV1, HelloV1, Own};
use crate::peer::link::Link;
use crate::peer::members::{Places, Processes};
use crate::peer::metrics::PeerMetrics;
use crate::peer::net::{TcpListener, TcpStream};

const CLUSTER: u128 = 7;
const BOUND: Duration = Duration::from_secs(20);

/// A node that answers every append with success, unless it says otherwise, and notes what each connection is for.
#[derive(Clone, Default)]
struct Follower {
    lanes: Arc<Mutex<Vec<Lane>>>,
    sees_conflicts: bool,
    /// Says that it has the log up to here.
    has: Option<u64>,
    /// How long each answer takes.
    takes: Duration,
    /// On the forward lane it takes on one question, and then ends the connection. Whether it says that it stops.
    says_stopped: bool,
}

impl Follower {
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
        let own = Own { cluster_id: CLUSTER, node_id: 2, name: "n2" };
        let processes = Processes::new(Places::default(), None);
        let greeted = greet(stream, &own, &processes).await;
        let mut caller = greeted.unwrap().unwrap();
        caller.process().await.unwrap();
        caller.admit(&AdmissionV1::Admitted).await.unwrap();
        let Caller { hello, mut reader, mut writer, .. } = caller;
        self.lanes.lock().unwrap().push(hello.lane);
        let mut taken = 0;
        while let Some(frame) = reader.next().await.unwrap() {
            taken += 1;
            let response = match hello.lane {
                Lane::Forward if taken > 1 => {
                    if self.says_stopped {
                        let end = frame::encode("response", 0, &ResponseV1::Stopped).unwrap();
                        writer.write_all(&end).await.unwrap();
                    }
                    return;
                }
                Lane::Append => ResponseV1::StreamAppend(StreamAppendV1::Matched(last_of(&frame.body))),
                _ if self.sees_conflicts => ResponseV1::Append(AppendResultV1::Conflict),
                _ if self.has.is_some() => {
                    let last = self.has.map(|index| LogIdV1 { term: 1, index });
                    ResponseV1::Append(AppendResultV1::PartialSuccess(last))
                }
                _ => ResponseV1::Append(AppendResultV1::Success),
            };
            tokio::time::sleep(self.takes).await;
            writer.write_all(&frame::encode("response", frame.id, &response).unwrap()).await.unwrap();
        }
    }

    fn lanes(&self) -> Vec<Lane> {
        self.lanes.lock().unwrap().clone()
    }
}

/// What a follower confirms that has all of an append request.
fn last_of(request: &[u8]) -> Option<LogIdV1> {
    let RequestV1::Append(append) = codec::decode("request", request).unwrap() else { panic!() };
    let request = append.into_request().unwrap();
    Sent::new(&request).last
}

fn factory() -> Factory {
    let metrics = PeerMetrics::register(&prometheus::Registry::new()).unwrap();
    Factory(Peers::new(CLUSTER, 1, "n1".to_owned(), Processes::new(Places::default(), None), metrics))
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
async fn heartbeats_share_one_vital_connection() {
    let follower = Follower::default();
    let mut network = factory().new_heartbeat_client(2, &follower.start().await).await;
    for _ in 0..5 {
        let once = stream::once(async { heartbeat() }).boxed();
        let mut answers =
            NetStreamAppend::stream_append(&mut network, once, RPCOption::new(BOUND)).await.unwrap();
        assert!(matches!(answers.next().await, Some(Ok(Ok(_)))));
        assert!(answers.next().await.is_none());
    }
    assert_eq!(follower.lanes(), [Lane::Vital]);
}

/// Who gets what it does not know ends the connection, and with it what others wait for there.
#[tokio::test]
async fn a_node_of_an_earlier_release_is_not_sent_what_it_does_not_know() {
    let follower = Follower::default();
    let member = follower.start().await;
    let hello = HelloV1::new(Lane::Vital, CLUSTER, 1, "n1", 2);
    let link = Link::new(member.peer, hello, Processes::new(Places::default(), None));
    for _ in 0..2 {
        // Stands in for a request of the next protocol version.
        let encode = |id| frame::encode("request", id, &RequestV1::Status);
        let refused = link.call_frame(PROTOCOL_VERSIONS.end() + 1, encode, BOUND).await;
        assert!(matches!(refused, Err(CallError::TooOld(_))), "{refused:?}");
        link.call(&RequestV1::Status, BOUND).await.unwrap();
    }
    assert_eq!(follower.lanes(), [Lane::Vital], "the connection lives on");
}

/// What was on its way when a node stopped is safe to send to the next leader, and its clients never hear of it.
#[tokio::test]
async fn what_a_node_that_stops_has_not_taken_on_was_not_sent() {
    for says_stopped in [true, false] {
        let follower = Follower { says_stopped, ..Follower::default() };
        let hello = HelloV1::new(Lane::Forward, CLUSTER, 1, "n1", 2);
        let link = Link::new(follower.start().await.peer, hello, Processes::new(Places::default(), None));
        let write = || link.call(&RequestV1::Write { command: b"command" }, BOUND);
        write().await.unwrap();
        let ended = futures_util::future::join_all([write(), write(), write()]).await;
        for ended in ended {
            match says_stopped {
                true => assert!(matches!(ended, Err(CallError::NotSent(_))), "{ended:?}"),
                false => assert!(matches!(ended, Err(CallError::Unanswered(_))), "{ended:?}"),
            }
        }
    }
}

/// openraft waits out its backoff before it gives the first request: who connects earlier never waits.
#[tokio::test]
async fn a_replication_session_connects_when_there_is_something_to_send() {
    let follower = Follower::default();
    let mut network = factory().new_client(2, &follower.start().await).await;
    let option = || RPCOption::new(BOUND);
    {
        let mut answers =
            NetStreamAppend::stream_append(&mut network, stream::pending(), option()).await.unwrap();
        let answer = tokio::time::timeout(Duration::from_millis(50), answers.next());
        assert!(answer.await.is_err(), "it did not wait");
    }
    assert_eq!(follower.lanes(), []);
    {
        let input = stream::iter([heartbeat(), entry(), heartbeat(), entry()]).chain(stream::pending());
        let mut answers = NetStreamAppend::stream_append(&mut network, input, option()).await.unwrap();
        for (request, lanes) in [&[Lane::Vital][..], &[Lane::Vital, Lane::Append]].into_iter().enumerate() {
            assert!(matches!(answers.next().await, Some(Ok(Ok(_)))), "request {request}");
            assert_eq!(follower.lanes(), lanes);
        }
        for _ in 0..2 {
            assert!(matches!(answers.next().await, Some(Ok(Ok(_)))));
        }
        assert_eq!(follower.lanes(), [Lane::Vital, Lane::Append], "one connection for all of it");
    }
    let nothing = NetStreamAppend::stream_append(&mut network, stream::empty(), option()).await;
    assert!(nothing.unwrap().next().await.is_none());
}

/// While openraft sends a snapshot, each commit is a session of one request without entries.
#[tokio::test]
async fn sessions_without_entries_make_no_connections_and_are_few() {
    const SESSIONS: u32 = 5;
    let follower = Follower::default();
    let mut network = factory().new_client(2, &follower.start().await).await;
    let begun = Instant::now();
    for _ in 0..SESSIONS {
        let mut answers =
            NetStreamAppend::stream_append(&mut network, stream::iter([heartbeat()]), RPCOption::new(BOUND))
                .await
                .unwrap();
        assert!(matches!(answers.next().await, Some(Ok(Ok(_)))));
        assert!(answers.next().await.is_none());
    }
    assert!(begun.elapsed() >= BARE_SESSION_MIN * SESSIONS);
    assert_eq!(follower.lanes(), [Lane::Vital]);
}

#[tokio::test]
async fn an_impossible_conflict_is_an_error() {
    let follower = Follower { sees_conflicts: true, ..Follower::default() };
    let member = follower.start().await;
    let factory = &mut factory();
    for mut network in [factory.new_client(2, &member).await, factory.new_heartbeat_client(2, &member).await]
    {
        let once = stream::iter([heartbeat()]);
        let mut answers =
            NetStreamAppend::stream_append(&mut network, once, RPCOption::new(BOUND)).await.unwrap();
        let error = answers.next().await.unwrap().unwrap_err().to_string();
        assert!(error.contains("a conflict with nothing"), "{error}");
        assert!(answers.next().await.is_none());
    }
}

/// Not on the vital lane either: `chaos peer-fuzz` found a leader that panicked.
#[tokio::test]
async fn who_has_what_was_never_there_is_not_believed() {
    let member = Follower { has: Some(5), ..Follower::default() }.start().await;
    let mut factory = factory();
    for mut network in [factory.new_client(2, &member).await, factory.new_heartbeat_client(2, &member).await]
    {
        let up_to = |index| AppendEntriesRequest {
            prev_log_id: Some(LogId::new_term_index(1, index)),
            ..heartbeat()
        };
        answer(&mut network, up_to(5)).await.unwrap().unwrap();
        for request in [heartbeat(), up_to(4)] {
            let error = answer(&mut network, request).await.unwrap_err().to_string();
            assert!(error.contains("what was not sent"), "{error}");
        }
    }
}

/// The first answer to `request`.
async fn answer(
    network: &mut Peer,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<StreamAppendResult<TypeConfig>, RpcError> {
    answer_within(BOUND, network, request).await
}

/// The same, when openraft waits no longer than that.
async fn answer_within(
    time: Duration,
    network: &mut Peer,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<StreamAppendResult<TypeConfig>, RpcError> {
    let once = stream::iter([request]);
    let answers = NetStreamAppend::stream_append(network, once, RPCOption::new(time)).await;
    answers.unwrap().next().await.unwrap()
}

#[tokio::test]
async fn a_heartbeat_that_is_not_answered_in_time_has_the_answer_to_one_before() {
    let follower = Follower { takes: Duration::from_millis(100), ..Follower::default() };
    let mut network = factory().new_heartbeat_client(2, &follower.start().await).await;
    let answered = async {
        while let Err(error) = answer_within(Duration::from_millis(20), &mut network, heartbeat()).await {
            assert!(error.to_string().contains("no answer yet"), "{error}");
        }
    };
    tokio::time::timeout(BOUND, answered).await.unwrap();
}

/// An older copy of its data directory was put back. openraft would panic.
#[tokio::test]
async fn who_lacks_what_it_has_confirmed_is_not_reached() {
    let follower = Follower { sees_conflicts: true, ..Follower::default() };
    let (member, mut factory) = (follower.start().await, factory());
    let mut heartbeats = factory.new_heartbeat_client(2, &member).await;
    let behind = || AppendEntriesRequest { prev_log_id: Some(LogId::new_term_index(1, 0)), ..heartbeat() };
    assert!(answer(&mut heartbeats, behind()).await.unwrap().is_err(), "it has confirmed nothing");
    let mut entries = factory.new_client(2, &member).await;
    answer(&mut entries, entry()).await.unwrap().unwrap();
    for network in [&mut heartbeats, &mut entries] {
        let lost = answer(network, behind()).await.unwrap_err();
        assert!(matches!(lost, RPCError::Unreachable(_)), "{lost}");
    }
    // Leaders since may have cut it off.
    let later = AppendEntriesRequest { vote: Vote::new_committed(3, 1), ..behind() };
    assert!(answer(&mut heartbeats, later).await.unwrap().is_err());
}

/// openraft takes what a follower confirms for true, and what it never sent for impossible.
#[test]
fn an_answer_fits_what_was_sent() {
    let (before, last) = (LogIdV1 { term: 1, index: 4 }, LogIdV1 { term: 2, index: 5 });
    let vote = VoteV1 { term: 2, node_id: 1, committed: true };
    let sent = Sent { vote, before: Some(before), last: Some(last) };
    let higher = |term| StreamAppendV1::HigherVote(VoteV1 { term, ..vote });
    for good in [StreamAppendV1::Matched(Some(last)), StreamAppendV1::Conflict(before), higher(3)] {
        sent.check(&good).unwrap();
    }
    let beyond = LogIdV1 { term: 2, index: 6 };
    for bad in [
        StreamAppendV1::Matched(Some(beyond)),
        StreamAppendV1::Matched(None),
        StreamAppendV1::Conflict(beyond),
        higher(u64::MAX),
    ] {
        assert!(sent.check(&bad).is_err(), "{bad:?}");
    }
}
