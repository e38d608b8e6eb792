//! Fuzzes the peer port of a live cluster with mutated, random, truncated and duplicated frames on
//! every channel, from both unidentified peers and a member.
//!
//! Three real nodes run in a four-member cluster. The fuzzer is the fourth member: it connects to
//! the others on every channel and replies to their requests with mutated responses. The corpus is
//! the golden encoding of each message. The fuzzer works on raw bytes, so no encoder can reject a
//! message that a real node would never send.
//!
//! Raft trusts leadership claims by design, so the fuzzer never claims to be leader in a valid
//! term.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::address::free_address;
use crate::cluster::READY_TIMEOUT;
use crate::peer::{
    CHANNELS, Channel, Handshake, VERSION, cluster_id, encode_frame, encode_node_info,
    encode_write_request, golden_records, read_frame,
};
use crate::workload::put_until_acknowledged;
use crate::{Cluster, Options};

/// Encoded operations to propose, without the command header: a put, a delete, an age append, a
/// compaction and a transaction.
const OPERATIONS: [&str; 5] = [
    "010000000001000000000000006b010000000000000076010000000000000074",
    "010100000001000000000000006b",
    "010200000001000000000000006e09",
    "01130000000300000000000000",
    "0107000000020000000000000000000000010000000000000061010000000100000001000000000000006201000000000000000002000000000000000000000001000000000000006101000000000000003101000000000000007400000300000001000000000000006effffffffffffffff02000000000000000200000001000000000000006101000000010000000000000062",
];

const SENDER_TASKS: usize = 16;
/// Maximum number of request frames to generate per connection. The node closes the connection at
/// the first undecodable frame.
const FRAMES_MAX: u64 = 12;
/// Maximum time for a node to close a connection after the fuzzer stops sending.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum resident memory per node, regardless of input.
const RESIDENT_BYTES_MAX: u64 = 1 << 30;
/// The fuzzer's member ID, which is the rank of its name.
const MEMBER_ID: u64 = 4;
const INCARNATION: u64 = 77;

/// Statistics of a fuzzing run.
#[derive(Debug)]
pub struct Report {
    /// Number of frames sent, including handshakes.
    pub frames: u64,
    /// Number of connections opened.
    pub connections: u64,
    /// Number of responses sent to requests from the nodes.
    pub responses: u64,
    /// Duration of the run.
    pub elapsed: Duration,
    /// Highest peak resident memory of any node, in bytes.
    pub resident_peak_bytes: u64,
}

/// Starts a cluster, sends it `frames` frames generated from `seed`, and verifies that it is still
/// healthy.
///
/// # Errors
/// A node has exited, no longer accepts writes, has diverged from the others, or used too much
/// memory.
pub async fn run(frames: u64, seed: u64) -> Result<Report> {
    let address = free_address()?;
    let mut cluster =
        Cluster::start(Options { absent_peers: vec![address], ..Options::default() }).await?;
    // The fuzzer also poses as a member of an older cluster, which rightly stops an unconfirmed one.
    for node in cluster.nodes() {
        std::fs::write(node.data_dir.join("confirmed"), "")?;
    }
    let cluster_id = cluster_id(&cluster.node(0).client).await?;
    let peers = cluster.nodes().iter().map(|node| node.peer).collect();
    let fuzzer = Arc::new(Fuzzer::new(address, peers, cluster_id, frames));

    let started = Instant::now();
    let listener = TcpListener::bind(address).await.context("listen as a member")?;
    let responder = tokio::spawn(Arc::clone(&fuzzer).serve(listener, StdRng::seed_from_u64(seed)));
    let mut callers = JoinSet::new();
    for caller in 0..SENDER_TASKS as u64 {
        callers.spawn(Arc::clone(&fuzzer).send_frames(StdRng::seed_from_u64(seed ^ (caller + 1))));
    }
    while let Some(result) = callers.join_next().await {
        result.context("a fuzzing task panicked")??;
    }
    responder.abort();
    let elapsed = started.elapsed();
    verify_healthy(&mut cluster).await?;

    let mut resident_peak_bytes = 0;
    for node in cluster.nodes() {
        resident_peak_bytes = node.process()?.resident_peak_bytes()?.max(resident_peak_bytes);
    }
    ensure!(
        resident_peak_bytes <= RESIDENT_BYTES_MAX,
        "a node used {resident_peak_bytes} bytes of memory, more than the limit of \
         {RESIDENT_BYTES_MAX}"
    );
    let [frames, connections, responses] =
        [&fuzzer.frames_sent, &fuzzer.connections, &fuzzer.responses_sent]
            .map(|count| count.load(Ordering::Relaxed));
    Ok(Report { frames, connections, responses, elapsed, resident_peak_bytes })
}

