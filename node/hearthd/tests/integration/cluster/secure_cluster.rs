//! A cluster secured with `hearth security init`, as described in
//! `docs/how-to/create-a-cluster.md`. Tokens are created and revoked, and the CA, peer secret and
//! initial token are rotated, while authorized clients see no errors.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{Consistency, PutOptions};
use hearth_client::options::{Options, Token};
use hearth_client::tls::Tls;
use hearth_client::tokens::{NewToken, Role};
use hearthdb_testkit::address::process_loopback;
use hearthdb_testkit::cluster::READY_TIMEOUT;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::load::clients::{Clients, Step};
use hearthdb_testkit::process::Process;
use hearthdb_testkit::{binary, cli, credentials};
use hearthdb_workload::load::http1::Connection;
use rustix::process::Signal;

use crate::fixture::{Printed, wait_for, wait_for_count};

/// Three nodes, each on its own loopback address.
struct SecureCluster {
    directory: tempfile::TempDir,
    addresses: Vec<IpAddr>,
    processes: Vec<Process>,
}

impl SecureCluster {
    fn start() -> Self {
        // Each node uses the default ports, so derive three addresses that are unique to this
        // process.
        let IpAddr::V4(loopback) = process_loopback() else { panic!() };
        let [_, _, second, third] = loopback.octets();
        let addresses = (1..=3).map(|node| IpAddr::from([127, node, second, third])).collect();
        let mut cluster =
            Self { directory: tempfile::tempdir().unwrap(), addresses, processes: Vec::new() };
        cluster.init("first");
        let mut bootstrap = cli::command(&[], &["cluster", "bootstrap", "--data-dir"]).unwrap();
        Printed::new(bootstrap.arg(cluster.node_dir("first", 0).join("data")).output())
            .expect_code(0);
        let program = binary::hearthd().unwrap();
        for i in 0..3 {
            let config = cluster.node_dir("first", i).join("hearthd.toml").display().to_string();
            let mut arguments = vec!["--config".to_owned(), config];
            arguments.extend(STABLE_LEADER_FLAGS.map(str::to_owned));
            let log = cluster.directory.path().join(format!("n{}.log", i + 1));
            let process = Process::start_program(program, &arguments, &[], &log);
            cluster.processes.push(process.unwrap());
        }
        cluster
    }

