//! Fetching the logs and diagnostics of all members through a single node.

use anyhow::{Context, Result, ensure};
use hearth_client::client::Client;
use hearth_client::logs::{LogEvent, LogLine, LogStream, LogsOptions};
use hearth_client::options::Options as ClientOptions;
use hearthdb_testkit::{Cluster, Options, address, binary, http};
use serde_json::Value;

use crate::fixture::{WAIT_TIMEOUT, put_eventually, retry, start_cluster, wait_for};

/// Starts a cluster that logs every request.
async fn start() -> Cluster {
    // Suppress slow request warnings, which a busy machine could trigger.
    let flags = ["--log-level=info,hearthdb_server::http=debug", "--log-slow-request=1h"];

    start_cluster(Options::default().flags(flags)).await
}

/// Makes node `i` log a line with the given request ID.
async fn send_logged_request(cluster: &Cluster, i: usize, request_id: &str) -> Result<()> {
    let headers = [("x-request-id", request_id)];
    let reply = cluster.node(i).client.request("GET /livez", &headers, "").await?;
    ensure!(reply.status == 200, "{}", reply.status);
    Ok(())
}

/// Fetches log lines through node `i`.
async fn fetch_logs(cluster: &Cluster, i: usize, query: &str) -> Result<Vec<Value>> {
    let reply = cluster.node(i).client.get(&format!("v1/logs?{query}")).await?;
    ensure!(reply.status == 200, "{reply}");
    reply
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).with_context(|| line.to_owned()))
        .collect()
}

/// Like `fetch_logs`, but retries until every member responds, because the server omits the logs of
/// a member that stalls for a second.
async fn fetch_complete_logs(cluster: &Cluster, i: usize, query: &str) -> Vec<Value> {
    wait_for("log lines from all members", async || {
        let found = fetch_logs(cluster, i, query).await?;
        ensure!(found.iter().all(|line| line["unreachable"].is_null()), "{found:?}");
        Ok(found)
    })
    .await
}

