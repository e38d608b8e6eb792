//! Loads on requesters that do as they are told.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::SeedableRng;

use super::*;

const MS: Duration = Duration::from_millis(1);

/// Requests of the second kind fail, and request number 5 is never answered.
#[derive(Default)]
struct Odd {
    asked: Arc<AtomicU64>,
}

impl Requester for Odd {
    async fn ask(&mut self, operation: usize, _key: u32) -> Result<(), String> {
        let number = self.asked.fetch_add(1, Ordering::Relaxed);
        if number == 5 {
            std::future::pending::<()>().await;
        }
        sleep(MS).await;
        if operation == 1 { Err("no".to_owned()) } else { Ok(()) }
    }
}

fn plan(shares: Vec<u32>, warm_up: Duration, length: Duration) -> Plan {
    let begin = Instant::now() + warm_up;
    Plan { shares, keys: Keys::Uniform(10), timeout: 20 * MS, begin, end: begin + length }
}

/// Runs `load` with ever longer time units until it returns that it sent enough requests. A load ends at a fixed
/// time, so a scheduling delay can only reduce their number.
async fn with_enough_time(load: impl AsyncFn(Duration) -> bool) {
    assert!(load(MS).await || load(5 * MS).await || load(25 * MS).await, "too few requests were sent");
}

#[test]
fn kinds_of_requests_are_drawn_by_their_shares() {
    let mut random = StdRng::seed_from_u64(1);
    let plan = plan(vec![9, 0, 1], MS, MS);
    let mut drawn = [0; 3];
    (0..10_000).for_each(|_| drawn[plan.draw_operation(&mut random)] += 1);
    assert!((8900..9100).contains(&drawn[0]) && drawn[1] == 0, "{drawn:?}");
}

#[tokio::test]
async fn errors_and_what_never_comes_are_no_answers() {
    with_enough_time(async |unit| {
        let connections = (0..4).map(|_| (Odd::default(), Pace::Closed)).collect();
        let mut running =
            Running::start(plan(vec![1, 1], Duration::ZERO, 300 * unit), connections, 2, 1).unwrap();
        let busy = running.ended().await;
        let seen = running.take();
        assert!((0.0..1.0).contains(&busy), "{busy}");
        assert_eq!(seen.latency[1].len(), 0);
        assert_eq!(running.take().answers(), 0);
        let errors = |reason: &str| seen.errors.get(reason).copied().unwrap_or(0);
        assert!(errors("no answer in time") <= 4, "{:?}", seen.errors);
        errors("no answer in time") == 4 && errors("no") > 10 && seen.latency[0].len() > 10
    })
    .await;
}

#[tokio::test]
async fn warming_up_is_not_counted() {
    with_enough_time(async |unit| {
        let asked = Arc::new(AtomicU64::new(10));
        let connections = vec![(Odd { asked: Arc::clone(&asked) }, Pace::Closed)];
        let mut running = Running::start(plan(vec![1], 100 * unit, 100 * unit), connections, 1, 1).unwrap();
        running.ended().await;
        let (seen, asked) = (running.take(), asked.load(Ordering::Relaxed) - 10);
        seen.answers() > 0 && seen.answers() < asked
    })
    .await;
}

#[tokio::test]
async fn an_open_load_asks_as_often_as_it_should() {
    with_enough_time(async |unit| {
        let plan = plan(vec![1], Duration::ZERO, 500 * unit);
        let pace = |number| Pace::open(1.0 / (5 * unit).as_secs_f64(), number, 4, plan.begin).unwrap();
        let asked = Arc::new(AtomicU64::new(10));
        let connections = (0..4).map(|number| (Odd { asked: Arc::clone(&asked) }, pace(number))).collect();
        let mut running = Running::start(plan.clone(), connections, 1, 1).unwrap();
        running.ended().await;
        let sent = asked.load(Ordering::Relaxed) - 10;
        assert!(sent <= 100, "{sent}");
        sent == 100
    })
    .await;
}

#[tokio::test]
async fn dropped_it_ends_at_once() {
    let connections = vec![(Odd::default(), Pace::Closed)];
    let plan = Plan { timeout: Duration::from_secs(600), ..plan(vec![1], MS, Duration::from_secs(600)) };
    let running = Running::start(plan, connections, 1, 1).unwrap();
    let recorder = Arc::downgrade(&running.recorders[0]);
    drop(running);
    tokio::time::timeout(Duration::from_secs(10), async {
        while recorder.upgrade().is_some() {
            sleep(MS).await;
        }
    })
    .await
    .unwrap();
}