    /// Generates the credentials and configuration of all nodes in the directory `name`.
    fn init(&self, name: &str) {
        let nodes =
            self.addresses.iter().enumerate().map(|(i, address)| format!("n{}={address}", i + 1));
        credentials::generate(&nodes.collect::<Vec<_>>(), &self.path(name)).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn node_dir(&self, name: &str, i: usize) -> PathBuf {
        self.path(name).join(format!("n{}", i + 1))
    }

    fn endpoint(&self, i: usize) -> Endpoint {
        format!("https://{}:8080", self.addresses[i]).parse().unwrap()
    }

    /// Returns a client that uses only node `i` and trusts the CA in `ca`.
    fn client(&self, i: usize, ca: &Path, token: &str) -> Client {
        let tls = Tls { ca: Some(ca.to_owned()), identity: None };
        let options = Options {
            tls,
            token: Some(Token::new(token)),
            discovery_interval: None,
            ..Options::default()
        };
        Client::new(vec![self.endpoint(i)], options).unwrap()
    }

    /// Returns one client per node.
    fn clients(&self, ca: &Path, token: &str) -> Vec<Client> {
        (0..3).map(|i| self.client(i, ca, token)).collect()
    }

    /// Applies `step` to each node's files in turn, and waits until the node has reloaded them.
    async fn update_and_reload(&self, step: impl Fn(&Path, &Path)) {
        for i in 0..3 {
            let log = self.directory.path().join(format!("n{}.log", i + 1));
            let reload_count = || read_text(&log).matches("reloaded certificates").count();
            let before = reload_count();
            step(&self.node_dir("first", i), &self.node_dir("second", i));
            self.processes[i].signal(Signal::HUP).unwrap();
            wait_for_count("the node reloads its files", before + 1, reload_count).await;
        }
    }
}

/// Atomically replaces the contents of the file at `path`.
fn replace_file(path: &Path, contents: &str) {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, contents).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

fn read_text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// A client that writes over a keep-alive connection, and reads each key back over a new connection.
struct Writer {
    node: usize,
    client: Client,
    endpoint: Endpoint,
    ca: PathBuf,
    token: String,
}

impl Step for Writer {
    async fn step(&mut self) -> Result<Option<usize>> {
        // Use an idempotency key, so that the put can be retried across a leader change.
        let idempotency_key = Some(IdempotencyKey::random());
        let key = format!("k{}/{}", self.node, rand::random::<u64>());
        self.client
            .kv_put(&key, "v", &PutOptions { idempotency_key, ..PutOptions::default() })
            .await?;
        let (host, token) = (self.endpoint.authority(), &self.token);
        let request = format!(
            "GET /v1/kv/{key} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n"
        );
        let mut connection =
            Connection::new(self.endpoint.clone(), Some(credentials::client_tls(&self.ca)?));
        let status = connection.send(request.as_bytes()).await?.status;
        ensure!(status == 200, "{status} {}", String::from_utf8_lossy(connection.body()));
        Ok(Some(self.node))
    }
}

/// Starts one writer per node. Each authenticates with `token` and trusts the CAs in `ca`.
fn start_writers(cluster: &SecureCluster, ca: &Path, token: &str) -> Clients<Writer> {
    Clients::start((0..3).map(|node| Writer {
        node,
        client: cluster.client(node, ca, token),
        endpoint: cluster.endpoint(node),
        ca: ca.to_owned(),
        token: token.to_owned(),
    }))
}

/// Asserts that the writers still make progress, and that no request has failed.
async fn stop_writers(writers: Clients<Writer>) {
    writers.wait_served(&[0, 1, 2], 4, READY_TIMEOUT).await.unwrap();
    writers.stop().await.unwrap();
}

/// Waits until all `clients` can read or, if `can_read` is false, until all are rejected.
async fn wait_for_read_access(clients: &[Client], can_read: bool) {
    for client in clients {
        wait_for("the expected read access", async || {
            let read = client.kv_get("k", Consistency::Local).await;
            ensure!(read.is_ok() == can_read, "{:?}: {read:?}", client.endpoints().next());
            Ok(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: rotates credentials under load"]
async fn rotates_all_credentials_without_client_errors() {
    let cluster = SecureCluster::start();
    let ca = cluster.path("first").join("ca.crt");
    let admin = read_text(&cluster.path("first").join("admin.token"));
    wait_for_read_access(&cluster.clients(&ca, &admin), true).await;
    wait_for("a leader", async || {
        let put = cluster.client(0, &ca, &admin).kv_put("k", "v", &PutOptions::default()).await;
        put.map(drop)
    })
    .await;

    // Creating and revoking a token takes effect on every node.
    let new =
        NewToken { name: "shop".to_owned(), role: Role::Write, prefixes: Vec::new(), ttl: None };
    let shop = cluster.client(0, &ca, &admin).create_token(&new).await.unwrap();
    let load = start_writers(&cluster, &ca, shop.token.reveal());
    let other = NewToken { name: "other".to_owned(), ..new };
    let created = cluster.client(1, &ca, &admin).create_token(&other).await.unwrap();
    let others = cluster.clients(&ca, created.token.reveal());
    wait_for_read_access(&others, true).await;
    cluster.client(2, &ca, &admin).revoke_token(&other.name).await.unwrap();
    wait_for_read_access(&others, false).await;
    stop_writers(load).await;

    // Follow docs/how-to/rotate-credentials.md: trust both credentials, switch to the new one,
    // then remove the old one.
    cluster.init("second");
    let ca_bundle = cluster.path("both.crt");
    std::fs::write(&ca_bundle, read_text(&ca) + &read_text(&cluster.path("second").join("ca.crt")))
        .unwrap();
    let load = start_writers(&cluster, &ca_bundle, shop.token.reveal());
    cluster
        .update_and_reload(|old, new| {
            for file in ["ca.crt", "peer.secret", "tokens.toml"] {
                replace_file(
                    &old.join(file),
                    &(read_text(&old.join(file)) + &read_text(&new.join(file))),
                );
            }
        })
        .await;
    let admin = read_text(&cluster.path("second").join("admin.token"));
    wait_for_read_access(&cluster.clients(&ca_bundle, &admin), true).await;
    cluster
        .update_and_reload(|old, new| {
            // The two files are not replaced atomically. A node that reloads in between keeps its
            // previous pair.
            for file in ["server.crt", "server.key"] {
                replace_file(&old.join(file), &read_text(&new.join(file)));
            }
            let (old_secret, new_secret) =
                (read_text(&old.join("peer.secret")), read_text(&new.join("peer.secret")));
            replace_file(&old.join("peer.secret"), &(new_secret + &old_secret));
        })
        .await;
    let new_ca = cluster.path("second").join("ca.crt");
    wait_for_read_access(&cluster.clients(&new_ca, &admin), true).await;
    cluster
        .update_and_reload(|old, new| {
            for file in ["ca.crt", "peer.secret", "tokens.toml"] {
                replace_file(&old.join(file), &read_text(&new.join(file)));
            }
        })
        .await;
    stop_writers(load).await;
    let old_admin_token = read_text(&cluster.path("first").join("admin.token"));
    wait_for_read_access(&cluster.clients(&new_ca, &old_admin_token), false).await;
    wait_for_read_access(&cluster.clients(&new_ca, &admin), true).await;
}
