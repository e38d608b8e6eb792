//! A watcher that reads late, and checks that its stream never looked healthy while it was stale.
//!
//! Arrival times prove nothing, because either side may be paused and heartbeats may wait in a
//! buffer. However, a node sends the nth heartbeat at least n intervals after the stream was
//! requested. The number of heartbeats before an event therefore gives a lower bound on staleness,
//! which delays only reduce.

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::time::sleep;

use super::actor::{Actor, Invariant, RETRY_DELAY};

/// The server flag for the heartbeat interval that the staleness check assumes.
pub const HEARTBEAT_FLAG: &str = "--watch-heartbeat-interval=250ms";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A node ends stale streams after five election timeouts, or 3 s by default. The rest is margin.
const STALENESS_MAX: Duration = Duration::from_secs(8);
/// A partition of this duration exposes a node that keeps stale streams open.
pub const LONG_PARTITION: Duration = Duration::from_secs(STALENESS_MAX.as_secs() + 6);

pub(super) async fn run(mut actor: Actor) -> Result<()> {
    while let Some(name) = actor.next_episode() {
        let (key, requested_at) = (format!("{name}/key"), Instant::now());
        let Ok(mut stream) = actor.home_node().watch(&key, "").await else {
            sleep(10 * RETRY_DELAY).await;
            continue;
        };
        sleep(actor.random_delay()).await;
        actor.request_with_retries(&format!("PUT /v1/kv/{key}"), "", &[200, 201]).await?;
        let acknowledged_after = requested_at.elapsed();
        let next = stream.next_event().await;
        let staleness =
            (HEARTBEAT_INTERVAL * stream.heartbeats()).saturating_sub(acknowledged_after);
        let evidence =
            format!("{key}: heartbeats continued for {staleness:?} after the write, then {next:?}");
        actor.record_check(Invariant::StreamIsCurrentOrEnds, staleness <= STALENESS_MAX, evidence);
    }
    Ok(())
}
