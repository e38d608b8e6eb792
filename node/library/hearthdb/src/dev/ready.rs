//! Polls `GET /readyz` on every node until it returns 200 or reports that the node was removed from
//! the cluster, and finds the leader.
//!
//! The HTTP/1.1 request is written by hand, because the node does not depend on the client crate.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Timeout for one probe.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of response bytes to read.
const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// The prefix of the `/readyz` check that fails permanently once the node has been removed from the
/// cluster.
const MEMBER_FAILED_PREFIX: &str = "member failed: ";

/// Waits until all `nodes` (name and HTTP address) are ready, and returns the names of those that
/// were removed from the cluster. Fails after `ready_timeout`, or if all were removed, with the
/// reason why each node is not ready.
pub(super) async fn wait_until_ready(
    nodes: &[(String, SocketAddr)],
    poll_interval: Duration,
    ready_timeout: Duration,
) -> Result<Vec<String>, String> {
    let deadline = Instant::now() + ready_timeout;
    let waiting = nodes.iter().map(|(name, address)| async move {
        let reason = wait_for_node(*address, poll_interval, deadline).await.err()?;
        Some((name, reason))
    });
    let failing: Vec<_> = join_all(waiting).await.into_iter().flatten().collect();
    if failing.len() < nodes.len()
        && failing.iter().all(|(_, reason)| reason.starts_with(MEMBER_FAILED_PREFIX))
    {
        return Ok(failing.into_iter().map(|(name, _)| name.clone()).collect());
    }
    let failing: Vec<String> =
        failing.iter().map(|(name, reason)| format!("{name}: {reason}")).collect();
    Err(failing.join("; "))
}

/// Waits for one node. After the deadline, returns the reason from its last probe.
async fn wait_for_node(
    address: SocketAddr,
    poll_interval: Duration,
    deadline: Instant,
) -> Result<(), String> {
    loop {
        let reason = match timeout(RESPONSE_TIMEOUT, get(address, "/readyz?verbose")).await {
            Err(_) => "no response".to_owned(),
            Ok(Err(error)) => error.kind().to_string(),
            Ok(Ok(response)) => match parse_readiness(&response) {
                Ok(()) => return Ok(()),
                Err(reason) => reason,
            },
        };
        // The setup is the last check, and may take any time.
        let is_late = Instant::now() >= deadline && !reason.starts_with("setup failed");
        if is_late || reason.starts_with(MEMBER_FAILED_PREFIX) {
            return Err(reason);
        }
        sleep(poll_interval).await;
    }
}

/// Returns whether a node reports that it is the leader. One that does not respond is not.
pub(super) async fn is_leader(address: SocketAddr) -> bool {
    let response = timeout(RESPONSE_TIMEOUT, get(address, "/leader")).await;
    matches!(response, Ok(Ok(response)) if parse_readiness(&response).is_ok())
}

/// Returns the raw response, up to the size limit.
async fn get(address: SocketAddr, target: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy_owned(response))
}

/// Succeeds if the status is 200. Otherwise returns the failing checks, from lines of the form
/// `[-]name failed: reason`.
fn parse_readiness(response: &str) -> Result<(), String> {
    let status =
        response.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)).unwrap_or("none");
    if status == "200" {
        return Ok(());
    }
    let failing: Vec<&str> = response.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
    if failing.is_empty() { Err(format!("status {status}")) } else { Err(failing.join(", ")) }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::dev::options::node_name;
    use crate::dev::tests::{NOT_READY, READY, TIMEOUT, serve};

    /// Waits for the nodes `n1`, `n2` and so on.
    async fn wait(addresses: &[SocketAddr], timeout: Duration) -> Result<Vec<String>, String> {
        let nodes: Vec<_> = (0..).map(node_name).zip(addresses.iter().copied()).collect();
        wait_until_ready(&nodes, Duration::from_millis(1), timeout).await
    }

    #[test]
    fn parses_readiness_and_failing_checks() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n[+]storage ok\n", Ok(())),
            (NOT_READY, Err("leader failed: none")),
            (
                "HTTP/1.1 503 Service Unavailable\r\n\r\n[-]a failed: x\r\n[-]b failed: y",
                Err("a failed: x, b failed: y"),
            ),
            ("HTTP/1.1 404 Not Found\r\n\r\n", Err("status 404")),
            ("SSH-2.0-OpenSSH\r\n", Err("status none")),
            ("", Err("status none")),
        ] {
            assert_eq!(parse_readiness(response), expected.map_err(str::to_owned), "{response}");
        }
    }

    #[tokio::test]
    async fn waits_until_every_node_is_ready() {
        let probes = AtomicUsize::new(0);
        let slow =
            serve(
                move || {
                    if probes.fetch_add(1, Ordering::Relaxed) < 3 { NOT_READY } else { READY }
                },
            )
            .await;
        let quick = serve(|| READY).await;
        assert_eq!(wait(&[slow, quick], TIMEOUT).await, Ok(vec![]));
    }

    #[tokio::test]
    async fn does_not_wait_for_removed_member() {
        const REMOVED: &str = "HTTP/1.1 503 Service Unavailable\r\n\
            \r\n\
            [-]member failed: removed\n\
            [-]leader failed: none\n";
        let (ready, removed) = (serve(|| READY).await, serve(|| REMOVED).await);
        assert_eq!(wait(&[ready, removed], TIMEOUT).await.unwrap(), ["n2"]);
        let reason = wait(&[removed], TIMEOUT).await.unwrap_err();
        assert_eq!(reason, "n1: member failed: removed, leader failed: none");
    }

    #[tokio::test]
    async fn timeout_reports_unready_nodes_and_reasons() {
        let failing = serve(|| NOT_READY).await;
        let ready = serve(|| READY).await;
        // Outside the ephemeral range, so no concurrent test can bind it.
        let closed = SocketAddr::from(([127, 0, 0, 1], 1));
        let reason = wait(&[failing, ready, closed], Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(reason, "n1: leader failed: none; n3: connection refused");
    }
}
