//! Logs and diagnoses of all members, through one node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_cli::client::Client;
use hearth_cli::logs::{Line, Logs, LogsOptions, Step};
use hearth_cli::options::Options as ClientOptions;
use hearth_testing::{Cluster, Options, wait};
use hyper::Method;
use serde_json::Value;

const BOUND: Duration = Duration::from_secs(60);

/// A cluster that logs every request.
async fn start() -> Result<Cluster> {
    // A busy machine may take long for a request, and that is a warning.
    let flags = ["--log-level=info,hearth_node::http=debug", "--log-slow-request=1h"];
    let flags = flags.map(str::to_owned).to_vec();
    Cluster::start(Options { flags, ..Options::default() }).await
}

/// Has node `i` log a line with this request id.
async fn ask(cluster: &Cluster, i: usize, request_id: &str) -> Result<()> {
    let headers = [("x-request-id", request_id)];
    let reply = cluster.node(i).client.request(Method::GET, "livez", &headers, "").await?;
    ensure!(reply.status == 200, "{}", reply.status);
    Ok(())
}

/// The lines that node `i` gives.
async fn lines(cluster: &Cluster, i: usize, query: &str) -> Result<Vec<Value>> {
    let reply = cluster.node(i).client.get(&format!("v1/logs?{query}")).await?;
    ensure!(reply.status == 200, "{} {}", reply.status, reply.text());
    reply.text().lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}

/// The same when every member has answered: the lines of one that stands still for a second are missing.
async fn all_lines(cluster: &Cluster, i: usize, query: &str) -> Result<Vec<Value>> {
    wait::until(BOUND, "the lines of all members", async || {
        let found = lines(cluster, i, query).await.map_err(|error| format!("{error:#}"))?;
        let are_all = found.iter().all(|line| line["unreachable"].is_null());
        if are_all { Ok(found) } else { Err(format!("{found:?}")) }
    })
    .await
}

