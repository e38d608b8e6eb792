//! Lightweight watch clients for opening large numbers of streams.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::http::raw;

/// Maximum number of connections being opened concurrently.
const CONCURRENT_OPENS_MAX: usize = 64;
/// Size of the receive buffer.
const RECEIVE_BUFFER_BYTES: usize = 4096;
/// The first line of every watch stream.
const STREAM_PREAMBLE: &str = ": watching\n";
/// Maximum time for an event to reach all watchers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens `count` watch streams, each on a distinct prefix that is never written to.
///
/// # Errors
/// A connection fails, or the node does not start its stream.
pub async fn open_idle_watches(node: SocketAddr, count: usize) -> Result<Vec<TcpStream>> {
    open_watches(node, count, |number| format!("idle/{number}/")).await
}

async fn open_watches(
    node: SocketAddr,
    count: usize,
    prefix: impl Fn(usize) -> String,
) -> Result<Vec<TcpStream>> {
    let (mut opening, mut streams) = (JoinSet::new(), Vec::with_capacity(count));
    for number in 0..count {
        if opening.len() == CONCURRENT_OPENS_MAX
            && let Some(opened) = opening.join_next().await
        {
            streams.push(opened.context("open a connection")??);
        }
        let prefix = prefix(number);
        opening.spawn_blocking(move || open_watch(node, &prefix));
    }
    while let Some(opened) = opening.join_next().await {
        streams.push(opened.context("open a connection")??);
    }
    Ok(streams)
}

fn open_watch(node: SocketAddr, prefix: &str) -> Result<TcpStream> {
    let request = format!("GET /v1/watch?prefix={prefix} HTTP/1.1\r\nhost: x\r\n\r\n");
    let mut stream = raw::send(node, &request)?;
    raw::read_until(&mut stream, STREAM_PREAMBLE)?;
    stream.set_nonblocking(true)?;
    Ok(TcpStream::from_std(stream)?)
}

fn contains_bytes(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// Watch streams on a shared prefix that report when each event arrives.
#[derive(Debug)]
pub struct Watchers {
    count: u32,
    arrivals: mpsc::UnboundedReceiver<Instant>,
    _tasks: JoinSet<()>,
}

impl Watchers {
    /// Opens `count` streams.
    ///
    /// # Errors
    /// A connection fails, or the node does not start its stream.
    pub async fn open(node: SocketAddr, count: u32) -> Result<Self> {
        // The channel holds at most one message per watcher per round.
        let (sender, arrivals) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        for stream in open_watches(node, count as usize, |_| "hot/".to_owned()).await? {
            tasks.spawn(report_arrivals(stream, sender.clone()));
        }
        Ok(Self {
            count,
            arrivals,
            _tasks: tasks,
        })
    }

    /// Writes a key and returns the time until every stream has received the event.
    ///
    /// # Errors
    /// The write cannot be sent, or a stream does not receive the event.
    pub async fn measure_fanout(
        &mut self,
        node: SocketAddr,
        round: u32,
        value_bytes: usize,
    ) -> Result<Duration> {
        let mut writer = TcpStream::connect(node).await.context("connect")?;
        writer.set_nodelay(true).context("set TCP_NODELAY")?;
        let request = format!(
            "PUT /v1/kv/hot/{round} HTTP/1.1\r\nhost: x\r\ncontent-length: {value_bytes}\r\n\r\n{}",
            "v".repeat(value_bytes)
        );
        let sent = Instant::now();
        writer
            .write_all(request.as_bytes())
            .await
            .context("write")?;
        let last_arrival = async {
            let mut last = sent;
            for _ in 0..self.count {
                last = last.max(self.arrivals.recv().await.context("a stream ended")?);
            }
            Ok::<_, anyhow::Error>(last)
        };
        let last = tokio::time::timeout(DELIVERY_TIMEOUT, last_arrival)
            .await
            .context("not all streams received the event in time")??;
        Ok(last - sent)
    }
}

/// Reports the arrival time of each event. An event is smaller than a loopback TCP segment, so it
/// arrives in a single read.
async fn report_arrivals(mut stream: TcpStream, arrivals: mpsc::UnboundedSender<Instant>) {
    let mut received = [0; RECEIVE_BUFFER_BYTES];
    while let Ok(length) = stream.read(&mut received).await {
        if length == 0 {
            return;
        }
        if contains_bytes(&received[..length], b"event: put\n")
            && arrivals.send(Instant::now()).is_err()
        {
            return;
        }
    }
}
