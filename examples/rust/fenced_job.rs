//! Runs a job under a lock and saves its progress. If the worker is paused until it loses the lock,
//! another worker continues the job, and the first one can no longer overwrite the progress.
//!
//! Usage: `cargo run --example fenced_job [JOB [STEPS]]`

mod connection;

use std::env;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hearth_client::locks::LockRequest;
use hearth_client::sessions::{NewSession, Session};
use hearth_client::store::{Code, Table};

/// Time after which a crashed or paused worker loses the lock.
const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = env::args().skip(1);
    let job = arguments.next().unwrap_or("report".to_owned());
    let steps = arguments.next().map_or(Ok(100), |text| text.parse());
    let steps = steps.context("STEPS must be a number")?;

    let new_session = NewSession { ttl: TTL, name: job.clone() };
    let client = connection::client()?;
    let session = client.open_session_with_keepalive(&new_session).await?;
    let result = run(&session, &job, steps).await;
    // Closing the session releases the lock.
    result.and(session.close().await.context("cannot release the lock"))
}

async fn run(session: &Session, job: &str, steps: u64) -> Result<()> {
    let lock = session.lock(job, &LockRequest::default(), None).await?;
    let lock = lock.context("the wait has no deadline")?;
    println!("acquired {job} with token {}", lock.token);
    // Checking the lock before a write would not be enough: the process can be paused in between.
    // With a fence, the cluster checks the lock and applies the write atomically.
    let store = session.client().fenced(lock.if_fence_value().parse()?).store();

    // Read the progress only now, when the previous holder can no longer change it.
    let key = Table::<u64>::new("").key(format!("{job}/progress"));
    let done = store.get(&key).await?.map_or(0, |entry| entry.value);
    for step in done + 1..=steps {
        // The work. A successor repeats a step that was not saved. Pass `lock.token` to external
        // systems, which must reject a token that is lower than the highest they have seen.
        tokio::time::sleep(Duration::from_millis(250)).await;

        match store.put(&key, &step).await {
            Err(error) if error.code() == Code::LockLost => {
                bail!("step {step} was rejected: the lock is lost")
            }
            result => result?,
        };
        println!("saved step {step}");
    }
    println!("{job} is complete");
    Ok(())
}
