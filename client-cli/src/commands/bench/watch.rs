//! `hearth bench watch`

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::PutOptions;
use hearth_client::watch::{Watch as Stream, WatchOptions};
use hearth_workload::check::record::client_per_endpoint;
use hearth_workload::load::{Pace, Recorder, Samples};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::measure::{self, Observable};
use super::report::{Report, Settings};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::scratch::{reachable_endpoints, unique_prefix};
use crate::support::{duration, scratch};

/// Maximum time to wait for each remaining event after the last write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes keys sequentially while many streams watch them.
#[derive(Debug, clap::Args)]
pub struct Watch {
    /// Number of watch streams
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub streams: u32,
    /// Writes per second. Every write is delivered to every stream
    #[arg(
        long,
        value_name = "PER_SECOND",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=100_000)
    )]
    pub rate: u32,
    /// Duration of the write phase
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    pub duration: Duration,
    /// Size of each value, in bytes
    #[arg(
        long,
        default_value_t = 256,
        value_parser = clap::value_parser!(u32).range(..=1536 << 10)
    )]
    pub value_bytes: u32,
    /// Key prefix. The benchmark's keys are removed after the run
    #[arg(long, default_value = "bench/")]
    pub prefix: String,
}

/// State shared by the writer and the streams.
struct Shared {
    /// Key prefix. Each key ends with the sequence number of its write.
    prefix: String,
    /// Send time of each write.
    send_times: Mutex<Vec<Instant>>,
    recorder: Recorder,
}

impl Watch {
    /// Opens the streams, performs the writes, and reports the event latencies.
    pub(super) async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let endpoints = reachable_endpoints(client, output).await?;
        let prefix = unique_prefix(&self.prefix);
        let shared = Arc::new(Shared {
            prefix,
            send_times: Mutex::default(),
            recorder: Recorder::new(1),
        });
        // The total number of events, once the writer has finished.
        let (total_tx, total_rx) = watch::channel(None);
        let mut tasks = self
            .open_streams(client, &endpoints, &shared, &total_rx)
            .await?;
        let (wall_start, begin) = (SystemTime::now(), Instant::now());
        let end = begin + self.duration;
        let writer = self.write_keys(client.clone(), Arc::clone(&shared), begin..end);
        tasks.spawn(async move {
            // Sending fails only if all streams have already ended.
            let _ = total_tx.send(Some(writer.await));
        });
        let fan_out = FanOut {
            shared: Arc::clone(&shared),
            tasks,
        };
        let observed = measure::collect_measurements(fan_out, begin..end, &["event"], None).await;
        let removed = scratch::delete_prefix(client, &shared.prefix).await;
        let settings = Settings {
            endpoints: endpoints.iter().map(Endpoint::to_string).collect(),
            connections: self.streams,
            value_bytes: Some(self.value_bytes as usize),
            ..Settings::default()
        };
        let report = Report::new("watch", &["event"], settings, wall_start, observed?);
        report.write(output)?;
        removed?;
        report.ensure_success()
    }

    /// Opens all streams, spread evenly across the endpoints.
    async fn open_streams(
        &self,
        client: &Client,
        endpoints: &[Endpoint],
        shared: &Arc<Shared>,
        total_rx: &watch::Receiver<Option<u32>>,
    ) -> Result<JoinSet<()>, Failure> {
        let clients = client_per_endpoint(client, endpoints)?;
        let (opened_tx, mut opened) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        for (_, client) in (0..self.streams).zip(clients.iter().cycle()) {
            let prefix = shared.prefix.clone();
            let stream = client.watch(WatchOptions {
                prefix,
                values: false,
                ..WatchOptions::default()
            });
            tasks.spawn(consume_stream(
                stream,
                Arc::clone(shared),
                opened_tx.clone(),
                total_rx.clone(),
            ));
        }
        for _ in 0..self.streams {
            opened.recv().await.transpose()?;
        }
        Ok(tasks)
    }

    /// Writes keys sequentially and returns the number written.
    fn write_keys(
        &self,
        client: Client,
        shared: Arc<Shared>,
        window: Range<Instant>,
    ) -> impl Future<Output = u32> + use<> {
        let pace = Pace::open_loop(f64::from(self.rate), 0, 1, window.start);
        let value = "v".repeat(self.value_bytes as usize);
        async move {
            let (mut pace, mut now, mut number) = (pace.unwrap_or(Pace::Closed), window.start, 0);
            while pace.wait_until_due(now, window.end).await.is_some() {
                shared.send_times().push(Instant::now());
                // The idempotency key allows a retry after a lost response. Events must stay in
                // write order.
                let put = PutOptions {
                    idempotency_key: Some(IdempotencyKey::random()),
                    ..PutOptions::default()
                };
                let key = format!("{}k{number:08}", shared.prefix);
                if let Err(error) = client.kv_put(&key, value.clone(), &put).await {
                    shared
                        .recorder
                        .record_failure(&format!("a write failed: {error}"));
                    break;
                }
                number += 1;
                now = Instant::now();
            }
            number
        }
    }
}

impl Shared {
    fn send_times(&self) -> MutexGuard<'_, Vec<Instant>> {
        // A panic cannot leave the vector half-updated.
        self.send_times
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the arrival of an event and returns its sequence number.
    fn record_event(&self, key: &str, expected: u32) -> u32 {
        let now = Instant::now();
        let number = key
            .rsplit('k')
            .next()
            .and_then(|digits| digits.parse::<u32>().ok());
        if number != Some(expected) {
            self.recorder
                .record_failure("an event was missing, duplicated or out of order");
        }
        let number = number.unwrap_or(expected);
        match self.send_times().get(number as usize) {
            Some(sent) => self.recorder.record_success(0, now - *sent, false),
            None => self
                .recorder
                .record_failure("an event has no matching write"),
        }
        number
    }
}

/// The streams and their writer.
struct FanOut {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

impl Observable for FanOut {
    fn take(&self) -> Samples {
        self.shared.recorder.take()
    }

    async fn ended(&mut self) -> Option<f64> {
        while self.tasks.join_next().await.is_some() {}
        None
    }
}

/// Reads a stream until all events have arrived. First reports on `opened_tx` whether the stream
/// could be opened.
async fn consume_stream(
    mut stream: Stream,
    shared: Arc<Shared>,
    opened_tx: mpsc::Sender<Result<(), Error>>,
    mut total_rx: watch::Receiver<Option<u32>>,
) {
    let opened = stream.next().await.map(drop);
    let is_open = opened.is_ok();
    // The receiver is gone if another stream failed to open.
    if opened_tx.send(opened).await.is_err() || !is_open {
        return;
    }
    drop(opened_tx);
    let mut next_sequence = 0;
    loop {
        let count = *total_rx.borrow_and_update();
        if count.is_some_and(|count| next_sequence >= count) {
            return;
        }
        let wait_limit = if count.is_some() {
            DRAIN_TIMEOUT
        } else {
            Duration::MAX
        };
        tokio::select! {
            event = timeout(wait_limit, stream.next_event()) => match event {
                Ok(Ok(event)) => next_sequence = shared.record_event(&event.key, next_sequence) + 1,
                Ok(Err(error)) => {
                    let reason = format!("a watch stream failed: {error}");
                    return shared.recorder.record_failure(&reason);
                }
                Err(_) => {
                    return shared.recorder.record_failure("timed out waiting for the last events");
                }
            },
            _ = total_rx.changed() => {}
        }
    }
}
