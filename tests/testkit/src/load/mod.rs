//! Load generation for tests and benchmarks.
//!
//! A [`Load`] measures clients in the request loop of `hearth bench`,
//! [`hearthdb_workload::load::drive`]. A test, which checks responses instead, uses [`clients`].

pub mod balanced;
pub mod clients;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearthdb_workload::load::{KeyDistribution, Pace, Plan, Recorder, Requester, Samples, drive};
use tokio::task::JoinSet;

use crate::seed;

/// Longer than the default request timeouts of Hearth and etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer than any run. `Duration::MAX` would overflow an `Instant`.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);

/// Clients running on the current runtime, each with one request in flight. Dropping the load
/// cancels them.
#[derive(Debug)]
pub struct Load<R> {
    clients: JoinSet<R>,
    stop: Arc<AtomicBool>,
    recorder: Arc<Recorder>,
    window_start: Instant,
}

impl<R: Requester + Send + 'static> Load<R> {
    /// Starts `clients`. Each request gets a uniformly random key number below `keys`, and fails
    /// after 15 s.
    pub fn start(clients: Vec<R>, keys: u32) -> Self {
        let (begin, keys) = (Instant::now(), KeyDistribution::Uniform(keys));
        let plan = Arc::new(Plan {
            weights: vec![1],
            keys,
            timeout: REQUEST_TIMEOUT,
            begin,
            end: begin + UNLIMITED,
        });
        let (stop, recorder) = (Arc::default(), Arc::new(Recorder::new(1)));
        let tasks = clients.into_iter().zip(0..).map(|(mut client, number)| {
            let (plan, stop, recorder) =
                (Arc::clone(&plan), Arc::clone(&stop), Arc::clone(&recorder));
            async move {
                let stoppable = StoppableClient { client: &mut client, stop };
                drive(stoppable, plan, Pace::Closed, seed::rng(number), recorder).await;
                client
            }
        });
        Self { clients: tasks.collect(), stop, recorder, window_start: begin }
    }

    /// Returns the results since the previous window, or since the start, and begins a new window.
    pub fn take_window(&mut self) -> Window {
        let start = std::mem::replace(&mut self.window_start, Instant::now());
        Window { elapsed: self.window_start - start, results: self.recorder.take() }
    }

    /// Lets the load run for `duration`, then calls [`Load::take_window`].
    pub async fn run_for(&mut self, duration: Duration) -> Window {
        tokio::time::sleep(duration).await;
        self.take_window()
    }

    /// Stops each client after its current request, and returns the clients in no particular order.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn stop(&mut self) -> Result<Vec<R>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut clients = Vec::new();
        while let Some(client) = self.clients.join_next().await {
            clients.push(client.context("a load client panicked")?);
        }
        Ok(clients)
    }

    /// Stops the load and returns the current window. Requests still in flight add to its latencies
    /// and errors, so that the slowest ones are not missed, but not to its throughput.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn finish(mut self) -> Result<Window> {
        let mut window = self.take_window();
        self.stop().await?;
        let mut in_flight = self.recorder.take();
        in_flight.late_responses = vec![in_flight.successes()];
        window.results.merge(&in_flight);
        Ok(window)
    }
}

struct StoppableClient<'a, R> {
    client: &'a mut R,
    stop: Arc<AtomicBool>,
}

impl<R: Requester + Send> Requester for StoppableClient<'_, R> {
    const FAILURE_PAUSE: Duration = R::FAILURE_PAUSE;

    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        if self.stop.load(Ordering::Relaxed) { None } else { self.client.ready(due).await }
    }

    fn send_request(
        &mut self,
        operation: usize,
        key: u32,
    ) -> impl Future<Output = Result<(), String>> + Send {
        self.client.send_request(operation, key)
    }
}

/// Results of a load over a time interval.
#[derive(Clone, Debug)]
pub struct Window {
    /// Length of the interval.
    pub elapsed: Duration,
    /// Latencies of successful requests, and failures by reason.
    pub results: Samples,
}

impl Window {
    /// Returns the number of successful requests per second.
    pub fn rate(&self) -> f64 {
        self.results.successes() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the latency at `quantile` (0 to 1) in milliseconds, to three significant digits, or
    /// NaN if no request succeeded.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        let latency_ns = self.results.all_latencies();
        if latency_ns.is_empty() {
            f64::NAN
        } else {
            latency_ns.value_at_quantile(quantile) as f64 / 1e6
        }
    }

    /// Divides `cpu_time` by the number of successful requests, and returns microseconds.
    pub fn cpu_per_success_us(&self, cpu_time: Duration) -> f64 {
        cpu_time.as_secs_f64() * 1e6 / self.results.successes() as f64
    }

    /// Returns the window if no request failed.
    ///
    /// # Errors
    /// Lists the failures by reason.
    pub fn ensure_no_errors(self) -> Result<Self> {
        ensure!(self.results.errors.is_empty(), "requests failed: {:?}", self.results.errors);
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_and_rates() {
        let (recorder, ms) = (Recorder::new(1), Duration::from_millis);
        let take_window = || Window { elapsed: ms(1000), results: recorder.take() };
        assert!(take_window().quantile_ms(0.5).is_nan());
        (1..=100).for_each(|latency_ms| recorder.record_success(0, ms(latency_ms), false));
        let window = take_window();
        assert_eq!(window.rate(), 100.0);
        assert_eq!(
            [0.0, 0.5, 0.99, 1.0].map(|q| window.quantile_ms(q).round()),
            [1.0, 50.0, 99.0, 100.0]
        );
    }

    #[tokio::test]
    async fn in_flight_request_at_finish_counts_for_latency_only() {
        struct GatedClient(Arc<tokio::sync::Barrier>);
        impl Requester for GatedClient {
            async fn send_request(&mut self, _: usize, _: u32) -> Result<(), String> {
                self.0.wait().await;
                self.0.wait().await;
                Ok(())
            }
        }
        let gate = Arc::new(tokio::sync::Barrier::new(2));
        let load = Load::start(vec![GatedClient(Arc::clone(&gate))], 1);
        gate.wait().await;
        let results = tokio::join!(load.finish(), gate.wait()).0.unwrap().results;
        assert_eq!((results.successes(), results.all_latencies().len()), (0, 1));
    }
}
