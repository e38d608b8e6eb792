//! Bytes of the value files change on all nodes, and no client notices.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hearthdb_testkit::data_files::value_files;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::load::clients::{Clients, Step};
use hearthdb_testkit::workload::VALUE_BYTES_MAX;
use hearthdb_testkit::{Cluster, Options, seed};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;

use crate::fixture::{WAIT_TIMEOUT, start_cluster, wait_until};

const NODES: usize = 3;
/// Bytes are flipped in several rounds, so that some flips meet a repair in progress.
const ROUNDS: usize = 4;
const FLIPS_PER_ROUND: usize = 25;
/// Number of client requests per node between two rounds.
const REQUESTS_PER_ROUND: u64 = 34;
const FILES_MAX: usize = 200;
/// Number of the largest files that are always stored, so that not all values fit in the cache.
const LARGE_FILES: usize = 10;
/// Maximum number of files from which the stored ones are chosen.
const CANDIDATES_MAX: usize = 20_000;
/// Smaller values are served from memory.
const STORED_BYTES_MIN: usize = 513;
/// A value is recognized by the fingerprints that start at multiples of this offset.
const FINGERPRINT_INTERVAL: usize = 256;
const FINGERPRINT_BYTES: usize = 32;

/// Returns the contents of files of this machine, from a few bytes to 1 MiB.
fn real_files(random: &mut StdRng) -> Vec<Bytes> {
    let mut directories = vec![PathBuf::from("/usr/lib"), PathBuf::from("/usr/share")];
    let mut files = Vec::new();
    while let Some(directory) = directories.pop().filter(|_| files.len() < CANDIDATES_MAX) {
        // Some entries are not readable for an ordinary user.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => directories.push(entry.path()),
                Ok(found) if found.is_file() => files.push((found.len(), entry.path())),
                _ => {}
            }
        }
    }
    files.retain(|(bytes, _)| (1..=VALUE_BYTES_MAX as u64).contains(bytes));
    files.sort();
    assert!(files.len() > FILES_MAX, "only {} files", files.len());
    files.rotate_right(LARGE_FILES);
    // The smallest file stays too.
    files[LARGE_FILES + 1..].shuffle(random);
    files.truncate(FILES_MAX);
    files.shuffle(random);
    let contents = files.iter().filter_map(|(_, path)| fs::read(path).ok());
    contents.map(Bytes::from).collect()
}

/// Flips bytes in value files, but leaves an intact copy of every value.
struct Corruptor<'a> {
    values: &'a [Bytes],
    /// The index of each value that has a fingerprint, with the offset of the fingerprint.
    fingerprints: HashMap<&'a [u8], Vec<(usize, usize)>>,
    /// The nodes on which each value has ever been damaged.
    damaged: HashMap<usize, HashSet<usize>>,
    /// The files in which a byte was flipped.
    files: Vec<File>,
}

impl<'a> Corruptor<'a> {
    fn new(values: &'a [Bytes]) -> Self {
        let mut fingerprints = HashMap::<_, Vec<_>>::new();
        for (index, value) in values.iter().enumerate() {
            if value.len() >= STORED_BYTES_MIN {
                for offset in (0..value.len() - FINGERPRINT_BYTES).step_by(FINGERPRINT_INTERVAL) {
                    let fingerprint = &value[offset..][..FINGERPRINT_BYTES];
                    let places = fingerprints.entry(fingerprint).or_default();
                    places.push((index, offset));
                }
            }
        }
        Self { values, fingerprints, damaged: HashMap::new(), files: Vec::new() }
    }

    /// Returns the values of which `file` has an intact copy that includes the byte at `offset`.
    fn values_at(&self, file: &[u8], offset: usize) -> HashSet<usize> {
        let nearby = offset.saturating_sub(2 * FINGERPRINT_INTERVAL)..=offset;
        let mut starts = HashSet::new();
        for position in nearby {
            let window = file.get(position..position + FINGERPRINT_BYTES);
            let places = window.and_then(|window| self.fingerprints.get(window));
            for (index, within) in places.into_iter().flatten() {
                starts.extend(position.checked_sub(*within).map(|start| (*index, start)));
            }
        }
        let is_copy = |(index, start): &(usize, usize)| {
            let value = &self.values[*index];
            // The node may still be writing the value.
            let end = file.len().min(start + value.len());
            offset < end && value.starts_with(&file[*start..end])
        };
        let copies = starts.into_iter().filter(is_copy);
        copies.map(|(index, _)| index).collect()
    }

    /// Flips `count` random bytes of the value files of `node`.
    fn flip(&mut self, cluster: &Cluster, node: usize, count: usize, random: &mut StdRng) {
        let mut files = Vec::new();
        for path in value_files(&cluster.node(node).data_dir).unwrap().keys() {
            // A repair may have replaced the file.
            if let Ok(file) = File::options().write(true).open(path)
                && let Ok(bytes) = fs::read(path)
            {
                files.push((file, bytes));
            }
        }
        let mut flipped = HashSet::new();
        while flipped.len() < count {
            let (file, bytes) = files.choose_weighted(random, |file| file.1.len()).unwrap();
            let offset = random.random_range(0..bytes.len());
            let values = self.values_at(bytes, offset);
            let is_last_copy = |value| {
                let nodes = self.damaged.get(value);
                nodes.is_some_and(|nodes| nodes.len() == NODES - 1 && !nodes.contains(&node))
            };
            let place = (file.metadata().unwrap().ino(), offset);
            if values.iter().any(is_last_copy) || !flipped.insert(place) {
                continue;
            }
            let byte = bytes[offset] ^ random.random_range(1..=u8::MAX);
            file.write_all_at(&[byte], offset as u64).unwrap();
            for value in values {
                self.damaged.entry(value).or_default().insert(node);
            }
        }
        let inodes: HashSet<u64> = flipped.into_iter().map(|(inode, _)| inode).collect();
        let is_damaged = |file: &File| inodes.contains(&file.metadata().unwrap().ino());
        let files = files.into_iter().map(|(file, _)| file);
        self.files.extend(files.filter(is_damaged));
    }
}

