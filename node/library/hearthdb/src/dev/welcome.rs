//! The message shown when the cluster is ready.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::dev::node::Node;
use crate::dev::options::DevOptions;

/// The static parts of the welcome message.
pub(super) struct WelcomeMessage {
    data_dir: PathBuf,
    /// The commands that the application suggests.
    examples: Vec<String>,
    /// The command line for `hearth status` on this cluster.
    status_command: String,
    /// The addresses of the etcd API. Empty if it is disabled.
    etcd_endpoints: Vec<String>,
}

impl WelcomeMessage {
    /// Prepares the message for a cluster. `cli` is the command that runs the CLI.
    pub(super) fn new(options: &DevOptions, cli: String, examples: Vec<String>) -> Self {
        let mut status_command = cli;
        // The client uses ports 8080 to 8082 by default.
        if options.base_port != 8080 || options.nodes > 3 {
            let addresses: Vec<String> =
                (0..options.nodes).map(|index| options.http_address(index).to_string()).collect();
            status_command.push_str(&format!(" --endpoints {}", addresses.join(",")));
        }
        status_command.push_str(" status");
        Self {
            data_dir: options.data_dir.clone(),
            examples,
            status_command,
            etcd_endpoints: (0..options.nodes)
                .filter_map(|index| Some(options.etcd_address(index)?.to_string()))
                .collect(),
        }
    }

    /// Returns the message, with the node addresses and example commands.
    pub(super) fn render(&self, elapsed: Duration, nodes: &[Node]) -> String {
        let plural = if nodes.len() == 1 { "node is" } else { "nodes are" };
        let seconds = elapsed.as_secs_f64();
        let mut lines = vec![format!("{} {plural} ready after {seconds:.2} s", nodes.len())];
        for node in nodes {
            let pid = node.pid.load(Ordering::Relaxed);
            let app =
                node.app_address.map(|it| format!("application http://{it}  console and API "));
            let (name, app, api) = (&node.name, app.unwrap_or_default(), node.http_address);
            lines.push(format!("  {name}  {app}http://{api}  pid {pid}"));
        }
        let first = nodes.first().map_or_default(|node| node.http_address.to_string());
        lines.push("try:".to_owned());
        lines
            .extend(self.examples.iter().chain([&self.status_command]).map(|it| format!("  {it}")));
        if !self.etcd_endpoints.is_empty() {
            let endpoints = self.etcd_endpoints.join(",");
            lines.push(format!("  etcdctl --endpoints {endpoints} put greeting hello"));
        }
        lines.push(format!("  http://{first}/docs in a browser"));
        lines.push(format!("data is in {}; Ctrl-C stops all nodes", self.data_dir.display()));
        if cfg!(debug_assertions) {
            lines.push("this is an unoptimised build; to measure or deploy, use --release".into());
        }
        lines.join("\n")
    }
}
