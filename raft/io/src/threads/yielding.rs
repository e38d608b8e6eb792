//! Adaptive yielding before sleep, used by the runtime's worker threads and the log writer thread.
//!
//! **Design.** An idle thread sleeps in the kernel until new work wakes it. Under load, this
//! happens every few requests and costs more than the requests themselves. Before sleeping, a
//! thread therefore yields once (`sched_yield(2)`) to whatever else is runnable on its CPU:
//! clients, the disk thread or other nodes. By the time it runs again, a whole batch of work has
//! often accumulated. If nothing else is runnable, yielding takes less than a microsecond. With 64
//! connections to three nodes on two CPUs, it saves a sixth of the servers' CPU time per get and 3
//! to 9% per put. Yielding in the log thread saves another 3% per put.
//!
//! **When yielding hurts.** Next to a process that never sleeps, each yield costs a full scheduler
//! time slice of about 3 ms, and each request wakes several threads. Such yields are recognizable
//! by their duration, because Hearth's threads and its clients sleep before their slice ends: under
//! full load, 1% of yields take longer than `TIME_SLICE`, compared with 25% next to busy loops. A
//! thread that sees too many slow yields stops yielding for a while (`YieldPolicy`).

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A yield that takes longer than this has lost a full time slice.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// Score added for a slow yield. A fast yield subtracts 1, so one slow yield in 25 is tolerated.
const SLOW_YIELD_PENALTY: u32 = 24;
/// The score at which a thread stops yielding, reached after five consecutive slow yields.
const SCORE_MAX: u32 = 5 * SLOW_YIELD_PENALTY;
/// The score after a pause. One more slow yield starts the next pause.
const SCORE_AFTER_PAUSE: u32 = SCORE_MAX - SLOW_YIELD_PENALTY;
/// Initial and maximum pause. Each pause is twice as long as the previous one.
const PAUSE_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// Yields the CPU before the calling thread sleeps, unless recent yields were too slow. Next to a
/// busy process, this can take a full time slice of about 3 ms. Call it once where the thread would
/// sleep, then check for work again.
pub fn yield_to_others() {
    thread_local! {
        static YIELDING: Cell<YieldPolicy> = const { Cell::new(YieldPolicy::NEW) };
    }
    let started = Instant::now();
    let mut policy = YIELDING.get();
    if policy.may_yield(started) {
        std::thread::yield_now();
        policy.record(started, started.elapsed());
        YIELDING.set(policy);
    }
}

/// Decides whether a thread should yield, based on how long its recent yields took.
#[derive(Debug, Clone, Copy)]
struct YieldPolicy {
    score: u32,
    pause: Duration,
    /// The end of the current pause, if any.
    paused_until: Option<Instant>,
}

impl YieldPolicy {
    const NEW: Self = Self { score: 0, pause: PAUSE_RANGE.0, paused_until: None };

    fn may_yield(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|at| at <= now)
    }

    /// Records a yield that began at `started` and took `duration`.
    fn record(&mut self, started: Instant, duration: Duration) {
        self.paused_until = None;
        if duration <= TIME_SLICE {
            self.score = self.score.saturating_sub(1);
            if self.score == 0 {
                self.pause = PAUSE_RANGE.0;
            }
            return;
        }
        self.score += SLOW_YIELD_PENALTY;
        if self.score >= SCORE_MAX {
            self.paused_until = Some(started + duration + self.pause);
            self.pause = (self.pause * 2).min(PAUSE_RANGE.1);
            self.score = SCORE_AFTER_PAUSE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW_YIELD: Duration = Duration::from_millis(3);
    const FAST_YIELD: Duration = Duration::from_micros(300);

    /// Simulates `span` and returns the number of yields and of slow yields. `duration_of` maps a
    /// yield's number to its duration, and 100 µs pass between yields.
    fn simulate(span: Duration, duration_of: impl Fn(u32) -> Duration) -> (u32, u32) {
        let (started, mut policy) = (Instant::now(), YieldPolicy::NEW);
        let (mut now, mut yields, mut slow) = (started, 0, 0);
        while now - started < span {
            if policy.may_yield(now) {
                let duration = duration_of(yields);
                policy.record(now, duration);
                yields += 1;
                slow += u32::from(duration > TIME_SLICE);
                now += duration;
            }
            now += Duration::from_micros(100);
        }
        (yields, slow)
    }

    fn one_slow_in(period: u32) -> impl Fn(u32) -> Duration {
        move |number| {
            if number.is_multiple_of(period) { SLOW_YIELD } else { FAST_YIELD }
        }
    }

    #[test]
    fn keeps_yielding_next_to_cooperative_processes() {
        let second = Duration::from_secs(1);
        assert_eq!(simulate(second, |_| FAST_YIELD).0, 2500);
        let (yields, slow) = simulate(second, one_slow_in(50));
        assert!(
            yields > 2000 && slow > 40,
            "with one slow yield in 50: {yields} yields, {slow} of them slow"
        );
    }

    #[test]
    fn stops_yielding_next_to_busy_loop() {
        let (yields, _) = simulate(Duration::from_secs(60), |_| SLOW_YIELD);
        // Five yields, then one after each pause of 0.1, 0.2 … 6.4 s, then one every 10 s.
        assert!((10..=20).contains(&yields), "{yields}");
        let (_, slow) = simulate(Duration::from_secs(60), one_slow_in(4));
        assert!((10..=40).contains(&slow), "with one slow yield in 4: {slow} slow yields");
    }

    #[test]
    fn resumes_yielding_after_busy_loop_ends() {
        let (started, mut policy) = (Instant::now(), YieldPolicy::NEW);
        let mut now = started;
        for _ in 0..20 {
            now = policy.paused_until.unwrap_or(now);
            policy.record(now, SLOW_YIELD);
        }
        let resume_at = policy.paused_until.unwrap();
        assert!(!policy.may_yield(resume_at - Duration::from_millis(1)));
        assert!(policy.may_yield(resume_at));
        for _ in 0..SCORE_MAX {
            policy.record(resume_at, FAST_YIELD);
            assert!(policy.may_yield(resume_at));
        }
        assert_eq!((policy.score, policy.pause), (0, PAUSE_RANGE.0));
    }
}
