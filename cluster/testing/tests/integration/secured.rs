//! A cluster that is secured as `docs/security.md` says: by `hearth security init`. Its tokens come and go, and its CA, its
//! secret and its first token change, while programs that have the right go on without one error.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_cli::client::Client;
use hearth_cli::endpoint::Endpoint;
use hearth_cli::idempotency::IdempotencyKey;
use hearth_cli::kv::{Consistency, Put};
use hearth_cli::load::http1::Connection;
use hearth_cli::options::{Options, Token};
use hearth_cli::tls::Tls;
use hearth_cli::tokens::{NewToken, Role};
use hearth_testing::address::own_loopback;
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::process::Process;
use hearth_testing::{binary, cli, credentials, wait};
use rustix::process::Signal;
use tokio::task::JoinSet;

/// How soon a token counts on every node, or does not any more.
const TOKEN_BOUND: Duration = Duration::from_secs(1);

/// Three nodes, each with an address of its own on loopback.
struct Secured {
    directory: tempfile::TempDir,
    addresses: Vec<IpAddr>,
    processes: Vec<Process>,
}

impl Secured {
    async fn start() -> Self {
        // Of this process alone, and three of them: each node has the usual ports.
        let IpAddr::V4(own) = own_loopback() else { panic!() };
        let [_, _, second, third] = own.octets();
        let addresses = (1..=3).map(|node| IpAddr::from([127, node, second, third])).collect();
        let mut secured = Self { directory: tempfile::tempdir().unwrap(), addresses, processes: Vec::new() };
        secured.init("first").await;
        let mut bootstrap = cli::command(&[], &["cluster", "bootstrap", "--data-dir"]).unwrap();
        assert!(bootstrap.arg(secured.node("first", 0).join("data")).output().unwrap().status.success());
        let program = binary::hearthd().unwrap();
        for i in 0..3 {
            let config = secured.node("first", i).join("hearthd.toml").display().to_string();
            let arguments = ["--config", &config];
            let log = secured.directory.path().join(format!("n{}.log", i + 1));
            let process = Process::start_program(program, &arguments.map(str::to_owned), &[], &log);
            secured.processes.push(process.unwrap());
        }
        secured
    }

