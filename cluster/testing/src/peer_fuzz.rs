//! Whatever may come to the peer port, against a live cluster: mutated, made up, cut off and repeated frames on every
//! lane, from strangers and from a member.
//!
//! Three nodes run in a cluster of four. The fourth member is this program: it calls the others on every lane, and
//! answers their calls with mutated answers. The corpus are the frozen bytes of each message, and the protocol is
//! spoken in bytes, so that nothing here can refuse to write what a node would never send.
//!
//! One thing a member may not do here is what Raft believes by design: it never claims to lead in a term that can be.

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
use crate::cluster::READY_BOUND;
use crate::peer::{
    Hello, LANES, Lane, VERSION, cluster_id, frame, frozen, introduction, read_frame, write_request,
};
use crate::{Cluster, Options, wait};

/// Operations that are proposed, behind the header of a command: a put, a delete, an age, a transaction.
const OPERATIONS: [&str; 4] = [
    "010000000001000000000000006b010000000000000076010000000000000074",
    "010100000001000000000000006b",
    "010200000001000000000000006e09",
    "0107000000020000000000000000000000010000000000000061010000000100000001000000000000006201000000000000000002000000000000000000000001000000000000006101000000000000003101000000000000007400000300000001000000000000006effffffffffffffff02000000000000000200000001000000000000006101000000010000000000000062",
];

const CALLERS: usize = 16;
/// Frames of one connection at most; one that cannot be read ends it.
const FRAMES_MAX: u64 = 12;
/// How long a node may take to end a connection that says no more.
const END_BOUND: Duration = Duration::from_secs(30);
/// Memory that one node may take, whatever comes.
const RESIDENT_BYTES_MAX: u64 = 1 << 30;
/// This program as a member: its id, which is the rank of its name, and the number of its start.
const MEMBER: u64 = 4;
const INCARNATION: u64 = 77;

/// What was done, and what it cost.
#[derive(Debug)]
pub struct Report {
    /// Frames that were sent, hellos included.
    pub frames: u64,
    /// Connections that they were sent on.
    pub connections: u64,
    /// Answers to calls of the nodes.
    pub answers: u64,
    /// How long that took.
    pub elapsed: Duration,
    /// The most memory that a node took, in bytes.
    pub resident_peak_bytes: u64,
}

/// Sends `frames` frames that follow from `seed` to a cluster that it starts, and looks at what is left of that.
///
/// # Errors
/// When a node has ended, does not take writes any more, has another state than the others, or took too much memory.
pub async fn run(frames: u64, seed: u64) -> Result<Report> {
    let address = free_address()?;
    let mut cluster = Cluster::start(Options { absent: vec![address], ..Options::default() }).await?;
    let cluster_id = cluster_id(&cluster.node(0).client).await?;
    let peers = cluster.nodes().iter().map(|node| node.peer).collect();
    let fuzz = Arc::new(Fuzz::new(address, peers, cluster_id, frames));

    let begun = Instant::now();
    let listener = TcpListener::bind(address).await.context("listen as a member")?;
    let answering = tokio::spawn(Arc::clone(&fuzz).answer(listener, StdRng::seed_from_u64(seed)));
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS as u64 {
        callers.spawn(Arc::clone(&fuzz).call(StdRng::seed_from_u64(seed ^ (caller + 1))));
    }
    while let Some(ended) = callers.join_next().await {
        ended.context("a caller")??;
    }
    answering.abort();
    let elapsed = begun.elapsed();
    check(&mut cluster).await?;

    let mut resident_peak_bytes = 0;
    for node in cluster.nodes() {
        resident_peak_bytes = node.process()?.resident_peak_bytes()?.max(resident_peak_bytes);
    }
    ensure!(resident_peak_bytes <= RESIDENT_BYTES_MAX, "a node took {resident_peak_bytes} bytes of memory");
    let [frames, connections, answers] =
        [&fuzz.sent, &fuzz.connections, &fuzz.answers].map(|count| count.load(Ordering::Relaxed));
    Ok(Report { frames, connections, answers, elapsed, resident_peak_bytes })
}

