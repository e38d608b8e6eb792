//! The Watch service.

use futures_util::stream;
use hearthdb_etcd_api::proto::{
    CompactionRequest, EventType, FilterType, RangeRequest, TxnRequestOp, WatchCancelRequest,
    WatchCommand, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use hearthdb_etcd_api::{Client, Status, Streaming};
use hearthdb_testkit::cluster::options::Options;
use hearthdb_testkit::etcd_requests::{delete_range, put_request, txn};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::fixture::{
    WAIT_TIMEOUT, assert_contains, leader_and_followers, put_eventually, start_etcd_with, wait_for,
    wait_for_text, wait_until,
};

const PROGRESS: WatchCommand = WatchCommand::Progress(WatchProgressRequest {});

/// Both directions of a watch stream.
struct Stream {
    /// `None` once the requests have ended.
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(client: &Client) -> Self {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let requests = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        Self { requests: Some(sender), responses: client.watch(requests).await.unwrap() }
    }

    fn send(&self, command: WatchCommand) {
        let request = Some(command);
        let requests = self.requests.as_ref().unwrap();
        requests.send(WatchRequest { request }).unwrap();
    }

    async fn try_next(&mut self) -> Result<WatchResponse, Status> {
        let next = timeout(WAIT_TIMEOUT, self.responses.message()).await;
        Ok(next.unwrap()?.expect("the stream ended without an error"))
    }

    async fn next(&mut self) -> WatchResponse {
        self.try_next().await.unwrap()
    }

    /// Sends `command` and describes the next response.
    async fn exchange(&mut self, command: WatchCommand) -> String {
        self.send(command);
        describe(&self.next().await)
    }

    async fn create(&mut self, request: WatchCreateRequest) -> String {
        self.exchange(WatchCommand::Create(request)).await
    }

    /// Describes all responses before the answer to a progress request, which must reach
    /// `revision`. They are sorted, because the order among watches is unspecified.
    async fn read_up_to(&mut self, revision: i64) -> Vec<String> {
        self.send(PROGRESS);
        let mut responses = Vec::new();
        loop {
            let response = self.next().await;
            if response.watch_id == -1 {
                assert!(revision_of(&response) >= revision, "{response:?}");
                responses.sort();
                return responses;
            }
            responses.push(describe(&response));
        }
    }
}

/// Formats a response as its watch ID, followed by its flags and events.
fn describe(response: &WatchResponse) -> String {
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    let mut parts = vec![response.watch_id.to_string()];
    parts.extend(response.created.then(|| "created".to_owned()));
    parts.extend(response.canceled.then(|| "canceled".to_owned()));
    parts.extend(Some(response.cancel_reason.clone()).filter(|reason| !reason.is_empty()));
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        parts.push(if event.kind == i32::from(EventType::Put) {
            format!("{}={}", text(&kv.key), text(&kv.value))
        } else {
            format!("-{}", text(&kv.key))
        });
        let previous = event.prev_kv.as_ref();
        parts.extend(previous.map(|previous| format!("(was {})", text(&previous.value))));
    }
    parts.join(" ")
}

fn revision_of(response: &WatchResponse) -> i64 {
    response.header.as_ref().unwrap().revision
}

fn event_revisions(response: &WatchResponse) -> Vec<i64> {
    let pairs = response.events.iter().map(|event| event.kv.as_ref());
    pairs.map(|kv| kv.unwrap().mod_revision).collect()
}

