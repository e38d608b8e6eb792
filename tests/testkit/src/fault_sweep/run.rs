//! The steps of a stage. Each step is retried until it succeeds, so it outlasts a fault.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustix::process::Signal;
use serde_json::json;

use super::injector::{Fault, Injector};
use crate::cluster::READY_TIMEOUT;
use crate::cluster::options::STABLE_LEADER_FLAGS;
use crate::data_files::copy_directory;
use crate::http::{Client, metric_sum};
use crate::ledger::{self, Order, Receipt};
use crate::process::{self, Process, log_tail};
use crate::{Cluster, Options, binary, wait};

/// The index of the first voter.
pub(super) const LEADER: usize = 0;
/// Makes a checkpoint follow each write.
pub(super) const CHECKPOINT_FLAG: &str = "--storage-checkpoint-interval=100ms";
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const FLAGS: [&str; 4] = [
    CHECKPOINT_FLAG,
    "--raft-log-keep-bytes=0",
    "--compute-cpu-pool=0",
    "--compute-local-program-pool=0",
];
/// Time after the last step in which calls are still counted, such as the removal of old files.
const TRAILING_CALLS_DURATION: Duration = Duration::from_millis(300);
/// Time after the last step for which a fault still waits for its call.
const LATE_CALL_TIMEOUT: Duration = Duration::from_secs(2);

const CORRUPTION_MESSAGE: &str = "the data on disk is corrupt";

/// Keys and their values.
pub(super) type Values = BTreeMap<String, String>;

/// A cluster that starts with one voter, and the values that it has acknowledged.
pub(super) struct Run {
    pub(super) cluster: Cluster,
    pub(super) injector: Injector,
    pub(super) values: Values,
    receipts: Vec<Receipt>,
    /// Whether a process has exited because of the fault.
    pub(super) has_restarted: bool,
    has_fault: bool,
    /// The node whose current process is intercepted.
    target: Option<usize>,
}

impl Run {
    /// Prepares a stopped node without data. See [`Options::ledger`].
    pub(super) fn new(fault: Option<&Fault>, ledger: bool) -> Result<Self> {
        let options = Options { ledger, ..Options::new(1).flags(STABLE_LEADER_FLAGS) };
        let mut cluster = Cluster::prepare(options)?;
        for flag in FLAGS {
            cluster.add_flag(LEADER, flag);
        }
        Ok(Self {
            injector: Injector::new(cluster.directory(), fault.cloned()),
            cluster,
            values: Values::new(),
            receipts: Vec::new(),
            has_restarted: false,
            has_fault: fault.is_some(),
            target: None,
        })
    }

    /// Gives the leader a copy of `data_dir`, which holds `values`.
    pub(super) fn load(&mut self, data_dir: &Path, values: &Values) -> Result<()> {
        self.values = values.clone();
        Ok(copy_directory(data_dir, self.data_dir())?)
    }

    /// Returns the leader's data directory.
    pub(super) fn data_dir(&self) -> &Path {
        &self.cluster.node(LEADER).data_dir
    }

    /// Prepares a learner, which joins when it starts. Its failures do not block the leader.
    pub(super) fn add_learner(&mut self) -> Result<usize> {
        let flags = [&FLAGS[..], &["--cluster-role=learner"]].concat();
        self.cluster.add_node("n2", &flags)
    }

    /// Prepares a node with further `flags`, which becomes a voter when it has joined.
    pub(super) fn add_voter(&mut self, name: &str, flags: &[&str]) -> Result<usize> {
        self.cluster.add_node(name, &[&FLAGS[..], flags].concat())
    }

    /// Starts `node`, and waits until it is ready and has written a checkpoint.
    pub(super) async fn start(&mut self, node: usize) -> Result<()> {
        self.cluster.spawn(node)?;
        self.wait_ready(node).await?;
        self.wait_checkpoint(node).await
    }

    /// Like [`Run::start`], but the calls of the process are intercepted.
    pub(super) async fn start_target(&mut self, node: usize) -> Result<()> {
        let mut attached = Ok(());
        let attach = |command: &mut Command| attached = self.injector.attach(command);
        self.cluster.spawn_with(node, attach)?;
        attached?;
        self.target = Some(node);
        self.wait_ready(node).await?;
        self.wait_checkpoint(node).await
    }

    /// Shuts `node` down gracefully.
    pub(super) async fn stop(&mut self, node: usize) -> Result<()> {
        self.cluster.node(node).process()?.signal(Signal::TERM)?;
        let status = self.cluster.wait_stopped(node).await?;
        let is_target = self.target.take_if(|target| *target == node).is_some();
        if status.success() { Ok(()) } else { self.accept_exit(status, is_target) }
    }

