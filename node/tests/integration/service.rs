//! A failed request can be found, the displays show it, and a cluster runs one program.

use hearthdb_testkit::cli;
use hearthdb_testkit::http::raw;
use serde_json::Value;

use crate::test_node::{TOKENS_FLAG, TestNode, assert_response, assert_status, bearer, token};

const PROGRAM_FLAGS: [&str; 3] = [
    "--compute-local-program-path=/bin/sh",
    "--compute-local-program-args=-c",
    "--compute-local-program-args=exit 142 # s3cret",
];
/// Gives the bundled program a lock file that exists.
const LOCK_FLAG: &str = "--compute-local-program-env=VERY_IMPORTANT_LOCK=/bin/sh";
const REFUSAL: &str = "the cluster's local program is /bin/sh";

/// Runs the CLI against `node`, and returns its standard output. It must succeed.
fn hearth(node: &TestNode, args: &str) -> String {
    let endpoint = node.http.to_string().parse().unwrap();
    let command = cli::command(&[endpoint], &Vec::from_iter(args.split(' ')));
    let output = command.unwrap().output().unwrap();
    assert!(output.status.success(), "{args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn await_output(node: &TestNode, args: &str, text: &str) -> String {
    let mut output = String::new();
    node.wait_until(text, || {
        output = hearth(node, args);
        output.contains(text)
    });
    output
}

fn await_program(node: &TestNode, status: u16) -> String {
    let mut response = String::new();
    node.wait_until(&format!("{status} from /local_program"), || {
        response = node.get("/local_program");
        raw::parse_status(&response).unwrap() == status
    });
    response
}

fn join_flag(member: &TestNode) -> String {
    format!("--join={}", member.cluster.node(0).peer)
}

fn restart(node: &mut TestNode) {
    assert!(node.terminate().success());
    node.spawn();
    node.await_ok("/readyz");
}

#[test]
fn flood_of_one_failure_hides_no_other() {
    let flags = ["--compute-local-program-path=/no/program", "--storage-data-bytes-max=1MiB"];
    let node = TestNode::start_ready(&flags);
    assert!(!hearth(&node, "status").contains("FAILING"));
    let mut sent = 0;
    node.wait_until("a line is dropped", || {
        (0..50).for_each(|_| assert_status(&node.get("/local_program"), 502));
        sent += 50;
        !node.metrics().contains("hearth_log_failures_dropped_total 0\n")
    });
    let value = "x".repeat(700_000);
    assert_status(&node.put_key("a", &value), 201);
    assert_status(&node.request("PUT /v1/kv/b", &["x-request-id: full"], &value), 507);
    let line = await_output(&node, "logs --request-id full", "request failed");
    assert!(line.contains("code=storage_full") && line.contains("data_bytes_max"), "{line}");

    node.wait_until("every failure is logged or counted", || {
        let logs = hearth(&node, "logs -o json");
        let lines = logs.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let count = |line: Value| {
            line["suppressed"].as_u64().unwrap_or(0) + u64::from(line["request_id"].is_string())
        };
        lines.filter(|line| line["status"] == 502).map(count).sum::<u64>() == sent
    });
    for command in ["status", "health"] {
        let output = hearth(&node, command);
        let flood = "to /local_program got 502 program_not_started in the last minute, on n1";
        assert!(output.contains("REQUESTS ARE FAILING") && output.contains(flood), "{output}");
        assert!(output.contains("--request-id full"), "{output}");
    }
}

#[test]
fn etcd_failure_gets_an_id_and_probes_are_not_logged() {
    let flags = ["--initial-cluster=n1={peer},n2=127.0.0.1:1", "--request-timeout=100ms"];
    let mut node = TestNode::new(&flags);
    node.cluster.add_flag(0, format!("--etcd-listen={}", node.cluster.node(0).etcd));
    node.spawn();
    node.await_ok("/livez");
    for probe in ["/readyz", "/leader"] {
        assert_status(&node.get(probe), 503);
    }
    let request = raw::format_request("POST /v3/kv/range", &[], r#"{"key":"YQ=="}"#);
    let response = raw::exchange(node.cluster.node(0).etcd, request).unwrap();
    assert_response(&response, 503, "hearth-request-id: ");
    let id = &response.split_once("hearth-request-id: ").unwrap().1[..16];
    node.await_log(id);
    let log = node.log();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("request failed")));
    assert!(matches!(lines[..], [line] if line.contains("Range") && line.contains("no_leader")));
}