async fn put(client: &Client, key: &str, value: &Bytes) -> Result<()> {
    client.request_ok(&format!("PUT /v1/kv/{key}"), value.clone()).await.map(drop)
}

async fn check_value(client: &Client, key: &str, value: &[u8]) -> Result<()> {
    let reply = client.request_ok(&format!("GET /v1/kv/{key}"), "").await?;
    ensure!(reply.body == value, "{key} has changed");
    Ok(())
}

/// Reads the value while the node applies a transaction.
async fn check_value_in_transaction(client: &Client, key: &str, value: &[u8]) -> Result<()> {
    let operations = json!([{ "op": "get", "key": key }, { "op": "put", "key": "t", "text": "" }]);
    let reply =
        client.request_ok("POST /v1/txn", json!({ "then": operations }).to_string()).await?;
    ensure!(reply.text().contains(&BASE64_STANDARD.encode(value)), "{key} has changed");
    Ok(())
}

/// Sends requests to random nodes, without retries.
struct User {
    number: u64,
    random: StdRng,
    clients: Vec<Client>,
    /// The value of the key `file/INDEX`.
    values: Vec<Bytes>,
    written: HashMap<String, Bytes>,
}

impl Step for User {
    async fn step(&mut self) -> Result<Option<usize>> {
        let node = self.random.random_range(0..NODES);
        let index = self.random.random_range(0..self.values.len());
        let (client, key, value) =
            (&self.clients[node], format!("file/{index}"), &self.values[index]);
        match self.random.random_range(0..10) {
            0 => check_value_in_transaction(client, &key, value).await?,
            1 => put(client, &key, value).await?,
            2 => {
                let key = format!("client/{}/{}", self.number, index % 8);
                put(client, &key, value).await?;
                self.written.insert(key, value.clone());
            }
            _ => check_value(client, &key, value).await?,
        }
        Ok(Some(node))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bytes_on_every_node_cause_no_error() {
    let mut random = seed::rng(0);
    let mut cluster = start_cluster(Options::stable_leader().flags([
        "--storage-cache-bytes=8MiB",
        "--storage-checkpoint-interval=1s",
        "--request-timeout=50s",
    ]))
    .await;
    let clients: Vec<_> = cluster.clients().iter().map(Client::patient).collect();
    let values = real_files(&mut random);
    let mut expected = HashMap::new();
    let leader = &clients[cluster.leader().await.unwrap()];
    for (index, value) in values.iter().enumerate() {
        put(leader, &format!("file/{index}"), value).await.unwrap();
        expected.insert(format!("file/{index}"), value.clone());
    }
    cluster.wait_converged().await.unwrap();
    cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();

    let load = Clients::start((1..=4).map(|number| User {
        number,
        random: seed::rng(number),
        clients: clients.clone(),
        values: values.clone(),
        written: HashMap::new(),
    }));
    let mut corruptor = Corruptor::new(&values);
    for round in 0..ROUNDS {
        for node in (round..round + NODES).map(|node| node % NODES) {
            corruptor.flip(&cluster, node, FLIPS_PER_ROUND, &mut random);
        }
        load.wait_served(&[0, 1, 2], REQUESTS_PER_ROUND, WAIT_TIMEOUT).await.unwrap();
    }
    expected.extend(load.stop().await.unwrap().into_iter().flat_map(|user| user.written));
    println!("{} values were damaged", corruptor.damaged.len());
    assert!(corruptor.damaged.len() >= LARGE_FILES / 2);

    for client in &clients {
        for (key, value) in &expected {
            check_value(client, key, value).await.unwrap();
        }
    }

    // The restart empties the caches. The scrub finds the damage that no read has met.
    cluster.kill_all().unwrap();
    (0..NODES).for_each(|node| cluster.add_flag(node, "--storage-scrub-interval=2s"));
    cluster.restart_all().await.unwrap();
    wait_until("all damaged files are replaced", async || {
        let mut files = corruptor.files.iter();
        files.all(|file| file.metadata().unwrap().nlink() == 0)
    })
    .await;
    cluster.wait_replicas_equal().await.unwrap();

    // Each node has its own intact copy again.
    for node in 0..NODES {
        let others = || (0..NODES).filter(|other| *other != node);
        others().for_each(|other| cluster.pause(other).unwrap());
        let client = cluster.node(node).client.patient();
        for (key, value) in &expected {
            check_value(&client, &format!("{key}?consistency=local"), value).await.unwrap();
        }
        others().for_each(|other| cluster.resume(other).unwrap());
    }
}
