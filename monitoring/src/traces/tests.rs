use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use prometheus::Registry;

use super::*;
use crate::registry;

/// An exporter whose collector is slow and then fails.
#[derive(Debug)]
struct Unreachable;

impl SpanExporter for Unreachable {
    async fn export(&self, _: Vec<SpanData>) -> OTelSdkResult {
        std::thread::sleep(Duration::from_millis(100));
        Err(OTelSdkError::Timeout(Duration::from_millis(100)))
    }
}

fn tracer(percent: f64) -> (Arc<Tracer>, Registry) {
    let registry = Registry::new();
    let endpoint = parse_collector_url("http://127.0.0.1:9").unwrap();
    let options =
        TraceOptions { endpoint, sample_percent: percent, node: "n1".to_owned(), version: "1.2.3" };
    (Tracer::new(&options, Unreachable, &registry).unwrap(), registry)
}

fn headers_with(traceparent: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(
        http::HeaderName::from_static(TRACEPARENT),
        HeaderValue::from_static(traceparent),
    )])
}

#[tokio::test]
async fn client_sampling_decision_overrides_random_sampling() {
    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const NOT_SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    const MALFORMED: &str = "00-0af7651916cd43dd8448eb211c80319c";
    let (never, always) = (tracer(0.0).0, tracer(100.0).0);
    let is_traced = |tracer: &Arc<Tracer>, headers: HeaderMap| {
        tracer.start_request_span(&headers, String::new).map(|span| span.context().trace_id)
    };

    let client_trace_id = Some(0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c);
    for tracer in [&never, &always] {
        assert_eq!(is_traced(tracer, headers_with(SAMPLED)), client_trace_id);
        assert_eq!(is_traced(tracer, headers_with(NOT_SAMPLED)), None);
    }
    for headers in [HeaderMap::new(), headers_with(MALFORMED)] {
        assert_eq!(is_traced(&never, headers.clone()), None);
        let generated = is_traced(&always, headers);
        assert!(generated.is_some() && generated != client_trace_id, "{generated:?}");
    }
}

#[tokio::test]
async fn child_span_uses_task_local_context() {
    let (tracer, _) = tracer(100.0);
    assert_eq!(current(), None);
    assert!(tracer.current_child_span("a part").is_none());
    let request = tracer.start_request_span(&HeaderMap::new(), String::new).unwrap();
    let child =
        with_context(request.context(), async { tracer.current_child_span("a part").unwrap() })
            .await;
    assert_eq!(child.context().trace_id, request.context().trace_id);
    assert_eq!(child.0.parent_id, request.0.id);
    assert_eq!(current(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn unexported_spans_are_counted_and_do_not_block() {
    let (tracer, registry) = tracer(100.0);
    let total = 20_000;
    for _ in 0..total {
        drop(tracer.start_request_span(&HeaderMap::new(), String::new));
    }
    tokio::task::spawn_blocking(move || tracer.export_queue.close(Duration::from_secs(60)))
        .await
        .unwrap();
    let text = registry::encode(&registry).unwrap();
    let count = |result: &str| {
        let line =
            text.lines().find(|line| line.contains(&format!("result=\"{result}\""))).unwrap();
        line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()
    };
    assert_eq!(count("sent"), 0);
    assert!(count("dropped") > 0, "{text}");
    assert_eq!(count("failed") + count("dropped"), total, "{text}");
}

#[test]
fn collector_url_gets_default_port_and_path() {
    for (text, expected) in [
        ("http://otel", "http://otel:4318/v1/traces"),
        ("http://127.0.0.1:5000/", "http://127.0.0.1:5000/v1/traces"),
        ("http://[::1]:1/otlp/traces", "http://[::1]:1/otlp/traces"),
    ] {
        assert_eq!(parse_collector_url(text).unwrap(), expected);
    }
    for (text, reason) in [
        ("https://otel:4318", "must begin with http://"),
        ("otel:4318", "must begin with http://"),
        ("127.0.0.1", "must begin with http://"),
        ("http://name@otel", "must not include user"),
        ("http://a b", "Use a URL such as"),
    ] {
        let error = parse_collector_url(text).unwrap_err();
        assert!(error.contains(reason), "{text}: {error}");
    }
}
