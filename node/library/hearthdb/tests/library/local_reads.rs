//! The layer `LocalReads`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::Path;
use axum::routing::{any, get, post};
use axum::{Json, Router};
use futures_util::future::{join, join_all};
use hearth::testing::Cluster;
use hearth::{App, Error, Index, LocalReads, Result, Role, Store, Table};
use hearthdb_testkit::http::{Client, Reply};
use hearthdb_testkit::seed;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::{
    client, config, empty_app, on_stale_follower, read_indexes, serving, start, wait_until,
};

#[derive(Serialize, Deserialize)]
struct Counter {
    name: String,
    count: u64,
}

const COUNTERS: Table<Counter> = Table::new("counters/");
const BY_NAME: Index<Counter, String, String> = COUNTERS.unique(&["name"]);
/// The ways of reading that need no round trip.
const LOCAL: [&str; 5] = ["get", "list", "index", "closure", "error"];

async fn increment(store: &Store, name: &str) -> Result<u64> {
    let updated = store.update(COUNTERS.key(name), |old| {
        Ok(Counter { name: name.to_owned(), count: old.map_or(0, |old| old.count) + 1 })
    });
    Ok(updated.await?.count)
}

async fn read(store: Store, Path((way, name)): Path<(String, String)>) -> Result<Json<u64>> {
    let key = &COUNTERS.key(&name);
    let counter = match &*way {
        "get" => store.get(key).await?.map(|entry| entry.value),
        "current" => store.current().get(key).await?.map(|entry| entry.value),
        "list" => store.list(COUNTERS).range(&name..=&name).first().await?.map(|it| it.value),
        "index" => store.list(BY_NAME.equal(&name)).first().await?.map(|entry| entry.value),
        "closure" => store.transact(async |tx| tx.get(key).await).await?,
        "error" => {
            let refused = store.transact(async |tx| Err::<(), _>(Refusal(tx.get(key).await?)));
            refused.await.unwrap_err().0
        }
        "intends-write" => {
            let transaction = store.transact(async |tx| {
                tx.delete_range(Table::<()>::new("empty/"), ..).await?;
                tx.get(key).await
            });
            transaction.await?
        }
        _ => return Err(Error::not_found()),
    };
    Ok(Json(counter.map_or(0, |counter| counter.count)))
}

/// The error of a closure, with what it has read.
struct Refusal(Option<Counter>);

impl From<Error> for Refusal {
    fn from(_: Error) -> Self {
        Self(None)
    }
}

