//! The handshake that opens a peer connection.
//!
//! The caller sends its supported protocol versions, its cluster ID, its own identity, the node
//! that it wants to reach, and the channel. The callee either accepts with the negotiated version
//! or rejects with an actionable reason. The layout of these two records is frozen across all
//! versions, so that mismatched versions always produce a clear error.
//!
//! On every channel except the bootstrap channel, both sides then send node info that
//! identifies their process: the callee directly after its response, and the caller after reading
//! that. The callee then sends an admission decision, because it may know of another process that
//! claims to be the same member; see [`crate::transport::handshake::registry`]. Node info
//! also carries the sender's addresses and the log index of its membership.

use std::fmt;
use std::time::Duration;

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_storage::disk::data_dir::Identity;
use serde::{Deserialize, Serialize};

use crate::transport::frame::FRAME_BYTES_MAX;

/// The oldest supported peer protocol version, which is that of the previous release.
pub(crate) const PROTOCOL_VERSION_MIN: u16 = 17;
/// Peer protocol versions that this build supports.
pub(crate) const PROTOCOL_VERSIONS: std::ops::RangeInclusive<u16> = PROTOCOL_VERSION_MIN..=18;

/// Time after which a connection is closed if the handshake or its response has not arrived.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

const MAGIC: [u8; 8] = *b"HEARTHPR";
/// Maximum length of a caller's name in bytes. The name is logged when the caller is rejected.
const NAME_BYTES_MAX: usize = 256;

/// The kind of traffic that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Channel {
    Control,
    Append,
    Forward,
    Snapshot,
    Bootstrap,
    Admin,
}

