//! Tests of `/metrics` on real nodes: consistency with `docs/metrics.md`, and accounting of
//! rejected requests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::SocketAddr;

use hearth_testing::http::raw;
use regex::Regex;

use crate::test_node::{TestNode, without_node};

/// Label names of a metric family, excluding those common to all families.
type Labels = BTreeSet<String>;

/// Parses the metric families into a map from name to type and labels.
fn families(metrics: &str) -> BTreeMap<String, (String, Labels)> {
    let label = Regex::new(r#"(\w+)=""#).unwrap();
    let mut all = BTreeMap::new();
    for family in metrics.split("# HELP ").skip(1) {
        let (name, _) = family.split_once(' ').unwrap();
        let (_, rest) = family.split_once(&format!("# TYPE {name} ")).unwrap();
        let (kind, samples) = rest.split_once('\n').unwrap();
        let labels = label
            .captures_iter(samples)
            .map(|found| found[1].to_owned());
        let labels = labels
            .filter(|label| !["le", "node"].contains(&label.as_str()))
            .collect();
        all.insert(name.to_owned(), (kind.to_owned(), labels));
    }
    all
}

fn scrape(node: SocketAddr, headers: &[&str]) -> String {
    without_node(&raw::exchange(node, raw::request("GET /metrics", headers, "")).unwrap())
}

/// Returns the current value of a series.
fn value(node: SocketAddr, series: &str) -> f64 {
    let metrics = scrape(node, &[]);
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value
        .unwrap_or_else(|| panic!("{series} not found in\n{metrics}"))
        .parse()
        .unwrap()
}

/// Starts a node with token authentication and a peer certificate.
fn secured_node() -> (TestNode, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(vec!["n1".to_owned()]).unwrap();
    let certificate = write("cert", &params.self_signed(&key).unwrap().pem());
    let node = TestNode::ready(&[
        "--security-tokens",
        &write(
            "tokens",
            &crate::test_node::token_entry(
                '1',
                "prometheus",
                "read",
                "expires = '2999-01-01T00:00:00Z'",
            ),
        ),
        "--security-peer-cert",
        &certificate,
        "--security-peer-ca",
        &certificate,
        "--security-peer-key",
        &write("key", &key.serialize_pem()),
    ]);
    (node, directory)
}

#[test]
fn documented_metrics_match_exported_metrics() {
    // Some families are exported only if their setting is enabled. Nothing listens on this trace
    // endpoint.
    let leader = TestNode::leader_of(2, &["--trace-endpoint=http://127.0.0.1:9"]);
    let mut nodes = [0, 1].map(|i| leader.cluster.node(i).http);
    nodes.sort_by_key(|node| *node != leader.http);
    let mut served = BTreeMap::new();
    for node in nodes {
        let request = |line, body| raw::exchange(node, raw::request(line, &[], body)).unwrap();
        // Some series appear only after their first observation.
        assert!(request("PUT /v1/kv/a", "x").starts_with("HTTP/1.1 20"));
        assert!(request("GET /v1/kv/a", "").starts_with("HTTP/1.1 200"));
        served.extend(families(&scrape(node, &[])));
    }
    let (node, _files) = secured_node();
    let authorization = format!("authorization: Bearer {}", crate::test_node::token('1'));
    served.extend(families(&scrape(node.http, &[&authorization])));
    served.retain(|name, _| name.starts_with("hearth_"));

    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md"))
        .unwrap();
    let row = Regex::new(r"(?m)^\| `(\w+)(?:\{([\w,]+)\})?` \| ([^|]+) \|").unwrap();
    let mut documented = BTreeMap::new();
    for found in row.captures_iter(&text) {
        let (name, unit) = (&found[1], &found[3]);
        let labels = found.get(2).map_or("", |labels| labels.as_str());
        let labels: Labels = labels
            .split(',')
            .filter(|label| !label.is_empty())
            .map(str::to_owned)
            .collect();
        let previous = documented.insert(name.to_owned(), labels);
        assert_eq!(previous, None, "{name} is documented twice");
        let has_suffix = |unit: &str| name.trim_end_matches("_total").ends_with(unit);
        assert_eq!(
            has_suffix("_seconds"),
            unit == "s" || unit.starts_with("s "),
            "{name}: {unit}"
        );
        assert_eq!(has_suffix("_bytes"), unit == "bytes", "{name}: {unit}");
    }

    for (name, (kind, labels)) in &served {
        assert_eq!(
            documented.get(name),
            Some(labels),
            "{name} in docs/metrics.md"
        );
        assert_eq!(
            name.ends_with("_total"),
            kind == "counter",
            "{name} is a {kind}"
        );
    }
    let stale: Vec<_> = documented
        .keys()
        .filter(|name| !served.contains_key(*name))
        .collect();
    assert!(
        stale.is_empty(),
        "documented in docs/metrics.md but missing from /metrics: {stale:?}"
    );

    // Bootstrapping the cluster and serving the requests must have updated these metrics.
    let total = |series: &str| nodes.iter().map(|node| value(*node, series)).sum::<f64>();
    assert!(total("hearth_raft_elections_total") >= 1.0);
    assert!(total("hearth_raft_peer_connections{channel=\"append\"}") >= 1.0);
    assert!(total("hearth_raft_read_index_duration_seconds_count") >= 2.0);
    assert!(total("hearth_watch_history_events") >= 2.0);
}

/// A rejected client that retries immediately is throttled, and the delay counts toward the request
/// duration.
#[test]
fn rejection_is_counted_per_limit_and_includes_throttling_delay() {
    const REJECTIONS_MAX: u32 = 20;
    let node = TestNode::ready(&["--watch-streams-max", "1"]);
    let mut stream = node.connect();
    stream
        .write_all(b"GET /v1/watch HTTP/1.1\r\nhost: x\r\n\r\n")
        .unwrap();
    raw::read_until(&mut stream, ": watching\n").unwrap();

    let rejected = "hearth_http_rejected_total{key=\"watch.streams_max\"}";
    let seconds = "hearth_http_request_duration_seconds_sum{method=\"GET\",route=\"/v1/watch\"}";
    let initial = value(node.http, seconds);
    let mut client = node.connect();
    let mut rejections = 0;
    // A client that retries late, as on a busy machine, is not throttled. Each throttled request
    // takes almost a second.
    while value(node.http, seconds) - initial < 0.5 {
        assert!(
            rejections < REJECTIONS_MAX,
            "the request duration does not include the delay of {rejections} rejections"
        );
        for _ in 0..2 {
            client
                .write_all(b"GET /v1/watch HTTP/1.1\r\nhost: x\r\n\r\n")
                .unwrap();
            // Read to the end of the body.
            let response = raw::read_until(&mut client, "\"}").unwrap();
            assert!(response.starts_with("HTTP/1.1 429"));
            rejections += 1;
        }
    }
    assert!((value(node.http, rejected) - f64::from(rejections)).abs() < 0.5);
}
