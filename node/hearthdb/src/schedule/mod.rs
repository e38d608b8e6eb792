//! Schedules, which enqueue a job for each of their [`slots`].
//!
//! Every node that declares a schedule runs it, without a lock. One transaction enqueues the job of a
//! slot, and moves the schedule's cursor to that slot. The cursor never moves back, so no slot has two
//! jobs, whatever the clocks and the releases of the nodes.
//!
//! This module and `app` import each other, so that `App::schedule` is documented beside its implementation.

pub(crate) mod slots;

use std::borrow::Borrow;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use hearthdb_raft::{ClockShift, SCHEDULE_PREFIX};
use hearthdb_store::queue::layout::{NAME_BYTES_MAX, is_valid_name};
use hearthdb_store::{Code, Queue, Result, Store, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::app::App;
use crate::leader_clock::{LeaderClock, READING_TTL, SLEEP_MAX};
use crate::schedule::slots::{Schedule, Slots};
use crate::singleton::JobHost;

/// By the name of the schedule. The key of a cursor is also the key of the schedule's jobs.
const CURSORS: Table<Cursor> = Table::new(SCHEDULE_PREFIX);
/// A cursor that is further ahead of the leader's clock causes a warning.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The progress of a schedule. The format is frozen.
#[derive(Serialize, Deserialize)]
struct Cursor {
    /// The latest slot that has had a job, or else the time of the first declaration.
    slot_ms: u64,
}

/// The arguments of [`App::schedule`].
pub(crate) struct ScheduleDeclaration {
    name: &'static str,
    schedule: Schedule,
    queue: &'static str,
    payload: Result<Bytes>,
}

impl App {
    /// Enqueues a job with `payload` at each slot of `schedule`, by the leader's wall clock.
    ///
    /// ```no_run
    /// use hearth::{App, Job, Queue, Result, Schedule};
    ///
    /// const REPORTS: Queue<String> = Queue::new("reports");
    ///
    /// async fn report(job: Job, kind: String) -> Result<()> {
    ///     println!("the {kind} report of {:?}", job.scheduled_at());
    ///     Ok(())
    /// }
    ///
    /// let mornings = Schedule::cron("30 6 * * *", "Europe/Berlin");
    /// let app = App::new("shop", "1.0.0")
    ///     .worker(REPORTS, 4, report)
    ///     .schedule("daily-sales", mornings, REPORTS, "sales");
    /// ```
    ///
    /// A slot has at most one job, whose ID depends only on `name` and the slot. If slots were missed,
    /// as while the cluster was down, the latest gets a job. The jobs of a schedule share a
    /// [key](crate::request::Enqueue::key), so they never overlap, and each replaces one that still waits.
    /// The schedule ends when no node declares it.
    ///
    /// The node does not start if `schedule` is invalid, or `name` is not unique. Like that of a queue,
    /// it has 1 to 64 ASCII letters, digits, `-`, `_` and `.`.
    pub fn schedule<T, V>(
        mut self,
        name: &'static str,
        schedule: Schedule,
        queue: Queue<T>,
        payload: &V,
    ) -> Self
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let payload = queue.encode(payload);
        let queue = queue.options().name;
        self.schedules.push(ScheduleDeclaration { name, schedule, queue, payload });
        self
    }
}

/// A valid schedule on this node.
pub(crate) struct ScheduleRunner {
    name: &'static str,
    slots: Slots,
    queue: &'static str,
    payload: Bytes,
    /// The clock's shift before the node was ready. A test may skip slots before the first tick.
    initial_shift_ms: u64,
}

