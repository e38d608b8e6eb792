//! With default credentials, no listener of an application leads to its data, and the runbooks for
//! several nodes on one machine need no further setting.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use hearth::{Key, Node};
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::peer::requires_authentication;
use tempfile::TempDir;

use crate::{config, empty_app, wait_until, within_timeout};

const ROW: Key<String> = Key::new("row");
const VALUE: &str = "confidential";

/// The directories and peer addresses of four nodes.
struct Machine {
    directory: TempDir,
    peers: [SocketAddr; 4],
}

impl Machine {
    fn new() -> Self {
        let peers = [(); 4].map(|()| free_address().unwrap());
        Self { directory: tempfile::tempdir().unwrap(), peers }
    }

    fn data_dir(&self, n: usize) -> PathBuf {
        self.directory.path().join(format!("n{n}"))
    }

    fn initial_cluster(&self) -> String {
        let [n0, n1, n2, _] = self.peers;
        format!("--initial-cluster=n0={n0},n1={n1},n2={n2}")
    }

    fn join(&self) -> String {
        format!("--join={}", self.peers[0])
    }

    async fn start(&self, n: usize, flags: &[&str]) -> Node {
        let own =
            ["--http-listen=127.0.0.1:0", "--app-listen=127.0.0.1:0", "--request-timeout=50s"];
        let config = config([&own, flags].concat()).name(format!("n{n}"));
        let config = config.data_dir(self.data_dir(n)).peer_listen(self.peers[n]);
        empty_app().serve(Router::new().route("/", get("hello"))).start(config).await.unwrap()
    }

    /// Starts the initial members, and stores the row.
    async fn start_three(&self, flags: &[&str]) -> Vec<Node> {
        let (list, mut nodes) = (self.initial_cluster(), Vec::new());
        for n in 0..3 {
            nodes.push(self.start(n, &[&[&*list], flags].concat()).await);
        }
        within_timeout(nodes[0].ready()).await.unwrap();
        nodes[0].store().put(ROW, VALUE).await.unwrap();
        for node in &nodes {
            assert_has_row(node).await;
        }
        nodes
    }

    /// Sends a GET request with the generated token of node `n`, and returns the body.
    async fn get_as_admin(&self, n: usize, address: SocketAddr, path: &str) -> Vec<u8> {
        let token = std::fs::read_to_string(self.data_dir(n).join("admin.token")).unwrap();
        let reply = Client::new(address).patient().with_token(Some(token.trim())).get(path).await;
        let reply = reply.unwrap();
        assert_eq!(reply.status, 200, "{reply}");
        reply.body.to_vec()
    }

    async fn is_closed(&self, n: usize) -> bool {
        requires_authentication(self.peers[n]).await
    }
}

async fn assert_has_row(node: &Node) {
    within_timeout(node.ready()).await.unwrap();
    assert_eq!(node.store().get(ROW).await.unwrap().unwrap().value, VALUE);
}

/// A refused node keeps trying, so there is no event to wait for.
async fn assert_is_refused(stranger: Node) {
    let joined = tokio::time::timeout(Duration::from_secs(3), stranger.ready()).await;
    assert!(joined.is_err(), "{joined:?}");
    stranger.shutdown().await.unwrap();
}

