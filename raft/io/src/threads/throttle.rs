//! Throttles background work by alternating short bursts of work with sleeps.
//!
//! A low priority alone does not keep background work from delaying requests. A thread that wakes
//! while a CPU is running such work waits several milliseconds for the time slice to end, and each
//! request passes between threads several times.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Minimum sleep. Shorter ones are not worth the cost of a wakeup.
const SLEEP_MIN: Duration = Duration::from_micros(200);
/// Maximum sleep. A burst that took longer was blocked, not using the CPU.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// Time without requests after which a node counts as idle.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// A counter that advances while the node serves reads or applies writes.
#[derive(Debug, Default)]
pub struct Activity(AtomicU64);

impl Activity {
    pub fn record(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a function that tells whether the node is busy at the given time. It ignores earlier
    /// activity, such as the request that started the task.
    pub fn observer(&self) -> impl FnMut(Instant) -> bool {
        let (mut seen, mut busy_until) = (self.0.load(Ordering::Relaxed), None);
        move |now: Instant| {
            let count = self.0.load(Ordering::Relaxed);
            if count != seen {
                (seen, busy_until) = (count, Some(now + IDLE_AFTER));
            }
            Some(now) < busy_until
        }
    }
}

/// A throttle that makes a task sleep for as long as it has worked.
pub struct Throttle<'a> {
    control: &'a ThrottleControl,
    working_since: Instant,
}

impl<'a> Throttle<'a> {
    /// Creates a throttle for work that starts now.
    pub fn new(control: &'a ThrottleControl) -> Self {
        Self { control, working_since: Instant::now() }
    }

    /// Sleeps for as long as the task has worked since the last sleep. Call this after each unit of
    /// work.
    pub fn pause(&mut self) {
        let duration = self.working_since.elapsed().min(SLEEP_MAX);
        if duration >= SLEEP_MIN {
            self.control.wait(duration);
            self.working_since = Instant::now();
        }
    }
}

/// A shared switch that turns throttling off when work becomes urgent.
#[derive(Debug, Default)]
pub struct ThrottleControl {
    state: Mutex<ThrottleMode>,
    changed: Condvar,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ThrottleMode {
    #[default]
    Enabled,
    /// Throttling is off for the current task only.
    Suspended,
    Disabled,
}

impl ThrottleControl {
    /// Turns throttling off for the current task.
    pub fn suspend(&self) {
        self.set(ThrottleMode::Suspended);
    }

    /// Turns throttling off permanently, because the node is shutting down.
    pub fn disable(&self) {
        self.set(ThrottleMode::Disabled);
    }

    /// Turns throttling back on for a new task, unless it was disabled permanently.
    pub fn resume(&self) {
        let mut state = self.state.lock();
        if *state == ThrottleMode::Suspended {
            *state = ThrottleMode::Enabled;
        }
    }

    /// Returns whether throttling is permanently off, which means that the node is shutting down.
    pub fn is_disabled(&self) -> bool {
        *self.state.lock() == ThrottleMode::Disabled
    }

    /// Sleeps for `duration`, or until throttling is turned off.
    pub fn wait(&self, duration: Duration) {
        let is_enabled = |mode: &mut ThrottleMode| *mode == ThrottleMode::Enabled;
        self.changed.wait_while_for(&mut self.state.lock(), is_enabled, duration);
    }

    fn set(&self, mode: ThrottleMode) {
        let mut state = self.state.lock();
        *state = mode.max(*state);
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Duration = Duration::from_secs(3600);

    #[test]
    fn sleeps_as_long_as_it_worked() {
        let control = ThrottleControl::default();
        let mut throttle = Throttle::new(&control);
        for _ in 0..3 {
            let started = Instant::now();
            while started.elapsed() < 2 * SLEEP_MIN {
                std::hint::spin_loop();
            }
            throttle.pause();
            assert!(started.elapsed() >= 4 * SLEEP_MIN);
        }
    }

    #[test]
    fn node_is_busy_shortly_after_activity() {
        let (activity, now) = (Activity::default(), Instant::now());
        activity.record();
        let mut is_busy = activity.observer();
        assert!(!is_busy(now));
        activity.record();
        assert!(is_busy(now));
        assert!(is_busy(now + IDLE_AFTER / 2));
        assert!(!is_busy(now + IDLE_AFTER));
    }

    #[test]
    fn throttling_can_be_suspended_or_disabled() {
        let control = ThrottleControl::default();
        std::thread::scope(|scope| {
            scope.spawn(|| control.wait(NEVER));
            control.suspend();
        });
        control.wait(NEVER);
        control.resume();
        let started = Instant::now();
        control.wait(2 * SLEEP_MIN);
        assert!(started.elapsed() >= 2 * SLEEP_MIN);
        assert!(!control.is_disabled());
        control.disable();
        control.suspend();
        control.resume();
        control.wait(NEVER);
        assert!(control.is_disabled());
    }
}
