//! Tracing: a collector receives the spans of a request from every node that handled it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::post;
use hearth::{App, Config};
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::collector::{Collector, Span};
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options, address, binary, wait};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use tracing_subscriber::layer::SubscriberExt;

use crate::checkout::checkout;
use crate::fixture::{WAIT_TIMEOUT, leader_and_followers, read_log, start_cluster};

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

async fn start(nodes: usize, collector: &Collector, percent: &str) -> Cluster {
    let flags = [collector.trace_endpoint_flag(), format!("--trace-percent={percent}")];
    start_cluster(Options::new(nodes).flags(STABLE_LEADER_FLAGS).flags(flags)).await
}

/// Waits for spans with exactly these names.
async fn wait_for_spans(collector: &Collector, trace: &str, names: &[&str]) -> Result<Vec<Span>> {
    wait::until(WAIT_TIMEOUT, "all spans of a trace", async || {
        let spans = collector.spans(Some(trace));
        let mut found: Vec<&str> = spans.iter().map(|span| span.name.as_str()).collect();
        found.sort_unstable();
        ensure!(found == names, "{found:?}");
        Ok(spans)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traces_write_from_follower_to_leader_disk() {
    let collector = Collector::start().await.unwrap();
    let mut cluster = start(3, &collector, "0").await;
    let [leader, follower, _] = leader_and_followers(&mut cluster).await;
    let name = |i: usize| cluster.node(i).name.clone();
    let client = &cluster.node(follower).client;

    let untraced = client.request("PUT /v1/kv/secret-key", &[], "0").await.unwrap();
    assert_eq!(untraced.header("traceresponse"), "");
    let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    let headers =
        [("traceparent", traceparent.as_str()), ("tracestate", "ot=th:c"), ("x-request-id", "r-1")];
    let written = client.send("PUT /v1/kv/secret-key", &headers, "1").await;
    assert_eq!(written.status, 200, "{written}");
    assert!(
        written.header("traceresponse").starts_with(&format!("00-{TRACE_ID}-")),
        "{:?}",
        written.headers
    );

    let route = "PUT /v1/kv/{*key}";
    let names = [route, "forward", "propose", "respond"];
    let spans = wait_for_spans(&collector, TRACE_ID, &names).await.unwrap();
    let span = |name: &str| spans.iter().find(|span| span.name == name).unwrap();
    for (child, parent, node, kind) in [
        ("forward", route, follower, SpanKind::Client),
        ("respond", route, follower, SpanKind::Internal),
        ("propose", "forward", leader, SpanKind::Server),
    ] {
        let (child, parent) = (span(child), span(parent));
        assert_eq!(child.parent_id, parent.id, "{child:?} is not a child of {parent:?}");
        assert_eq!((&child.node, child.kind), (&name(node), kind), "{child:?}");
        // All nodes share one clock.
        assert!(child.time_ns.0 <= child.time_ns.1, "{child:?}");
        assert!(child.time_ns.0 >= parent.time_ns.0, "{child:?} starts before {parent:?}");
        assert!(child.time_ns.1 <= parent.time_ns.1, "{child:?} ends after {parent:?}");
    }
    let request = span(route);
    assert_eq!(request.parent_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
    assert_eq!(request.attributes["hearth.request_id"], "r-1");
    assert_eq!(request.attributes["http.response.status_code"], "200");
    assert_eq!(request.attributes["url.scheme"], "http");
    assert!(spans.iter().all(|span| span.trace_state == "ot=th:c"), "{spans:?}");
    assert_eq!(span("forward").attributes["hearth.leader"], name(leader));
    let leader_client = &cluster.node(leader).client;
    let (index, _) = leader_client.applied_index_and_hash().await.unwrap();
    assert_eq!(span("propose").attributes["hearth.log_index"], index.to_string());
    assert!(!format!("{spans:?}").contains("secret"), "{spans:?}");
    // At 0% sampling, only requests that the client marks as sampled are traced.
    assert_eq!(collector.spans(None).len(), spans.len());
}

/// Sends an untraced and a traced request to [`checkout`], and checks that the trace has the spans
/// of the application, and then the spans `below_transaction`. Returns those nested spans in order.
async fn trace_checkout(
    client: &Client,
    collector: &Collector,
    below_transaction: &[&str],
) -> Vec<Span> {
    let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    for header in [("x-request-id", "untraced"), ("traceparent", traceparent.as_str())] {
        let response = client.send("POST /checkout", &[header], "").await;
        assert_eq!(response.status, 200, "{response}");
    }
    let names =
        [&["POST /checkout", "checkout", "charge", "transaction"], below_transaction].concat();
    let nested = wait::until(WAIT_TIMEOUT, "the spans of the checkout", async || {
        let spans = collector.spans(Some(TRACE_ID));
        let find = |name: &&str| spans.iter().find(|span| span.name == *name).cloned();
        names.iter().map(find).collect::<Option<Vec<_>>>().ok_or(format!("{spans:?}"))
    });
    let nested = nested.await.unwrap();
    for (parent, child) in nested.iter().zip(&nested[1..]) {
        assert_eq!(child.parent_id, parent.id, "{child:?} is not a child of {parent:?}");
        assert!(child.time_ns.0 >= parent.time_ns.0, "{child:?} starts before {parent:?}");
        assert!(child.time_ns.1 <= parent.time_ns.1, "{child:?} ends after {parent:?}");
    }
    assert_eq!(nested[1].attributes["cart"], "c-1");
    assert_eq!(nested[2].attributes["target"], "payments");
    for span in collector.spans(None) {
        assert!(span.trace_id == TRACE_ID && span.name != "detail", "{span:?}");
    }
    nested
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traces_spans_of_a_handler_and_its_library_above_the_transaction() {
    let collector = Collector::start().await.unwrap();
    let address = address::free_address().unwrap();
    let flags = [collector.trace_endpoint_flag(), format!("--app-listen={address}")];
    let mut cluster = Cluster::prepare(Options::new(1).flags(flags)).unwrap();
    cluster.set_program(0, Some(&binary::hosted().unwrap()));
    cluster.add_flag(0, "--trace-percent=0");
    // A trace does not depend on the log's level.
    cluster.add_flag(0, "--log-level=info,hosted=warn,payments=off");
    cluster.spawn_with(0, |_| {}).unwrap();
    cluster.wait_ready().await.unwrap();
    trace_checkout(&Client::new(address), &collector, &["propose"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_share_a_subscriber_export_their_own_spans() {
    let subscriber = tracing_subscriber::registry().with(hearth::trace_layer());
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let collector = Collector::start().await.unwrap();
    let flag = collector.trace_endpoint_flag();
    let config = Config::new()
        .set("trace_endpoint", flag.split_once('=').unwrap().1)
        .set("trace_percent", "0")
        .set("raft_election_timeout_min", "3s")
        .set("raft_election_timeout_max", "4s")
        .set("storage_stall_timeout", "50s");
    let app = || App::new("shop", "1.0.0").serve(Router::new().route("/checkout", post(checkout)));
    let cluster = hearth::testing::Cluster::start_with(3, app, config).await.unwrap();
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    let address = cluster.url(follower).strip_prefix("http://").unwrap().parse().unwrap();
    let nested = trace_checkout(&Client::new(address), &collector, &["forward", "propose"]).await;
    let [request, .., forward, propose] = nested.as_slice() else { panic!("{nested:?}") };
    assert_eq!(request.node, forward.node);
    assert_eq!(propose.node, forward.attributes["hearth.leader"]);
    assert_ne!(propose.node, forward.node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traces_etcd_calls_with_the_standard_variables() {
    let collector = Collector::start().await.unwrap();
    let flag = collector.trace_endpoint_flag();
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", flag.split_once('=').unwrap().1),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=a%2Cb"),
    ];
    let mut cluster = Cluster::prepare(Options { etcd_api: true, ..Options::new(1) }).unwrap();
    cluster.spawn_with(0, |command| _ = command.envs(variables)).unwrap();
    cluster.wait_ready().await.unwrap();
    let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    let headers = [("traceparent", traceparent.as_str())];
    Client::new(cluster.node(0).etcd).send("POST /v3/kv/put", &headers, r#"{"key":"aw=="}"#).await;
    let names = ["etcdserverpb.KV/Put", "propose"];
    let spans = wait_for_spans(&collector, TRACE_ID, &names).await.unwrap();
    let call = spans.iter().find(|span| span.name == names[0]).unwrap();
    assert_eq!(call.node, "a,b");
    let attributes = ["rpc.system.name", "rpc.method", "rpc.response.status_code"];
    assert_eq!(attributes.map(|name| &*call.attributes[name]), ["grpc", names[0], "OK"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_request_has_an_error_type() {
    let collector = Collector::start().await.unwrap();
    let mut cluster = start(3, &collector, "0").await;
    let [leader, follower, survivor] = leader_and_followers(&mut cluster).await;
    for node in [leader, follower] {
        assert!(cluster.terminate(node).await.unwrap().success());
    }
    let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    let headers = [("traceparent", traceparent.as_str())];
    let response = cluster.client(survivor).request("GET /v1/kv/a", &headers, "").await.unwrap();
    let request = wait::until(WAIT_TIMEOUT, "the span of the request", async || {
        let spans = collector.spans(Some(TRACE_ID));
        spans.into_iter().find(|span| span.kind == SpanKind::Server).ok_or("no span")
    });
    let request = request.await.unwrap();
    assert!(request.has_failed, "{request:?}");
    assert_eq!(request.attributes["error.type"], response.status.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_a_throttling_collector_and_counts_the_spans_that_it_rejects() {
    // Longer than the timeout of one request.
    const RETRY_AFTER_S: u64 = 6;
    let (sender, mut exports) = tokio::sync::mpsc::unbounded_channel();
    let is_first = Arc::new(AtomicBool::new(true));
    let export = move |headers: HeaderMap, body: Bytes| async move {
        sender.send((Instant::now(), headers, body)).unwrap();
        if is_first.swap(false, Ordering::Relaxed) {
            let header = [("retry-after", RETRY_AFTER_S.to_string())];
            return (StatusCode::TOO_MANY_REQUESTS, header).into_response();
        }
        // A `partial_success` whose `rejected_spans` is 1, and whose `error_message` is "quota".
        b"\x0a\x09\x08\x01\x12\x05quota".into_response()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let flag = format!("--trace-endpoint=http://{}", listener.local_addr().unwrap());
    let collector = Router::new().route("/v1/traces", post(export));
    tokio::spawn(axum::serve(listener, collector).into_future());
    let options = Options::new(1).flags([flag, "--trace-percent=0".to_owned()]);
    let mut cluster = Cluster::prepare(options).unwrap();
    let compression = [("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")];
    cluster.spawn_with(0, |command| _ = command.envs(compression)).unwrap();
    cluster.wait_ready().await.unwrap();
    let client = cluster.client(0);
    let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
    client.send("GET /nothing", &[("traceparent", traceparent.as_str())], "").await;

    let (throttled_at, headers, body) = exports.recv().await.unwrap();
    assert_eq!(headers["content-encoding"], "gzip");
    let retry = tokio::time::timeout(WAIT_TIMEOUT, exports.recv());
    let (retried_at, _, retried_body) = retry.await.unwrap().unwrap();
    assert_eq!(retried_body, body);
    assert!(retried_at - throttled_at >= Duration::from_secs(RETRY_AFTER_S));
    let counted = wait::until(WAIT_TIMEOUT, "the count of the rejected span", async || {
        let metrics = client.metrics().await?;
        let mut failed = metrics.lines().filter(|line| line.contains(r#"result="failed""#));
        ensure!(failed.any(|it| it.starts_with("hearth_trace_spans_total") && !it.ends_with(" 0")));
        ensure!(read_log(cluster.node(0)).contains("the collector rejected 1 spans"));
        Ok(())
    });
    counted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushes_spans_on_shutdown() {
    let collector = Collector::start().await.unwrap();
    let mut cluster = start(1, &collector, "100").await;
    let client = cluster.client(0);
    assert_eq!(client.status("MADEUP /v1/kv/nothing").await, 405);
    assert_eq!(client.status("GET /nothing").await, 404);
    let headers = [("x-request-id", "the-last")];
    let read = client.send("GET /v1/kv/nothing", &headers, "").await;
    assert_eq!(read.status, 404);
    assert!(cluster.terminate(0).await.unwrap().success());
    let spans = collector.spans(None);
    // Unknown methods share one span name, because clients could invent any number of them.
    let span = |name: &str| spans.iter().find(|span| span.name == name).expect(name);
    assert_eq!(span("HTTP /v1/kv/{*key}").attributes["http.request.method"], "_OTHER");
    assert!(!span("GET").attributes.contains_key("http.route"));
    assert!(!format!("{spans:?}").contains("MADEUP"), "{spans:?}");
    let last = spans
        .iter()
        .find(|span| span.attributes.get("hearth.request_id").is_some_and(|id| id == "the-last"));
    let last = last.expect("the span of the last request");
    assert!(!last.has_failed && last.parent_id.is_empty(), "{last:?}");
    let children =
        spans.iter().filter(|span| span.parent_id == last.id).map(|span| span.name.as_str());
    assert_eq!(children.collect::<Vec<_>>(), ["read index", "respond"]);
}