/// The same processes run, take writes, and hold the same.
async fn check(cluster: &mut Cluster) -> Result<()> {
    // Fails when a process has ended: the harness starts none again.
    cluster.wait_ready().await?;
    for node in cluster.nodes() {
        let client = &node.client;
        wait::until(READY_BOUND, "a write at each node", async || {
            match client.put_key_reply("after", "x").await {
                Ok(reply) if reply.status < 300 => Ok(()),
                Ok(reply) => Err(format!("{} {}", reply.status, reply.text())),
                Err(error) => Err(error.to_string()),
            }
        })
        .await?;
    }
    cluster.wait_converged().await?;
    let client = cluster.node(0).client.clone();
    wait::until(READY_BOUND, "three equal states", async || {
        let status = client.get_json("v1/cluster").await.map_err(|error| format!("{error:#}"))?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let states: Vec<_> = members
            .iter()
            .filter(|member| !member["state_hash"].is_null())
            .map(|member| (member["applied_index"].clone(), member["state_hash"].clone()))
            .collect();
        match states.as_slice() {
            [first, second, third] if first == second && second == third => Ok(()),
            _ => Err(status.to_string()),
        }
    })
    .await
}

struct Fuzz {
    /// Where it listens as a member.
    own: SocketAddr,
    peers: Vec<SocketAddr>,
    cluster_id: u128,
    /// How many frames are to be sent.
    frames: u64,
    sent: AtomicU64,
    connections: AtomicU64,
    answers: AtomicU64,
    requests: Vec<Vec<u8>>,
    responses: Vec<Vec<u8>>,
    /// All messages, of whatever kind.
    all: Vec<Vec<u8>>,
}

impl Fuzz {
    fn new(own: SocketAddr, peers: Vec<SocketAddr>, cluster_id: u128, frames: u64) -> Self {
        let mut requests = frozen("request ");
        for operation in OPERATIONS {
            requests.push(write_request(operation));
        }
        Self {
            own,
            peers,
            cluster_id,
            frames,
            sent: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            answers: AtomicU64::new(0),
            requests,
            responses: frozen("response "),
            all: frozen(""),
        }
    }

    /// Calls nodes until enough was sent.
    async fn call(self: Arc<Self>, mut random: StdRng) -> Result<()> {
        while self.sent.load(Ordering::Relaxed) < self.frames {
            let peer = *pick(&self.peers, &mut random);
            let (bytes, frames) = self.conversation(peer, &mut random);
            self.connections.fetch_add(1, Ordering::Relaxed);
            self.sent.fetch_add(frames, Ordering::Relaxed);
            tokio::time::timeout(END_BOUND, say(peer, &bytes))
                .await
                .with_context(|| format!("{peer} does not end a connection that says no more"))?;
        }
        Ok(())
    }

    /// Everything that one connection says, and how many frames that is.
    fn conversation(&self, peer: SocketAddr, random: &mut StdRng) -> (Vec<u8>, u64) {
        let lane = *pick(&LANES, random);
        let to = self.peers.iter().position(|other| *other == peer).unwrap_or(0) as u64 + 1;
        // Another cluster's, one that is no member, a copy of one that runs, and most often the member.
        let (cluster_id, from) = match random.random_range(0..10) {
            0 => (random.random(), MEMBER),
            1 => (self.cluster_id, random.random_range(MEMBER + 1..99)),
            2 => (self.cluster_id, random.random_range(1..MEMBER)),
            _ => (self.cluster_id, MEMBER),
        };
        let hello = Hello { lane, cluster_id, from, to }.record();
        let mut records = match lane {
            Lane::Found => vec![hello],
            _ if random.random() => vec![hello, introduction(INCARNATION, 0, "")],
            _ => vec![hello, introduction(INCARNATION, 0, &self.own.to_string())],
        };
        if random.random_ratio(1, 8) {
            let record = random.random_range(0..records.len());
            mutate(&mut records[record], random);
        }
        for _ in 0..random.random_range(0..=FRAMES_MAX) {
            let mut record =
                pick(if random.random_ratio(1, 8) { &self.all } else { &self.requests }, random).clone();
            if random.random_ratio(2, 3) {
                mutate(&mut record, random);
            }
            abdicate(&mut record);
            let again = if random.random_ratio(1, 8) { 3 } else { 1 };
            records.extend(std::iter::repeat_n(record, again));
        }
        let mut bytes = Vec::new();
        for record in &records {
            bytes.extend(frame(random.random_range(0..4), record));
        }
        match random.random_range(0..16) {
            // Cut off, and a length that is too much or not true.
            0 => bytes.truncate(random.random_range(0..=bytes.len())),
            1 => bytes.extend(random.random::<u32>().to_be_bytes()),
            2 => bytes.extend([0, 0, 1, 0, 9]),
            _ => {}
        }
        (bytes, records.len() as u64)
    }