/// Returns the values of the field `name` in `lines`.
fn field_values<'a>(lines: &'a [Value], name: &str) -> Vec<&'a str> {
    lines.iter().filter_map(|line| line[name].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_merges_logs_by_time_and_reports_unreachable_members() {
    let mut cluster = start().await;
    let order = [2, 0, 1, 1, 0, 2];
    for i in order {
        send_logged_request(&cluster, i, "r-1").await.unwrap();
    }
    for i in 0..3 {
        let found = fetch_complete_logs(&cluster, i, "request_id=r-1").await;
        let nodes: Vec<&str> = field_values(&found, "node");
        assert_eq!(nodes, order.map(|i| ["n1", "n2", "n3"][i]), "through node {i}: {found:?}");
        let times = field_values(&found, "timestamp");
        assert!(times.is_sorted(), "{times:?}");
        let single_node = fetch_complete_logs(&cluster, i, "request_id=r-1&node=n2").await;
        assert_eq!(field_values(&single_node, "node"), ["n2", "n2"]);
        assert_eq!(fetch_complete_logs(&cluster, i, "request_id=r-1&limit=4").await, found[2..]);
        assert!(fetch_complete_logs(&cluster, i, "request_id=r-1&level=info").await.is_empty());
    }
    assert_eq!(
        field_values(&fetch_logs(&cluster, 1, "scope=node&request_id=r-1").await.unwrap(), "node"),
        ["n2", "n2"]
    );

    cluster.kill(2).unwrap();
    // Poll, because the first request may use a stale connection, and n2 may stall.
    wait_for("the newest line, with only n3 reported as unreachable", async || {
        let found = fetch_logs(&cluster, 0, "request_id=r-1&limit=1").await?;
        let reason =
            found.last().and_then(|notice| notice["unreachable"].as_str()).unwrap_or_default();
        let is_expected =
            field_values(&found, "node") == ["n1", "n3"] && reason.contains("refused");
        ensure!(is_expected, "{found:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_lines_are_merged_from_several_pages() {
    let cluster = start().await;
    // The method is logged in full, so each member logs more than its page of 1 MiB.
    let request = format!("{} /livez", "X".repeat(8000));
    let order = Vec::from_iter((0..450).map(|number| number % 3));
    for i in &order {
        let headers = [("x-request-id", "r-1")];
        assert_eq!(
            cluster.node(*i).client.request(&request, &headers, "").await.unwrap().status,
            405
        );
    }
    let recent = fetch_complete_logs(&cluster, 0, "request_id=r-1&limit=10000").await;
    assert!(recent.len() < order.len(), "the lines fit in one page");

    let found = fetch_complete_logs(&cluster, 0, "request_id=r-1&all=true").await;
    assert_eq!(found.len(), order.len());
    assert!(field_values(&found, "timestamp").is_sorted());
    assert!(found.windows(2).all(|pair| pair[0] != pair[1]));
    assert!(fetch_complete_logs(&cluster, 0, "request_id=none&all=true").await.is_empty());
    for query in ["all=true&follow=true", "all=true&limit=1"] {
        let error = fetch_logs(&cluster, 0, query).await.unwrap_err().to_string();
        assert!(error.contains("cannot be combined"), "{error}");
    }
}

/// Returns whether `line` is a request log line rather than a notice.
fn is_request_line(line: &LogLine) -> bool {
    line.fields.contains_key("request_id")
}

/// Returns the next line of a followed log, and counts the disconnects before it.
async fn next_line(logs: &mut LogStream, disconnects: &mut usize) -> Result<LogLine> {
    loop {
        match tokio::time::timeout(WAIT_TIMEOUT, logs.next()).await?? {
            LogEvent::Line(line) => return Ok(line),
            LogEvent::Disconnected { .. } => *disconnects += 1,
            LogEvent::Opened(_) => {}
            LogEvent::End => anyhow::bail!("the log stream ended while following"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_stream_resumes_on_another_node_without_gaps_or_duplicates() {
    let mut cluster = start().await;
    let text = |line: &LogLine, name: &str| line.fields[name].as_str().unwrap().to_owned();
    // If a member stalls for a second, its lines arrive after newer ones, with a notice. Retry in
    // that case.
    retry(async |round| {
        cluster.restart_all().await?;
        let request_id = format!("r-{round}");
        // Use a new client in each round, so that it starts at the first endpoint.
        let client = Client::new(cluster.endpoints(), ClientOptions::default())?;
        let options = LogsOptions {
            follow: true,
            request_id: Some(request_id.clone()),
            reconnect_timeout: WAIT_TIMEOUT,
            ..LogsOptions::default()
        };
        let (mut logs, mut disconnects) = (client.logs(options), 0);
        send_logged_request(&cluster, 1, &request_id).await?;
        let first = next_line(&mut logs, &mut disconnects).await?;
        ensure!(is_request_line(&first), "{first:?}");
        // The first endpoint serves the stream.
        cluster.kill(0)?;
        for i in [1, 2, 2, 1] {
            send_logged_request(&cluster, i, &request_id).await?;
        }
        let mut lines = vec![first];
        while lines.len() < 5 {
            let line = next_line(&mut logs, &mut disconnects).await.unwrap();
            if is_request_line(&line) {
                lines.push(line);
            } else {
                ensure!(text(&line, "node") == "n1", "{line:?}");
            }
        }
        ensure!(disconnects > 0, "the stream did not break");
        assert_eq!(
            lines.iter().map(|line| text(line, "node")).collect::<Vec<_>>(),
            ["n2", "n2", "n3", "n3", "n2"]
        );
        let times: Vec<String> = lines.iter().map(|line| text(line, "timestamp")).collect();
        assert!(times.is_sorted_by(|previous, next| previous < next), "{times:?}");

        // After the node restarts, its lines appear in the stream again.
        cluster.restart(0).await?;
        send_logged_request(&cluster, 0, &request_id).await?;
        loop {
            let line = next_line(&mut logs, &mut disconnects).await?;
            if text(&line, "node") == "n1" && is_request_line(&line) {
                return Ok(());
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_diagnoses_every_member() {
    let mut cluster = start().await;
    let client = Client::new(cluster.endpoints(), ClientOptions::default()).unwrap();
    for node in ["n1", "n2", "n3"] {
        // Poll, because the node may be slow to respond and the leader may change.
        let diagnosis = wait_for("a diagnosis with a leader", async || {
            let diagnosis = client.diagnose(node).await?;
            let ready = diagnosis.files.get("ready.txt").cloned().unwrap_or_default();
            ensure!(ready.contains("[+]leader ok\n"), "{:?} {ready}", diagnosis.error);
            Ok(diagnosis)
        })
        .await;
        let file = |name: &str| diagnosis.files[name].as_str();
        assert_eq!((diagnosis.node.as_str(), &diagnosis.error), (node, &None));
        let node_info: Value = serde_json::from_str(file("node.json")).unwrap();
        assert_eq!(node_info["name"], node);
        let cluster_status: Value = serde_json::from_str(file("cluster.json")).unwrap();
        assert_eq!(
            (&cluster_status["node"], cluster_status["members"].as_array().unwrap().len()),
            (&node.into(), 3)
        );
        assert!(file("config.toml").contains(&format!("\nname = \"{node}\"\n")));
        assert!(file("metrics.txt").contains("\nhearth_raft_term{"));
        assert!(file("logs.ndjson").lines().all(|line| line.starts_with("{\"timestamp\":\"")));
        let system =
            if cfg!(target_os = "linux") { "== /proc/version\nLinux" } else { "ProductVersion" };
        assert!(file("machine.txt").contains(system));
        assert!(file("disk.txt").contains("/identity.json\n"), "{}", file("disk.txt"));
    }
    cluster.kill(2).unwrap();
    let failed = wait_for("n3 is reported as unreachable", async || {
        let diagnosis = client.diagnose("n3").await?;
        ensure!(diagnosis.error.is_some(), "{diagnosis:?}");
        Ok(diagnosis)
    });
    assert!(failed.await.files.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diagnosis_has_none_of_the_data_that_the_log_has() {
    let mut cluster = Cluster::prepare(Options::stable_leader()).unwrap();
    let visitors = [0, 1, 2].map(|node| {
        let address = address::free_address().unwrap();
        cluster.set_program(node, Some(&binary::hosted().unwrap()));
        cluster.add_flag(node, format!("--app-listen={address}"));
        http::Client::new(address)
    });
    cluster.restart_all().await.unwrap();
    let api = cluster.client(0);
    put_eventually(&api, "charges", r#""private-value""#).await;
    put_eventually(&api, "private-key/1", "").await;
    assert_eq!(visitors[0].request("POST /checkout", &[], "").await.unwrap().status, 500);
    api.request_ok("DELETE /v1/kv?prefix=private-key/", "").await.unwrap();

    let logs = api.get("v1/logs?scope=node&limit=10000").await.unwrap().text();
    let files = api.get_json("v1/diagnose").await.unwrap()["files"].take();
    // The last two are a message and a span's field of the application.
    for text in ["private-key", "private-value", "a line of the checkout", "c-1"] {
        assert!(logs.contains(text), "{text} is not in {logs}");
        assert!(!files["logs.ndjson"].as_str().unwrap().contains(text), "{text} is in {files}");
    }
    assert!(!files.to_string().contains("private-"), "{files}");
    if cfg!(target_os = "linux") {
        let line = r#""message":"a handler failed","request_id":"…","route":"/checkout""#;
        assert!(files["logs.ndjson"].as_str().unwrap().contains(line), "{files}");
    }
}