    /// Ends the fault because its process has exited. Fails if the fault does not explain the exit.
    fn accept_exit(&mut self, status: ExitStatus, is_target: bool) -> Result<()> {
        ensure!(
            is_target && self.injector.has_injected() && status.code().is_some(),
            "a process ended unexpectedly with {status}"
        );
        self.injector.set_active(false);
        self.has_restarted = true;
        Ok(())
    }

    fn restart_exited_nodes(&mut self) -> Result<()> {
        for node in self.cluster.active_indexes() {
            if let Some(status) = self.cluster.exit_status(node) {
                ensure!(!self.injector.is_shortage(), "a shortage ended a node with {status}");
                let is_target = self.target.take() == Some(node);
                self.accept_exit(status, is_target)?;
                self.cluster.kill(node)?;
                self.cluster.spawn(node)?;
            }
        }
        Ok(())
    }

    /// Repeats `step` with a client of `node` until it succeeds.
    pub(super) async fn retry<T>(
        &mut self,
        node: usize,
        description: &str,
        mut step: impl AsyncFnMut(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = self.cluster.node(node).client.clone();
        let attempt = async || match self.restart_exited_nodes() {
            Ok(()) => (step(&client).await.map(Ok)).map_err(|error| format!("{error:#}")),
            Err(error) => Ok(Err(error)),
        };
        wait::until(READY_TIMEOUT, description, attempt).await?
    }

    /// Sends a request to `node` until it succeeds, and returns the body of the response.
    pub(super) async fn send(&mut self, node: usize, line: &str, body: &str) -> Result<Vec<u8>> {
        let step = async |client: &Client| client.request_ok(line, body.to_owned()).await;
        Ok(self.retry(node, line, step).await?.body)
    }

    /// Waits until `node` is ready.
    pub(super) async fn wait_ready(&mut self, node: usize) -> Result<()> {
        self.send(node, "GET /readyz", "").await.map(drop)
    }

    /// Waits until `node` has a checkpoint of its whole log.
    pub(super) async fn wait_checkpoint(&mut self, node: usize) -> Result<()> {
        let step = async |client: &Client| {
            // Polling the metrics more often would take most of the sweep's CPU time.
            tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
            // A linearizable read waits until the node has all acknowledged writes.
            client.revision().await?;
            let metrics = client.metrics().await?;
            let index = |name| metric_sum::<u64>(&metrics, name).context(name);
            let written = index("hearth_raft_snapshot_index")?;
            let last = index("hearth_raft_last_log_index")?;
            ensure!(written >= last, "the checkpoint is at {written} of {last}");
            Ok(())
        };
        self.retry(node, "a checkpoint", step).await
    }

    /// Writes `count` keys with `prefix` in one transaction, so that they share a value file. Each
    /// value has `bytes` bytes, and differs from the others and from its predecessor.
    pub(super) async fn put(&mut self, prefix: &str, count: usize, bytes: usize) -> Result<()> {
        let entry = |number| {
            let word = format!("{:016x}", rand::random::<u64>());
            (format!("{prefix}{number}"), word.repeat(bytes / word.len()))
        };
        self.put_all((0..count).map(entry).collect()).await
    }

    /// Writes keys and their texts in one transaction.
    pub(super) async fn put_all(&mut self, entries: Vec<(String, String)>) -> Result<()> {
        let mut operations = Vec::new();
        for (key, text) in entries {
            operations.push(json!({ "op": "put", "key": key, "text": text }));
            self.values.insert(key, text);
        }
        let body = json!({ "then": operations }).to_string();
        self.send(LEADER, "POST /v1/txn", &body).await?;
        Ok(())
    }

    /// Places an order in each series of the ledger.
    pub(super) async fn place_orders(&mut self) -> Result<()> {
        let application = self.cluster.node(LEADER).application.clone().context("no ledger")?;
        for series in ledger::SERIES {
            let order = Order::new("sweep", series, self.receipts.len().to_string());
            let send = async |_: &Client| order.send(&application).await;
            let receipt = self.retry(LEADER, "an order", send).await?;
            self.receipts.push(receipt);
        }
        Ok(())
    }

    /// Deletes the keys with `prefix`.
    pub(super) async fn delete(&mut self, prefix: &str) -> Result<()> {
        self.values.retain(|key, _| !key.starts_with(prefix));
        self.send(LEADER, &format!("DELETE /v1/kv?prefix={prefix}"), "").await.map(drop)
    }

    /// Compacts the history.
    pub(super) async fn compact(&mut self) -> Result<()> {
        let compact = async |client: &Client| client.compact().await;
        self.retry(LEADER, "a compaction", compact).await.map(drop)
    }

    /// Checks that `node` has exactly the acknowledged values.
    pub(super) async fn verify(&mut self, node: usize) -> Result<()> {
        let list = async |client: &Client| client.get_json("v1/kv?values=true&limit=1000").await;
        let page = self.retry(node, "all values are readable", list).await?;
        let mut found = Values::new();
        for item in page["items"].as_array().context("no items in the page")? {
            let field = |name| item[name].as_str().context(name);
            let value = String::from_utf8(BASE64_STANDARD.decode(field("value")?)?)?;
            found.insert(field("key")?.to_owned(), value);
        }
        if let Some(application) = self.cluster.node(node).application.clone() {
            let receipts = self.receipts.clone();
            let audit = async |_: &Client| ledger::audit(&application, &receipts).await;
            self.retry(node, "the orders are shipped", audit).await??;
            found.retain(|key, _| !key.starts_with("ledger/") && !key.starts_with("hearth/"));
        }
        let mut keys = found.keys().chain(self.values.keys());
        let wrong = keys.find(|key| found.get(*key) != self.values.get(*key));
        ensure!(wrong.is_none(), "{wrong:?} is not as it was acknowledged");
        Ok(())
    }

    /// Waits for the calls that follow the last step, and for the end of the fault.
    pub(super) async fn end_fault(&mut self) -> Result<()> {
        let (started, injector) = (Instant::now(), self.injector.clone());
        let timeout = if self.has_fault { LATE_CALL_TIMEOUT } else { TRAILING_CALLS_DURATION };
        let step = async |_: &Client| {
            let is_missed = !injector.has_injected() && started.elapsed() >= timeout;
            ensure!(is_missed || injector.is_finished(), "the fault is pending");
            Ok(())
        };
        if self.target.is_some() {
            self.retry(LEADER, "the fault ends", step).await?;
        }
        self.injector.set_active(false);
        Ok(())
    }

    /// Checks that `node` is healthy and has all values, both now and after a restart.
    pub(super) async fn check_health(&mut self, node: usize) -> Result<()> {
        self.put("after/", 1, 1024).await?;
        self.wait_checkpoint(node).await?;
        self.wait_ready(node).await?;
        self.verify(node).await?;
        self.stop(node).await?;
        self.cluster.spawn(node)?;
        self.wait_ready(node).await?;
        self.verify(node).await
    }

    /// Runs `command` with its calls intercepted. Returns `false` if the fault made it fail.
    pub(super) async fn execute(&mut self, mut command: Command) -> Result<bool> {
        self.injector.attach(&mut command)?;
        let log = self.cluster.directory().join("command.log");
        let mut process = Process::start(command, &log)?;
        let status = process.wait_exit(READY_TIMEOUT).await?;
        if !status.success() {
            let accepted = self.accept_exit(status, true);
            accepted.with_context(|| log_tail(&log))?;
        }
        self.injector.set_active(false);
        Ok(status.success())
    }

    /// Restores `backup` into the leader's data directory. Returns `false` if the fault prevented
    /// that.
    pub(super) async fn restore(&mut self, backup: &Path) -> Result<bool> {
        let mut command = process::command(binary::hearthd()?, &[]);
        command.args(["restore", "--name=n1", "--pause-queues=false", "--data-dir"]);
        command.arg(self.data_dir()).arg(backup);
        self.execute(command).await
    }

    /// Replaces the data of the stopped leader with `backup`, and starts the leader.
    pub(super) async fn start_from_backup(&mut self, backup: &Path) -> Result<()> {
        self.cluster.wipe_data_dir(LEADER)?;
        let is_restored = self.restore(backup).await?;
        ensure!(is_restored, "cannot restore {}", backup.display());
        self.start(LEADER).await
    }

    /// Fails if a process has panicked outside sled or found corrupt data, even if it has recovered
    /// since.
    pub(super) fn check_logs(&self) -> Result<()> {
        for entry in fs::read_dir(self.cluster.directory())? {
            let path = entry?.path();
            if path.extension() == Some(OsStr::new("log")) {
                let log = fs::read_to_string(&path)?;
                // sled panics if the fsync in its destructor fails. Later panics follow from that.
                let panic = log.lines().find(|line| line.contains("panicked"));
                let panic = panic.filter(|line| !line.contains("/sled-"));
                let corruption = log.lines().find(|line| line.contains(CORRUPTION_MESSAGE));
                let line = panic.or(corruption);
                ensure!(line.is_none(), "{}: {line:?}", path.display());
            }
        }
        Ok(())
    }
}
