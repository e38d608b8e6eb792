//! A backfill through an upgrade, a rollback, an import and a restore, under writers and kills.
//!
//! The releases are the examples `blog_old` and `blog_new`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth::{Index, Store, Table};
use hearth_client::options::Options as ClientOptions;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options, address, binary};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::fixture::{
    WAIT_TIMEOUT, assert_contains, hearth, lose_disk, wait_for, wait_for_text, wait_unready,
    wait_until,
};

const USERS: Table<Value, u64> = Table::new("users/");
const TEAMS: Table<String, u64> = Table::new("teams/");
const FILLS: Table<i64, u64> = Table::new("fills/");
/// The visitors use the IDs below this, of which the first half is imported.
const VISITED_USERS: u64 = 2000;
const ORPHAN: u64 = 5000;
const DUPLICATE: u64 = 5001;

/// For each user, the visits that were acknowledged, and those that may have been applied.
type Visits = BTreeMap<u64, Range<u64>>;

struct Blog {
    cluster: Cluster,
    visitors: [Client; 3],
    store: Store,
}

impl Blog {
    async fn start() -> Self {
        // Like an application, these nodes precompute nothing. Each restart would refill the pools.
        let no_pools = ["--compute-cpu-pool=0", "--compute-local-program-pool=0"];
        let mut cluster = Cluster::prepare(Options::default().flags(no_pools)).unwrap();
        let visitors = [0, 1, 2].map(|node| {
            let address = address::free_address().unwrap();
            cluster.set_program(node, Some(&binary::example("blog_old").unwrap()));
            cluster.add_flag(node, format!("--app-listen={address}"));
            Client::new(address)
        });
        cluster.restart_all().await.unwrap();
        let store = Self::connect(&cluster);
        Self { cluster, visitors, store }
    }

    fn connect(cluster: &Cluster) -> Store {
        let options = ClientOptions { request_timeout: WAIT_TIMEOUT, ..ClientOptions::default() };
        cluster.typed_client(options).unwrap().store()
    }

    /// Imports users in the format of the old release.
    fn import(&self, ids: Range<u64>) {
        let line = |id: u64| {
            let row =
                json!({"email": format!("user{id}@example.com"), "team": id % 3, "visits": 0});
            json!({"key": USERS.key(id).as_str(), "text": row.to_string()}).to_string() + "\n"
        };
        let file = self.cluster.directory().join("users.jsonl");
        std::fs::write(file, String::from_iter(ids.map(line))).unwrap();
        hearth(&self.cluster, "--timeout 50s kv import users.jsonl").expect_code(0);
    }

    fn kill_and_deploy(&mut self, node: usize, release: &str) {
        self.cluster.kill(node).unwrap();
        self.cluster.wait_data_dir_unlocked(node).unwrap();
        self.cluster.set_program(node, Some(&binary::example(release).unwrap()));
        self.cluster.spawn(node).unwrap();
    }

    async fn roll_out(&mut self, release: &str) {
        for node in 0..3 {
            self.kill_and_deploy(node, release);
            self.wait_until_ready(node).await;
        }
    }

    async fn wait_until_ready(&self, node: usize) {
        let client = self.cluster.client(node);
        let is_ready = async || client.get("readyz").await.is_ok_and(|reply| reply.status == 200);
        wait_until("the node is ready", is_ready).await;
    }

    /// Waits until the visitors have added some users.
    async fn wait_for_new_users(&self) {
        let count = async || self.store.list(USERS).count().await.unwrap();
        let target = count().await + 10;
        wait_until("there are new users", async || count().await >= target).await;
    }

    /// Waits until only the rows `failed` are unfilled, and checks all rows and indexes.
    async fn verify(&self, visits: &Visits, failed: &[u64]) {
        let users = wait_for("no other row matches", async || {
            let users = self.store.list(USERS).await.unwrap();
            let unfilled = users.iter().filter(|user| user.value["handle"].is_null());
            let unfilled = Vec::from_iter(unfilled.map(|user| user.name));
            if unfilled == failed { Ok(users) } else { Err(format!("{unfilled:?}")) }
        })
        .await;
        let fills = self.store.list(FILLS).await.unwrap();
        let fills = BTreeMap::from_iter(fills.into_iter().map(|fills| (fills.name, fills.value)));
        for user in users.iter().filter(|user| !failed.contains(&user.name)) {
            let row = &user.value;
            if row["handle"] == format!("chosen{}", user.name) {
                assert_eq!(fills.get(&user.name), None, "{row}");
            } else {
                assert_eq!(fills.get(&user.name), Some(&1), "{row}");
                assert_eq!(row["country"], format!("country{}", row["team"]));
            }
        }
        for (id, expected) in visits {
            let user = users.iter().find(|user| user.name == *id);
            let stored = user.map_or(0, |user| user.value["visits"].as_u64().unwrap());
            assert!(
                (expected.start..=expected.end).contains(&stored),
                "{id}: {stored}, {expected:?}"
            );
        }
        let indexes: [(&str, Index<Value, u64, String>); 2] =
            [("handle", USERS.unique(&["handle"])), ("country", USERS.index(&["country"]))];
        for (column, index) in indexes {
            let scan =
                users.iter().filter_map(|user| Some((user.value[column].as_str()?, user.name)));
            let mut scan = Vec::from_iter(scan);
            scan.sort_unstable();
            let scan = Vec::from_iter(scan.into_iter().map(|(_, id)| id));
            assert_eq!(self.store.list(index).names().await.unwrap(), scan, "{column}");
        }
    }
}