async fn shut_down(nodes: Vec<Node>) {
    futures_util::future::try_join_all(nodes.into_iter().map(Node::shutdown)).await.unwrap();
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn no_listener_leads_to_the_data() {
    let machine = Machine::new();
    let [admin, etcd, metrics] = [(); 3].map(|()| free_address().unwrap());
    let flags =
        format!("--http-admin-listen={admin} --etcd-listen={etcd} --etcd-metrics-listen={metrics}");
    let node = machine.start(0, &Vec::from_iter(flags.split(' '))).await;
    within_timeout(node.ready()).await.unwrap();
    node.store().put(ROW, VALUE).await.unwrap();

    let requests = [
        "GET /v1/kv/row",
        "DELETE /v1/kv/row",
        "GET /v1/backup",
        "GET /v1/logs",
        "GET /metrics",
        "POST /v3/kv/range",
        "POST /v3/kv/deleterange",
    ];
    for (listener, address, expected) in [
        ("http_listen", node.http_address(), [401, 401, 404, 404, 404, 404, 404]),
        ("http.admin_listen", admin, [401, 401, 401, 401, 401, 400, 400]),
        ("etcd.listen", etcd, [404, 404, 404, 404, 403, 400, 400]),
        // Its purpose is to serve the metrics, which have no keys or values, without credentials.
        ("etcd.metrics_listen", metrics, [404, 405, 404, 404, 200, 405, 405]),
        ("app.listen", node.app_address(), [404; 7]),
        ("peer_listen", machine.peers[0], [400; 7]),
    ] {
        let mut statuses = Vec::new();
        for request in requests {
            let body = if request.starts_with("POST") { r#"{"key":"cm93"}"# } else { "" };
            let reply = Client::new(address).request(request, &[], body).await.unwrap();
            assert!(!reply.text().contains(VALUE), "{listener}, {request}: {reply}");
            statuses.push(reply.status);
        }
        assert_eq!(statuses, expected, "{listener}");
    }
    assert!(machine.is_closed(0).await);
    assert_is_refused(machine.start(1, &[&machine.join(), "--no-auth"]).await).await;

    let row = machine.get_as_admin(0, node.http_address(), "v1/kv/row").await;
    assert_eq!(row, format!("{VALUE:?}").as_bytes());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn members_bootstrap_join_refill_a_disk_and_restore() {
    let machine = Machine::new();
    let list = machine.initial_cluster();
    let mut nodes = machine.start_three(&[]).await;

    nodes.pop().unwrap().shutdown().await.unwrap();
    std::fs::remove_dir_all(machine.data_dir(2)).unwrap();
    nodes.push(machine.start(2, &[&list]).await);
    assert_has_row(&nodes[2]).await;
    nodes.push(machine.start(3, &[&machine.join()]).await);
    assert_has_row(&nodes[3]).await;

    let backup = machine.directory.path().join("final.backup");
    let bytes = machine.get_as_admin(0, nodes[0].http_address(), "v1/backup").await;
    std::fs::write(&backup, bytes).unwrap();
    shut_down(nodes).await;
    let (restore, mut nodes) = (format!("--bootstrap-backup={}", backup.display()), Vec::new());
    for n in 0..3 {
        std::fs::remove_dir_all(machine.data_dir(n)).unwrap();
        nodes.push(machine.start(n, &[&list, &restore]).await);
    }
    for (n, node) in nodes.iter().enumerate() {
        assert_has_row(node).await;
        assert!(machine.is_closed(n).await);
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn node_with_a_copy_of_the_secret_joins() {
    let machine = Machine::new();
    let first = machine.start(0, &[]).await;
    within_timeout(first.ready()).await.unwrap();
    first.store().put(ROW, VALUE).await.unwrap();
    let copy = machine.directory.path().join("copy");
    std::fs::copy(machine.data_dir(0).join("peer.secret"), &copy).unwrap();
    let secret = format!("--security-peer-secret={}", copy.display());
    let second = machine.start(1, &[&machine.join(), &secret]).await;
    assert_has_row(&second).await;
    shut_down(vec![first, second]).await;
}

#[tokio::test]
async fn ports_close_once_every_member_has_credentials() {
    let machine = Machine::new();
    let list = machine.initial_cluster();
    let mut nodes = machine.start_three(&["--no-auth"]).await;
    for n in 0..3 {
        assert!(!machine.is_closed(0).await, "n{n} has no credentials yet");
        nodes.remove(n).shutdown().await.unwrap();
        nodes.insert(n, machine.start(n, &[&list]).await);
        for node in &nodes {
            assert_has_row(node).await;
        }
    }
    for n in 0..3 {
        wait_until("the port is closed", async || machine.is_closed(n).await).await;
    }
    shut_down(nodes).await;

    // A member that is down does not open the port again.
    let alone = machine.start(0, &[&list, "--shutdown-quorum-timeout=0s"]).await;
    wait_until("the port is closed", async || machine.is_closed(0).await).await;
    alone.shutdown().await.unwrap();
}

#[tokio::test]
async fn port_that_is_open_for_a_member_admits_no_other() {
    let machine = Machine::new();
    let first = machine.start(0, &["--no-auth"]).await;
    within_timeout(first.ready()).await.unwrap();
    first.store().put(ROW, VALUE).await.unwrap();
    let learner = machine.start(1, &[&machine.join(), "--no-auth"]).await;
    assert_has_row(&learner).await;
    first.shutdown().await.unwrap();

    let first = machine.start(0, &[]).await;
    assert_has_row(&first).await;
    assert_is_refused(machine.start(2, &[&machine.join(), "--no-auth"]).await).await;
    assert_has_row(&learner).await;
    shut_down(vec![first, learner]).await;
}
