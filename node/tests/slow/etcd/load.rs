//! Bursts, many streams and clients that stop reading.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, stream};
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use hearthdb_etcd_api::proto::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, RangeResponse, WatchCommand,
    WatchCreateRequest, WatchRequest,
};
use hearthdb_etcd_api::{Code, Message, path};
use hearthdb_testkit::cluster::Cluster;
use hearthdb_testkit::etcd_requests::{put_request, range};
use hearthdb_testkit::http::Client as HttpClient;
use hearthdb_testkit::network::Network;
use http::Request;
use tokio::time::timeout;

use super::server::{assert_fails, single_node, watch};
use crate::fixture::{start_etcd_with, wait_until};

/// Only a deadlock takes this long.
const DEADLINE: Duration = Duration::from_secs(180);

/// Opens a connection whose streams stall after 64 KiB, each on its own.
async fn connect(cluster: &Cluster) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(cluster.node(0).etcd).await.unwrap();
    let handshake =
        h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(socket);
    let (sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Starts a call, with one frame for each of `count` copies of `message`.
async fn call(
    sender: &SendRequest<Bytes>,
    path: &str,
    message: impl Message,
    count: usize,
) -> ResponseFuture {
    let request =
        Request::post(format!("http://n1{path}")).header("content-type", "application/grpc");
    let mut sender = sender.clone().ready().await.unwrap();
    let (response, mut body) = sender.send_request(request.body(()).unwrap(), false).unwrap();
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    let frame = Bytes::from([&[0][..], &length, &message.encode_to_vec()].concat());
    (1..=count).for_each(|n| body.send_data(frame.clone(), n == count).unwrap());
    response
}

/// Reads a response until it ends or has `bytes_min`. Returns its gRPC status if it ends.
async fn read(response: ResponseFuture, mut bytes_min: usize) -> Option<String> {
    let mut body = response.await.unwrap().into_body();
    while let Some(data) = body.data().await {
        let bytes = data.unwrap().len();
        body.flow_control().release_capacity(bytes).unwrap();
        bytes_min = bytes_min.checked_sub(bytes)?;
    }
    Some(body.trailers().await.unwrap().unwrap()["grpc-status"].to_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_client_sends_the_largest_value_in_one_round_trip() {
    const BYTES: usize = 1600 << 10;
    let (cluster, _) = start_etcd_with(single_node(&["--http-buffer-bytes-max=256MiB"])).await;
    let (node, network) = (cluster.node(0), Network::opaque());
    network.set_delays([(node.name.clone(), Duration::from_millis(20))]);
    for (address, method, path) in [(node.etcd, "POST", path::PUT), (node.http, "PUT", "/v1/kv/k")]
    {
        let relay = network.start_relay(&node.name, address).unwrap();
        let socket = tokio::net::TcpStream::connect(relay.address).await.unwrap();
        let handshake = h2::client::Builder::new().max_send_buffer_size(BYTES).handshake(socket);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (_response, mut body): (_, SendStream<Bytes>) =
            sender.send_request(request, false).unwrap();
        body.reserve_capacity(BYTES);
        wait_until("the windows allow the whole body", async || body.capacity() == BYTES).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_wait_instead_of_failing() {
    let (cluster, clients) = start_etcd_with(single_node(&[
        "--http-buffer-bytes-max=8MiB",
        "--http-queue-timeout=10ms",
        "--raft-proposals-max=64",
        "--request-timeout=60s",
    ]))
    .await;
    let client = &clients[0];
    let puts = (0..1200).map(|n| {
        let value = vec![b'v'; if n % 10 == 0 { 100_000 } else { n }];
        client.put(put_request(format!("{n:04}"), value, 0))
    });
    timeout(DEADLINE, try_join_all(puts)).await.unwrap().unwrap();
    let lists = try_join_all((0..6).map(|_| client.range(range("0", "2"))));
    let lists = timeout(DEADLINE, lists).await.unwrap().unwrap();
    assert!(lists.iter().all(|list| list.kvs.len() == 1200 && list.kvs == lists[0].kvs));

    let request = RangeRequest { limit: 100, ..range("0", "2") };
    let gateway = HttpClient::new(cluster.node(0).etcd);
    let page = gateway.request("POST /v3/kv/range", &[], serde_json::to_string(&request).unwrap());
    let page = RangeResponse::from_json(page.await.unwrap().body.as_ref()).unwrap();
    assert!(page.more && page.count == 1200 && page.kvs == lists[0].kvs[..100]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_readers_harm_no_other_call() {
    let flags = ["--http-buffer-bytes-max=32MiB", "--http-write-timeout=1s"];
    let (cluster, clients) = start_etcd_with(single_node(&flags)).await;
    let (client, http, sender) = (&clients[0], cluster.client(0), connect(&cluster).await);
    for key in 0..4 {
        client.put(put_request(key.to_string(), vec![0; 1_400_000], 0)).await.unwrap();
    }
    let create = WatchCreateRequest { key: "0".into(), start_revision: 1, ..Default::default() };
    let request = WatchRequest { request: Some(WatchCommand::Create(create)) };
    let unread = call(&sender, path::WATCH, request, 1).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(read(unread, 1_400_000).await, None);

    // Three lists leave too little of the 16 MiB for large responses.
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(call(&connect(&cluster).await, path::RANGE, range("0", "9"), 1).await);
    }
    let is_full = async || http.metric("hearth_http_buffer_bytes").await.unwrap() > 14 << 20;
    wait_until("the lists hold the memory", is_full).await;
    let list = timeout(DEADLINE, client.range(range("0", "9"))).await;
    assert_eq!(list.unwrap().unwrap().kvs.len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_connection_carries_many_streams_and_renewals() {
    let flags = ["--watch-streams-max=10000", "--request-timeout=60s"];
    let (cluster, clients) = start_etcd_with(single_node(&flags)).await;
    let (client, http) = (&clients[0], cluster.client(0));
    client.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap();
    let sender = connect(&cluster).await;
    let renewals =
        call(&sender, path::LEASE_KEEP_ALIVE, LeaseKeepAliveRequest { id: 7 }, 3000).await;
    assert_eq!(read(renewals, usize::MAX).await.unwrap(), "0");

    let (mut kept, mut streams) = (watch(client, "kept").await, Vec::new());
    for _ in 0..99 {
        streams.extend(
            timeout(DEADLINE, join_all((0..101).map(|_| watch(client, "a")))).await.unwrap(),
        );
    }
    let refused = client.watch(stream::pending().boxed()).await;
    assert_fails(refused, Code::ResourceExhausted, "watch.streams_max");
    client.put(put_request("kept", "", 0)).await.unwrap();
    assert_eq!(kept.message().await.unwrap().unwrap().events.len(), 1);
    assert_eq!(http.metric("hearth_watch_streams").await.unwrap(), 10_000);
}