/// Visits random users until `is_over`. Returns each ID, and whether the visit was acknowledged.
async fn visit(client: Client, seed: u64, is_over: Arc<AtomicBool>) -> Vec<(u64, bool)> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut visits = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let id = rng.random_range(0..VISITED_USERS);
        let is_acknowledged = client.request_ok(&format!("POST /visit/{id}"), "").await.is_ok();
        visits.push((id, is_acknowledged));
        sleep(Duration::from_millis(if is_acknowledged { 100 } else { 500 })).await;
    }
    visits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_row_is_missed_or_converted_twice_and_no_update_is_lost() {
    let seed = hearthdb_testkit::seed::seed();
    let mut blog = Blog::start().await;
    for team in 0..3_u64 {
        blog.store.put(TEAMS.key(team), &format!("country{team}")).await.unwrap();
    }
    blog.import(0..VISITED_USERS / 2);
    hearth(&blog.cluster, "--timeout 50s backup save old.backup").expect_code(0);
    let orphan = json!({"email": "orphan@example.com", "team": 9, "visits": 0});
    blog.store.put(USERS.key(ORPHAN), &orphan).await.unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for (number, client) in (0..).zip(&blog.visitors) {
        writers.spawn(visit(client.clone(), seed.wrapping_add(number), Arc::clone(&is_over)));
    }

    // The first node is killed once it has begun, and is then held up by the row without a team.
    blog.kill_and_deploy(0, "blog_new");
    wait_until("it has begun", async || blog.store.list(FILLS).count().await.unwrap() > 0).await;
    blog.kill_and_deploy(0, "blog_new");
    wait_unready(&blog.cluster.client(0), "cannot read or fill").await.unwrap();
    wait_for_text(&blog.cluster.node(0).log, USERS.key(ORPHAN).as_str()).await;
    let is_reported =
        async || hearth(&blog.cluster, "status").stdout.contains("team does not exist");
    wait_until("the status has the reason", is_reported).await;
    blog.store.put(TEAMS.key(9), "country9").await.unwrap();
    blog.wait_until_ready(0).await;
    blog.wait_for_new_users().await;

    blog.roll_out("blog_new").await;
    blog.roll_out("blog_old").await;
    blog.wait_for_new_users().await;
    let duplicate = json!({"email": "user1@example.org", "team": 0, "visits": 0});
    blog.store.put(USERS.key(DUPLICATE), &duplicate).await.unwrap();
    blog.roll_out("blog_new").await;

    blog.import(10_000..11_000);
    let leader = blog.cluster.leader().await.unwrap();
    blog.kill_and_deploy(leader, "blog_new");
    blog.wait_until_ready(leader).await;
    is_over.store(true, Ordering::Relaxed);
    let mut visits = Visits::new();
    for (id, is_acknowledged) in writers.join_all().await.into_iter().flatten() {
        let expected = visits.entry(id).or_default();
        expected.start += u64::from(is_acknowledged);
        expected.end += 1;
    }
    blog.verify(&visits, &[DUPLICATE]).await;
    let status = hearth(&blog.cluster, "status").stdout;
    assert_contains(&status, ["profiles", USERS.key(DUPLICATE).as_str(), "users/:unique:handle"]);

    // The backup is older than the column, and all nodes start at once.
    let backup = blog.cluster.directory().join("old.backup");
    for node in 0..3 {
        lose_disk(&mut blog.cluster, node);
        blog.cluster.add_flag(node, format!("--bootstrap-backup={}", backup.display()));
    }
    blog.cluster.restart_all().await.unwrap();
    blog.store = Blog::connect(&blog.cluster);
    assert_eq!(blog.store.list(FILLS).count().await.unwrap(), VISITED_USERS / 2);
    blog.verify(&Visits::new(), &[]).await;
}