/// Verifies that the original processes are still running, accept writes and have identical state.
async fn verify_healthy(cluster: &mut Cluster) -> Result<()> {
    // Fails if a process has exited, because the harness does not restart nodes.
    cluster.wait_ready().await?;
    for node in cluster.nodes() {
        let client = &node.client;
        put_until_acknowledged(client, "after", "x", READY_TIMEOUT).await?;
    }
    cluster.wait_replicas_equal().await.map(drop)
}

struct Fuzzer {
    /// The fuzzer's peer address.
    address: SocketAddr,
    peers: Vec<SocketAddr>,
    cluster_id: u128,
    /// Total number of frames to send.
    frames_total: u64,
    frames_sent: AtomicU64,
    connections: AtomicU64,
    responses_sent: AtomicU64,
    requests: Vec<Vec<u8>>,
    responses: Vec<Vec<u8>>,
    /// Golden records of all message kinds.
    corpus: Vec<Vec<u8>>,
}

impl Fuzzer {
    fn new(address: SocketAddr, peers: Vec<SocketAddr>, cluster_id: u128, frames: u64) -> Self {
        let mut requests = golden_records("request ");
        for operation in OPERATIONS {
            requests.push(encode_write_request(operation));
        }
        Self {
            address,
            peers,
            cluster_id,
            frames_total: frames,
            frames_sent: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            responses_sent: AtomicU64::new(0),
            requests,
            responses: golden_records("response "),
            corpus: golden_records(""),
        }
    }

    /// Opens connections to random nodes until enough frames have been sent.
    async fn send_frames(self: Arc<Self>, mut random: StdRng) -> Result<()> {
        while self.frames_sent.load(Ordering::Relaxed) < self.frames_total {
            let peer = *pick(&self.peers, &mut random);
            let (bytes, frames) = self.generate_input(peer, &mut random);
            self.connections.fetch_add(1, Ordering::Relaxed);
            self.frames_sent.fetch_add(frames, Ordering::Relaxed);
            tokio::time::timeout(CLOSE_TIMEOUT, send_and_drain(peer, &bytes)).await.with_context(
                || format!("{peer} did not close the connection after end of input"),
            )?;
        }
        Ok(())
    }

    /// Generates the bytes to send on one connection, and returns them with the number of frames.
    fn generate_input(&self, peer: SocketAddr, random: &mut StdRng) -> (Vec<u8>, u64) {
        let channel = *pick(&CHANNELS, random);
        let to = self.peers.iter().position(|other| *other == peer).unwrap_or(0) as u64 + 1;
        // Pose as a member of another cluster, a non-member, a duplicate of a running node or, most
        // often, the fourth member.
        let (cluster_id, from) = match random.random_range(0..10) {
            0 => (random.random(), MEMBER_ID),
            1 => (self.cluster_id, random.random_range(MEMBER_ID + 1..99)),
            2 => (self.cluster_id, random.random_range(1..MEMBER_ID)),
            _ => (self.cluster_id, MEMBER_ID),
        };
        let handshake = Handshake { channel, cluster_id, from, to }.encode();
        let mut records = match channel {
            Channel::Bootstrap => vec![handshake],
            _ if random.random() => vec![handshake, encode_node_info(INCARNATION, 0, "")],
            _ => vec![handshake, encode_node_info(INCARNATION, 0, &self.address.to_string())],
        };
        if random.random_ratio(1, 8) {
            let record = random.random_range(0..records.len());
            mutate(&mut records[record], random);
        }
        for _ in 0..random.random_range(0..=FRAMES_MAX) {
            let mut record =
                pick(if random.random_ratio(1, 8) { &self.corpus } else { &self.requests }, random)
                    .clone();
            if random.random_ratio(2, 3) {
                mutate(&mut record, random);
            }
            clear_leadership_claim(&mut record);
            let copies = if random.random_ratio(1, 8) { 3 } else { 1 };
            records.extend(std::iter::repeat_n(record, copies));
        }
        let mut bytes = Vec::new();
        for record in &records {
            bytes.extend(encode_frame(random.random_range(0..4), record));
        }
        match random.random_range(0..16) {
            // Truncate the input, or append an oversized or incorrect length prefix.
            0 => bytes.truncate(random.random_range(0..=bytes.len())),
            1 => bytes.extend(random.random::<u32>().to_be_bytes()),
            2 => bytes.extend([0, 0, 1, 0, 9]),
            _ => {}
        }
        (bytes, records.len() as u64)
    }

