//! Grows the HTTP/2 flow-control windows of a distant client to the bandwidth-delay product.
//!
//! A nearby client keeps small windows, so that thousands of its large calls can wait for memory
//! without their data. hyper's adaptive window does not fit: it makes the window of the connection
//! as small as that of a stream, so the waiting calls would block all others.

use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use crate::connections::connection::Connection;
use crate::limits::STREAM_WINDOW_BYTES;

/// Number of connections to the HTTP API whose windows may have grown. No budget covers their unread
/// data.
pub(super) const GROWN_WINDOWS_MAX: usize = 32;
/// The throughput that a window should allow, about 1 Gbit/s.
const BYTES_PER_MS: usize = 128 * 1024;
/// Number of pings that must all be slow. Fewer would take a busy client for a distant one.
const PINGS: usize = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Measures the round-trip time, and waits until the memory allows a larger window. Returns its
/// size, and a permit to hold until the connection ends. Returns `None` if the client is nearby.
pub(super) async fn grown_window(
    connection: &Connection,
    mut pings: PingPong,
) -> Option<(u32, Option<SemaphorePermit<'_>>)> {
    let (server, mut bytes) = (&connection.server, usize::MAX);
    loop {
        // A retry measures again, because the load that prevented growth also delayed the pings.
        for _ in 0..PINGS {
            let started = Instant::now();
            pings.ping(Ping::opaque()).await.ok()?;
            bytes = bytes.min(usize::try_from(started.elapsed().as_millis()).ok()? * BYTES_PER_MS);
            if bytes <= 2 * STREAM_WINDOW_BYTES as usize {
                return None;
            }
        }
        let permit = (!server.service.serves_grpc).then(|| server.grown_windows.try_acquire());
        if let Ok(permit) = permit.transpose()
            && let Some(bytes_max) =
                server.node.store.get().and_then(|it| it.buffers.window_bytes_max())
        {
            let bytes = u32::try_from(bytes.min(bytes_max)).ok()?;
            return Some((*connection.buffer_share.window_bytes.get_or_init(|| bytes), permit));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
