use std::fs;

use serde_json::Value;
use tracing::{error, info, info_span, warn};

use super::*;

fn config(format: LogFormat) -> LogConfig {
    LogConfig {
        file_prefix: "shop-v2".to_owned(),
        level: "info".to_owned(),
        format,
        dir: None,
        files_max: 2,
        lines_max: 1000,
        recent_limits: RecentLogLimits { lines_max: 100, bytes_max: 1 << 20 },
        node: "n1".to_owned(),
        colour: false,
    }
}

/// Runs `events`, and returns the text written to standard output and the in-memory buffer.
fn capture_with_recent(config: &LogConfig, events: impl FnOnce()) -> (String, Arc<RecentLogs>) {
    let stdout = tempfile::NamedTempFile::new().unwrap();
    let (dispatch, guard) = build_subscriber(config, None, stdout.reopen().unwrap()).unwrap();
    tracing::dispatcher::with_default(&dispatch, events);
    let recent = guard.recent_logs();
    drop(guard);
    (fs::read_to_string(stdout).unwrap(), recent)
}

fn capture(config: &LogConfig, events: impl FnOnce()) -> String {
    capture_with_recent(config, events).0
}

fn parse_lines(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn shareable_lines_keep_only_literals_numbers_and_names() {
    let key = String::from("users/ann");
    let (_, recent) = capture_with_recent(&config(LogFormat::Json), || {
        let _span = info_span!("handler", member = key, pin = 4711).entered();
        warn!(rows = 2, leader = "n2", key, "cannot fill the row {key}: it is invalid");
        warn!("{key} is invalid");
        info!("a leader was elected");
    });
    let mut lines = parse_lines(&recent.shareable());
    for line in &mut lines {
        let line = line.as_object_mut().unwrap();
        let source = line.remove("source").unwrap();
        assert!(source.as_str().unwrap().starts_with(concat!(module_path!(), ":")), "{source}");
        for name in ["timestamp", "level", "target", "node"] {
            line.remove(name).unwrap();
        }
    }
    let expected = serde_json::json!([
        {"message": "cannot fill the row …", "rows": 2, "leader": "n2", "key": "…"},
        {"message": "…"},
        {"message": "a leader was elected"},
    ]);
    assert_eq!(Value::Array(lines), expected);
}

#[test]
fn trace_layer_changes_no_line_and_enables_no_span_outside_a_trace() {
    let config = LogConfig { level: "warn,hearth=info".to_owned(), ..config(LogFormat::Json) };
    let trace_layer = tracing_subscriber::layer::Identity::new().with_filter(traces::SpanFilter);
    let stdout = tempfile::NamedTempFile::new().unwrap();
    let (dispatch, guard) =
        build_subscriber(&config, Some(trace_layer.boxed()), stdout.reopen().unwrap()).unwrap();
    tracing::dispatcher::with_default(&dispatch, || {
        assert!(info_span!(target: "shop", "handler").is_disabled());
        let _job = info_span!(target: "hearth", "job", queue = "mail").entered();
        let request = info_span!(target: traces::TARGET, "request", route = "/").entered();
        assert!(!request.is_disabled());
        info!(target: "shop", "below the level");
        warn!(target: "shop", "logged");
    });
    drop(guard);
    let lines = parse_lines(&fs::read_to_string(stdout).unwrap());
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    assert_eq!((&line["queue"], line.get("route")), (&Value::from("mail"), None));
}

#[test]
fn json_lines_are_flat() {
    let lines = parse_lines(&capture(&config(LogFormat::Json), || {
        info!(
            target: "hearth::http",
            request_id = "r-1",
            status = 200u16,
            took = 0.25,
            ok = true,
            "done {}",
            1
        );
    }));
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    let timestamp = line["timestamp"].as_str().unwrap();
    // 2026-01-31T12:34:56.789012Z
    assert_eq!(
        (timestamp.len(), &timestamp[10..11], &timestamp[26..]),
        (27, "T", "Z"),
        "{timestamp}"
    );
    let mut rest = line.clone();
    rest.as_object_mut().unwrap().remove("timestamp");
    let expected = serde_json::json!({
        "level": "INFO", "target": "hearth::http", "node": "n1", "message": "done 1",
        "request_id": "r-1", "status": 200, "took": 0.25, "ok": true,
    });
    assert_eq!(rest, expected);
}

#[test]
fn inherits_span_fields_with_innermost_first() {
    let lines = parse_lines(&capture(&config(LogFormat::Json), || {
        let outer =
            info_span!("request", request_id = "r-1", key = "outer", late = tracing::field::Empty);
        let _outer = outer.enter();
        let _inner = info_span!("inner", key = "inner").entered();
        outer.record("late", 6).record("late", 7);
        info!("one");
        info!(key = "event", "two");
    }));
    assert_eq!(lines[0]["request_id"], "r-1");
    assert_eq!(lines[0]["key"], "inner");
    assert_eq!(lines[0]["late"], 7);
    assert_eq!(lines[1]["key"], "event");
}

#[test]
fn field_cannot_override_reserved_key() {
    let text = capture(&config(LogFormat::Json), || {
        info!(node = "liar", level = 9, r#type = "t", "hello")
    });
    let lines = parse_lines(&text);
    assert_eq!(lines[0]["node"], "n1");
    assert_eq!(lines[0]["field_node"], "liar");
    assert_eq!(lines[0]["level"], "INFO");
    assert_eq!(lines[0]["field_level"], 9);
    assert_eq!(lines[0]["type"], "t");
    assert_eq!(text.matches("\"node\"").count(), 1);
}

#[test]
fn event_is_one_line_and_error_includes_causes() {
    let cause = io::Error::other(LogError::Stdout(io::Error::other("the\ncause")));
    let events = || {
        let cause: &(dyn std::error::Error + 'static) = &cause;
        error!(cause, "one\ntwo");
    };
    let json = capture(&config(LogFormat::Json), events);
    assert_eq!(json.lines().count(), 1);
    let value = &parse_lines(&json)[0];
    assert_eq!(value["message"], "one\ntwo");
    assert!(
        value["cause"].as_str().unwrap().ends_with("standard output: the\ncause: the\ncause"),
        "{value}"
    );
    let text = capture(&config(LogFormat::Text), events);
    assert_eq!(text.lines().count(), 1, "{text}");
    assert!(text.contains(r"one\ntwo cause="), "{text}");
}

#[test]
fn text_includes_node_and_optional_colour() {
    let events = || warn!(target: "hearth", key = "a b", n = 3, "hello there");
    let text = capture(&config(LogFormat::Text), events);
    assert_eq!(text[27..], *"  WARN n1 hearth: hello there key=\"a b\" n=3\n");
    let coloured = capture(&LogConfig { colour: true, ..config(LogFormat::Text) }, events);
    assert!(coloured.contains("\x1b[33m WARN\x1b[0m"), "{coloured:?}");
}

#[test]
fn filters_by_target_level() {
    let levels =
        LogConfig { level: "warn, quiet=off,loud=trace".to_owned(), ..config(LogFormat::Json) };
    let lines = parse_lines(&capture(&levels, || {
        info!("no");
        warn!("yes");
        error!(target: "quiet", "no");
        tracing::trace!(target: "loud", "yes");
    }));
    assert_eq!(lines.len(), 2);
    assert!(lines.iter().all(|line| line["message"] == "yes"));
}

#[test]
fn errors_name_invalid_setting() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    for (level, dir, files_max, expected) in [
        ("inof", None, 2, "log.level: \"inof\""),
        ("", None, 2, "log.level: \"\""),
        ("info,a=loud", None, 2, "log.level: "),
        ("info,a[b=c", None, 2, "log.level: "),
        ("info", Some(file.clone()), 2, "log.dir: "),
        ("info", Some(file.join("below")), 2, "log.dir: "),
        ("info", Some(dir.path().into()), 1, "log.files_max: 1 "),
    ] {
        let config =
            LogConfig { level: level.to_owned(), dir, files_max, ..config(LogFormat::Json) };
        let error = build_subscriber(&config, None, io::sink()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn appends_json_to_daily_files_and_prunes_old_ones() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("made/on/demand");
    let config = LogConfig { dir: Some(logs.clone()), ..config(LogFormat::Text) };
    capture(&config, || info!(request_id = "r-1", "first"));
    capture(&config, || info!("second"));
    let names = || {
        let entries = fs::read_dir(&logs).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    let [name] = <[String; 1]>::try_from(names()).unwrap();
    // shop-v2.2026-01-31.log
    assert!(name.starts_with("shop-v2.20") && name.ends_with(".log") && name.len() == 22, "{name}");
    let lines = parse_lines(&fs::read_to_string(logs.join(&name)).unwrap());
    assert_eq!([&lines[0]["message"], &lines[0]["request_id"]], ["first", "r-1"]);
    assert_eq!([&lines[1]["message"], &lines[1]["node"]], ["second", "n1"]);

    for day in 1..=4 {
        fs::write(logs.join(format!("shop-v2.2001-01-0{day}.log")), "").unwrap();
    }
    let [crash, copy] = ["shop-v2-crash.log", "shop-v2.2001-01-01.copy.log"];
    for unrelated in [crash, copy] {
        fs::write(logs.join(unrelated), "").unwrap();
    }
    for _restart in 0..2 {
        capture(&config, || info!("third"));
        assert_eq!(names(), [crash, copy, "shop-v2.2001-01-04.log", &name]);
    }
}

/// An output that blocks until the test releases it.
struct BlockedOutput(mpsc::Receiver<()>);

impl Write for BlockedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.0.recv();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn blocked_output_drops_and_counts_lines() {
    let (release, stuck) = mpsc::channel();
    let config = LogConfig { lines_max: 10, ..config(LogFormat::Json) };
    let (dispatch, guard) = build_subscriber(&config, None, BlockedOutput(stuck)).unwrap();
    let registry = Registry::new();
    guard.register_metrics(&registry).unwrap();
    let dropped = || {
        let text = crate::registry::encode(&registry).unwrap();
        let name = "hearth_log_lines_dropped_total{output=\"stdout\"} ";
        let count = text.lines().find_map(|line| line.strip_prefix(name));
        count.unwrap().parse::<u64>().unwrap()
    };
    assert_eq!(dropped(), 0);
    // At most 10 lines are queued and one batch is being written, so most of these lines are
    // dropped.
    let padding = "x".repeat(4000);
    tracing::dispatcher::with_default(&dispatch, || (0..1000).for_each(|_| info!(padding, "line")));
    assert!((900..1000).contains(&dropped()), "{}", dropped());
    drop(release);
}

#[test]
fn buffers_recent_lines_verbatim() {
    let (stdout, recent) = capture_with_recent(&config(LogFormat::Json), || {
        info!(request_id = "r-1", "one");
        tracing::debug!("less severe than log.level");
        warn!("two");
    });
    let all = recent::LogQuery {
        after: None,
        level: tracing::Level::TRACE,
        since: None,
        request_id: None,
        lines_max: 10,
        bytes_max: 10_000,
    };
    let buffered = recent.select(&all).lines;
    assert_eq!(buffered, stdout);
    assert!(buffered.lines().all(|line| recent::timestamp(line).ends_with('Z')), "{buffered}");
}