    /// Accepts connections from the nodes and responds as the fourth member.
    async fn serve(self: Arc<Self>, listener: TcpListener, mut random: StdRng) {
        let mut tasks = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            while tasks.try_join_next().is_some() {}
            let random = StdRng::seed_from_u64(random.random());
            let fuzzer = Arc::clone(&self);
            // The node may close the connection at any time.
            tasks.spawn(async move { drop(fuzzer.serve_connection(stream, random).await) });
        }
    }

    async fn serve_connection(
        &self,
        mut stream: TcpStream,
        mut random: StdRng,
    ) -> std::io::Result<()> {
        let (_, handshake) = read_frame(&mut stream).await?;
        let is_bootstrap = handshake.get(13) == Some(&(Channel::Bootstrap as u8));
        let mut handshake_reply = encode_frame(0, &[1, 0, 0, 0, 0, VERSION, 0]);
        if !is_bootstrap {
            handshake_reply.extend(encode_frame(0, &encode_node_info(INCARNATION, 0, "")));
            // Admit the caller right away. The node does not check that its own node info came
            // first.
            handshake_reply.extend(encode_frame(0, &[1, 0, 0, 0, 0]));
        }
        if random.random_ratio(1, 16) {
            mutate(&mut handshake_reply, &mut random);
        }
        stream.write_all(&handshake_reply).await?;
        loop {
            let (id, _) = read_frame(&mut stream).await?;
            let mut response = pick(&self.responses, &mut random).clone();
            if random.random_ratio(1, 2) {
                mutate(&mut response, &mut random);
            }
            stream.write_all(&encode_frame(id, &response)).await?;
            self.responses_sent.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends `bytes`, shuts down the write half, and reads until the peer closes the connection, which
/// it may do at any time.
async fn send_and_drain(peer: SocketAddr, bytes: &[u8]) {
    let Ok(mut stream) = TcpStream::connect(peer).await else {
        return;
    };
    let (mut reader, mut writer) = stream.split();
    let write = async {
        if writer.write_all(bytes).await.is_ok() {
            drop(writer.shutdown().await);
        }
    };
    let read = async {
        let mut buffer = [0; 4096];
        while reader.read(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {}
    };
    tokio::join!(write, read);
}

/// Ensures that a leader-only message names another node or term 0, which has no leader. In every
/// message that starts with a vote, the term, node ID and committed flag are at fixed offsets.
fn clear_leadership_claim(record: &mut [u8]) {
    const APPEND: u8 = 2;
    const SNAPSHOT_BEGIN: u8 = 7;
    if let [1, APPEND | SNAPSHOT_BEGIN, 0, 0, 0, vote @ ..] = record
        && vote.get(8..16) == Some(&MEMBER_ID.to_le_bytes()[..])
    {
        vote[..8].fill(0);
    }
}

fn mutate(bytes: &mut Vec<u8>, random: &mut StdRng) {
    for _ in 0..random.random_range(1..4) {
        let offset = random.random_range(0..=bytes.len());
        match random.random_range(0..8) {
            0 => bytes.truncate(offset),
            1 => bytes.insert(offset, random.random()),
            2 if offset + 8 <= bytes.len() => bytes[offset..offset + 8].fill(0xff),
            // Write the fuzzer's ID where a node ID may be, to reach code that rejects other
            // senders.
            3 | 4 if offset + 8 <= bytes.len() => {
                bytes[offset..offset + 8].copy_from_slice(&MEMBER_ID.to_le_bytes())
            }
            5 => {
                let tail = bytes[offset..].to_vec();
                bytes.extend(tail);
            }
            6 => {
                bytes.resize(random.random_range(0..64), 0);
                random.fill_bytes(bytes);
                if let Some(format) = bytes.first_mut() {
                    *format = 1;
                }
            }
            _ if offset < bytes.len() => bytes[offset] ^= 1 << random.random_range(0..8),
            _ => {}
        }
    }
}

fn pick<'a, T>(items: &'a [T], random: &mut StdRng) -> &'a T {
    &items[random.random_range(0..items.len())]
}
