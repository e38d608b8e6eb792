//! The background work of an application.
//!
//! A [`singleton`] and the [`worker`] of a queue each run on one node at a time: the one whose
//! [`session`] holds their lock. Their writes carry a fencing token, so the state machine rejects those of
//! a former holder. When a lock is free, [`placement`] chooses the next node. A [`schedule`] only
//! enqueues, and needs no lock.
//!
//! # When a node dies
//! A job shares its process with the store, so one that exhausts the memory crashes a voter. If it then ran
//! on the next voter, it would take the quorum. But nothing tells such a death from `kill -9`, a pause or a
//! partition, so the rule does not ask for the cause: **a lock moves when its session ends, and whatever
//! was running under it is *interrupted*.** As in River and Oban, that counts against the job, and never
//! against its queue.
//!
//! Suppose that the upload X crashes n1, one of three voters, while the upload Y runs beside it:
//!
//! | Time | Event |
//! |---|---|
//! | 5 s | The session of n1 expires, and its queues move. Those that were idle continue at once. |
//! | 5 s | n2 records X and Y as interrupted. No voter is [spare](members::can_lose_this_node), so they wait. |
//! | 35 s | The queue starts fresh jobs again. It has waited, because they may share the bug. |
//! | n1 is back | X and Y run on n2, while no other queue runs an interrupted job. X crashes n2. |
//! | n2 is back | Each now runs beside no other interrupted job, so Y completes. X crashes n3, and has failed. |
//!
//! A singleton has no fresh work to turn to. It waits as a queue does, and backs off instead of failing.
//!
//! A node that stops, or that the [`watchdog`] finds blocked, interrupts nothing. It drops its singletons,
//! and releases the locks of its queues. It keeps their sessions, so that its attempts can still commit.
//!
//! **Known shortcoming.** Singletons and fresh jobs can still crash one voter after another. Only the setting
//! `no_jobs` on every voter excludes that.

pub(crate) mod leader_clock;
pub(crate) mod members;
mod placement;
pub(crate) mod schedule;
mod session;
pub(crate) mod singleton;
mod tenure;
pub(crate) mod watchdog;
pub(crate) mod worker;

use std::sync::Arc;
use std::time::Duration;

use hearthdb_raft::RaftStore;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_server::status::jobs::DeclaredJobs;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::scheduler::Scheduler;
use hearthdb_state::command::context::Fence;
use hearthdb_store::Store;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::options::NodeOptions;
use crate::jobs::schedule::{ScheduleDeclaration, ScheduleRunner};
use crate::jobs::singleton::Singleton;
use crate::jobs::worker::Worker;

/// Maximum time for which an interrupted queue or singleton waits for a spare voter.
const SPARE_WAIT_MS_MAX: u64 = 30_000;
/// The interval at which to check a condition that no watch covers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The jobs that an application declares.
#[derive(Default)]
pub(crate) struct JobDeclarations {
    pub(crate) singletons: Vec<Singleton>,
    pub(crate) workers: Vec<Worker>,
    pub(crate) schedules: Vec<ScheduleDeclaration>,
}

/// The valid declarations of an application, until the store is open.
pub(crate) struct Jobs {
    singletons: Vec<Singleton>,
    workers: Vec<Worker>,
    schedules: Vec<ScheduleRunner>,
}

impl Jobs {
    /// Checks the declarations, which needs no node.
    pub(crate) fn validate(
        JobDeclarations { singletons, workers, schedules }: JobDeclarations,
        options: &NodeOptions,
    ) -> anyhow::Result<Self> {
        singleton::validate(&singletons)?;
        worker::validate(&workers)?;
        let schedules = ScheduleRunner::prepare(schedules, &options.store.clock_shift)?;
        Ok(Self { singletons, workers, schedules })
    }

    pub(crate) fn prepare(
        declarations: JobDeclarations,
        node: &NodeState,
        options: &NodeOptions,
    ) -> anyhow::Result<Self> {
        let Self { mut singletons, mut workers, schedules } =
            Self::validate(declarations, options)?;
        // Such a node does not know the jobs of its application.
        if !options.is_store_only {
            node.hosted.jobs.declare(DeclaredJobs {
                singleton_locks: singletons
                    .iter()
                    .map(|singleton| singleton.lock.clone())
                    .collect(),
                queue_locks: workers.iter().map(Worker::lock).collect(),
                schedules: schedules.iter().map(ScheduleRunner::name_and_definition).collect(),
            });
        }
        if !options.runs_jobs {
            tracing::info!("no_jobs is set, so this node runs no worker and no singleton");
            singletons.clear();
            workers.clear();
        }
        Ok(Self { singletons, workers, schedules })
    }

    /// Spawns the tasks of the jobs, which end when the node stops.
    pub(crate) fn spawn(self, host: &JobHost) -> Vec<JoinHandle<()>> {
        let supervisor = &host.node.supervisor;
        let status =
            supervisor.restarting("schedule status", host.clone(), schedule::cursor::supervise);
        let mut tasks = vec![tokio::spawn(status)];
        for worker in self.workers {
            let start = move |host| worker.clone().run(host);
            tasks.push(tokio::spawn(supervisor.restarting("queue worker", host.clone(), start)));
        }
        for mut schedule in self.schedules {
            let host = host.clone();
            tasks.push(tokio::spawn(async move {
                while host.node.supervisor.must_restart("schedule", schedule.run(&host)).await {}
            }));
        }
        for singleton in self.singletons {
            let start = move |host| singleton.clone().run(host);
            tasks.push(tokio::spawn(supervisor.restarting("singleton", host.clone(), start)));
        }
        tasks
    }
}

/// The node on which jobs run.
#[derive(Clone)]
pub(crate) struct JobHost {
    pub(crate) node: Arc<NodeState>,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) raft: Arc<RaftStore>,
    pub(crate) stop: StopSignal,
    pub(crate) shutdown_timeout: Duration,
}

impl JobHost {
    /// Returns a store that acts as the application.
    fn store(&self, fence: Option<Fence>) -> Store {
        LocalStore::new(&self.scheduler, self.node.application.clone(), fence).store()
    }

    async fn wait_until_blocked(&self) {
        self.node.hosted.health.wait_for(ApplicationState::Blocked).await;
    }
}

/// Becomes true when the jobs of a node must stop.
#[derive(Clone)]
pub(crate) struct StopSignal(pub(crate) watch::Receiver<bool>);

impl StopSignal {
    fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    async fn wait(&self) {
        // A node that is killed in a test drops the sender, and must hand over nothing.
        if self.0.clone().wait_for(|is_set| *is_set).await.is_err() {
            std::future::pending().await
        }
    }

    /// Runs `task`, unless the signal comes first.
    async fn cancel<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.wait() => None,
            result = task => Some(result),
        }
    }
}
