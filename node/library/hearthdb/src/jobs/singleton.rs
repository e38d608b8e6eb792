//! Functions that run on one node at a time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use futures_util::future::BoxFuture;
use hearthdb_model::keys::{PAUSED_BY_RESTORE, QUEUE_PREFIX, QUEUES_PAUSED_KEY};
use hearthdb_model::limits::NAME_BYTES_MAX;
use hearthdb_model::terminal::shell_quote;
use hearthdb_store::{Code, Key, Store};
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep, timeout};

use crate::jobs::members::can_lose_this_node;
use crate::jobs::session::{CLOSE_TIMEOUT, LEASE};
use crate::jobs::tenure::{HolderRecord, RECORDS, Tenure};
use crate::jobs::{JobHost, RETRY_DELAY, SPARE_WAIT_MS_MAX, watchdog};

/// The delay after an error. It doubles while the job keeps failing on this node.
const ERROR_DELAY_MIN: Duration = Duration::from_millis(250);
const ERROR_DELAY_MAX: Duration = Duration::from_secs(30);
/// The delay after the second interruption. It doubles with each further one.
const BACKOFF_MS_MIN: u64 = 15_000;
const BACKOFF_MS_MAX: u64 = 600_000;

type Start = dyn Fn(Store) -> BoxFuture<'static, hearthdb_store::Result<()>> + Send + Sync;

/// The arguments of [`App::singleton`](crate::App::singleton).
#[derive(Clone)]
pub(crate) struct Singleton {
    pub(crate) lock: String,
    pub(crate) start: Arc<Start>,
}

pub(super) fn validate(singletons: &[Singleton]) -> anyhow::Result<()> {
    for (index, Singleton { lock, .. }) in singletons.iter().enumerate() {
        let is_unique = singletons[..index].iter().all(|other| other.lock != *lock);
        ensure!(is_unique, "there are two singletons named {lock:?}. Rename one");
        ensure!(
            !lock.starts_with(QUEUE_PREFIX),
            "the name {lock:?} is reserved for a queue. Rename the singleton"
        );
        ensure!(
            lock.len() <= NAME_BYTES_MAX && !lock.contains('\0'),
            "the name of the singleton {lock:?} has NUL or over {NAME_BYTES_MAX} bytes. Rename it"
        );
    }
    Ok(())
}

impl Singleton {
    /// Competes for the lock and runs the job, until the node stops.
    pub(super) async fn run(self, host: JobHost) {
        let job = &self.lock;
        host.stop.cancel(self.wait_after_restore(&host)).await;
        let mut error_delay = ERROR_DELAY_MIN;
        while let Some(mut tenure) = Tenure::acquire(&host, job).await {
            self.count_interruption(&host, &mut tenure);
            if must_wait(&host, &tenure.record).await {
                Self::release(&host, tenure).await;
                host.stop.cancel(self.wait_after_interruption(&host)).await;
                continue;
            }
            let started = Instant::now();
            let ended = tokio::select! {
                biased;
                () = host.stop.wait() => return Self::release(&host, tenure).await,
                () = host.wait_until_blocked() => Err(anyhow!("the application is blocked")),
                loss = tenure.session.lost() => Err(loss),
                ended = self.run_until_error(&host, &tenure) => ended,
            };
            Self::release(&host, tenure).await;
            let pause = match ended {
                Ok(error) => {
                    if started.elapsed() > 4 * ERROR_DELAY_MAX {
                        error_delay = ERROR_DELAY_MIN;
                    }
                    host.node.hosted.jobs.count_failure(job);
                    tracing::error!(job, error, "the job failed; it will start again");
                    let next = (2 * error_delay).min(ERROR_DELAY_MAX);
                    std::mem::replace(&mut error_delay, next)
                }
                Err(error) => {
                    tracing::warn!(job, "this node stopped running the job: {error:#}");
                    ERROR_DELAY_MIN
                }
            };
            host.stop.cancel(sleep(pause)).await;
        }
    }

