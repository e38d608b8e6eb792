//! Schedules, which add a job to their [`backlog`] for each of their [`slots`].
//!
//! Every node that declares a schedule runs it, without a lock. One transaction enqueues the job of a
//! slot, and moves the schedule's cursor to that slot. The cursor never moves back, so no slot has two
//! jobs, whatever the clocks and the releases of the nodes.
//!
//! The cursor also names the definition in effect. A node with a new definition replaces it, and moves
//! the cursor to the present, so that it begins with its next slot. The nodes of the previous release find
//! their definition among the replaced ones. They stand by while a member declares the newer one, and
//! enqueue its slots while such a member may only be down. Their own slots would repeat its jobs, so those
//! apply again only once every member has said that it lacks the newer definition.

mod backlog;
pub(super) mod cursor;
pub(crate) mod slots;

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use hearthdb_model::terminal::shell_quote;
use hearthdb_raft::ClockShift;
use hearthdb_store::queue::layout::{NAME_BYTES_MAX, QueueKeys, is_valid_name};
use hearthdb_store::{Code, Result};
use tokio::time::timeout;

use crate::jobs::JobHost;
use crate::jobs::leader_clock::{LeaderClock, READING_TTL, SLEEP_MAX};
use crate::jobs::members::query_members;
use crate::jobs::schedule::backlog::{BACKLOG_JOBS_MAX, Backlog};
use crate::jobs::schedule::cursor::{CURSORS, Cursor};
use crate::jobs::schedule::slots::{Schedule, Slots};

/// A cursor that is further ahead of the leader's clock causes a warning.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The arguments of [`App::schedule`](crate::App::schedule).
pub(crate) struct ScheduleDeclaration {
    pub(crate) name: &'static str,
    pub(crate) schedule: Schedule,
    pub(crate) queue: &'static str,
    pub(crate) payload: Result<Bytes>,
}

/// A definition that has replaced this node's, and that no responding member declares.
#[derive(Clone, Copy)]
struct Successor<'a> {
    definition: &'a str,
    /// Whether every member has responded.
    is_gone: bool,
}

/// A valid schedule on this node.
pub(super) struct ScheduleRunner {
    name: &'static str,
    definition: String,
    backlog: Backlog,
    /// The clock's shift before the node was ready. A test may skip slots before the first tick.
    initial_shift_ms: u64,
    /// The time of the latest tick. If this definition takes effect, it begins with the slots since then.
    ticked_ms: Option<u64>,
}