impl ScheduleRunner {
    /// Validates the declarations.
    pub(crate) fn prepare(
        declarations: Vec<ScheduleDeclaration>,
        shift: &ClockShift,
    ) -> anyhow::Result<Vec<Self>> {
        let mut runners = Vec::<Self>::new();
        for ScheduleDeclaration { name, schedule, queue, payload } in declarations {
            ensure!(
                is_valid_name(name),
                "the name of the schedule {name:?} is invalid. Use 1 to {NAME_BYTES_MAX} ASCII \
                 letters, digits, '-', '_' and '.'"
            );
            ensure!(
                runners.iter().all(|other| other.name != name),
                "there are two schedules named {name:?}. Rename one"
            );
            let slots = schedule.0.map_err(|error| anyhow!("schedule {name:?}: {error}"))?;
            let payload = payload.with_context(|| format!("schedule {name:?}"))?;
            runners.push(Self { name, slots, queue, payload, initial_shift_ms: shift.as_ms() });
        }
        Ok(runners)
    }

    /// Enqueues jobs until `stopped` becomes true.
    pub(crate) async fn run(self, host: JobHost, mut stopped: watch::Receiver<bool>) {
        let mut clock = LeaderClock::default();
        let run = async {
            loop {
                let shift_ms = host.raft.clock_shift().as_ms();
                let wait = self.tick(&host, &mut clock, shift_ms).await;
                drop(timeout(wait, host.raft.clock_shift().wait_until_above(shift_ms)).await);
            }
        };
        tokio::select! {
            () = run => {}
            _ = stopped.wait_for(|stopped| *stopped) => {}
        }
    }

    /// Enqueues a job if a slot is due, and returns the time to wait.
    async fn tick(&self, host: &JobHost, clock: &mut LeaderClock, shift_ms: u64) -> Duration {
        let Some(wall_ms) = clock.now_ms(&host.raft).await else { return READING_TTL };
        let declared_ms = wall_ms + self.initial_shift_ms;
        let now_ms = wall_ms + shift_ms;
        let started = tokio::time::Instant::now();
        let cursor_key = CURSORS.key(self.name);
        let should_log = || host.node.jobs.log_throttle.should_log(cursor_key.as_str());
        let cursor_ms = match self.advance(&host.store(None), declared_ms, now_ms).await {
            Ok(cursor_ms) => cursor_ms,
            Err(error) => {
                // A missing leader is logged elsewhere.
                if error.code() != Code::NoLeader && should_log() {
                    let error = error.full_detail();
                    tracing::warn!(schedule = self.name, %error, "cannot run the schedule; retrying");
                }
                return READING_TTL;
            }
        };
        if cursor_ms > now_ms + CLOCK_SKEW_MS_MAX && should_log() {
            tracing::warn!(
                schedule = self.name,
                "the schedule waits, because its latest slot is {} s ahead of the leader's clock. \
                 Correct that clock or, if an earlier one was wrong, run hearth kv delete {}",
                (cursor_ms - now_ms) / 1000,
                cursor_key.as_str()
            );
        }
        let next_ms = self.slots.next_after(cursor_ms.max(now_ms)).unwrap_or(u64::MAX);
        let wait = Duration::from_millis(next_ms.saturating_sub(now_ms));
        wait.saturating_sub(started.elapsed()).min(SLEEP_MAX)
    }

    /// Enqueues the job of the latest slot unless it has had one, and returns the cursor. A new cursor
    /// starts at `declared_ms`.
    async fn advance(&self, store: &Store, declared_ms: u64, now_ms: u64) -> Result<u64> {
        let transaction = store.transact(async move |tx| {
            let key = CURSORS.key(self.name);
            let stored_ms = tx.get(&key).await?.map(|cursor| cursor.slot_ms);
            let mut slot_ms = stored_ms.unwrap_or(declared_ms);
            if let Some(due_ms) = self.slots.latest(slot_ms, now_ms) {
                slot_ms = due_ms;
                tx.enqueue_slot(self.queue, key.as_str(), slot_ms, self.payload.clone());
            }
            if stored_ms != Some(slot_ms) {
                tx.put(key, &Cursor { slot_ms });
            }
            Ok(slot_ms)
        });
        transaction.await
    }
}