    /// Waits until an operator has resumed a restored cluster, which may be a copy of one that still runs.
    async fn wait_after_restore(&self, host: &JobHost) {
        let job = &self.lock;
        let mut has_logged = false;
        loop {
            match is_paused_by_restore(host).await {
                Ok(false) => return,
                Ok(true) if has_logged => {}
                Ok(true) => {
                    tracing::warn!(
                        job,
                        "the cluster was restored, so the singleton waits for `hearth queue resume --all`"
                    );
                    has_logged = true;
                }
                // A missing leader is logged elsewhere.
                Err(_) if host.raft.leader_id().is_none() => {}
                Err(error) => {
                    if host.node.hosted.jobs.log_throttle.should_log(job) {
                        tracing::warn!(
                            job,
                            "cannot tell if the job is paused; retrying: {error:#}"
                        );
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the job's error or panic. A job that succeeds keeps its lock, so that it is not repeated.
    async fn run_until_error(&self, host: &JobHost, tenure: &Tenure) -> anyhow::Result<String> {
        tenure.record_start().await?;
        tracing::info!(job = self.lock, "the job runs on this node");
        let start = Arc::clone(&self.start);
        let store = tenure.store.clone();
        if let Err(error) =
            watchdog::run_on_application_runtime(
                &host.node.hosted,
                async move { start(store).await },
            )
            .await
        {
            return Ok(error);
        }
        tenure.record_end().await?;
        std::future::pending().await
    }

    async fn release(host: &JobHost, tenure: Tenure) {
        // If this fails, the next holder counts an interruption.
        let time_max = if host.stop.is_set() { CLOSE_TIMEOUT } else { LEASE };
        drop(timeout(time_max, tenure.record_end()).await);
        tenure.session.close().await;
    }

    fn count_interruption(&self, host: &JobHost, tenure: &mut Tenure) {
        let Some(node) = &tenure.lost_node else { return };
        let record = &mut tenure.record;
        let now_ms = host.raft.now_ms();
        if now_ms.saturating_sub(record.interrupted_at_ms) > 2 * BACKOFF_MS_MAX {
            record.interruptions = 0;
        }
        record.interruptions = record.interruptions.saturating_add(1);
        record.interrupted_at_ms = now_ms;
        tracing::warn!(
            job = self.lock,
            node,
            interruptions = record.interruptions,
            "the singleton was interrupted, and may have crashed its node. It backs off for {} s, and \
             waits up to {} s for a spare voter. To start it now, run hearth kv delete {}",
            backoff_ms(record.interruptions) / 1000,
            SPARE_WAIT_MS_MAX / 1000,
            shell_quote(RECORDS.key(&self.lock).as_str())
        );
    }

    /// Waits without the lock, so that the status and the alerts show that the job does not run.
    async fn wait_after_interruption(&self, host: &JobHost) {
        loop {
            sleep(RETRY_DELAY).await;
            // The attempt to take the lock reports an error.
            let Ok(record) = HolderRecord::read(&host.store(None), &self.lock).await else {
                return;
            };
            if !must_wait(host, &record).await {
                return;
            }
        }
    }
}

async fn is_paused_by_restore(host: &JobHost) -> anyhow::Result<bool> {
    host.raft.wait_for_leader().await?;
    match host.store(None).get(Key::<Box<RawValue>>::new(QUEUES_PAUSED_KEY)).await {
        Ok(entry) => Ok(entry.is_some_and(|entry| entry.value.get() == PAUSED_BY_RESTORE)),
        // Any value pauses the queues.
        Err(error) if error.code() == Code::UnexpectedValue => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn must_wait(host: &JobHost, record: &HolderRecord) -> bool {
    let waited_ms = host.raft.now_ms().saturating_sub(record.interrupted_at_ms);
    waited_ms < backoff_ms(record.interruptions)
        || waited_ms < SPARE_WAIT_MS_MAX && !can_lose_this_node(&host.raft).await
}

fn backoff_ms(interruptions: u32) -> u64 {
    let Some(doublings) = interruptions.checked_sub(2) else { return 0 };
    BACKOFF_MS_MIN.saturating_mul(2_u64.saturating_pow(doublings)).min(BACKOFF_MS_MAX)
}
