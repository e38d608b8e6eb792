//! `/cpu`: the sum of 100,000 random integers, freshly sampled for each response.
//!
//! Normally a sum is computed inline on the requesting thread. It takes 5 to 10 µs, and a handoff to
//! another thread would cost almost as much. Worker threads are used instead while the store is
//! handling writes ([`CpuPriority::Background`]), on CPUs without vector instructions, and for
//! batches. Callers then wait on the workers, which leaves the async threads free. For the same
//! reason, precomputed results also go through the workers in that case.

mod kernel;
mod lanes;
mod sampler;
#[cfg(target_arch = "x86_64")]
mod vector;

use std::num::NonZero;
use std::sync::{Arc, Mutex, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::time::{ClockId, clock_gettime};

use crate::cpu::sampler::Sampler;
use crate::pool::{ComputeMetrics, ComputeResult, Pool, PoolConfig, ResultSource};
use crate::workers::{JobError, Workers};
use crate::{PRODUCER_NICENESS, PRODUCER_POLL_INTERVAL};

/// Number of sums the producer computes per batch, which takes half a millisecond.
const PRODUCER_BATCH_SUMS: usize = 64;

/// Maximum number of jobs a worker takes at once. They amount to at most one producer batch of
/// work.
const WORKER_BATCH_JOBS: usize = 16;

/// Maximum duration of a sum that may be computed on the async threads.
const INLINE_DURATION_MAX: Duration = Duration::from_micros(20);

/// Time a worker sleeps after each batch of background sums. Each sum creates work for the async
/// threads (the response and the client's next request), and nothing preempts them: without a pause
/// they process that work back to back until the 4 ms scheduler tick.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(2);

/// Retry delay suggested to a rejected caller. The queue drains much faster, but `Retry-After` has
/// a resolution of one second.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Limits of `/cpu`.
#[derive(Debug, Clone)]
pub struct CpuConfig {
    /// Number of worker threads, at least 1. More threads than cores bring no benefit.
    pub threads: usize,
    /// Maximum number of queued sums. Further requests are rejected. One core computes about
    /// 100,000 sums per second.
    pub queue_max: usize,
    /// `compute.cpu.pool` and its limits.
    pub pool: PoolConfig,
}

/// Whether a sum may delay other requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuPriority {
    /// The sum is computed on the calling thread if this CPU is fast enough.
    Immediate,
    /// The sum is computed on a worker thread, with pauses between batches.
    Background,
}

impl CpuPriority {
    fn pause(self) -> Duration {
        match self {
            Self::Immediate => Duration::ZERO,
            Self::Background => BACKGROUND_PAUSE,
        }
    }
}

/// An error computing a sum.
#[derive(Debug, thiserror::Error)]
pub enum CpuError {
    /// The queue is full.
    #[error("the /cpu queue is full; retry in {retry_after:?}")]
    Overloaded {
        /// Time after which the queue will have drained.
        retry_after: Duration,
    },
    /// The worker thread exited.
    #[error("the compute worker thread exited")]
    WorkerExited,
}

/// Computes sums for callers.
pub struct Cpu {
    /// Each worker has its own generators, so workers never contend.
    workers: Arc<Workers<Sampler>>,
    pool: Arc<Pool<u32>>,
    /// Samplers for inline use, one per async thread so that one is always free. Empty if sums are
    /// slow on this CPU. The std mutexes are held for one sum, never across an await, and are never
    /// waited on.
    inline_samplers: Vec<Mutex<Sampler>>,
}

impl Cpu {
    /// Starts the threads, each with generators seeded by the operating system, and the producer.
    ///
    /// # Errors
    /// Fails if the generators cannot be seeded, or the threads cannot be started.
    pub fn new(config: &CpuConfig, metrics: &ComputeMetrics) -> anyhow::Result<Self> {
        const NO_THREADS: &str = "cannot start the compute worker threads";
        let samplers = (0..config.threads).map(|_| new_sampler()).collect::<Result<_, _>>()?;
        let workers = Workers::start("cpu", config.queue_max, WORKER_BATCH_JOBS, samplers);
        let workers = Arc::new(workers.context(NO_THREADS)?);
        let pool = Arc::new(Pool::new(config.pool, metrics.endpoint("cpu")));
        if config.pool.size > 0 {
            let mut sampler = new_sampler()?;
            let supervisor = metrics.supervisor.clone();
            let (workers, pool) = (workers.clone(), pool.clone());
            let producer = thread::Builder::new().name("cpu-producer".to_owned());
            let run = move || {
                supervisor.run_blocking("cpu producer", || produce(&pool, &workers, &mut sampler))
            };
            producer.spawn(run).context(NO_THREADS)?;
        }
        Ok(Self { workers, pool, inline_samplers: create_inline_samplers()? })
    }

