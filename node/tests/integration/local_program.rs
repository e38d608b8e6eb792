//! `/local_program` with a program of the operator's own: input and output, the queue, disconnects,
//! shutdown and the log.

use std::fs;
use std::net::TcpStream;

use hearth_client::{Client, Options};
use hearthdb_testkit::http::raw;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::fixture::{assert_contains, hearth};
use crate::test_node::{TestNode, assert_response, assert_status, block_on};

const POST: &str = "--compute-local-program-post";
const ONE_RUN: &str = "--compute-local-program-running-max=1";
/// Records its start, waits for the file `go`, and records its end.
const BLOCKING: &str = "echo >>started; until [ -e go ]; do /bin/sleep 0.02; done; echo >>ended";

/// A node whose program is a shell script, and the script's working directory.
struct ScriptNode {
    node: TestNode,
    directory: TempDir,
}

impl ScriptNode {
    fn start(script: &str, flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let program = [
            "--compute-local-program-path=/bin/sh",
            "--compute-local-program-args=-c",
            &format!("--compute-local-program-args={script}"),
            &format!("--compute-local-program-working-dir={}", directory.path().display()),
            "--compute-local-program-timeout=2m",
        ];
        Self { node: TestNode::start_ready(&[&program, flags].concat()), directory }
    }

    fn lines(&self, file: &str) -> usize {
        fs::read_to_string(self.directory.path().join(file)).unwrap_or_default().lines().count()
    }

    fn await_lines(&self, file: &str, count: usize) {
        self.node.wait_until(file, || self.lines(file) == count);
    }

    fn send(&self, method: &str, body: &str) -> TcpStream {
        self.node.send(raw::format_request(&format!("{method} /local_program"), &[], body))
    }

    fn release(&self) {
        fs::write(self.directory.path().join("go"), "").unwrap();
    }
}

#[test]
fn post_passes_any_bytes_through_the_program() {
    let script = ScriptNode::start("/bin/cat; echo \"$# $*\" >&2; exit 3", &[POST]);
    let cluster = &script.node.cluster;
    let client = cluster.typed_client(Options::default()).unwrap();
    // Larger than both pipes, so the program blocks unless the node reads while it writes.
    let large = Vec::from_iter((0..=u8::MAX).cycle().take(3 << 20));
    for input in [large, Vec::new(), b"$(touch x); --help".to_vec()] {
        let run = block_on(client.local_program_with_input(input.clone())).unwrap();
        assert!(run.exit_status == 3 && run.stdout == input, "{}", input.len());
    }
    assert_eq!(fs::read_dir(script.directory.path()).unwrap().count(), 0);
    assert_eq!(block_on(client.local_program()).unwrap(), 3);

    let file = script.directory.path().join("input");
    fs::write(&file, "from a file").unwrap();
    let printed = hearth(cluster, &format!("local-program --input {}", file.display()));
    assert_eq!((printed.code, &*printed.stdout), (Some(1), "from a file"), "{}", printed.stderr);
    let (_, command) =
        printed.stderr.split_once("status 3. For its error output, run: hearth ").unwrap();
    assert_contains(
        &hearth(cluster, command.trim()).expect_code(0),
        ["standard error", "stderr=0"],
    );
}

#[test]
fn announced_input_takes_no_memory_and_a_busy_node_refuses_it_unread() {
    let script = ScriptNode::start(BLOCKING, &[POST, ONE_RUN]);
    let announce = |headers: &str| {
        let head = format!("POST /local_program HTTP/1.1\r\nhost: x\r\n{headers}");
        let head = head + "expect: 100-continue\r\ncontent-length: 16000000\r\n\r\n";
        let mut stream = script.node.send(head);
        (raw::parse_status(&raw::read_until(&mut stream, "\r\n").unwrap()).unwrap(), stream)
    };
    // More than the largest budget.
    let uploads = Vec::from_iter((0..40).map(|_| announce("")));
    assert!(uploads.iter().all(|(status, _)| *status == 100));
    let _running = script.send("POST", "input");
    script.await_lines("started", 1);
    assert_eq!(announce("hearth-queue: false\r\n").0, 409);
    script.release();
    script.await_lines("ended", 1);
}

