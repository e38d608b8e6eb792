//! What this node does itself, as the leader or about itself.

use std::sync::Arc;
use std::time::Duration;

use hearth_monitoring::traces::{self, TraceContext};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::command::check::Invalid;
use crate::command::level::LEVEL_OLDEST;
use crate::command::{Command, Decoded};
use crate::consensus::answer_room::{AnswerLimits, AnswerRoom};
use crate::consensus::elections::Elections;
use crate::consensus::ids::VoteV1;
use crate::consensus::metrics::StoreMetrics;
use crate::consensus::outcome::{Outcome, WriteRefusal};
use crate::consensus::proposal::{Claim, Proposal};
use crate::consensus::read_index::ReadIndex;
use crate::consensus::rounds::Rounds;
use crate::disk::room::Disk;
use crate::log::underway::Stall;
use crate::membership::change::level;
use crate::peer::message::{StateHashV1, StatusV1};
use crate::sessions::table::Sessions;
use crate::stages::{Stages, TracedWrite};
use crate::state::contents::State;
use crate::state::machine::{Published, Raft};
use crate::state::marks::{Digest, Hashing};
use crate::state::quarantine::Difference;
use crate::time::clock::{Clock, ClockV1};

/// Bounds of what a leader takes on.
#[derive(Debug, Clone)]
pub(crate) struct Limits {
    /// Bytes of keys, values, names and ages beyond which the store may not grow.
    pub(crate) data_bytes_max: u64,
    /// Commands that may be proposed and not yet applied.
    pub(crate) proposals_max: usize,
    /// How long a proposal may take until its outcome counts as unknown.
    pub(crate) request_timeout: Duration,
    /// Answers that are kept under idempotency keys.
    pub(crate) answers: AnswerLimits,
}

/// The local Raft and what surrounds it.
pub(crate) struct Local {
    pub(crate) raft: Raft,
    pub(crate) published: Published,
    limits: Limits,
    room: Arc<Semaphore>,
    answer_room: AnswerRoom,
    rounds: Rounds,
    pub(crate) clock: Arc<Clock>,
    metrics: Arc<StoreMetrics>,
    pub(crate) read_index: ReadIndex,
    pub(crate) disk: Arc<Disk>,
    pub(crate) stall: Stall,
    pub(crate) elections: Arc<Elections>,
    http_advertise: String,
    pub(crate) sessions: Sessions,
    /// Where writes are traced.
    stages: Option<Arc<Stages>>,
}

impl Local {
    #[allow(clippy::too_many_arguments, reason = "called once, with the parts that a node has one of each")]
    pub(crate) fn new(
        raft: Raft,
        published: Published,
        limits: Limits,
        metrics: StoreMetrics,
        read_index: ReadIndex,
        disk: Arc<Disk>,
        stall: Stall,
        elections: Arc<Elections>,
        http_advertise: String,
        clock: Arc<Clock>,
        stages: Option<Arc<Stages>>,
    ) -> Arc<Self> {
        // Another node that forwarded a command waits for its answer as long as a request may take: what was not
        // proposed has to be told before.
        let rounds = Rounds::new(raft.clone(), Arc::clone(&clock), limits.request_timeout * 3 / 4);
        let room = Arc::new(Semaphore::new(limits.proposals_max));
        let metrics = Arc::new(metrics);
        Arc::new(Self {
            raft,
            published,
            answer_room: AnswerRoom::new(limits.answers),
            limits,
            room,
            rounds,
            clock,
            metrics,
            read_index,
            disk,
            stall,
            elections,
            http_advertise,
            sessions: Sessions::default(),
            stages,
        })
    }