impl Channel {
    /// Returns the maximum size of a frame received on this channel, in bytes.
    pub(crate) fn frame_bytes_max(self) -> usize {
        match self {
            Self::Control | Self::Bootstrap | Self::Admin => 64 * 1024,
            Self::Append | Self::Forward | Self::Snapshot => FRAME_BYTES_MAX,
        }
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // These strings are metric label values, so they must not change.
        f.write_str(match self {
            Self::Control => "control",
            Self::Append => "append",
            Self::Forward => "forward",
            Self::Snapshot => "snapshot",
            Self::Bootstrap => "bootstrap",
            Self::Admin => "admin",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeV1 {
    magic: [u8; 8],
    version_min: u16,
    version_max: u16,
    pub(crate) channel: Channel,
    /// 0 if the caller has none yet, which only the bootstrap channel accepts.
    pub(crate) cluster_id: u128,
    pub(crate) from: u64,
    pub(crate) from_name: String,
    /// ID of the target node, or 0 if the caller only knows its address.
    pub(crate) to: u64,
}

impl HandshakeV1 {
    pub(crate) fn new(
        channel: Channel,
        cluster_id: u128,
        from: u64,
        from_name: &str,
        to: u64,
    ) -> Self {
        Self {
            magic: MAGIC,
            version_min: *PROTOCOL_VERSIONS.start(),
            version_max: *PROTOCOL_VERSIONS.end(),
            channel,
            cluster_id,
            from,
            from_name: from_name.to_owned(),
            to,
        }
    }

    /// Returns the handshake as release 0.2.0 sent it.
    #[cfg(test)]
    pub(crate) fn of_first_release(self) -> Self {
        Self { version_min: 10, version_max: 10, ..self }
    }

    /// Returns the negotiated protocol version. Valid only if the handshake was accepted.
    pub(crate) fn negotiated_version(&self) -> u16 {
        self.version_max.min(*PROTOCOL_VERSIONS.end())
    }

    /// Validates the handshake against this node's identity and returns the response.
    pub(crate) fn validate(&self, local: &LocalIdentity<'_>) -> HandshakeResponseV1 {
        let is_valid_name =
            self.from_name.len() <= NAME_BYTES_MAX && !self.from_name.contains(char::is_control);
        if self.magic != MAGIC || !is_valid_name {
            return HandshakeResponseV1::Rejected(HandshakeRejection::NotHearth);
        }
        let version = self.negotiated_version();
        if version < self.version_min || version < *PROTOCOL_VERSIONS.start() {
            return HandshakeResponseV1::Rejected(HandshakeRejection::Version {
                supported_min: *PROTOCOL_VERSIONS.start(),
                supported_max: *PROTOCOL_VERSIONS.end(),
            });
        }
        if self.channel != Channel::Bootstrap {
            if local.cluster_id == 0 {
                return HandshakeResponseV1::Rejected(HandshakeRejection::EmptyNode {
                    name: local.name.to_owned(),
                });
            }
            if self.cluster_id != local.cluster_id {
                // Do not disclose the cluster ID, which distinguishes members from unidentified
                // peers.
                return HandshakeResponseV1::Rejected(HandshakeRejection::ClusterMismatch);
            }
            if self.to != local.node_id {
                return HandshakeResponseV1::Rejected(HandshakeRejection::NodeMismatch {
                    name: local.name.to_owned(),
                    id: local.node_id,
                });
            }
        }
        HandshakeResponseV1::Accepted { version }
    }
}

/// The identity of the node that receives a handshake.
pub(crate) struct LocalIdentity<'a> {
    pub(crate) cluster_id: u128,
    pub(crate) node_id: u64,
    pub(crate) name: &'a str,
}

impl<'a> From<&'a Identity> for LocalIdentity<'a> {
    fn from(identity: &'a Identity) -> Self {
        Self { cluster_id: identity.cluster_id, node_id: identity.node_id, name: &identity.name }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandshakeResponseV1 {
    Accepted { version: u16 },
    Rejected(HandshakeRejection),
}

/// The reason why a peer rejected a connection. It is sent to the caller so that the caller can
/// report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HandshakeRejection {
    /// The received bytes were not a valid handshake.
    #[error("the peer does not recognize this node as a Hearth node")]
    NotHearth,
    /// No common protocol version.
    #[error("{}", version_mismatch(*.supported_min, *.supported_max))]
    Version {
        /// Lowest version that the peer supports.
        supported_min: u16,
        /// Highest version that the peer supports.
        supported_max: u16,
    },
    /// The peer belongs to a different cluster.
    #[error(
        "cluster ID mismatch: the peer belongs to a different cluster. Check the data directories \
         and peer addresses of both nodes"
    )]
    ClusterMismatch,
    /// A different node listens at this address.
    #[error(
        "node ID mismatch: found {name} (ID {id}) at this address instead of the expected node. \
         Check peer_advertise"
    )]
    NodeMismatch {
        /// Name of the node at this address.
        name: String,
        /// ID of that node.
        id: u64,
    },
    /// The peer's data directory is empty.
    #[error("{name} has an empty data directory and is waiting to bootstrap or to be replaced")]
    EmptyNode {
        /// Name of the peer.
        name: String,
    },
    /// The caller is not a member.
    #[error(
        "{name} does not recognize this node as a member: it was removed or never added. To add \
         this node, start it with an empty data directory"
    )]
    NotMember {
        /// Name of the rejecting node.
        name: String,
    },
    /// Another process is running as the same member.
    #[error(
        "another process is running as this node at {address}, so one of them uses a copied data \
         directory. Stop the copy. Start new members with an empty data directory"
    )]
    DuplicateProcess {
        /// The member's address, at which the other process responds.
        address: String,
    },
    /// The caller does not use TLS.
    #[error(
        "the peer only accepts TLS connections. Configure the cluster's security.peer_secret or a \
         certificate on this node"
    )]
    TlsRequired,
    /// The caller's certificate does not match its name.
    #[error(
        "the peer rejected this node's certificate because it is not valid for {name}. Add {name} \
         to the certificate's DNS names"
    )]
    CertificateMismatch {
        /// The name that the caller claimed.
        name: String,
    },
}

/// Explains that a peer with the protocol versions `peer_min..=peer_max` has none in common with
/// this node.
fn version_mismatch(peer_min: u16, peer_max: u16) -> String {
    let (own_min, own_max) = PROTOCOL_VERSIONS.into_inner();
    format!(
        "the peer supports protocol versions {peer_min} to {peer_max} and this node {own_min} to \
         {own_max}, so they cannot run in one cluster. A rolling upgrade cannot skip a release: \
         stop every member, and start them all with the newer version"
    )
}

impl HandshakeRejection {
    /// Describes the rejection from the rejecting node's point of view, for its log.
    pub(crate) fn describe_for_callee(&self, handshake: &HandshakeV1) -> String {
        match self {
            Self::NotHearth => "the peer is not a Hearth node".to_owned(),
            Self::Version { .. } => version_mismatch(handshake.version_min, handshake.version_max),
            Self::ClusterMismatch => {
                "cluster ID mismatch: the peer belongs to a different cluster. Check the data \
                 directories and peer addresses of both nodes"
                    .to_owned()
            }
            Self::NodeMismatch { .. } => {
                "node ID mismatch: the peer expected a different node at this address. Its \
                 membership may be out of date. If this persists, check peer_advertise"
                    .to_owned()
            }
            Self::EmptyNode { .. } => {
                "the peer expected a member at this address, but this node has not joined yet"
                    .to_owned()
            }
            Self::NotMember { .. } => {
                "the peer is not a member: it was removed or never added".to_owned()
            }
            Self::DuplicateProcess { address } => format!(
                "another process is running as that node at {address}, so one of them uses a \
                 copied data directory. Stop the copy"
            ),
            Self::TlsRequired => "the peer does not use TLS".to_owned(),
            Self::CertificateMismatch { name } => {
                format!("the peer's certificate is not valid for {name}")
            }
        }
    }
}