fn app() -> App {
    empty_app().index(BY_NAME).setup(async |app, (), context| {
        let own = context.store();
        let own_read = {
            let own = own.clone();
            async move |path| read(own, path).await
        };
        let spawned_write = {
            let own = own.clone();
            async move |Path(name): Path<String>| {
                tokio::spawn(async move { increment(&own, &name).await.map(Json) }).await.unwrap()
            }
        };
        let own_write =
            async move |Path(name): Path<String>| increment(&own, &name).await.map(Json);
        let write =
            async |store: Store, Path(name): Path<String>| increment(&store, &name).await.map(Json);
        let duplicate = async |store: Store, Path(name): Path<String>| {
            store.put(COUNTERS.key("duplicate"), &Counter { name, count: 0 }).await.map(drop)
        };
        let router = Router::new()
            .route("/{way}/{name}", any(read))
            .route("/role/{way}/{name}", get(read).route_layer(Role::Read))
            .route("/search/{way}/{name}", post(read).layer(LocalReads::new().for_all_methods()))
            .route("/own/{way}/{name}", get(own_read))
            .route("/write/{name}", any(write))
            .route("/role/write/{name}", post(write).route_layer(Role::Write))
            .route("/own/write/{name}", get(own_write))
            .route("/spawned/write/{name}", post(spawned_write))
            .route("/duplicate/{name}", post(duplicate))
            .route("/", get(()));
        Ok(app.serve(router.layer(LocalReads::new())))
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Carrier {
    Cookie,
    Header,
    Nothing,
}

/// A client that returns its position.
struct Visitor {
    carrier: Carrier,
    cookies: BTreeMap<String, String>,
    position: String,
}

impl Visitor {
    fn new(carrier: Carrier) -> Self {
        Self { carrier, cookies: BTreeMap::new(), position: String::new() }
    }

    async fn send(&mut self, client: &Client, line: &str) -> Option<Reply> {
        let cookies = Vec::from_iter(self.cookies.values().cloned()).join("; ");
        let header = match self.carrier {
            Carrier::Cookie => ("cookie", &*cookies),
            Carrier::Header => ("hearth-position", &*self.position),
            Carrier::Nothing => ("accept", "*/*"),
        };
        let reply = client.request(line, &[header], "").await.ok()?;
        for cookie in reply.headers.get_all("set-cookie") {
            let (cookie, _) = cookie.to_str().unwrap().split_once(';').unwrap();
            self.cookies.insert(cookie.split_once('=').unwrap().0.to_owned(), cookie.to_owned());
        }
        if let Some(position) = reply.headers.get("hearth-position") {
            position.to_str().unwrap().clone_into(&mut self.position);
        }
        Some(reply)
    }

    async fn count(&mut self, client: &Client, line: &str) -> Option<u64> {
        let reply = self.send(client, line).await.filter(|reply| reply.status == 200)?;
        Some(reply.text().parse().unwrap())
    }
}

fn cookie_names(reply: &Reply) -> Vec<&str> {
    let cookies = reply.headers.get_all("set-cookie").into_iter();
    cookies.map(|cookie| cookie.to_str().unwrap().split_once('=').unwrap().0).collect()
}

#[tokio::test]
async fn only_local_reads_need_no_read_index() {
    const READS: u64 = 20;
    let cluster = start(2, app, &[]).await;
    let follower = 1 - cluster.leader().await.unwrap();
    let client = client(&cluster, follower);
    let mut visitor = Visitor::new(Carrier::Cookie);
    visitor.count(&client, "POST /write/a").await.unwrap();
    let local = LOCAL.map(|way| format!("GET /{way}/a"));
    let local = local.iter().map(String::as_str).chain(["GET /role/get/a", "POST /search/get/a"]);
    let current =
        ["GET /current/a", "GET /role/current/a", "GET /own/get/a", "GET /intends-write/a"];
    let current = current.into_iter().chain(["POST /get/a", "POST /closure/a", "DELETE /index/a"]);
    for (line, is_local) in local.map(|line| (line, true)).chain(current.map(|line| (line, false)))
    {
        let reads = async {
            for _ in 0..READS {
                assert_eq!(visitor.count(&client, line).await, Some(1), "{line}");
            }
        };
        let (asked, background) = read_indexes(&cluster, follower, reads).await;
        let is_expected = if is_local { asked < READS / 2 + background } else { asked >= READS };
        assert!(is_expected, "{line}: {asked} read indexes");
    }
}

#[tokio::test]
async fn every_response_that_shows_a_state_advances_the_position() {
    let cluster = start(3, app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    for (name, (first, cookie)) in (0..).zip([
        ("POST /write", "hearth_write"),
        ("GET /write", "hearth_write"),
        ("POST /role/write", "hearth_write"),
        ("GET /own/write", "hearth_write"),
        ("POST /spawned/write", "hearth_write"),
        ("POST /duplicate", "hearth_write"),
        ("GET /get", "hearth_read"),
        ("GET /index", "hearth_read"),
        ("GET /current", "hearth_read"),
        ("GET /own/list", "hearth_read"),
        ("POST /closure", "hearth_read"),
    ]) {
        let visitor = RefCell::new(Some(Visitor::new(Carrier::Cookie)));
        let show = async {
            if !first.ends_with("write") {
                increment(&cluster.store(leader), &name.to_string()).await.unwrap();
            }
            let mut new = visitor.take().unwrap();
            let reply = new.send(&client(&cluster, leader), &format!("{first}/{name}")).await;
            assert_eq!(cookie_names(&reply.unwrap()), [cookie], "{first}");
            visitor.replace(Some(new));
        };
        let read = async {
            let mut visitor = visitor.take().unwrap();
            visitor.count(&client(&cluster, follower), &format!("GET /get/{name}")).await
        };
        assert_eq!(on_stale_follower(&cluster, follower, show, read).await, Some(1), "{first}");
    }
    let unused = client(&cluster, leader).send("GET /", &[], "").await;
    assert!(cookie_names(&unused).is_empty() && !unused.headers.contains_key("hearth-position"));
}

#[tokio::test]
async fn a_false_position_gets_a_current_read_and_is_replaced() {
    let cluster = start(3, app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let client = client(&cluster, follower);
    let own = client.send("GET /get/a", &[], "").await.header("hearth-position").to_owned();
    let (_, tag) = own.split_once('-').unwrap();
    let other_tag = !u32::from_str_radix(tag, 16).unwrap();
    let positions =
        [format!("ffffffffffff-{tag}"), format!("000000000001-{other_tag:08x}"), "x".into()];
    for (count, position) in (1_u64..).zip(positions) {
        let store = cluster.store(leader);
        let cookie = format!("hearth_write={position}");
        let read = async { client.send("GET /get/a", &[("cookie", &cookie)], "").await };
        let reply = on_stale_follower(&cluster, follower, increment(&store, "a"), read).await;
        assert_eq!(reply.text(), count.to_string(), "{position}");
        assert_eq!(cookie_names(&reply), ["hearth_read", "hearth_write"], "{position}");
        let revision = store.get(COUNTERS.key("a")).await.unwrap().unwrap().revision;
        // The nodes may still be recording the application's start, which takes revisions too.
        increment(&store, "b").await.unwrap();
        let later = store.get(COUNTERS.key("b")).await.unwrap().unwrap().revision;
        let mut current = (revision..later).map(|revision| format!("{revision:012x}-{tag}"));
        let replacement = reply.header("hearth-position");
        assert!(current.any(|it| it == replacement), "{replacement}: {revision}..{later}");
    }
}

#[tokio::test]
async fn a_store_is_linearizable_after_its_handler() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    let router = Router::new().route("/", get(export)).layer(LocalReads::new());
    let cluster = start(3, serving(router), &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    client(&cluster, follower).send_ok("GET /", "").await;
    let read = stores.recv().await.unwrap().get(COUNTERS.key("a")).into_future();
    let writer = cluster.store(leader);
    let entry = on_stale_follower(&cluster, follower, increment(&writer, "a"), read).await;
    assert!(entry.unwrap().is_some());
}

#[tokio::test]
async fn the_store_of_another_cluster_does_not_change_the_position() {
    let other = start(1, empty_app, &[]).await;
    let other_store = other.store(0);
    let handler = async move || increment(&other_store, "a").await.map(drop);
    let router = Router::new().route("/", get(handler)).layer(LocalReads::new());
    let cluster = start(1, serving(router), &[]).await;
    let reply = client(&cluster, 0).send("GET /", &[], "").await;
    assert_eq!((reply.status, cookie_names(&reply).len()), (200, 0));
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn a_new_permission_reveals_nothing_that_was_deleted_before_it() {
    use serde_json::{Value, json};

    /// `ann:pw`, and the bounds of `other/` and `counters/`, in Base64.
    const ANN: [(&str, &str); 1] = [("authorization", "Basic YW5uOnB3")];
    const OTHER: [&str; 2] = ["b3RoZXIv", "b3RoZXIw"];
    const SECRET: [&str; 2] = ["Y291bnRlcnMv", "Y291bnRlcnMw"];

    let cluster = start(3, app, &["--etcd-listen=127.0.0.1:0"]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let url = crate::api(&cluster, leader).cluster_status().await.unwrap().etcd_url.unwrap();
    let etcd = Client::new(url.strip_prefix("http://").unwrap().parse().unwrap()).patient();
    let token = RefCell::new(String::new());
    let call = async |path: &str, body: Value| {
        let token = token.borrow().clone();
        let headers = Vec::from_iter((!token.is_empty()).then_some(("authorization", &*token)));
        let reply = etcd.send(&format!("POST /v3/auth/{path}"), &headers, body).await;
        assert_eq!(reply.status, 200, "{path}: {reply}");
        reply.json().unwrap()
    };
    let grant = async |[key, end]: [&str; 2]| {
        let permission = json!({"permType": "READ", "key": key, "range_end": end});
        call("role/grant", json!({"name": "reader", "perm": permission})).await
    };
    call("role/add", json!({"name": "reader"})).await;
    grant(OTHER).await;
    for (user, role) in [("root", "root"), ("ann", "reader")] {
        call("user/add", json!({"name": user, "password": "pw"})).await;
        call("user/grant", json!({"user": user, "role": role})).await;
    }
    call("enable", json!({})).await;
    let login = call("authenticate", json!({"name": "root", "password": "pw"})).await;
    token.replace(login["token"].as_str().unwrap().to_owned());

    let writer = cluster.store(leader);
    let ann = client(&cluster, follower);
    for way in ["get", "list", "index", "closure"] {
        let line = format!("GET /role/{way}/a");
        increment(&writer, "a").await.unwrap();
        assert_eq!(ann.send(&line, &ANN, "").await.status, 403, "{way}");
        let delete_and_grant = async {
            writer.delete(COUNTERS.key("a")).await.unwrap();
            grant(SECRET).await
        };
        let read = ann.send(&line, &ANN, "");
        let reply = on_stale_follower(&cluster, follower, delete_and_grant, read).await;
        assert_eq!(reply.text(), "0", "{way}");
        call("role/revoke", json!({"role": "reader", "key": SECRET[0], "range_end": SECRET[1]}))
            .await;
    }
}

#[tokio::test]
async fn a_partitioned_node_stops_serving() {
    let cluster = Cluster::start_with(3, app, config(["--request-timeout=3s"])).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let status = async |node| client(&cluster, node).status("GET /get/a").await;
    // The leader is cut off from the other follower too.
    for node in [follower, leader] {
        wait_until("the node serves", async || status(node).await == 200).await;
        cluster.partition(&[node]);
        tokio::time::sleep(Duration::from_millis(2100)).await;
        assert_eq!(status(node).await, 503);
        cluster.heal();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Anomaly {
    MissedOwnWrite,
    WentBackInTime,
}

/// Sends each request to a random node, and records the anomalies that it sees.
async fn visit(
    number: u64,
    carrier: Carrier,
    clients: &[Client],
    report: impl Fn(Option<Anomaly>),
    is_done: &Cell<bool>,
) {
    let mut rng = seed::rng(number);
    let mut visitor = Visitor::new(carrier);
    let mut written = 0;
    let mut seen = 0;
    while !is_done.get() {
        let client = &clients[rng.random_range(0..clients.len())];
        let way = LOCAL[rng.random_range(0..LOCAL.len() - 1)];
        let (line, newest, anomaly) = match rng.random_range(0..6) {
            0 => (format!("POST /write/{number}"), &mut written, Anomaly::MissedOwnWrite),
            1 => ("POST /write/shared".to_owned(), &mut 0, Anomaly::MissedOwnWrite),
            2 | 3 => (format!("GET /{way}/{number}"), &mut written, Anomaly::MissedOwnWrite),
            _ => (format!("GET /{way}/shared"), &mut seen, Anomaly::WentBackInTime),
        };
        // A node that is cut off makes a request wait, and the others would not be asked meanwhile.
        let count = timeout(Duration::from_millis(500), visitor.count(client, &line)).await;
        if let Ok(Some(count)) = count {
            report((count < *newest).then_some(anomaly));
            *newest = count.max(*newest);
        }
    }
}

/// The visitors without a position show that the faults cause both anomalies.
#[tokio::test]
async fn a_position_prevents_anomalies_across_failovers() {
    let mut cluster = Cluster::start(3, app).await.unwrap();
    let clients = Vec::from_iter((0..3).map(|node| client(&cluster, node)));
    let anomalies = RefCell::new(BTreeSet::new());
    let responses = Cell::new(0);
    let is_done = Cell::new(false);
    let carriers = [Carrier::Cookie, Carrier::Header, Carrier::Nothing].repeat(3);
    let visitors = join_all((0..).zip(carriers).map(|(number, carrier)| {
        let (anomalies, responses) = (&anomalies, &responses);
        let report = move |anomaly: Option<Anomaly>| {
            anomalies.borrow_mut().extend(anomaly.map(|anomaly| (carrier, anomaly)));
            responses.set(responses.get() + u32::from(carrier != Carrier::Nothing));
        };
        visit(number, carrier, &clients, report, &is_done)
    }));
    let progress = async || {
        let target = responses.get() + 30;
        wait_until("the visitors make progress", async || responses.get() >= target).await;
    };
    let faults = async {
        for round in (0..100).take_while(|round| *round < 4 || anomalies.borrow().len() < 2) {
            progress().await;
            let leader = cluster.leader().await.unwrap();
            match round % 4 {
                0 => cluster.partition(&[(leader + 1) % 3]),
                1 => cluster.partition(&[leader]),
                2 => cluster.pause(leader),
                _ => cluster.kill(leader),
            }
            progress().await;
            cluster.heal();
            cluster.resume(leader);
            if round % 4 == 3 {
                cluster.restart(leader).await.unwrap();
            }
        }
        is_done.set(true);
    };
    join(visitors, faults).await;
    let expected =
        [Anomaly::MissedOwnWrite, Anomaly::WentBackInTime].map(|it| (Carrier::Nothing, it));
    assert_eq!(anomalies.take(), expected.into());
}