    /// Returns a sum that is computed for this call, or precomputed and used only once. Fails
    /// immediately if the queue is full. Dropping the future removes the request from the queue.
    ///
    /// # Errors
    /// See [`CpuError`].
    pub async fn sum(&self, priority: CpuPriority) -> Result<ComputeResult<u32>, CpuError> {
        if priority == CpuPriority::Immediate
            && let Some(result) = self.try_sum_inline()
        {
            return Ok(result);
        }
        let pool = Arc::clone(&self.pool);
        let result = move |sampler: &mut Sampler| {
            pool.take().unwrap_or_else(|| ComputeResult::live(sampler.sum()))
        };
        let result = self.workers.run(1, priority.pause(), result).await.map_err(to_cpu_error)?;
        if result.source == ResultSource::Live {
            self.pool.record_live_result();
        }
        Ok(result)
    }

    /// Returns a sum without using a worker thread. Never blocks.
    fn try_sum_inline(&self) -> Option<ComputeResult<u32>> {
        if let Some(result) = self.pool.take() {
            return Some(result);
        }
        for sampler in &self.inline_samplers {
            let mut sampler = match sampler.try_lock() {
                Ok(sampler) => sampler,
                Err(TryLockError::WouldBlock) => continue,
                // Any generator state left by a panic is a valid starting point.
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            };
            self.pool.record_live_result();
            return Some(ComputeResult::live(sampler.sum()));
        }
        None
    }

    /// Computes `count` sums for this call. The pool is reserved for single-sum requests and is not
    /// used.
    ///
    /// # Errors
    /// See [`CpuError`].
    pub async fn sums(
        &self,
        count: usize,
        priority: CpuPriority,
    ) -> Result<ComputeResult<Vec<u32>>, CpuError> {
        let sums = move |sampler: &mut Sampler| (0..count).map(|_| sampler.sum()).collect();
        let value = self.workers.run(count, priority.pause(), sums).await.map_err(to_cpu_error)?;
        self.pool.record_live_result();
        Ok(ComputeResult::live(value))
    }
}

fn new_sampler() -> anyhow::Result<Sampler> {
    Sampler::from_system().context("cannot seed the random number generators")
}

/// Creates the samplers for inline use, or none if this CPU is too slow.
fn create_inline_samplers() -> anyhow::Result<Vec<Mutex<Sampler>>> {
    let mut sampler = new_sampler()?;
    let sum = || {
        let started = Instant::now();
        std::hint::black_box(sampler.sum());
        started.elapsed()
    };
    // Use the fastest of several runs to exclude noise.
    let fastest = std::iter::repeat_with(sum).take(10).min().unwrap_or_default();
    if fastest > INLINE_DURATION_MAX {
        return Ok(Vec::new());
    }
    // One per Tokio worker thread.
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    (0..threads).map(|_| new_sampler().map(Mutex::new)).collect()
}

impl Drop for Cpu {
    fn drop(&mut self) {
        self.pool.close();
    }
}

fn to_cpu_error(error: JobError) -> CpuError {
    match error {
        JobError::QueueFull => CpuError::Overloaded { retry_after: RETRY_AFTER },
        JobError::Aborted => CpuError::WorkerExited,
    }
}

/// Refills the pool in small batches while the workers are idle, until the pool is closed.
fn produce(pool: &Pool<u32>, workers: &Workers<Sampler>, sampler: &mut Sampler) {
    if let Err(error) = hearthdb_sys::lower_thread_priority(PRODUCER_NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of the producer");
    }
    loop {
        let missing = pool.refill_count();
        let pause = if missing > 0 && workers.is_idle() {
            let started = thread_time();
            pool.fill(
                (0..missing.min(PRODUCER_BATCH_SUMS)).map(|_| sampler.sum()).collect::<Vec<_>>(),
            );
            pool.config().pause_after(thread_time().saturating_sub(started))
        } else {
            PRODUCER_POLL_INTERVAL
        };
        if !pool.sleep(pause) {
            return;
        }
    }
}