    /// Makes everything for the nodes in the folder `name`.
    async fn init(&self, name: &str) {
        let nodes = self.addresses.iter().enumerate().map(|(i, address)| format!("n{}={address}", i + 1));
        credentials::make(&nodes.collect::<Vec<_>>(), &self.path(name)).await.unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn node(&self, name: &str, i: usize) -> PathBuf {
        self.path(name).join(format!("n{}", i + 1))
    }

    fn endpoint(&self, i: usize) -> Endpoint {
        format!("https://{}:8080", self.addresses[i]).parse().unwrap()
    }

    /// A client of node `i` alone, which trusts the CA in `ca`.
    fn client(&self, i: usize, ca: &Path, token: &str) -> Client {
        let tls = Tls { ca: Some(ca.to_owned()), identity: None };
        let options = Options { tls, token: Some(Token::new(token)), ..Options::default() };
        Client::new(vec![self.endpoint(i)], options).unwrap()
    }

    /// One for each node.
    fn clients(&self, ca: &Path, token: &str) -> Vec<Client> {
        (0..3).map(|i| self.client(i, ca, token)).collect()
    }

    /// Does something to the files of each node, and waits until all have read them.
    async fn change(&self, step: impl Fn(&Path, &Path)) {
        for i in 0..3 {
            let log = self.directory.path().join(format!("n{}.log", i + 1));
            let read = || std::fs::read_to_string(&log).unwrap().matches("were read again").count();
            let before = read();
            step(&self.node("first", i), &self.node("second", i));
            self.processes[i].signal(Signal::HUP).unwrap();
            wait::until(READY_BOUND, "the files are read", async || match read() > before {
                true => Ok(()),
                false => Err(std::fs::read_to_string(&log).unwrap()),
            })
            .await
            .unwrap();
        }
    }
}

/// Puts `new` in the place of `old` at once.
fn replace(old: &Path, new: &str) {
    let beside = old.with_extension("new");
    std::fs::write(&beside, new).unwrap();
    std::fs::rename(beside, old).unwrap();
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// Reads `key` once, over a connection of its own.
async fn read_anew(endpoint: &Endpoint, ca: &Path, token: &str, key: &str) -> Result<(), String> {
    let connector = credentials::client_tls(ca).map_err(|error| format!("{error:#}"))?;
    let mut connection = Connection::new(endpoint.clone(), Some(connector));
    let host = endpoint.authority();
    let request =
        format!("GET /v1/kv/{key} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n");
    let head = connection.ask(request.as_bytes()).await.map_err(|error| error.to_string())?;
    match head.status {
        200 => Ok(()),
        status => Err(format!("{status} {}", String::from_utf8_lossy(connection.body()))),
    }
}

/// Writes all the time over connections that are kept, and reads each key over one of its own.
struct Writing {
    is_over: Arc<AtomicBool>,
    written: Arc<AtomicUsize>,
    writers: JoinSet<Vec<String>>,
}

impl Writing {
    /// At each node, with `token`, by clients that trust the CAs in `ca`.
    fn start(cluster: &Secured, ca: &Path, token: &str) -> Self {
        let (is_over, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut writers = JoinSet::new();
        for i in 0..3 {
            let (client, endpoint) = (cluster.client(i, ca, token), cluster.endpoint(i));
            let (ca, token) = (ca.to_owned(), token.to_owned());
            let (is_over, written) = (Arc::clone(&is_over), Arc::clone(&written));
            writers.spawn(async move {
                let mut failed = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    let key = format!("k{i}/{}", written.fetch_add(1, Ordering::Relaxed));
                    // It may be sent again: a leader that is replaced meanwhile is no error.
                    let once = Put { idempotency_key: Some(IdempotencyKey::random()), ..Put::default() };
                    let put = client.kv_put(&key, "v", &once).await;
                    failed.extend(put.err().map(|error| error.to_string()));
                    failed.extend(read_anew(&endpoint, &ca, &token, &key).await.err());
                }
                failed
            });
        }
        Self { is_over, written, writers }
    }

    /// Ends it, and checks that nothing has failed.
    async fn stop(self) {
        let before = self.written.load(Ordering::Relaxed);
        wait::until(READY_BOUND, "writes go on", async || {
            match self.written.load(Ordering::Relaxed) > before + 10 {
                true => Ok(()),
                false => Err("they do not".to_owned()),
            }
        })
        .await
        .unwrap();
        self.is_over.store(true, Ordering::Relaxed);
        let failed: Vec<String> = self.writers.join_all().await.into_iter().flatten().collect();
        assert_eq!(failed, [""; 0], "of {}", self.written.load(Ordering::Relaxed));
        println!("{} writes, and as many reads", self.written.load(Ordering::Relaxed));
    }
}

/// Waits until all `clients` can read, or all are refused.
async fn wait_for(clients: &[Client], can_read: bool) -> Duration {
    let began = Instant::now();
    for client in clients {
        loop {
            let read = client.kv_get("k", Consistency::Local).await;
            if read.is_ok() == can_read {
                break;
            }
            let node = client.endpoints().next();
            assert!(began.elapsed() < READY_BOUND, "{node:?}: {read:?}, and it should be {can_read}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    began.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: several loopback addresses")]
async fn everything_changes_while_programs_go_on() {
    let cluster = Secured::start().await;
    let ca = cluster.path("first").join("ca.crt");
    let admin = text(&cluster.path("first").join("admin.token"));
    wait_for(&cluster.clients(&ca, &admin), true).await;
    wait::until(READY_BOUND, "a leader", async || {
        let put = cluster.client(0, &ca, &admin).kv_put("k", "v", &Put::default()).await;
        put.map(drop).map_err(|error| error.to_string())
    })
    .await
    .unwrap();

    // A token counts everywhere at once, and then nowhere.
    let new = NewToken { name: "shop".to_owned(), role: Role::Write, prefixes: Vec::new(), ttl: None };
    let shop = cluster.client(0, &ca, &admin).create_token(&new).await.unwrap();
    let writing = Writing::start(&cluster, &ca, shop.token.reveal());
    let is_soon = wait::retry(wait::ROUNDS, async |round| {
        let other = NewToken { name: format!("other{round}"), ..new.clone() };
        let made = cluster.client(1, &ca, &admin).create_token(&other).await?;
        let others = cluster.clients(&ca, made.token.reveal());
        let known_after = wait_for(&others, true).await;
        cluster.client(2, &ca, &admin).revoke_token(&other.name).await?;
        let gone_after = wait_for(&others, false).await;
        println!(
            "a token counts on every node after {known_after:.1?}, and is refused after {gone_after:.1?}"
        );
        ensure!(known_after.max(gone_after) < TOKEN_BOUND, "{known_after:?}, {gone_after:?}");
        Ok(())
    });
    is_soon.await.unwrap();
    writing.stop().await;

    // As the table in docs/security.md has it: both, the new one, the new one alone.
    cluster.init("second").await;
    let both = cluster.path("both.crt");
    std::fs::write(&both, text(&ca) + &text(&cluster.path("second").join("ca.crt"))).unwrap();
    let writing = Writing::start(&cluster, &both, shop.token.reveal());
    cluster
        .change(|old, new| {
            for file in ["ca.crt", "peer.secret", "tokens.toml"] {
                replace(&old.join(file), &(text(&old.join(file)) + &text(&new.join(file))));
            }
        })
        .await;
    let admin = text(&cluster.path("second").join("admin.token"));
    wait_for(&cluster.clients(&both, &admin), true).await;
    cluster
        .change(|old, new| {
            // Not both at once: a node that looks in between goes on with what it had.
            for file in ["server.crt", "server.key"] {
                replace(&old.join(file), &text(&new.join(file)));
            }
            let (old_secret, new_secret) = (text(&old.join("peer.secret")), text(&new.join("peer.secret")));
            replace(&old.join("peer.secret"), &(new_secret + &old_secret));
        })
        .await;
    let new_ca = cluster.path("second").join("ca.crt");
    wait_for(&cluster.clients(&new_ca, &admin), true).await;
    cluster
        .change(|old, new| {
            for file in ["ca.crt", "peer.secret", "tokens.toml"] {
                replace(&old.join(file), &text(&new.join(file)));
            }
        })
        .await;
    writing.stop().await;
    let former = text(&cluster.path("first").join("admin.token"));
    wait_for(&cluster.clients(&new_ca, &former), false).await;
    wait_for(&cluster.clients(&new_ca, &admin), true).await;
}