/// Identifies the process at one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessV1 {
    /// Random ID generated at each startup.
    pub(crate) incarnation: u64,
    /// The highest feature level that the process supports. See [`crate::membership`].
    pub(crate) level_max: u16,
}

impl Default for ProcessV1 {
    /// Creates the identity of a new process.
    fn default() -> Self {
        Self { incarnation: rand::random(), level_max: LEVEL_LATEST }
    }
}

/// The information that a process sends about itself after the handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeInfoV1 {
    pub(crate) process: ProcessV1,
    /// Log index of the latest membership entry in the sender's log, or 0 if there is none.
    pub(crate) membership: u64,
    /// The `host:port` of the peer listener, or empty if not advertised.
    pub(crate) peer: String,
    /// The `host:port` of the HTTP listener, or empty if not advertised.
    pub(crate) http: String,
}

/// The callee's response to the caller's node info.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdmissionV1 {
    Admitted,
    Rejected(HandshakeRejection),
}

#[cfg(test)]
mod tests {
    use hearthdb_io::codec;

    use super::*;

    #[test]
    fn accepts_only_valid_handshakes() {
        use HandshakeRejection::{ClusterMismatch, EmptyNode, NodeMismatch, NotHearth, Version};
        use HandshakeResponseV1::{Accepted, Rejected};

        let local = |cluster_id, node_id| LocalIdentity { cluster_id, node_id, name: "n2" };
        let append =
            |cluster_id, name, to| HandshakeV1::new(Channel::Append, cluster_id, 1, name, to);
        let versions = |version_min, version_max| HandshakeV1 {
            version_min,
            version_max,
            ..append(7, "n1", 2)
        };
        let unsupported = Rejected(Version { supported_min: 17, supported_max: 18 });
        let not_hearth = HandshakeV1 { magic: *b"GET / HT", ..append(7, "n1", 2) };
        let name = || "n2".to_owned();
        for (handshake, expected) in [
            (append(7, "n1", 2), Accepted { version: 18 }),
            // Releases 0.8.0 and 0.7.0.
            (versions(16, 17), Accepted { version: 17 }),
            (versions(14, 16), unsupported.clone()),
            (versions(10, 19), Accepted { version: 18 }),
            (versions(12, 13), unsupported.clone()),
            (versions(19, 19), unsupported.clone()),
            (versions(2, 9), unsupported),
            (append(8, "n1", 2), Rejected(ClusterMismatch)),
            (append(7, "n1", 3), Rejected(NodeMismatch { name: name(), id: 2 })),
            (not_hearth, Rejected(NotHearth)),
            // This name would inject log lines.
            (append(7, "n1\nERROR", 2), Rejected(NotHearth)),
        ] {
            assert_eq!(handshake.validate(&local(7, 2)), expected, "{handshake:?}");
        }

        // An empty node accepts only the bootstrap channel.
        let bootstrap = HandshakeV1::new(Channel::Bootstrap, 0, 1, "n1", 0);
        assert_eq!(bootstrap.validate(&local(0, 0)), Accepted { version: 18 });
        assert_eq!(append(7, "n1", 2).validate(&local(0, 0)), Rejected(EmptyNode { name: name() }));
    }

    #[test]
    fn a_mismatch_names_the_versions_and_the_remedy() {
        let message = version_mismatch(13, 14);
        assert!(message.contains("13 to 14") && message.contains("stop every member"), "{message}");
    }

    /// Every future version must be able to decode these bytes.
    #[test]
    fn golden_bytes() {
        let handshake = HandshakeV1::new(Channel::Forward, 1 << 8, 1, "a", 2);
        let handshake = HandshakeV1 { version_min: 12, version_max: 15, ..handshake };
        let mut expected = b"\x01HEARTHPR\x0c\0\x0f\0\x02\0\0\0\0\x01".to_vec();
        expected.extend([0; 14]);
        expected.extend(b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0a\x02\0\0\0\0\0\0\0");
        assert_eq!(codec::encode("handshake", &handshake).unwrap(), expected);
        let response = HandshakeResponseV1::Rejected(HandshakeRejection::NodeMismatch {
            name: "b".into(),
            id: 3,
        });
        let expected = b"\x01\x01\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0b\x03\0\0\0\0\0\0\0";
        assert_eq!(codec::encode("handshake response", &response).unwrap(), expected);
    }
}