fn range(key: &'static str, range_end: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

fn cancel(watch_id: i64) -> WatchCommand {
    WatchCommand::Cancel(WatchCancelRequest { watch_id })
}

fn single_node(flag: &str) -> Options {
    Options::new(1).flags([flag])
}

/// Writes `keys` in one revision, and returns it.
async fn put(client: &Client, keys: impl IntoIterator<Item = impl ToString>, value: &str) -> i64 {
    let puts = keys.into_iter().map(|key| put_request(key.to_string(), value.to_owned(), 0));
    client.txn(txn(puts.map(TxnRequestOp::Put))).await.unwrap().header.unwrap().revision
}

async fn delete(client: &Client, key: &'static str, range_end: &'static str) -> i64 {
    let request = delete_range(key, range_end);
    let response = client.delete_range(request).await.unwrap();
    response.header.unwrap().revision
}

async fn compact(client: &Client, revision: i64) {
    let physical = false;
    let request = CompactionRequest { revision, physical };
    client.compact(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_one_stream_select_events_from_both_apis() {
    let (cluster, clients) = start_etcd_with(single_node("--watch-streams-max=3")).await;
    let (client, http) = (&clients[0], &cluster.node(0).client);
    let first = put(client, ["a"], "1").await;
    let mut stream = Stream::open(client).await;

    let with_previous = |request| WatchCreateRequest { prev_kv: true, ..request };
    let deletes = WatchCreateRequest {
        watch_id: 1,
        filters: vec![FilterType::NoPut.into()],
        ..range("a", "c", 0)
    };
    stream.send(WatchCommand::Create(with_previous(range("a", "c", 0))));
    let created = stream.next().await;
    assert_eq!(describe(&created), "0 created");
    assert_eq!(revision_of(&created), first);
    assert_eq!(stream.create(deletes.clone()).await, "1 created");
    for (request, reason) in [
        (deletes, "mvcc: duplicate watch ID provided on the Watch"),
        (range("b", "a", 0), "mvcc: watcher range is empty"),
        (range("a", "", -1), "etcdserver: mvcc: required revision"),
    ] {
        let response = stream.create(request).await;
        let expected = format!("-1 created canceled {reason}");
        assert!(response.starts_with(&expected), "{response}");
    }
    assert_eq!(stream.create(range("a", "", first + 3)).await, "2 created");
    let refusal = stream.create(range("a", "", 0)).await;
    assert_contains(&refusal, ["watch.streams_max"]);

    // Neither request gets a response. The second would let the client resume watch 2 too early.
    stream.send(cancel(77));
    stream.send(PROGRESS);
    assert_eq!(stream.create(range("a", "", 0)).await, refusal);
    http.request("PUT /v1/kv/b", &[], "2").await.unwrap();
    assert_eq!(describe(&stream.next().await), "0 b=2");
    let third = put(client, ["a", "b", "c"], "3").await;
    assert_eq!(stream.read_up_to(third).await, ["0 a=3 (was 1) b=3 (was 2)"]);
    let fourth = delete(client, "a", "z").await;
    assert_eq!(stream.read_up_to(fourth).await, ["0 -a (was 3) -b (was 3)", "1 -a -b", "2 -a"]);

    for id in 0..3 {
        assert_eq!(stream.exchange(cancel(id)).await, format!("{id} canceled"));
    }
    assert_eq!(http.metric("hearth_watch_streams").await.unwrap(), 1);
    compact(client, third).await;
    assert_eq!(stream.create(range("a", "", third - 1)).await, "3 created");
    let compacted = stream.next().await;
    assert_eq!(describe(&compacted), "3 canceled");
    assert_eq!(compacted.compact_revision, third);
    let oldest = with_previous(range("a", "", third));
    assert_eq!(stream.create(oldest).await, "4 created");
    assert_eq!(stream.read_up_to(fourth).await, ["4 a=3 -a (was 3)"]);

    stream.requests = None;
    put(client, ["a"], "5").await;
    assert_eq!(describe(&stream.next().await), "4 a=5");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_see_no_forbidden_or_internal_key_and_report_progress() {
    let (cluster, clients) = start_etcd_with(Options {
        authentication: true,
        ..single_node("--etcd-progress-notify-interval=20ms")
    })
    .await;
    let http = &cluster.node(0).client;
    let admin = clients[0].clone().with_token(http.token().unwrap());
    let admin = admin.unwrap();
    let mut stream = Stream::open(&admin).await;
    assert_eq!(stream.create(range("", "\0", 0)).await, "0 created");
    assert_eq!(stream.create(range("\0hearth/", "\0", 0)).await, "1 created");

    // A token is stored under an internal key.
    let token = json!({ "name": "reader", "role": "read", "prefixes": ["a/"] });
    let reader = cluster.node(0).client.patient().create_token(token).await;
    let revision = put(&admin, ["b"], "1").await;
    assert_eq!(stream.read_up_to(revision).await, ["0 b=1", "1 b=1"]);

    let token = reader.token().unwrap();
    let reader = clients[0].clone().with_token(token).unwrap();
    let mut stream = Stream::open(&reader).await;
    assert_eq!(
        stream.create(range("a/", "c", 0)).await,
        "-1 created canceled rpc error: code = PermissionDenied desc = \
         etcdserver: permission denied"
    );
    let notified = WatchCreateRequest { progress_notify: true, ..range("a/", "a0", 0) };
    assert_eq!(stream.create(notified).await, "0 created");
    let revision = put(&admin, ["b"], "2").await;
    loop {
        let response = stream.next().await;
        assert_eq!(describe(&response), "0");
        if revision_of(&response) >= revision {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_revisions_stay_whole_and_an_unread_watch_is_compacted() {
    /// Their keys outnumber the events that a node keeps in memory.
    const TRANSACTIONS: usize = 66;
    const KEYS: usize = 128;
    let (cluster, clients) = start_etcd_with(single_node("--http-write-timeout=10m")).await;
    let (client, node) = (&clients[0], cluster.node(0));
    let own_connection = node.etcd_client().await;
    let mut unread = Stream::open(&own_connection.unwrap()).await;
    assert_eq!(unread.create(range("a", "z", 0)).await, "0 created");

    let (value, mut written) = ("x".repeat(1_000_000), Vec::new());
    for key in 0..8 {
        written.push(put(client, [format!("large/{key}")], &value).await);
    }
    for txn in 0..TRANSACTIONS {
        let keys = (0..KEYS).map(|key| format!("small/{txn}/{key}"));
        written.extend([put(client, keys, "").await; KEYS]);
    }
    let large = delete(client, "large/", "large0").await;
    let small = delete(client, "small/", "small0").await;
    compact(client, large - 1).await;

    let mut stream = Stream::open(client).await;
    for (key, end, fragment, revision, expected_sizes) in [
        ("large/", "large0", true, large, &[2, 2, 2, 2][..]),
        ("large/", "large0", false, large, &[8]),
        ("small/", "small0", false, small, &[TRANSACTIONS * KEYS]),
    ] {
        let request = WatchCreateRequest { fragment, prev_kv: true, ..range(key, end, large) };
        assert!(stream.create(request).await.ends_with(" created"));
        stream.send(PROGRESS);
        for (index, size) in expected_sizes.iter().enumerate() {
            let response = stream.next().await;
            assert_eq!(event_revisions(&response), vec![revision; *size], "{key}");
            assert_eq!(response.fragment, index + 1 < expected_sizes.len());
            let complete_revision = revision - i64::from(response.fragment);
            assert_eq!(revision_of(&response), complete_revision);
        }
        assert_eq!(describe(&stream.next().await), "-1");
    }

    let mut received = Vec::new();
    let last = loop {
        match unread.next().await {
            response if response.canceled => break response,
            response => received.extend(event_revisions(&response)),
        }
    };
    assert_eq!(last.compact_revision, large - 1);
    assert!(!received.is_empty() && written.starts_with(&received));
    let dropped = node.client.metric("hearth_watch_dropped_total").await;
    assert_eq!(dropped.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_exact_under_writes_and_watches_resume_after_the_leader_is_killed() {
    const WATCHES: usize = 20;
    let (mut cluster, clients) = start_etcd_with(Options::default()).await;
    let [leader, survivors @ ..] = leader_and_followers(&mut cluster).await;
    let survivor = &clients[survivors[0]];
    let first = put(survivor, ["k"], "").await;
    let mut stream = Stream::open(&clients[leader]).await;
    for _ in 0..WATCHES {
        stream.send(WatchCommand::Create(range("k", "", first)));
    }

    // Only `k` is written, so each watch must have had exactly the events up to the progress.
    let mut received = vec![Vec::new(); WATCHES];
    let check_progress = async {
        let mut progress = 0;
        for _ in 0..30 {
            let read = clients[leader].range(hearthdb_testkit::etcd_requests::range("k", ""));
            let read_revision = read.await.unwrap().header.unwrap().revision;
            stream.send(PROGRESS);
            progress = loop {
                let response = stream.next().await;
                match usize::try_from(response.watch_id) {
                    Ok(id) => received[id].extend(event_revisions(&response)),
                    Err(_) => break revision_of(&response),
                }
            };
            assert!(progress >= read_revision, "{progress} < {read_revision}");
            let expected: Vec<_> = (first..=progress).collect();
            for (id, revisions) in received.iter().enumerate() {
                assert_eq!(*revisions, expected, "watch {id}");
            }
        }
        progress
    };
    let write = async {
        for _ in 0..60 {
            put(survivor, ["k"], "").await;
        }
    };
    let (progress, ()) = tokio::join!(check_progress, write);

    cluster.kill(leader).unwrap();
    while stream.try_next().await.is_ok() {}
    cluster.leader_among(&survivors).await.unwrap();
    let last = put(survivor, ["k"], "").await;
    let mut stream = Stream::open(survivor).await;
    assert_eq!(stream.create(range("k", "", progress + 1)).await, "0 created");
    let mut resumed = Vec::new();
    while resumed.last() < Some(&last) {
        resumed.extend(event_revisions(&stream.next().await));
    }
    assert_eq!(resumed, (progress + 1..=last).collect::<Vec<_>>());

    // Watches outlive a loss of quorum, and can begin during one.
    cluster.kill(survivors[1]).unwrap();
    wait_for_text(&cluster.node(survivors[0]).log, "cannot confirm that it is up to date").await;
    assert_eq!(stream.create(range("k", "", 0)).await, "1 created");
    cluster.restart(leader).await.unwrap();
    put_eventually(&cluster.client(leader), "k", "after").await;
    let mut waiting = vec![0, 1];
    while !waiting.is_empty() {
        let response = stream.next().await;
        assert_contains(&describe(&response), ["k=after"]);
        waiting.retain(|id| *id != response.watch_id);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_quiet_watches_resume_from_before_an_automatic_compaction() {
    let (mut cluster, clients) = start_etcd_with(single_node("--history-retention=1s")).await;
    let client = &clients[0];
    let start = put(client, ["quiet/a", "deleted/a", "written/a"], "1").await + 1;
    delete(client, "deleted/a", "").await;
    let revision = put(client, ["written/a"], "2").await;
    wait_until("a compaction", async || {
        put(client, ["other"], "").await;
        client
            .range(RangeRequest { revision, ..hearthdb_testkit::etcd_requests::range("other", "") })
            .await
            .is_err()
    })
    .await;
    // The first restart replays the log, and the second loads a checkpoint.
    cluster.kill(0).unwrap();
    cluster.remove_flag(0, "--history-retention=1s");
    cluster.restart(0).await.unwrap();
    assert!(cluster.terminate(0).await.unwrap().success());
    cluster.restart(0).await.unwrap();
    wait_for("a connection", async || {
        client.range(hearthdb_testkit::etcd_requests::range("other", "")).await
    })
    .await;

    let last = put(client, ["quiet/a"], "2").await;
    let resume = async |key, range_end| {
        let mut stream = Stream::open(client).await;
        assert_eq!(stream.create(range(key, range_end, start)).await, "0 created");
        stream.read_up_to(last).await.concat()
    };
    assert_eq!(resume("quiet/a", "").await, "0 quiet/a=2");
    assert_eq!(resume("quiet/", "quiet0").await, "0 quiet/a=2");
    assert_eq!(resume("absent", "").await, "");
    assert_eq!(resume("deleted/", "deleted0").await, "0 canceled");
    assert_eq!(resume("written/", "written0").await, "0 canceled");
    compact(client, last).await;
    assert_eq!(resume("absent", "").await, "0 canceled");
}
