//! A pool of precomputed results, each returned once, and its metrics.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hearthdb_monitoring::supervisor::Supervisor;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

use crate::locks::{lock, try_lock};

/// The origin of a result, reported in the `Hearth-Source` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultSource {
    /// Precomputed, and returned only to this request.
    Pool,
    /// Computed for this request.
    Live,
}

impl ResultSource {
    /// Returns `pool` or `live`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pool => "pool",
            Self::Live => "live",
        }
    }
}

/// A computed value and its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComputeResult<T> {
    /// The result.
    pub value: T,
    /// The origin of the value.
    pub source: ResultSource,
}

impl<T> ComputeResult<T> {
    pub fn live(value: T) -> Self {
        Self { value, source: ResultSource::Live }
    }
}

/// Limits of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolConfig {
    /// Number of results to keep ready. Zero disables the pool.
    pub size: usize,
    /// Maximum age of a result when it is returned.
    pub age_max: Duration,
    /// Maximum share of one core that the producer may use, in percent (1 to 100).
    pub cpu_percent: u32,
}

impl PoolConfig {
    /// A disabled pool.
    #[cfg(test)]
    pub(crate) const OFF: Self = Self { size: 0, age_max: Duration::from_secs(1), cpu_percent: 1 };

    /// Returns the time a producer must sleep after using `cpu_time` to stay within its CPU share.
    pub(super) fn pause_after(&self, cpu_time: Duration) -> Duration {
        let percent = self.cpu_percent.clamp(1, 100);
        cpu_time * (100 - percent) / percent
    }
}

/// A pool of precomputed results.
///
/// Invariants: it holds at most `size` results, never returns one older than `age_max`, and never
/// returns one twice. Taking a result never blocks, because the low-priority producer may be
/// preempted while holding the lock.
pub(super) struct Pool<T> {
    config: PoolConfig,
    state: Mutex<PoolState<T>>,
    /// Signalled when the pool closes.
    closing: Condvar,
    metrics: EndpointMetrics,
}

struct PoolState<T> {
    /// Results with their creation times, oldest first.
    results: VecDeque<(Instant, T)>,
    closed: bool,
}

impl<T> Pool<T> {
    pub(super) fn new(config: PoolConfig, metrics: EndpointMetrics) -> Self {
        let state = PoolState { results: VecDeque::with_capacity(config.size), closed: false };
        Self { config, state: Mutex::new(state), closing: Condvar::new(), metrics }
    }

    pub(super) fn config(&self) -> &PoolConfig {
        &self.config
    }

    /// Removes a result and counts it in the metrics. Returns `None` if the pool is empty or the
    /// lock is contended.
    pub(super) fn take(&self) -> Option<ComputeResult<T>> {
        let value = self.take_unexpired(Instant::now())?;
        self.metrics.from_pool.inc();
        Some(ComputeResult { value, source: ResultSource::Pool })
    }

    fn take_unexpired(&self, now: Instant) -> Option<T> {
        if self.config.size == 0 {
            return None;
        }
        let mut state = try_lock(&self.state)?;
        let mut taken = None;
        while let Some((created, result)) = state.results.pop_front() {
            if now.saturating_duration_since(created) <= self.config.age_max {
                taken = Some(result);
                break;
            }
        }
        self.metrics.set_ready(state.results.len());
        taken
    }

    /// Counts a result that was computed on demand.
    pub(super) fn record_live_result(&self) {
        self.metrics.live.inc();
    }

    /// Adds new results, up to the pool's capacity.
    pub(super) fn fill(&self, results: impl IntoIterator<Item = T>) {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let free = self.config.size.saturating_sub(state.results.len());
        state.results.extend(results.into_iter().take(free).map(|result| (now, result)));
        self.metrics.set_ready(state.results.len());
    }

    /// Discards expired results and returns the number needed to fill the pool.
    pub(super) fn refill_count(&self) -> usize {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let expired = state.results.partition_point(|(created, _)| {
            now.saturating_duration_since(*created) > self.config.age_max
        });
        state.results.drain(..expired);
        self.metrics.set_ready(state.results.len());
        self.config.size.saturating_sub(state.results.len())
    }

    /// Blocks the producer's thread for `pause`. Returns false if the pool was closed.
    pub(super) fn sleep(&self, pause: Duration) -> bool {
        let state = lock(&self.state);
        let wait = self.closing.wait_timeout_while(state, pause, |state| !state.closed);
        let (state, _) = wait.unwrap_or_else(PoisonError::into_inner);
        !state.closed
    }

