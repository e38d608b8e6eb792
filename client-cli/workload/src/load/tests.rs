//! Tests of the load generator against a mock requester.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::SeedableRng;

use super::*;

const MS: Duration = Duration::from_millis(1);

/// A requester that fails operation 1 and never responds to request number 5.
#[derive(Default)]
struct FaultyRequester {
    request_count: Arc<AtomicU64>,
}

impl Requester for FaultyRequester {
    async fn send_request(&mut self, operation: usize, _key: u32) -> Result<(), String> {
        let number = self.request_count.fetch_add(1, Ordering::Relaxed);
        if number == 5 {
            std::future::pending::<()>().await;
        }
        sleep(MS).await;
        if operation == 1 { Err("no".to_owned()) } else { Ok(()) }
    }
}

fn plan(weights: Vec<u32>, warm_up: Duration, duration: Duration) -> Plan {
    let begin = Instant::now() + warm_up;
    Plan {
        weights,
        keys: KeyDistribution::Uniform(10),
        timeout: 20 * MS,
        begin,
        end: begin + duration,
    }
}

/// Runs `load` with increasing time units until it reports that it sent enough requests. A workload
/// ends at a fixed time, so a scheduling delay can only reduce the number of requests.
async fn with_enough_time(load: impl AsyncFn(Duration) -> bool) {
    assert!(
        load(MS).await || load(5 * MS).await || load(25 * MS).await,
        "too few requests were sent"
    );
}

#[test]
fn samples_operations_by_weight() {
    let mut rng = StdRng::seed_from_u64(1);
    let plan = plan(vec![9, 0, 1], MS, MS);
    let mut counts = [0; 3];
    (0..10_000).for_each(|_| counts[plan.sample_operation(&mut rng)] += 1);
    assert!((8900..9100).contains(&counts[0]) && counts[1] == 0, "{counts:?}");
}

#[tokio::test]
async fn errors_and_timeouts_are_not_counted_as_responses() {
    with_enough_time(async |unit| {
        let connections = (0..4).map(|_| (FaultyRequester::default(), Pace::Closed)).collect();
        let mut runner =
            LoadRunner::start(plan(vec![1, 1], Duration::ZERO, 300 * unit), connections, 2, 1)
                .unwrap();
        let utilization = runner.join().await;
        let stats = runner.take_samples();
        assert!((0.0..1.0).contains(&utilization), "{utilization}");
        assert_eq!(stats.latency[1].len(), 0);
        assert_eq!(runner.take_samples().successes(), 0);
        let errors = |reason: &str| stats.errors.get(reason).copied().unwrap_or(0);
        assert!(errors("the request timed out") <= 4, "{:?}", stats.errors);
        errors("the request timed out") == 4 && errors("no") > 10 && stats.latency[0].len() > 10
    })
    .await;
}

#[tokio::test]
async fn warm_up_is_not_counted() {
    with_enough_time(async |unit| {
        let request_count = Arc::new(AtomicU64::new(10));
        let connections =
            vec![(FaultyRequester { request_count: Arc::clone(&request_count) }, Pace::Closed)];
        let mut runner =
            LoadRunner::start(plan(vec![1], 100 * unit, 100 * unit), connections, 1, 1).unwrap();
        runner.join().await;
        let (stats, request_count) =
            (runner.take_samples(), request_count.load(Ordering::Relaxed) - 10);
        stats.successes() > 0 && stats.successes() < request_count
    })
    .await;
}

#[tokio::test]
async fn open_loop_load_sends_at_target_rate() {
    with_enough_time(async |unit| {
        let plan = plan(vec![1], Duration::ZERO, 500 * unit);
        let pace = |number| {
            Pace::open_loop(1.0 / (5 * unit).as_secs_f64(), number, 4, plan.begin).unwrap()
        };
        let request_count = Arc::new(AtomicU64::new(10));
        let connections = (0..4)
            .map(|number| {
                (FaultyRequester { request_count: Arc::clone(&request_count) }, pace(number))
            })
            .collect();
        let mut runner = LoadRunner::start(plan.clone(), connections, 1, 1).unwrap();
        runner.join().await;
        let sent = request_count.load(Ordering::Relaxed) - 10;
        assert!(sent <= 100, "{sent}");
        sent == 100
    })
    .await;
}

#[tokio::test]
async fn dropping_runner_stops_load_immediately() {
    let connections = vec![(FaultyRequester::default(), Pace::Closed)];
    let plan =
        Plan { timeout: Duration::from_secs(600), ..plan(vec![1], MS, Duration::from_secs(600)) };
    let runner = LoadRunner::start(plan, connections, 1, 1).unwrap();
    let recorder = Arc::downgrade(&runner.recorders[0]);
    drop(runner);
    tokio::time::timeout(Duration::from_secs(10), async {
        while recorder.upgrade().is_some() {
            sleep(MS).await;
        }
    })
    .await
    .unwrap();
}
