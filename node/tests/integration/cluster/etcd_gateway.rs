//! The JSON gateway, and hostile input on both transports.

use std::io::Write;
use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hearthdb_etcd_api::proto::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, TxnRequest, WatchRequest,
};
use hearthdb_etcd_api::{Code, Message, Status, path};
use hearthdb_testkit::etcd_requests::range;
use hearthdb_testkit::http::{Client, raw};
use hearthdb_testkit::seed;
use http::Request;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::fixture::start_etcd;

/// Returns the status and the body of a call with one response.
async fn post(client: &Client, path: &str, body: impl Into<Bytes>) -> (u16, Value) {
    let reply = client.request(&format!("POST {path}"), &[], body).await.unwrap();
    (reply.status, reply.json().unwrap())
}

fn put_of(value_bytes: usize) -> String {
    json!({ "key": "YQ==", "value": STANDARD.encode(vec![7; value_bytes]) }).to_string()
}

fn error(code: Code, text: &str) -> Value {
    let text = format!("etcdserver: {text}");
    json!({ "code": code as i32, "message": text, "error": text })
}

/// Reads `count` chunks of a response that has no more, and parses each as one line of JSON.
fn read_chunks(stream: &mut std::net::TcpStream, count: usize) -> Vec<Value> {
    let received = raw::read_while(stream, |received| {
        let ends = received.windows(4).filter(|bytes| bytes == b"}\n\r\n");
        !received.ends_with(b"\r\n") || ends.count() < count
    });
    let received = received.unwrap();
    let (head, body) = received.split_once("\r\n\r\n").unwrap();
    assert_eq!(raw::parse_status(head).unwrap(), 200);
    // Sizes alternate with data.
    let chunks = body.split("\r\n").skip(1).step_by(2).take(count);
    chunks.map(|chunk| serde_json::from_str(chunk).unwrap()).collect()
}