impl ScheduleRunner {
    /// Validates the declarations.
    pub(super) fn prepare(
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
            schedule.slots.map_err(|error| anyhow!("schedule {name:?}: {error}"))?;
            let payload = payload.with_context(|| format!("schedule {name:?}"))?;
            runners.push(Self {
                name,
                definition: schedule.definition,
                backlog: Backlog::new(name, QueueKeys(queue), payload, schedule.is_latest_only),
                initial_shift_ms: shift.as_ms(),
                ticked_ms: None,
            });
        }
        Ok(runners)
    }

    pub(super) fn name_and_definition(&self) -> (String, String) {
        (self.name.to_owned(), self.definition.clone())
    }

    /// Enqueues jobs until the node stops.
    pub(super) async fn run(&mut self, host: &JobHost) {
        let mut clock = LeaderClock::default();
        let run = async {
            loop {
                let shift_ms = host.raft.clock_shift().as_ms();
                let wait = self.tick(host, &mut clock, shift_ms).await;
                drop(timeout(wait, host.raft.clock_shift().wait_until_above(shift_ms)).await);
            }
        };
        host.stop.cancel(run).await;
    }

    /// Enqueues a job if a slot is due, and returns the time to wait.
    async fn tick(&mut self, host: &JobHost, clock: &mut LeaderClock, shift_ms: u64) -> Duration {
        let Some(wall_ms) = clock.now_ms(&host.raft).await else { return READING_TTL };
        let now_ms = wall_ms + shift_ms;
        let since_ms = now_ms.min(*self.ticked_ms.get_or_insert(wall_ms + self.initial_shift_ms));
        let started = tokio::time::Instant::now();
        let cursor_key = CURSORS.key(self.name);
        let should_log = || host.node.hosted.jobs.log_throttle.should_log(cursor_key.as_str());
        let cursor = match self.advance_or_stand_by(host, since_ms, now_ms).await {
            Ok(cursor) => cursor,
            Err(error) => {
                // A missing leader is logged elsewhere.
                if error.code() != Code::NoLeader && should_log() {
                    let error = error.full_detail();
                    tracing::warn!(schedule = self.name, %error, "cannot run the schedule; retrying");
                }
                return READING_TTL;
            }
        };
        self.ticked_ms = Some(now_ms);
        let cursor_ms = cursor.slot_ms;
        if cursor_ms > now_ms + CLOCK_SKEW_MS_MAX && should_log() {
            tracing::warn!(
                schedule = self.name,
                "the schedule waits, because its latest slot is {} s ahead of the leader's clock. \
                 Correct that clock or, if an earlier one was wrong, run hearth kv delete {}",
                (cursor_ms - now_ms) / 1000,
                shell_quote(cursor_key.as_str())
            );
        }
        // A slot that is still due is left to another node, which may fail.
        let wait_ms = cursor.next_slot_ms.and_then(|next_ms| next_ms.checked_sub(now_ms));
        let wait = wait_ms.map_or(READING_TTL, Duration::from_millis);
        wait.saturating_sub(started.elapsed()).min(SLEEP_MAX)
    }

    async fn advance_or_stand_by(
        &self,
        host: &JobHost,
        since_ms: u64,
        now_ms: u64,
    ) -> Result<Cursor> {
        let cursor = self.advance(host, None, since_ms, now_ms).await?;
        if cursor.definition == self.definition {
            return Ok(cursor);
        }
        let members = query_members(&host.raft).await;
        let declared = Vec::from_iter(members.into_iter().map(|member| member.report?.schedules));
        if declared
            .iter()
            .flatten()
            .any(|schedules| schedules.get(self.name) == Some(&cursor.definition))
        {
            return Ok(cursor);
        }
        let successor =
            Successor { definition: &cursor.definition, is_gone: !declared.contains(&None) };
        self.advance(host, Some(successor), since_ms, now_ms).await
    }

    /// Enqueues the job of the latest slot unless it has had one, and returns the cursor. Changes nothing
    /// if this definition was replaced, unless the one in effect is that of the `absent` successor.
    async fn advance(
        &self,
        host: &JobHost,
        absent: Option<Successor<'_>>,
        since_ms: u64,
        now_ms: u64,
    ) -> Result<Cursor> {
        let store = host.store(None);
        let transaction = store.transact(async move |tx| {
            let key = CURSORS.key(self.name);
            let stored = tx.get(&key).await?.unwrap_or_default();
            let absent = absent.filter(|successor| successor.definition == stored.definition);
            let mut cursor = stored.clone();
            match absent {
                None if stored.replaced.contains(&self.definition) => return Ok((stored, false)),
                None if stored.definition == self.definition => {}
                None => cursor.redefine(&self.definition, since_ms),
                Some(Successor { is_gone: false, .. }) => {}
                Some(Successor { definition, is_gone: true }) => {
                    cursor.redefine(&self.definition, since_ms);
                    // It takes effect again if its release is deployed again.
                    cursor.replaced.retain(|replaced| replaced != definition);
                }
            }
            let Some(slots) = Slots::parse(&cursor.definition) else { return Ok((stored, false)) };
            let mut is_full = false;
            if let Some(slot_ms) = slots.latest(cursor.slot_ms, now_ms) {
                cursor.slot_ms = slot_ms;
                cursor.last_slot_ms = Some(slot_ms);
                is_full = !self.backlog.add(tx, &host.raft, &mut cursor).await?;
            }
            cursor.next_slot_ms = slots.next_after(cursor.slot_ms);
            if cursor != stored {
                tx.put(key, &cursor);
            }
            Result::<_>::Ok((cursor, is_full))
        });
        let (cursor, is_full) = transaction.await?;
        if is_full && host.node.hosted.jobs.log_throttle.should_log(CURSORS.key(self.name).as_str())
        {
            tracing::error!(
                schedule = self.name,
                "a slot failed, because the backlog has reached the limit of {BACKLOG_JOBS_MAX} jobs. \
                 See hearth queue jobs"
            );
        }
        Ok(cursor)
    }
}