#[test]
fn disconnect_removes_a_queued_request_but_not_a_started_run() {
    let script = ScriptNode::start(BLOCKING, &[POST, ONE_RUN]);
    let node = &script.node;
    assert_status(&node.request("HEAD /local_program", &[], ""), 200);
    let started = script.send("GET", "");
    script.await_lines("started", 1);
    let queued = [script.send("GET", ""), script.send("POST", "input")];
    node.await_metric("hearth_local_program_waiting 2");
    assert_response(&node.request("GET /local_program", &["hearth-queue: false"], ""), 409, "busy");
    drop((started, queued));
    node.await_metric(r#"hearth_local_program_exits_total{outcome="cancelled"} 2"#);

    script.release();
    node.await_metric(r#"hearth_local_program_exits_total{outcome="ok"} 1"#);
    assert_eq!((script.lines("started"), script.lines("ended")), (1, 1));
}

#[test]
fn client_prefers_a_node_with_a_free_run_and_queues_if_none_has() {
    let scripts = [(); 2].map(|()| ScriptNode::start(BLOCKING, &[POST, ONE_RUN]));
    let endpoints = scripts.iter().flat_map(|script| script.node.cluster.endpoints()).collect();
    let request_timeout = crate::fixture::WAIT_TIMEOUT;
    let options = Options { request_timeout, discovery_interval: None, ..Options::default() };
    let client = Client::new(endpoints, options).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let call = || {
        let client = client.clone();
        runtime.spawn(async move { client.local_program_with_input("input").await.unwrap() })
    };
    let _first = scripts[0].send("GET", "");
    scripts[0].await_lines("started", 1);
    let second = call();
    scripts[1].await_lines("started", 1);
    let third = call();
    let is_queued = |it: &ScriptNode| it.node.metrics().contains("hearth_local_program_waiting 1");
    scripts[0].node.wait_until("a queued request", || scripts.iter().any(is_queued));
    scripts.iter().for_each(ScriptNode::release);
    assert_eq!([second, third].map(|call| runtime.block_on(call).unwrap().exit_status), [0, 0]);
    assert_eq!(scripts[0].lines("started") + scripts[1].lines("started"), 3);
}

#[test]
fn shutdown_refuses_the_queue_and_terminates_a_run_that_has_no_client() {
    let trapping = format!("trap 'echo >>terminated; exit' TERM; {BLOCKING}");
    let mut script = ScriptNode::start(&trapping, &[ONE_RUN, "--shutdown-timeout=2s"]);
    drop(script.send("GET", ""));
    script.await_lines("started", 1);
    let mut queued = script.send("GET", "");
    script.node.await_metric("hearth_local_program_waiting 1");
    script.node.signal(Signal::TERM);
    assert_response(&raw::read_to_end(&mut queued).unwrap(), 503, "not_applied");
    assert_eq!(script.node.wait_exit_code(), Some(0));
    assert_eq!((script.lines("started"), script.lines("terminated")), (1, 1));
}

#[test]
fn error_output_is_logged_as_one_bounded_line() {
    let noisy = "printf 'first\\033[31m\\377\\nERROR forged\\n' >&2; \
        /usr/bin/head -c 100000 /dev/zero | /usr/bin/tr '\\0' x >&2; echo ValueError >&2; exit 1";
    let script = ScriptNode::start(noisy, &[]);
    let node = &script.node;
    let response = node.request("GET /local_program", &["x-request-id: traceback"], "");
    assert!(response.ends_with("\r\n\r\n1"), "{response}");
    node.await_log("ValueError");
    let log = node.log();
    let line = log.lines().find(|line| line.contains("ValueError")).unwrap();
    assert_contains(
        line,
        [" WARN ", "traceback", "exit_status=1", "ERROR forged", "bytes omitted"],
    );
    assert!(line.len() < 5000 && !line.contains('\x1b'), "{line}");
}
