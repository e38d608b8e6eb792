//! Sends one request per key, to set up or clean up a benchmark.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::load::Requester;

/// Timeout of one request. Longer than any server-side request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of attempts per key.
const ATTEMPTS_MAX: u32 = 50;
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends one request of type 0 for each key in `keys`, in roughly ascending order,
/// retrying on failure. Increments `completed_keys` after each key.
///
/// # Errors
/// Returns the last error if all attempts for a key fail.
pub async fn send_per_key<R: Requester + Send + 'static>(
    requesters: Vec<R>,
    keys: Range<u32>,
    completed_keys: &Arc<AtomicU32>,
) -> Result<(), String> {
    let step = requesters.len().max(1);
    let mut tasks = JoinSet::new();
    for (mut requester, first) in requesters.into_iter().zip(keys.clone()) {
        let (keys, completed_keys) = ((first..keys.end).step_by(step), Arc::clone(completed_keys));
        tasks.spawn(async move {
            for key in keys {
                send_with_retry(&mut requester, key).await?;
                completed_keys.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, String>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.map_err(|error| error.to_string())??;
    }
    Ok(())
}

async fn send_with_retry(requester: &mut impl Requester, key: u32) -> Result<(), String> {
    let mut last_error = String::new();
    for _ in 0..ATTEMPTS_MAX {
        match timeout(REQUEST_TIMEOUT, requester.send_request(0, key)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => last_error = reason,
            Err(_) => last_error = "the request timed out".to_owned(),
        }
        sleep(RETRY_DELAY).await;
    }
    Err(format!("key {key} failed after {ATTEMPTS_MAX} attempts: {last_error}"))
}
