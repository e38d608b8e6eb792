//! Checks that the ports are free before any node starts, so that the error can name the port.

use std::io;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};

use crate::dev::options::{DevOptions, node_name};
use crate::dev::output::LineSender;

/// Maximum time to wait for a port to become free. The nodes of a killed supervisor take a moment
/// to shut down.
pub(super) const PORT_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A port that another process is listening on.
struct BusyPort {
    /// A description of the port and its purpose.
    port: String,
    /// The flag that selects a different port.
    flag: &'static str,
}

/// Waits up to `timeout` until all ports can be bound, and reports the wait to `output`.
///
/// The ports are released before this returns. If another process takes one before its node binds
/// it, the node reports the error.
///
/// # Errors
/// The error names the first port that cannot be bound.
pub(super) async fn wait_until_free(
    options: &DevOptions,
    timeout: Duration,
    output: &LineSender,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    let mut is_reported = false;
    while let Some(BusyPort { port, flag }) = find_busy_port(options)? {
        if Instant::now() >= deadline {
            bail!(
                "{port} is in use. Stop the process that is listening on it, or choose other \
                 ports with {flag}"
            );
        }
        if !is_reported {
            is_reported = true;
            output.print(&format!(
                "{port} is in use; waiting up to {timeout:?} in case previous nodes are still \
                 shutting down"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Enables the etcd API on its default ports, unless they are taken, for example by etcd itself.
pub(super) fn with_default_etcd_ports(options: DevOptions, output: &LineSender) -> DevOptions {
    if options.etcd_base_port.is_some() || !cfg!(feature = "etcd") {
        return options;
    }
    let port = options.base_port.wrapping_sub(8080 - 2379);
    let enabled = DevOptions { etcd_base_port: Some(port), ..options.clone() }.validated();
    enabled.ok().filter(|it| matches!(find_busy_port(it), Ok(None))).unwrap_or_else(|| {
        output.print(&format!(
            "the etcd API is disabled, because the ports from {port} on are not free. Choose others \
             with --etcd-base-port"
        ));
        options
    })
}

fn find_busy_port(options: &DevOptions) -> anyhow::Result<Option<BusyPort>> {
    for index in 0..options.nodes {
        for (address, purpose, flag) in [
            (Some(options.http_address(index)), "HTTP", "--base-port"),
            (Some(options.peer_address(index)), "peers", "--peer-base-port"),
            (options.app_address(index), "application", "--app-base-port"),
            (options.etcd_address(index), "etcd API", "--etcd-base-port"),
        ] {
            let Some(address) = address else { continue };
            let port = format!("port {} ({purpose} of {})", address.port(), node_name(index));
            match TcpListener::bind(address) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    return Ok(Some(BusyPort { port, flag }));
                }
                Err(error) => bail!("cannot bind {port}: {error}. Choose other ports with {flag}"),
            }
        }
    }
    Ok(None)
}