/// Returns the CPU time this thread has used.
fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use prometheus::Registry;

    use super::*;

    fn cpu(pool: PoolConfig) -> Cpu {
        let metrics = ComputeMetrics::register(&Registry::new()).unwrap();
        Cpu::new(&CpuConfig { threads: 2, queue_max: 10, pool }, &metrics).unwrap()
    }

    /// Returns whether `sum` is within ten standard deviations (9,220 each) of the mean.
    fn is_plausible(sum: u32) -> bool {
        sum.abs_diff(5_000_000) < 92_200
    }

    #[tokio::test]
    async fn sums_differ_and_are_plausible() {
        let cpu = cpu(PoolConfig::OFF);
        let (first, second) =
            tokio::join!(cpu.sum(CpuPriority::Immediate), cpu.sum(CpuPriority::Background));
        let (first, second) = (first.unwrap(), second.unwrap());
        // Equal sums have a probability of 1 in 30,000.
        assert!(is_plausible(first.value) && is_plausible(second.value), "{first:?} {second:?}");
        let third = cpu.sum(CpuPriority::Immediate).await.unwrap();
        assert!(first != second || second != third);
        assert_eq!(third.source, ResultSource::Live);
    }

    #[tokio::test]
    async fn background_sum_runs_on_worker_thread() {
        let mut cpu = cpu(PoolConfig::OFF);
        let ready = |cpu: &Cpu, priority| cpu.sum(priority).now_or_never().is_some();
        // Simulate a CPU without vector instructions, which is too slow for inline sums.
        cpu.inline_samplers.clear();
        // Occupy the workers, so that they cannot finish a sum before it is polled.
        let (workers, release) = (Arc::clone(&cpu.workers), Arc::new(std::sync::Barrier::new(3)));
        let mut holds = Vec::new();
        for _ in 0..2 {
            let (release, (started, has_started)) = (release.clone(), std::sync::mpsc::channel());
            let hold = move |_: &mut Sampler| (started.send(()), release.wait());
            holds.push(Box::pin(workers.run(1, Duration::ZERO, hold)));
            assert!(holds.last_mut().unwrap().now_or_never().is_none());
            has_started.recv().unwrap();
        }
        assert!(!ready(&cpu, CpuPriority::Immediate));
        cpu.inline_samplers.push(Mutex::new(Sampler::from_system().unwrap()));
        assert!(ready(&cpu, CpuPriority::Immediate));
        assert!(!ready(&cpu, CpuPriority::Background));
        // A busy inline sampler is never waited for: the sum goes to a worker.
        let guard = cpu.inline_samplers[0].lock().unwrap();
        assert!(!ready(&cpu, CpuPriority::Immediate));
        drop(guard);
        release.wait();
    }

    #[tokio::test]
    async fn computes_batch_of_sums() {
        let batch = cpu(PoolConfig::OFF).sums(1000, CpuPriority::Immediate).await.unwrap();
        assert_eq!((batch.value.len(), batch.source), (1000, ResultSource::Live));
        assert!(batch.value.iter().all(|sum| is_plausible(*sum)), "{:?}", batch.value);
        let mut distinct = batch.value.clone();
        distinct.sort_unstable();
        distinct.dedup();
        // 1,000 samples from about 40,000 likely values contain about 15 equal pairs.
        assert!(distinct.len() > 900, "{}", distinct.len());
    }

    #[tokio::test]
    async fn pool_refills_after_draining() {
        let size = 100;
        let cpu = cpu(PoolConfig { size, age_max: Duration::from_secs(3600), cpu_percent: 100 });
        for _ in 0..3 {
            while cpu.pool.refill_count() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            for priority in [CpuPriority::Immediate, CpuPriority::Background] {
                // If the producer holds the lock at this moment, the result is computed live.
                while cpu.sum(priority).await.unwrap().source == ResultSource::Live {}
            }
            while cpu.pool.take().is_some() {}
        }
    }
}
