//! The summary that `-h` prints, and the groups of settings in `--help`.

use std::ffi::OsString;

/// Written by hand, because the help texts of the settings are too long for one screen.
const SUMMARY: &str = "\
Run one node of a Hearth cluster. Without arguments, run a single-node cluster.

Usage: {name} [OPTIONS] | {name} <COMMAND>

Commands:
  dev        Run a multi-node development cluster on this machine
  bootstrap  Allow an empty node to bootstrap a new cluster
  restore    Restore a backup as a node of a new cluster
  recover    Start a new cluster from a node whose cluster has lost quorum

Common options:
  --config <FILE>            TOML configuration file
  --name <NAME>              Unique name of this node
  --data-dir <DIR>           Data directory [default: ./hearth-data]
  --http-listen <HOST:PORT>  Address for clients [default: 127.0.0.1:8080]
  --peer-listen <HOST:PORT>  Address for other nodes [default: 127.0.0.1:7080]
  --etcd-listen <HOST:PORT>  Address for etcd clients; enables the etcd API
  --initial-cluster <LIST>   Members of a new cluster, as NAME=HOST:PORT,…
  --join <HOST:PORT,…>       Peer addresses of an existing cluster to join
  --check-config             Validate the configuration and exit

Run `{name} --help` for all commands, settings and environment variables.
";

/// Returns the summary for the program `name`, with its default `app.listen` if it has one.
pub(crate) fn summary(name: &str, app_listen: Option<&str>) -> String {
    let is_built = |line: &&str| cfg!(feature = "etcd") || !line.contains("--etcd-listen");
    let summary =
        String::from_iter(SUMMARY.split_inclusive('\n').filter(is_built)).replace("{name}", name);
    let Some(address) = app_listen else { return summary };
    let line =
        format!("--app-listen <HOST:PORT>   Address of the application [default: {address}]");
    (summary.replace("--http-listen", &format!("{line}\n  --http-listen")))
        .replace("Address for clients", "Address of Hearth's API")
}

/// Returns whether `args` contain `-h` and no subcommand, which would be the first argument.
pub(crate) fn requests_summary(args: &[OsString]) -> bool {
    args.get(1).is_some_and(|arg| arg.as_encoded_bytes().starts_with(b"-"))
        && args.iter().any(|arg| arg == "-h")
}

/// Returns the heading of the setting with the field name `key`.
pub(crate) fn heading(key: &str) -> &'static str {
    match (key.split_once('_').map_or(key, |(section, _)| section), key) {
        (_, "http_listen" | "http_advertise") => "Node",
        ("cluster" | "bootstrap", _) | (_, "initial_cluster" | "join" | "replace" | "rejoin") => {
            "Membership"
        }
        ("app", _) => "Application",
        ("http", _) => "HTTP",
        ("security", _) | (_, "insecure" | "no_auth") => "Security",
        ("log" | "trace", _) => "Logs and traces",
        ("raft", _) => "Raft",
        ("storage" | "history" | "idempotency", _) => "Storage",
        ("watch", _) => "Watches",
        ("etcd", _) => "etcd API",
        ("backup", _) => "Backups",
        ("compute", _) => "Compute",
        _ => "Node",
    }
}
