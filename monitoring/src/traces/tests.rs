use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;

use super::*;

/// An exporter that keeps the parent of the last span.
#[derive(Debug)]
struct LastParent(Arc<Mutex<Option<TraceContext>>>);

impl Exporter for LastParent {
    fn current() -> Option<TraceContext> {
        None
    }

    fn attach(&self, _: &Span, parent: Option<TraceContext>) -> bool {
        *self.0.lock() = parent;
        true
    }

    fn close(&self) {}
}

fn headers_with(traceparent: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(
        http::HeaderName::from_static(TRACEPARENT),
        HeaderValue::from_static(traceparent),
    )])
}

#[test]
fn client_sampling_decision_overrides_random_sampling() {
    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const NOT_SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    const MALFORMED: &str = "00-0af7651916cd43dd8448eb211c80319c";
    let client = TraceContext {
        trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
        span_id: 0xb7ad_6b71_6920_3331,
        state: String::new(),
    };
    for (percent, headers, expected) in [
        (0.0, headers_with(SAMPLED), Some(Some(client.clone()))),
        (100.0, headers_with(SAMPLED), Some(Some(client))),
        (0.0, headers_with(NOT_SAMPLED), None),
        (100.0, headers_with(NOT_SAMPLED), None),
        (0.0, headers_with(MALFORMED), None),
        (100.0, headers_with(MALFORMED), Some(None)),
        (0.0, HeaderMap::new(), None),
        (100.0, HeaderMap::new(), Some(None)),
    ] {
        let parent = Arc::default();
        let tracer = Tracer::new(percent, LastParent(Arc::clone(&parent)));
        let span = tracer.start_request_span(&headers, || {
            assert!(expected.is_some(), "an untraced request created a span");
            Span::none()
        });
        assert_eq!(span.map(|_| parent.lock().clone()), expected, "{percent}% with {headers:?}");
    }
}

#[test]
fn trace_state_joins_headers_and_keeps_whole_entries() {
    let state = |lists: &[&str]| {
        let name = || http::HeaderName::from_static(TRACESTATE);
        trace_state(&lists.iter().map(|list| (name(), list.parse().unwrap())).collect())
    };
    assert_eq!(state(&[]), "");
    assert_eq!(state(&["ot=th:c, a=1", "", "b=2"]), "ot=th:c,a=1,b=2");
    let fitting = format!("a={},b={}", "x".repeat(254), "y".repeat(253));
    assert_eq!(fitting.len(), STATE_BYTES_MAX);
    assert_eq!(state(&[&fitting, "c=3"]), fitting);
}

#[test]
fn traceparent_follows_the_specification() {
    let context = TraceContext { trace_id: 0xab, span_id: 0xcd, state: String::new() };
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
        let expected = is_sampled.map(|it| (context.clone(), it));
        assert_eq!(parse_traceparent(&header), expected, "{header}");
    }
}

#[test]
fn collector_url_gets_default_port_and_path() {
    for (text, expected) in [
        ("http://otel", "http://otel:4318/v1/traces"),
        ("http://127.0.0.1:5000/", "http://127.0.0.1:5000/v1/traces"),
        ("http://[::1]/x?tenant=a", "http://[::1]:4318/x?tenant=a"),
        ("http://[::1]:1/otlp/traces", "http://[::1]:1/otlp/traces"),
    ] {
        assert_eq!(parse_collector_url(text).unwrap(), expected);
    }
    for (text, reason) in [
        ("https://otel:4318", "must begin with http://"),
        ("otel:4318", "must begin with http://"),
        ("127.0.0.1", "must begin with http://"),
        ("http://name@otel", "must not include user"),
        ("http://otel:65536", "the maximum is 65535"),
        ("http://a b", "Use a URL such as"),
    ] {
        let error = parse_collector_url(text).unwrap_err();
        assert!(error.contains(reason), "{text}: {error}");
    }
}
