//! Makes room on a full `app.listen`, at the expense of the address with the most connections.
//!
//! A fixed limit for each address would also limit a proxy, which the node may not know of.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::addresses::client_network;
use crate::connections::application::Activity;

/// Time in which a new connection can send its first request undisturbed.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The time at which a connection was opened, and a tiebreaker.
type Position = (Instant, usize);

/// The open connections of each network, oldest first.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<HashMap<IpAddr, BTreeMap<Position, Arc<Activity>>>>);

/// Removes a connection from [`OpenConnections`] when it is dropped.
pub(super) struct Registration<'a> {
    connections: &'a OpenConnections,
    network: IpAddr,
    position: Position,
}

impl OpenConnections {
    pub(super) fn insert(&self, client: IpAddr, activity: &Arc<Activity>) -> Registration<'_> {
        let network = client_network(client);
        let position = (Instant::now(), Arc::as_ptr(activity).addr());
        self.0.lock().entry(network).or_default().insert(position, Arc::clone(activity));
        Registration { connections: self, network, position }
    }

    /// Closes the oldest idle connection of the network that has the most, if there is one.
    pub(super) fn evict_one(&self) {
        let networks = self.0.lock();
        let Some(largest) = networks.values().max_by_key(|it| it.len()) else { return };
        let old = largest.iter().take_while(|((opened_at, _), _)| opened_at.elapsed() >= AGE_MIN);
        for (_, activity) in old {
            if activity.evict_if_idle() {
                break;
            }
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut networks = self.connections.0.lock();
        let Some(connections) = networks.get_mut(&self.network) else { return };
        connections.remove(&self.position);
        if connections.is_empty() {
            networks.remove(&self.network);
        }
    }
}