/// The values of one field.
fn field<'a>(lines: &'a [Value], name: &str) -> Vec<&'a str> {
    lines.iter().filter_map(|line| line[name].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_gives_the_lines_of_all_in_the_order_of_time_and_names_who_is_silent() {
    let mut cluster = start().await.unwrap();
    let order = [2, 0, 1, 1, 0, 2];
    for i in order {
        ask(&cluster, i, "r-1").await.unwrap();
    }
    for i in 0..3 {
        let found = all_lines(&cluster, i, "request_id=r-1").await.unwrap();
        let nodes: Vec<&str> = field(&found, "node");
        assert_eq!(nodes, order.map(|i| ["n1", "n2", "n3"][i]), "through node {i}: {found:?}");
        let times = field(&found, "timestamp");
        assert!(times.is_sorted(), "{times:?}");
        let of_one = all_lines(&cluster, i, "request_id=r-1&node=n2").await.unwrap();
        assert_eq!(field(&of_one, "node"), ["n2", "n2"]);
        assert_eq!(all_lines(&cluster, i, "request_id=r-1&limit=4").await.unwrap(), found[2..]);
        assert!(all_lines(&cluster, i, "request_id=r-1&level=info").await.unwrap().is_empty());
    }
    assert_eq!(field(&lines(&cluster, 1, "scope=node&request_id=r-1").await.unwrap(), "node"), ["n2", "n2"]);

    cluster.kill(2).unwrap();
    // The first question may go to the connection that was there, and n2 may stand still.
    wait::until(BOUND, "the newest line, and that n3 alone is silent", async || {
        let found = lines(&cluster, 0, "request_id=r-1&limit=1").await;
        let found = found.map_err(|error| format!("{error:#}"))?;
        let reason = found.last().and_then(|notice| notice["unreachable"].as_str()).unwrap_or_default();
        let is_right = field(&found, "node") == ["n1", "n3"] && reason.contains("refused");
        if is_right { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await
    .unwrap();
}

/// Whether it is a line of a log, and no notice about one.
fn is_of_request(line: &Line) -> bool {
    line.fields.contains_key("request_id")
}

/// A log that is followed, and what happened to its stream.
struct Followed {
    logs: Logs,
    lost: usize,
}

impl Followed {
    async fn next(&mut self) -> Result<Line> {
        loop {
            match tokio::time::timeout(BOUND, self.logs.next()).await?? {
                Step::Line(line) => return Ok(line),
                Step::Lost { endpoint, reason } => {
                    println!("lost {endpoint}: {reason}");
                    self.lost += 1;
                }
                Step::Opened(endpoint) => println!("reading at {endpoint}"),
                Step::End => anyhow::bail!("it is followed, and ended"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_followed_log_goes_on_at_another_node_without_loss_and_repetition() {
    let mut cluster = start().await.unwrap();
    let text = |line: &Line, name: &str| line.fields[name].as_str().unwrap().to_owned();
    // The lines of a member that stands still for a second come behind newer ones, and a notice says so.
    let followed = wait::retry(wait::ROUNDS, async |round| {
        cluster.restart_all().await?;
        let request_id = format!("r-{round}");
        // Each round has its own: it begins with the first endpoint.
        let client = Client::new(cluster.endpoints(), ClientOptions::default())?;
        let options = LogsOptions {
            follow: true,
            request_id: Some(request_id.clone()),
            reconnect_timeout: BOUND,
            ..LogsOptions::default()
        };
        let mut followed = Followed { logs: client.logs(options), lost: 0 };
        ask(&cluster, 1, &request_id).await?;
        let first = followed.next().await?;
        ensure!(is_of_request(&first), "{first:?}");
        // The first endpoint's node sends the stream.
        cluster.kill(0)?;
        for i in [1, 2, 2, 1] {
            ask(&cluster, i, &request_id).await?;
        }
        let mut lines = vec![first];
        while lines.len() < 5 {
            let line = followed.next().await.unwrap();
            if is_of_request(&line) {
                lines.push(line);
            } else {
                ensure!(text(&line, "node") == "n1", "{line:?}");
            }
        }
        ensure!(followed.lost > 0, "the stream did not break");
        assert_eq!(
            lines.iter().map(|line| text(line, "node")).collect::<Vec<_>>(),
            ["n2", "n2", "n3", "n3", "n2"]
        );
        let times: Vec<String> = lines.iter().map(|line| text(line, "timestamp")).collect();
        assert!(times.is_sorted_by(|one, next| one < next), "{times:?}");

        // It comes back, and so do its lines.
        cluster.restart(0).await?;
        ask(&cluster, 0, &request_id).await?;
        loop {
            let line = followed.next().await?;
            if text(&line, "node") == "n1" && is_of_request(&line) {
                return Ok(());
            }
        }
    });
    followed.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_diagnoses_every_member() {
    let mut cluster = start().await.unwrap();
    let client = Client::new(cluster.endpoints(), ClientOptions::default()).unwrap();
    for node in ["n1", "n2", "n3"] {
        // It may be slow to answer, and the leader may change.
        let diagnosis = wait::until(BOUND, "a diagnosis with a leader", async || {
            let diagnosis = client.diagnose(node).await.map_err(|error| error.to_string())?;
            let ready = diagnosis.files.get("ready.txt").cloned().unwrap_or_default();
            let has_leader = ready.contains("[+]leader ok\n");
            if has_leader { Ok(diagnosis) } else { Err(format!("{:?} {ready}", diagnosis.error)) }
        });
        let diagnosis = diagnosis.await.unwrap();
        let file = |name: &str| diagnosis.files[name].as_str();
        assert_eq!((diagnosis.node.as_str(), &diagnosis.error), (node, &None));
        let own: Value = serde_json::from_str(file("node.json")).unwrap();
        assert_eq!(own["name"], node);
        let seen: Value = serde_json::from_str(file("cluster.json")).unwrap();
        assert_eq!((&seen["node"], seen["members"].as_array().unwrap().len()), (&node.into(), 3));
        assert!(file("config.toml").contains(&format!("\nname = \"{node}\"\n")));
        assert!(file("metrics.txt").contains("\nhearth_raft_term{"));
        assert!(file("logs.ndjson").lines().all(|line| line.starts_with("{\"timestamp\":\"")));
        let system = if cfg!(target_os = "linux") { "== /proc/version\nLinux" } else { "ProductVersion" };
        assert!(file("machine.txt").contains(system));
        assert!(file("disk.txt").contains("/identity.json\n"), "{}", file("disk.txt"));
    }
    cluster.kill(2).unwrap();
    let silent = async || match client.diagnose("n3").await {
        Ok(diagnosis) if diagnosis.error.is_some() => Ok(diagnosis),
        other => Err(format!("{other:?}")),
    };
    let silent = wait::until(BOUND, "the node says that n3 is silent", silent).await.unwrap();
    assert!(silent.files.is_empty());
    println!("{}", silent.error.unwrap());
}
