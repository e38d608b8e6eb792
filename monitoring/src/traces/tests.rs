use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::*;

#[derive(Debug)]
struct Discard;

impl SpanSink for Discard {
    fn push(&self, _: SpanRecord) {}

    fn close(&self, _: Duration) {}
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
    let (never, always) = (Tracer::new(0.0, Discard), Tracer::new(100.0, Discard));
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
    let tracer = Tracer::new(100.0, Discard);
    assert_eq!(current(), None);
    assert!(tracer.current_child_span("a part").is_none());
    let request = tracer.start_request_span(&HeaderMap::new(), String::new).unwrap();
    let child =
        with_context(request.context(), async { tracer.current_child_span("a part").unwrap() })
            .await;
    assert_eq!(child.context().trace_id, request.context().trace_id);
    assert_eq!(child.0.record.parent_id, Some(request.context().span_id));
    assert_eq!(current(), None);
}

#[test]
fn traceparent_follows_the_specification() {
    let context = TraceContext { trace_id: 0xab, span_id: 0xcd };
    let (trace, span) = (format!("{:032x}", 0xab), format!("{:016x}", 0xcd));
    for (header, is_sampled) in [
        (context.to_header_value(), Some(true)),
        (format!("00-{trace}-{span}-03"), Some(true)),
        (format!("00-{trace}-{span}-02"), Some(false)),
        (format!("01-{trace}-{span}-01-more"), Some(true)),
        (format!("00-{trace}-{span}-01-more"), None),
        (format!("ff-{trace}-{span}-01"), None),
        (format!("00-{trace}-{span}-+1"), None),
        (format!("00-{trace}-cd-01"), None),
        (format!("00-{:032}-{span}-01", 0), None),
        (format!("00-{trace}-{:016}-01", 0), None),
        (context.to_header_value().to_uppercase(), None),
    ] {
        assert_eq!(parse_traceparent(&header), is_sampled.map(|it| (context, it)), "{header}");
    }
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