    /// [`Local::propose_until`] the time for one request is over.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn propose(&self, command: Command) -> Outcome {
        self.propose_until(command, Instant::now() + self.limits.request_timeout).await
    }

    /// Proposes `command` and waits until it is applied here, which is after a majority has it on
    /// disk. When it still waits for its round at `deadline`, it is given up.
    ///
    /// # Errors
    /// Every refusal but `OutcomeUnknown` means that nothing was proposed.
    pub(crate) async fn propose_until(&self, command: Command, deadline: Instant) -> Outcome {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let claim = Claim::default();
        // Whoever waited may have given up.
        let answer = move |outcome| drop(sender.send(outcome));
        self.enqueue(command, Some(claim.clone()), traces::current(), answer);
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            // A proposal answers before it is dropped.
            Ok(Err(_)) => Err(WriteRefusal::OutcomeUnknown("the node stopped".to_owned())),
            Err(_) if claim.take() => Err(WriteRefusal::NotLeader(None)),
            Err(_) => {
                let timeout = self.limits.request_timeout;
                Err(WriteRefusal::OutcomeUnknown(format!("not applied within {timeout:?}")))
            }
        }
    }

    /// Proposes `command`, as a part of `request` if that is traced; `answer` is called once, with what became of it.
    pub(crate) fn propose_with<A>(&self, command: Command, request: Option<TraceContext>, answer: A)
    where
        A: FnOnce(Outcome) + Send + 'static,
    {
        self.enqueue(command, None, request, answer);
    }

    fn enqueue<A>(&self, command: Command, claim: Option<Claim>, request: Option<TraceContext>, answer: A)
    where
        A: FnOnce(Outcome) + Send + 'static,
    {
        let place = match self.check(&command).and_then(|()| self.check_room(&command)) {
            Ok(()) => Arc::clone(&self.room).try_acquire_owned().map_err(|_| WriteRefusal::Overloaded),
            Err(refusal) => Err(refusal),
        };
        let place = match place {
            Ok(place) => place,
            Err(refusal) => {
                let outcome = Err(refusal);
                self.metrics.count_proposal(&outcome);
                return answer(outcome);
            }
        };
        let traced = self.stages.as_ref().zip(request);
        let traced =
            traced.map(|(stages, request)| Box::new(TracedWrite::new(stages, request, claim.is_none())));
        let command = command.with_quota(self.limits.data_bytes_max);
        let proposal = Proposal::new(command, answer, claim, Arc::clone(&self.metrics), traced, place);
        self.rounds.propose(proposal);
    }

    /// Refuses what some member could not apply: that would stop it for good.
    fn check(&self, command: &Command) -> Result<(), WriteRefusal> {
        let needed = command.check()?;
        if needed > LEVEL_OLDEST {
            let membership = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
            let level = level(membership.nodes().map(|(_, member)| member));
            if needed > level {
                let reason = format!(
                    "it needs level {needed}, and the cluster is at level {level}: upgrade every member, then run hearth cluster upgrade --commit"
                );
                return Err(Invalid::new("operation", reason).into());
            }
        }
        Ok(())
    }

    /// Refuses what would grow the data past the limit, or while the disk is nearly full; deletes pass, and so do
    /// overwrites that do not grow it, unless half of the disk's reserve is used up. What has to be remembered, when
    /// there is no room for that. And everything while the disk stalls, or the state cannot be trusted.
    ///
    /// The quota check only avoids useless log entries. The state machine enforces the quota.
    fn check_room(&self, command: &Command) -> Result<(), WriteRefusal> {
        // It hands over; whoever asks tries again with the next leader.
        if self.stall.lasting().is_some() || self.published.quarantine().get().is_some() {
            return Err(WriteRefusal::NotLeader(None));
        }
        self.answer_room.check(&self.published, &self.clock, command)?;
        let data_bytes_max = self.limits.data_bytes_max;
        let disk_low = self.disk.is_low();
        if !disk_low && self.published.data_bytes() + command.bytes().len() as u64 <= data_bytes_max {
            return Ok(());
        }
        let view = self.published.view();
        let (growth, puts) = match command.decode() {
            // It may have been applied already, and then only its answer is wanted again.
            Ok(Decoded { idempotency: Some(idempotency), .. })
                if view.answers.knows(&idempotency.key, view.clock_ms) =>
            {
                (0, false)
            }
            Ok(Decoded { op, .. }) => (view.growth_bytes(&op), view.puts(&op)),
            // It was decoded a moment ago.
            Err(_) => (0, false),
        };
        if disk_low && (growth > 0 || puts && self.disk.is_half_used()) {
            let (free_bytes, free_min) = (self.disk.free_bytes(), self.disk.free_min());
            return Err(WriteRefusal::DiskLow { free_bytes, free_min });
        }
        if growth > 0 && view.data_bytes.saturating_add_signed(growth) > data_bytes_max {
            return Err(WriteRefusal::StorageFull { data_bytes_max });
        }
        Ok(())
    }

    /// Counts a write that this node sent to the leader.
    pub(crate) fn note_forwarded(&self, result: &str) {
        self.metrics.count_forwarded(result);
    }

    /// Counts an answer to a question for a read index.
    pub(crate) fn note_read_index(&self, took: Duration) {
        self.metrics.read_index_duration_seconds.observe(took.as_secs_f64());
    }

    /// Renews sessions, if this node leads, and gives those of them that have ended. `second` is the node that passed them on
    /// after they had begun, and the vote that it held then.
    pub(crate) async fn renew_sessions(
        &self,
        ids: &[u64],
        second: Option<(u64, VoteV1)>,
    ) -> Option<Vec<u64>> {
        let ttl = |state: &State, id: &u64| Some(Duration::from_millis(state.session(*id)?.ttl_ms));
        let ttls = || self.published.look(|state| ids.iter().map(|id| ttl(state, id)).collect());
        let ended = self.sessions.renew(ids, ttls)?;
        // A leader that was replaced before they began does not count. One that is replaced later does no harm: the next
        // one gives them their whole time from then on.
        let is_seconded = second.is_some_and(|(node, held)| self.read_index.seconded(node, held).is_some());
        if !is_seconded {
            self.read_index.get().await.ok()?;
        }
        self.metrics.renewed_sessions.inc_by((ids.len() - ended.len()) as u64);
        Some(ended)
    }

    /// Counts a session whose client was silent for too long.
    pub(crate) fn note_expired_session(&self) {
        self.metrics.expired_sessions.inc();
    }

    /// Brings the number of sessions up to date; called before it is read.
    pub(crate) fn refresh_sessions(&self) {
        let count =
            if self.sessions.is_active() { self.published.look(|state| state.session_count()) } else { 0 };
        self.metrics.sessions.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// The cluster's clock as this node knows it.
    pub(crate) fn clock(&self) -> ClockV1 {
        self.clock.answer(self.published.clock_ms())
    }

    /// What this node knows of its state at the mark with log index `index`.
    pub(crate) fn state_hash(&self, index: u64) -> StateHashV1 {
        if let Some(difference) = self.published.quarantine().get() {
            return StateHashV1::Quarantined { index: difference.index };
        }
        // In this order: a mark is set before its index counts as applied.
        let applied = self.published.applied_index();
        match self.published.marks().at(index) {
            Some(Hashing::Done(digest)) => StateHashV1::Hashed(digest.into()),
            Some(Hashing::Underway) => StateHashV1::Hashing,
            Some(Hashing::Failed(reason)) => StateHashV1::Failed(reason),
            None if applied < index => StateHashV1::Behind { applied },
            None => StateHashV1::Missed,
        }
    }

    /// Takes this node out of service when its state at the mark with log index `index` is not what the majority
    /// agrees on.
    ///
    /// # Errors
    /// When it is the same, or this node does not know.
    pub(crate) fn doubt_state(&self, index: u64, agreed: Digest) -> Result<(), String> {
        match self.published.marks().at(index) {
            Some(Hashing::Done(own)) if own != agreed => {
                // When the contents are right, the hash that is kept of them is not.
                let own = if own.contents == agreed.contents { own.kept } else { own.contents };
                let difference = Difference { index, own, agreed: agreed.contents };
                self.published.quarantine().enter(difference);
                Ok(())
            }
            known => Err(format!("nothing differs from {agreed:?} at log index {index}: {known:?}")),
        }
    }

    /// How this node stands.
    pub(crate) fn status(&self) -> StatusV1 {
        let metrics = self.raft.metrics().borrow_watched().clone();
        self.published.look(|state| StatusV1 {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            http: self.http_advertise.clone(),
            state: format!("{:?}", metrics.state).to_lowercase(),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: state.revision(),
            keys: state.keys.len() as u64,
            data_bytes: state.data_bytes,
            disk_free_bytes: self.disk.free_bytes(),
            state_hash: state.hash,
        })
    }
}
