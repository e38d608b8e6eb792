//! A peer's `host:port`, and what earlier connections have shown about it.
//!
//! Each connection looks the name up, so a changed address is noticed. If the lookup is slow or
//! fails, the previous result is used, so an outage of DNS does not separate running members.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::transport::socket::tcp::TcpStream;

/// Time to wait for a lookup if the result of an earlier one is known.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeout for establishing a TCP connection, which takes one round trip. It does not grow, because
/// the kernel retries ever more rarely, and would notice the end of a partition late.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An address that this node dials.
pub(crate) struct Endpoint {
    pub(crate) address: String,
    /// The time until the previous handshake completed or failed.
    pub(crate) handshake_time: Mutex<Duration>,
    resolution: watch::Sender<Resolution>,
}

#[derive(Default)]
struct Resolution {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    last_error: String,
    /// A lookup occupies a thread and cannot be cancelled, so only one runs at a time.
    is_pending: bool,
}

impl Endpoint {
    pub(crate) fn new(address: &str) -> Arc<Self> {
        Arc::new(Self {
            address: address.to_owned(),
            handshake_time: Mutex::default(),
            resolution: watch::Sender::default(),
        })
    }

    /// Opens a TCP connection.
    pub(crate) async fn dial(&self) -> io::Result<TcpStream> {
        timeout(CONNECT_TIMEOUT, self.dial_each_address()).await?
    }

    async fn dial_each_address(&self) -> io::Result<TcpStream> {
        #[cfg(all(test, feature = "simulation"))]
        if turmoil::in_simulation() {
            return TcpStream::connect(self.address.as_str()).await;
        }
        let mut last_error = io::ErrorKind::AddrNotAvailable.into();
        for address in self.resolve(tokio::net::lookup_host(self.address.clone())).await? {
            match TcpStream::connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns the newest known addresses. `lookup` continues in the background if it is slow.
    async fn resolve(
        &self,
        lookup: impl Future<Output = io::Result<impl IntoIterator<Item = SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if self.resolution.send_if_modified(|it| !std::mem::replace(&mut it.is_pending, true)) {
            let resolution = self.resolution.clone();
            tokio::spawn(async move {
                let result = lookup.await;
                resolution.send_modify(|resolution| {
                    resolution.is_pending = false;
                    match result {
                        Ok(addresses) => resolution.addresses = addresses.into_iter().collect(),
                        Err(error) => resolution.last_error = error.to_string(),
                    }
                });
            });
        }
        let mut resolution = self.resolution.subscribe();
        // After the timeout, an earlier result is good enough.
        drop(timeout(REFRESH_TIMEOUT, resolution.wait_for(|it| !it.is_pending)).await);
        let usable = resolution.wait_for(|it| !it.is_pending || !it.addresses.is_empty()).await;
        let usable = usable.map_err(io::Error::other)?;
        if usable.addresses.is_empty() {
            return Err(io::Error::other(usable.last_error.clone()));
        }
        Ok(usable.addresses.clone())
    }
}

#[cfg(all(test, feature = "simulation"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_keeps_the_address_until_a_lookup_returns_another() {
        let endpoint = Endpoint::new("n1:1");
        let resolve = async |delay_s, port: Option<u16>| {
            let lookup = async move {
                tokio::time::sleep(Duration::from_secs(delay_s)).await;
                Ok([SocketAddr::from(([10, 0, 0, 1], port.ok_or(io::ErrorKind::NotFound)?))])
            };
            endpoint.resolve(lookup).await.ok().map(|addresses| addresses[0].port())
        };
        assert_eq!(resolve(0, None).await, None);
        assert_eq!(resolve(5, Some(1)).await, Some(1), "the first result is awaited");
        assert_eq!(resolve(0, None).await, Some(1), "a failure changes nothing");
        assert_eq!(resolve(0, Some(2)).await, Some(2), "a prompt result is used at once");
        assert_eq!(resolve(5, Some(3)).await, Some(2), "a slow result is not awaited");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(resolve(5, None).await, Some(3), "but it is used later");
    }
}