    /// Answers what the nodes ask of their fourth member.
    async fn answer(self: Arc<Self>, listener: TcpListener, mut random: StdRng) {
        let mut tasks = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            while tasks.try_join_next().is_some() {}
            let random = StdRng::seed_from_u64(random.random());
            let fuzz = Arc::clone(&self);
            // A node ends the connection when it has had enough.
            tasks.spawn(async move { drop(fuzz.answer_one(stream, random).await) });
        }
    }

    async fn answer_one(&self, mut stream: TcpStream, mut random: StdRng) -> std::io::Result<()> {
        let (_, hello) = read_frame(&mut stream).await?;
        let is_found = hello.get(13) == Some(&(Lane::Found as u8));
        let mut greeting = frame(0, &[1, 0, 0, 0, 0, VERSION, 0]);
        if !is_found {
            greeting.extend(frame(0, &introduction(INCARNATION, 0, "")));
            // Admitted; nobody checks who says it first.
            greeting.extend(frame(0, &[1, 0, 0, 0, 0]));
        }
        if random.random_ratio(1, 16) {
            mutate(&mut greeting, &mut random);
        }
        stream.write_all(&greeting).await?;
        loop {
            let (id, _) = read_frame(&mut stream).await?;
            let mut response = pick(&self.responses, &mut random).clone();
            if random.random_ratio(1, 2) {
                mutate(&mut response, &mut random);
            }
            stream.write_all(&frame(id, &response)).await?;
            self.answers.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Says `bytes`, then nothing more, and listens until the other side ends the connection. It may end it at any time.
async fn say(peer: SocketAddr, bytes: &[u8]) {
    let Ok(mut stream) = TcpStream::connect(peer).await else { return };
    let (mut reader, mut writer) = stream.split();
    let write = async {
        if writer.write_all(bytes).await.is_ok() {
            drop(writer.shutdown().await);
        }
    };
    let read = async {
        let mut answers = [0; 4096];
        while reader.read(&mut answers).await.is_ok_and(|bytes| bytes > 0) {}
    };
    tokio::join!(write, read);
}

/// A vote stands at the same place in every message that begins with one: term, node, and whether it is committed.
/// What a leader alone may say is said for another node, or in term 0, which has no leader.
fn abdicate(record: &mut [u8]) {
    const APPEND: u8 = 2;
    const SNAPSHOT_BEGIN: u8 = 7;
    if let [1, APPEND | SNAPSHOT_BEGIN, 0, 0, 0, vote @ ..] = record
        && vote.get(8..16) == Some(&MEMBER.to_le_bytes()[..])
    {
        vote[..8].fill(0);
    }
}

fn mutate(bytes: &mut Vec<u8>, random: &mut StdRng) {
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..=bytes.len());
        match random.random_range(0..8) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.random()),
            2 if at + 8 <= bytes.len() => bytes[at..at + 8].fill(0xff),
            // Who this is, where a node's id may stand: what is refused for others is looked at.
            3 | 4 if at + 8 <= bytes.len() => bytes[at..at + 8].copy_from_slice(&MEMBER.to_le_bytes()),
            5 => {
                let tail = bytes[at..].to_vec();
                bytes.extend(tail);
            }
            6 => {
                bytes.resize(random.random_range(0..64), 0);
                random.fill_bytes(bytes);
                if let Some(format) = bytes.first_mut() {
                    *format = 1;
                }
            }
            _ if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
            _ => {}
        }
    }
}

fn pick<'a, T>(items: &'a [T], random: &mut StdRng) -> &'a T {
    &items[random.random_range(0..items.len())]
}