#[test]
fn only_a_reader_of_the_logs_sees_the_cause_in_the_status() {
    let node = TestNode::start_ready(&[TOKENS_FLAG, "--compute-local-program-path=/no/program"]);
    let admin = bearer(&token('3'));
    assert_status(&node.request("GET /local_program", &[&admin], ""), 502);
    let headers = [&*admin, "content-type: application/json"];
    let created = node.request("POST /v1/tokens", &headers, r#"{"name":"r","role":"read"}"#);
    let reader = bearer(raw::parse_json_body(&created).unwrap()["token"].as_str().unwrap());
    for (credentials, sees_cause) in [(&admin, true), (&reader, false)] {
        let status = raw::parse_json_body(&node.request("GET /v1/cluster", &[credentials], ""));
        let failure = &status.unwrap()["members"][0]["service"]["failures"][0];
        assert_eq!(failure["last_minute"], 1, "{failure}");
        assert_eq!(failure["error"].is_string(), sees_cause, "{failure}");
        assert_eq!(failure["request_id"].is_string(), sees_cause, "{failure}");
    }
}

#[test]
fn new_nodes_refuse_the_bundled_program_until_the_cluster_returns_to_it() {
    let mut first = TestNode::start_ready(&[&PROGRAM_FLAGS[..], &[LOCK_FLAG]].concat());
    let join = join_flag(&first);
    let flags = ["--name=n2", "--cluster-role=learner", "--no-auth", &join, LOCK_FLAG];
    let second = TestNode::start_ready(&flags);
    let compute =
        TestNode::start_ready(&["--compute-only", "--no-auth", "--name=n2", &join, LOCK_FLAG]);
    assert_response(&first.get("/local_program"), 200, "\r\n\r\n142");
    assert_response(&second.get("/local_program"), 503, REFUSAL);
    let response = compute.request("GET /local_program", &["x-request-id: mine"], "");
    assert_response(&response, 503, REFUSAL);

    // The compute-only node has the name of a member.
    let name = format!("n2@{}", compute.http);
    let programs = format!("local program: /bin/sh on n1; bundled on n2, {name}\n");
    let status = await_output(&second, "status", &programs);
    assert!(status.contains("n2 LACKS THE LOCAL PROGRAM"), "{status}");
    assert!(!hearth(&second, "status -o json").contains("s3cret"));
    await_output(&first, "logs --request-id mine", REFUSAL);
    assert_response(&second.get(&format!("/metrics?node={name}")), 200, "status=\"503\"");

    assert!(first.terminate().success());
    assert_response(&second.get("/local_program"), 503, REFUSAL);
    PROGRAM_FLAGS.iter().for_each(|flag| first.cluster.remove_flag(0, flag));
    first.spawn();
    first.await_ok("/readyz");
    for node in [&first, &second, &compute] {
        await_program(node, 200);
    }
    drop(compute);
    first.wait_until("it is not listed", || !hearth(&first, "status").contains("compute-only"));
}

#[test]
fn replacement_of_the_only_member_refuses_the_bundled_program() {
    let old = TestNode::start_ready(&PROGRAM_FLAGS);
    let mut new = TestNode::new(&["--name=n2", "--replace=n1", &join_flag(&old), LOCK_FLAG]);
    let peer = new.cluster.node(0).peer;
    let advice =
        hearth(&old, &format!("cluster replace n1 n2 --peer {peer} --http {} --yes", new.http));
    assert!(advice.contains("compute.local_program_*") && !advice.contains("s3cret"), "{advice}");
    new.spawn();
    new.await_ok("/leader");
    drop(old);
    assert_response(&new.get("/local_program"), 503, REFUSAL);
    restart(&mut new);
    assert_response(&new.get("/local_program"), 503, REFUSAL);
}