fn open_stream(address: SocketAddr, path: &str, framing: &str) -> std::net::TcpStream {
    raw::send(address, format!("POST {path} HTTP/1.1\r\nhost: {address}\r\n{framing}")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_unary_calls_and_streams() {
    let (cluster, _) = start_etcd(1).await;
    let address = cluster.node(0).etcd;
    let client = Client::new(address);

    let id = "9007199254740993";
    let (status, lease) =
        post(&client, "/v3/lease/grant", format!(r#"{{"TTL":600,"ID":{id}}}"#)).await;
    assert_eq!((status, &lease["ID"], &lease["TTL"]), (200, &json!(id), &json!("600")));
    let put = json!({ "key": "-_8", "value": "dg", "lease": id, "other": [null] });
    let (_, put) = post(&client, "/v3beta/kv/put", put.to_string()).await;
    let revision = &put["header"]["revision"];
    let (_, range) = post(&client, "/v3/kv/range", r#"{"key":"AA==","rangeEnd":"AA=="}"#).await;
    let expected = json!([{
        "key": "+/8=", "create_revision": revision, "mod_revision": revision, "version": "1",
        "value": "dg==", "lease": id,
    }]);
    assert_eq!((&range["kvs"], range.get("more")), (&expected, None));
    assert_eq!(
        post(&client, "/v3/kv/put", "").await,
        (400, error(Code::InvalidArgument, "key is not provided"))
    );
    assert_eq!(
        post(&client, "/v3/lease/revoke", r#"{"ID":-5}"#).await,
        (404, error(Code::NotFound, "requested lease not found"))
    );

    // Requests need not align with chunks. A malformed one ends the stream.
    let mut renewals =
        open_stream(address, "/v3/lease/keepalive", "transfer-encoding: chunked\r\n\r\n");
    for part in [r#"{"I"#, &format!("D\":{id}}}\n{{"), r#""ID":-5}{"ID":[]}"#] {
        write!(renewals, "{:x}\r\n{part}\r\n", part.len()).unwrap();
    }
    let lines = read_chunks(&mut renewals, 3);
    assert_eq!(lines[0]["result"]["TTL"], "600");
    assert_eq!((&lines[1]["result"]["ID"], lines[1]["result"].get("TTL")), (&json!("-5"), None));
    assert_eq!(lines[2]["error"]["code"], Code::InvalidArgument as i32);

    // A watch outlives its request, and sends even the largest value in one chunk.
    let body =
        json!({ "create_request": { "key": "YQ==", "start_revision": revision } }).to_string();
    let framing = format!("content-length: {}\r\n\r\n{body}", body.len());
    let mut watch = open_stream(address, "/v3/watch", &framing);
    let value_bytes = 1536 * 1024 - 64;
    assert_eq!(post(&client, "/v3/kv/put", put_of(value_bytes)).await.0, 200);
    let lines = read_chunks(&mut watch, 2);
    assert_eq!(lines[0]["result"]["created"], true);
    let value = lines[1]["result"]["events"][0]["kv"]["value"].as_str().unwrap();
    assert_eq!(STANDARD.decode(value).unwrap().len(), value_bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_input_is_rejected_and_changes_nothing() {
    fuzz(60).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak: sends about 300,000 requests"]
async fn soak_hostile_input_is_rejected_and_changes_nothing() {
    fuzz(40_000).await;
}

/// Sends requests that exceed the limits, and then `rounds` damaged requests per method and
/// transport.
async fn fuzz(rounds: usize) {
    let (cluster, clients) = start_etcd(1).await;
    let revision = async || {
        let request = range("a", "");
        clients[0].range(request).await.unwrap().header.unwrap().revision
    };
    let before = revision().await;
    let mut fuzzer = Fuzzer::connect(cluster.node(0).etcd).await;
    fuzzer.exceed_limits().await;
    let put = r#"{"key":"YQ==","value":"dg==","prev_kv":true}"#;
    let txn = format!(
        r#"{{"compare":[{{"key":"YQ==","target":"MOD","mod_revision":"0"}}],
            "success":[{{"request_txn":{{"success":[{{"request_put":{put}}}]}}}}]}}"#
    );
    let watch = r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}}"#;
    let lease = r#"{"TTL":60,"ID":"7"}"#;
    for _ in 0..rounds {
        fuzzer.damage::<PutRequest>(path::PUT, "/v3/kv/put", put).await;
        fuzzer.damage::<TxnRequest>(path::TXN, "/v3/kv/txn", &txn).await;
        fuzzer.damage::<WatchRequest>(path::WATCH, "/v3/watch", watch).await;
        fuzzer.damage::<LeaseGrantRequest>(path::LEASE_GRANT, "/v3/lease/grant", lease).await;
        fuzzer
            .damage::<LeaseKeepAliveRequest>(path::LEASE_KEEP_ALIVE, "/v3/lease/keepalive", lease)
            .await;
    }
    assert_eq!(revision().await, before);
    assert_eq!(post(&fuzzer.gateway, "/v3/kv/txn", txn).await.0, 200);
    assert!(revision().await > before, "the intact request must write");
}

/// A client of both transports that can send any bytes.
struct Fuzzer {
    address: SocketAddr,
    gateway: Client,
    grpc: h2::client::SendRequest<Bytes>,
    rng: StdRng,
}

impl Fuzzer {
    async fn connect(address: SocketAddr) -> Self {
        let socket = TcpStream::connect(address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (grpc, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        Self { address, gateway: Client::new(address), grpc, rng: seed::rng(0) }
    }

    /// Returns the status of a gRPC call with this body.
    async fn call(&self, path: &str, body: Vec<u8>) -> Status {
        let request = Request::post(format!("http://{}{path}", self.address))
            .header("content-type", "application/grpc")
            .body(());
        let mut grpc = self.grpc.clone().ready().await.unwrap();
        let (response, mut stream) = grpc.send_request(request.unwrap(), false).unwrap();
        stream.send_data(body.into(), true).unwrap();
        let (head, mut body) = response.await.unwrap().into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return status;
        }
        while body.data().await.transpose().unwrap().is_some() {}
        Status::from_header_map(&body.trailers().await.unwrap().unwrap()).unwrap()
    }

    async fn exceed_limits(&self) {
        const TOO_LARGE: &str = "request is too large";
        const TOO_MANY: &str = "too many operations in txn request";
        let operations = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(500_000));
        for (path, body, text) in [
            ("/v3/kv/put", put_of(1600 * 1024), TOO_LARGE),
            ("/v3/kv/put", " ".repeat(2731 * 1024 + 1), TOO_LARGE),
            ("/v3/watch", format!("{{{}", " ".repeat(2731 * 1024)), TOO_LARGE),
            // Anyone can call this method, so it must not use the budget for large requests.
            ("/v3/auth/authenticate", " ".repeat(2049), TOO_LARGE),
            ("/v3/kv/txn", operations, TOO_MANY),
            ("/v3/kv/txn", r#"{"success":[{"request_txn":"#.repeat(50_000), TOO_MANY),
            ("/v3/kv/put", format!(r#"{{"a":{}"#, "[".repeat(500_000)), "malformed"),
        ] {
            let (status, reply) = post(&self.gateway, path, body).await;
            assert!(status == 400 && reply.to_string().contains(text), "{path}: {status} {reply}");
        }

        let field = |key: u8, content: Vec<u8>| {
            let mut field = vec![key];
            prost::encode_length_delimiter(content.len(), &mut field).unwrap();
            [field, content].concat()
        };
        let nested = (0..2000).fold(Vec::new(), |inner, _| field(0x12, field(0x22, inner)));
        let large = [field(0x0a, vec![b'a']), field(0x12, vec![0; 1600 * 1024])].concat();
        for (path, body, text) in [
            (path::PUT, framed(&large), TOO_LARGE),
            (path::TXN, framed(&b"\x12\x00".repeat(500_000)), TOO_MANY),
            (path::TXN, framed(&nested), TOO_MANY),
            // Groups of an unknown field, which nest without a length.
            (path::PUT, framed(&vec![0x7b; 500_000]), "malformed"),
            (path::PUT, vec![0, 0xff, 0xff, 0xff, 0xff], "larger than max"),
            (path::PUT, vec![0, 0, 0, 0, 9, 1], "ended before"),
            (path::PUT, vec![1, 0, 0, 0, 0], "compress"),
        ] {
            let status = self.call(path, body).await;
            assert!(status.code() != Code::Ok && status.message().contains(text), "{status:?}");
        }
    }

    /// Damages both encodings of a valid request, and sends those that are no longer valid.
    async fn damage<M: Message>(&mut self, grpc_path: &str, gateway_path: &str, json: &str) {
        let bytes = self.edit(M::from_json(json.as_bytes()).unwrap().encode_to_vec());
        if M::decode(&bytes[..]).is_err() {
            let status = self.call(grpc_path, framed(&bytes)).await;
            assert_eq!(status.code(), Code::InvalidArgument, "{grpc_path} {bytes:?}: {status:?}");
        }
        let json = self.edit(json.into());
        // A stream would serve a valid first request, whatever follows it.
        let first = serde_json::Deserializer::from_slice(&json).into_iter::<M>().next();
        if first.is_some_and(|first| first.is_err()) && !json.trim_ascii().is_empty() {
            let shown = json.escape_ascii().to_string();
            let (status, reply) = post(&self.gateway, gateway_path, json).await;
            let is_explained = reply.to_string().contains("malformed message");
            assert!(status == 400 && is_explained, "{gateway_path} {shown}: {status} {reply}");
        }
    }

    fn edit(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        const SYNTAX: &[u8] = b"{}[]\",:\\\x00\x80\xff";
        let at = self.rng.random_range(0..bytes.len());
        match self.rng.random_range(0..4) {
            0 => bytes.truncate(at),
            1 => bytes[at] = self.rng.random(),
            2 => bytes.insert(at, SYNTAX[self.rng.random_range(0..SYNTAX.len())]),
            _ => drop(bytes.drain(at..self.rng.random_range(at..=bytes.len()))),
        }
        bytes
    }
}

/// Adds the gRPC prefix to a message.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0], &length[..], message].concat()
}
