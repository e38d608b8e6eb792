//! Metrics for peer connections and snapshot transfers.

use hearthdb_monitoring::metrics::{counter, gauge, gauge_vec};
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Registry};

use crate::transport::handshake::message::Channel;

/// The channels on which members connect.
const MEMBER_CHANNELS: [Channel; 5] =
    [Channel::Control, Channel::Append, Channel::Forward, Channel::Snapshot, Channel::Admin];

/// Gauges for peer connections and snapshot transfers.
#[derive(Clone)]
pub(crate) struct PeerMetrics {
    pub(crate) foreign_calls: IntCounter,
    connections: IntGaugeVec,
    snapshot_sent_bytes: IntGauge,
    snapshot_sending_bytes: IntGauge,
    snapshot_received_bytes: IntGauge,
}

impl PeerMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let connections = gauge_vec(
            registry,
            "hearth_raft_peer_connections",
            "Number of open inbound connections from other members, by channel.",
            "channel",
        )?;
        for channel in MEMBER_CHANNELS {
            // Create every series up front, so that an isolated node reports 0 instead of no data.
            connections.with_label_values(&[&channel.to_string()]);
        }
        Ok(Self {
            connections,
            foreign_calls: counter(
                registry,
                "hearth_raft_foreign_calls_total",
                "Number of times a node of another cluster called this node as one of its members.",
            )?,
            snapshot_sent_bytes: gauge(
                registry,
                "hearth_raft_snapshot_sent_bytes",
                "Bytes sent so far of the snapshots that this node is currently sending, or 0 if \
                 there are none.",
            )?,
            snapshot_sending_bytes: gauge(
                registry,
                "hearth_raft_snapshot_sending_bytes",
                "Total size in bytes of the snapshots that this node is currently sending.",
            )?,
            snapshot_received_bytes: gauge(
                registry,
                "hearth_raft_snapshot_received_bytes",
                "Bytes received so far of the snapshot that this node is currently receiving, or \
                 0 if there is none.",
            )?,
        })
    }

    /// Counts a connection from a member until the returned guard is dropped.
    pub(crate) fn track_connection(&self, channel: Channel) -> GaugeGuard {
        let mut connections =
            GaugeGuard::new(&self.connections.with_label_values(&[&channel.to_string()]));
        connections.add(1);
        connections
    }

    /// Tracks an outgoing snapshot of `bytes` until the returned guards are dropped. Add the
    /// bytes sent to the first guard.
    pub(crate) fn track_snapshot_send(&self, bytes: u64) -> (GaugeGuard, GaugeGuard) {
        let mut total = GaugeGuard::new(&self.snapshot_sending_bytes);
        total.add(usize::try_from(bytes).unwrap_or(usize::MAX));
        (GaugeGuard::new(&self.snapshot_sent_bytes), total)
    }

    /// Tracks an incoming snapshot. Add the bytes received to the returned guard.
    pub(crate) fn track_snapshot_receive(&self) -> GaugeGuard {
        GaugeGuard::new(&self.snapshot_received_bytes)
    }
}

/// One task's contribution to a shared gauge, which is subtracted again on drop.
pub(crate) struct GaugeGuard {
    gauge: IntGauge,
    added: i64,
}

impl GaugeGuard {
    fn new(gauge: &IntGauge) -> Self {
        Self { gauge: gauge.clone(), added: 0 }
    }

    pub(crate) fn add(&mut self, amount: usize) {
        let amount = i64::try_from(amount).unwrap_or(i64::MAX);
        self.added = self.added.saturating_add(amount);
        self.gauge.add(amount);
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.gauge.sub(self.added);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_guard_is_subtracted_from_gauge() {
        let metrics = PeerMetrics::register(&Registry::new()).unwrap();
        let values = || (metrics.snapshot_sent_bytes.get(), metrics.snapshot_sending_bytes.get());
        let (mut sent, _total) = metrics.track_snapshot_send(100);
        sent.add(30);
        sent.add(10);
        {
            let (mut other, _all) = metrics.track_snapshot_send(1000);
            other.add(500);
            assert_eq!(values(), (540, 1100));
        }
        assert_eq!(values(), (40, 100));
        let connections = metrics.connections.with_label_values(&["control"]);
        let connected = [
            metrics.track_connection(Channel::Control),
            metrics.track_connection(Channel::Control),
        ];
        assert_eq!(connections.get(), 2);
        drop(connected);
        assert_eq!(connections.get(), 0);
    }
}
