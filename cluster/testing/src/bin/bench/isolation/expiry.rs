//! Measures how much a mass expiry delays an unrelated session and key.
//!
//! Each TTL is the time left until a common deadline when its request is sent. The real deadlines
//! are later by up to one request latency, and expiry is detected by polling, so the results are
//! upper bounds.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_testing::http::Reply;

use super::api::{ApiClient, RETRY_DELAY, Request};
use super::scenarios::SMALL_VALUE_BYTES;

/// Time between the deadline of the bulk items and that of the probes.
const PROBE_DELAY: Duration = Duration::from_millis(300);
/// Minimum TTL of a session.
const TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum wait for an expiry.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);

/// Header of the table whose rows [`measure`] prints.
pub const HEADER: &str = "| kind | count | probe session late, ms | probe key late, ms | \
    all expired after, ms |\n\
    |---|--:|--:|--:|--:|";

/// The kind of item that expires in bulk.
#[derive(Clone, Copy, Debug)]
pub enum ItemKind {
    Sessions,
    Keys,
}

/// Creates `count` items that all expire after `lead_time`, and prints one table row.
pub async fn measure(
    api: &ApiClient,
    kind: ItemKind,
    count: usize,
    lead_time: Duration,
) -> Result<()> {
    let due = Instant::now() + lead_time;
    let list_path = match kind {
        ItemKind::Sessions => {
            let create = |_| Request::post(format!("v1/sessions?ttl={}", ttl_until(due)), "");
            api.send_all(64, &[201], (0..count).map(create)).await?;
            "v1/sessions?limit=1"
        }
        ItemKind::Keys => {
            api.put_keys(count, SMALL_VALUE_BYTES, || {
                format!(r#","ttl":"{}""#, ttl_until(due))
            })
            .await?;
            "v1/kv?prefix=data/&limit=1"
        }
    };
    let probe_due = due + PROBE_DELAY;
    let session = api
        .create_session(&format!("ttl={}", ttl_until(probe_due)))
        .await?;
    api.send_for_json(&Request::put(
        format!("v1/kv/probe?ttl={}", ttl_until(probe_due)),
        "",
    ))
    .await?;
    let needed = (due - lead_time).elapsed() + TTL_MIN;
    ensure!(
        needed < lead_time,
        "creating {count} items needs {needed:.1?}, more than {lead_time:?}. Increase --expiry-lead"
    );

    let is_missing = |reply: &Reply| Ok(reply.status == 404);
    // The probe session has the highest ID, so it is listed first only after all other sessions
    // have expired.
    let is_drained = |reply: &Reply| {
        Ok(reply.json()?["items"]
            .get(0)
            .is_none_or(|item| item["session"] == session))
    };
    let (session_ms, key_ms, bulk_ms) = tokio::try_join!(
        lateness_ms(
            api,
            Request::get(format!("v1/sessions/{session}")),
            probe_due,
            is_missing
        ),
        lateness_ms(api, Request::get("v1/kv/probe"), probe_due, is_missing),
        lateness_ms(api, Request::get(list_path), due, is_drained),
    )?;
    println!("| {kind:?} | {count} | {session_ms} | {key_ms} | {bulk_ms} |");
    Ok(())
}

fn ttl_until(due: Instant) -> String {
    format!(
        "{}ms",
        due.saturating_duration_since(Instant::now())
            .max(TTL_MIN)
            .as_millis()
    )
}

/// Polls from `due` until the response shows the expiry.
async fn lateness_ms(
    api: &ApiClient,
    request: Request,
    due: Instant,
    has_expired: impl Fn(&Reply) -> Result<bool>,
) -> Result<u128> {
    tokio::time::sleep_until(due.into()).await;
    while !has_expired(&api.send(&request, &[200, 404]).await?)? {
        ensure!(
            due.elapsed() < EXPIRY_TIMEOUT,
            "an expiry is more than {EXPIRY_TIMEOUT:?} late"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(due.elapsed().as_millis())
}
