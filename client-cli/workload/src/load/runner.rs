//! Runs a workload on dedicated threads.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::load::{Pace, Plan, Recorder, Requester, Samples, drive};

/// A running workload. Its connections send requests until the plan ends or the runner is dropped.
#[derive(Debug)]
pub struct LoadRunner {
    operations: usize,
    /// One recorder per thread.
    pub(super) recorders: Vec<Arc<Recorder>>,
    /// Receives the CPU utilization of each thread when it exits.
    utilization_rx: mpsc::UnboundedReceiver<f64>,
    /// Dropping this sender stops the threads, even if requests are in flight.
    _stop: watch::Sender<()>,
}

impl LoadRunner {
    /// Starts sending requests on `connections`, distributed over `threads`. The same `seed`
    /// produces the same operations and keys.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn start<R: Requester + Send + 'static>(
        plan: Plan,
        connections: Vec<(R, Pace)>,
        threads: usize,
        seed: u64,
    ) -> io::Result<Self> {
        let plan = Arc::new(plan);
        let (stop, stopped) = watch::channel(());
        let (utilization_tx, utilization_rx) = mpsc::unbounded_channel();
        let mut thread_connections: Vec<Vec<_>> = (0..threads.max(1)).map(|_| Vec::new()).collect();
        for (index, (requester, pace)) in connections.into_iter().enumerate() {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(index as u64));
            let part = index % thread_connections.len();
            thread_connections[part].push((requester, pace, rng));
        }
        let mut recorders = Vec::new();
        for part in thread_connections {
            let recorder = Arc::new(Recorder::new(plan.weights.len()));
            recorders.push(Arc::clone(&recorder));
            let (plan, mut stopped, utilization_tx) =
                (Arc::clone(&plan), stopped.clone(), utilization_tx.clone());
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let workload = async move {
                let mut tasks = JoinSet::new();
                for (requester, pace, rng) in part {
                    tasks.spawn(drive(
                        requester,
                        Arc::clone(&plan),
                        pace,
                        rng,
                        Arc::clone(&recorder),
                    ));
                }
                let all = async {
                    while let Some(result) = tasks.join_next().await {
                        result.unwrap_or_else(|error| {
                            recorder.record_failure(&format!("load generator task failed: {error}"))
                        });
                    }
                };
                tokio::select! {
                    () = all => {}
                    _ = stopped.changed() => {}
                }
            };
            thread::Builder::new().name("load".to_owned()).spawn(move || {
                let started = Instant::now();
                runtime.block_on(workload);
                // The receiver may have been dropped.
                let _ =
                    utilization_tx.send(cpu_time().as_secs_f64() / started.elapsed().as_secs_f64());
            })?;
        }
        Ok(Self { operations: plan.weights.len(), recorders, utilization_rx, _stop: stop })
    }

    /// Returns the statistics recorded since the previous call.
    pub fn take_samples(&self) -> Samples {
        let mut stats = Samples::new(self.operations);
        self.recorders.iter().for_each(|recorder| stats.merge(&recorder.take()));
        stats
    }

    /// Waits for all requests to complete and returns the CPU utilization of the busiest thread. A
    /// value close to 1 means that the load generator was the bottleneck, not the servers.
    pub async fn join(&mut self) -> f64 {
        let mut busiest: f64 = 0.0;
        while let Some(utilization) = self.utilization_rx.recv().await {
            busiest = busiest.max(utilization);
        }
        busiest
    }
}

/// Returns the CPU time used by the current thread.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    // Neither field is ever negative.
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}