    /// Stops the producers.
    pub(super) fn close(&self) {
        lock(&self.state).closed = true;
        self.closing.notify_all();
    }
}

/// The metric families shared by both endpoints.
pub struct ComputeMetrics {
    ready: IntGaugeVec,
    sources: IntCounterVec,
    /// Restarts the producers.
    pub(super) supervisor: Supervisor,
}

/// The metrics of one endpoint.
pub(super) struct EndpointMetrics {
    ready: IntGauge,
    from_pool: IntCounter,
    live: IntCounter,
}

impl ComputeMetrics {
    /// Registers `hearth_compute_pool_ready{endpoint}` and
    /// `hearth_compute_source_total{endpoint,source}`.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let ready = IntGaugeVec::new(
            Opts::new(
                "hearth_compute_pool_ready",
                "Number of precomputed results available in the pool.",
            ),
            &["endpoint"],
        )?;
        let sources = IntCounterVec::new(
            Opts::new(
                "hearth_compute_source_total",
                "Number of compute requests by the source of their result: precomputed (pool) or \
                 computed on demand (live).",
            ),
            &["endpoint", "source"],
        )?;
        registry.register(Box::new(ready.clone()))?;
        registry.register(Box::new(sources.clone()))?;
        Ok(Self { ready, sources, supervisor: Supervisor::register(registry, "compute")? })
    }

    /// Creates an endpoint's series up front so that rates start from zero.
    pub(super) fn endpoint(&self, endpoint: &'static str) -> EndpointMetrics {
        EndpointMetrics {
            ready: self.ready.with_label_values(&[endpoint]),
            from_pool: self.sources.with_label_values(&[endpoint, ResultSource::Pool.as_str()]),
            live: self.sources.with_label_values(&[endpoint, ResultSource::Live.as_str()]),
        }
    }
}

impl EndpointMetrics {
    fn set_ready(&self, results: usize) {
        self.ready.set(i64::try_from(results).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn pool(size: usize, age_max: Duration) -> Pool<u32> {
        let metrics = ComputeMetrics::register(&Registry::new()).unwrap();
        Pool::new(PoolConfig { size, age_max, cpu_percent: 10 }, metrics.endpoint("cpu"))
    }

    fn take(pool: &Pool<u32>) -> Option<u32> {
        pool.take().map(|result| result.value)
    }

    #[test]
    fn returns_each_result_once_oldest_first() {
        let pool = pool(3, MINUTE);
        assert_eq!((take(&pool), pool.refill_count()), (None, 3));
        pool.fill([1, 2]);
        assert_eq!(pool.refill_count(), 1);
        pool.fill([3, 4]);
        assert_eq!(pool.refill_count(), 0);
        assert_eq!(
            [take(&pool), take(&pool), take(&pool), take(&pool)],
            [Some(1), Some(2), Some(3), None]
        );
        assert_eq!(pool.refill_count(), 3);
    }

    #[test]
    fn discards_expired_results() {
        let pool = pool(3, MINUTE);
        pool.fill([1]);
        let created = Instant::now();
        pool.fill([2]);
        assert_eq!(pool.take_unexpired(created + MINUTE / 2), Some(1));
        assert_eq!(pool.take_unexpired(created + MINUTE * 2), None);
        assert_eq!(pool.refill_count(), 3);
    }

    #[test]
    fn taking_never_waits_for_a_producer() {
        let pool = pool(3, MINUTE);
        pool.fill([1]);
        let guard = lock(&pool.state);
        assert_eq!(take(&pool), None);
        drop(guard);
        assert_eq!(take(&pool), Some(1));
    }

    #[test]
    fn zero_size_disables_pool() {
        let pool = pool(0, MINUTE);
        pool.fill([1]);
        assert_eq!((take(&pool), pool.refill_count()), (None, 0));
    }

    #[test]
    fn pause_matches_cpu_share() {
        let pause_ms = |cpu_percent| {
            PoolConfig { cpu_percent, ..PoolConfig::OFF }
                .pause_after(Duration::from_millis(10))
                .as_millis()
        };
        assert_eq!([pause_ms(100), pause_ms(50), pause_ms(10), pause_ms(1)], [0, 10, 90, 990]);
    }

    #[test]
    fn closing_pool_interrupts_sleep() {
        let pool = pool(1, MINUTE);
        assert!(pool.sleep(Duration::ZERO));
        pool.close();
        assert!(!pool.sleep(MINUTE));
    }
}
