//! The first frames of a connection.
//!
//! The caller says which protocol versions it speaks, which cluster it belongs to, who it is, whom it
//! means to reach, and what the connection is for. The other side accepts with the version both
//! speak, or refuses with a reason that a person can act on. The layout of these two records stays
//! as it is in every later version, so that a mixed pair always gets to the clear message.
//!
//! On all lanes but `found`, both then say which process they are: the callee right behind
//! its answer, the caller when it has read that. The callee answers once more, since it may know another process
//! that speaks for the same member; see [`crate::peer::members`]. A process also says where it is
//! reached, and by which membership it goes.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::codec::MIGRATION_ADVICE;
use crate::command::level::LEVEL_LATEST;
use crate::peer::frame::FRAME_BYTES_MAX;

/// The oldest supported peer protocol version. Versions 1 to 7 belonged to unreleased builds and must not be reused.
pub(crate) const VERSION_OLDEST: u16 = 8;
/// Versions of the peer protocol that this build speaks.
pub(crate) const PROTOCOL_VERSIONS: std::ops::RangeInclusive<u16> = VERSION_OLDEST..=8;

/// A connection that does not say hello, or is not answered, within this time is dropped.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

const MAGIC: [u8; 8] = *b"HEARTHPR";
/// Bytes of a caller's name: it gets into the log of whoever refuses it.
const NAME_BYTES_MAX: usize = 256;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Lane {
    Vital,
    Append,
    Forward,
    Snapshot,
    Found,
    Ask,
}

impl Lane {
    /// Bytes that a frame may have which comes on this lane.
    pub(crate) fn frame_bytes_max(self) -> usize {
        match self {
            Self::Vital | Self::Found | Self::Ask => 64 * 1024,
            Self::Append | Self::Forward | Self::Snapshot => FRAME_BYTES_MAX,
        }
    }
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vital => "vital",
            Self::Append => "append",
            Self::Forward => "forward",
            Self::Snapshot => "snapshot",
            Self::Found => "found",
            Self::Ask => "ask",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HelloV1 {
    magic: [u8; 8],
    version_min: u16,
    version_max: u16,
    pub(crate) lane: Lane,
    /// 0 on the found lane, whose caller and callee may not have one yet.
    pub(crate) cluster_id: u128,
    pub(crate) from: u64,
    pub(crate) from_name: String,
    /// 0 when the caller only knows an address.
    pub(crate) to: u64,
}

impl HelloV1 {
    pub(crate) fn new(lane: Lane, cluster_id: u128, from: u64, from_name: &str, to: u64) -> Self {
        Self {
            magic: MAGIC,
            version_min: *PROTOCOL_VERSIONS.start(),
            version_max: *PROTOCOL_VERSIONS.end(),
            lane,
            cluster_id,
            from,
            from_name: from_name.to_owned(),
            to,
        }
    }

    /// The version that this connection speaks, when it was accepted.
    pub(crate) fn version(&self) -> u16 {
        self.version_max.min(*PROTOCOL_VERSIONS.end())
    }

    /// Whether this node can serve the caller.
    pub(crate) fn check(&self, own: &Own<'_>) -> HelloAnswerV1 {
        let is_name = self.from_name.len() <= NAME_BYTES_MAX && !self.from_name.contains(char::is_control);
        if self.magic != MAGIC || !is_name {
            return HelloAnswerV1::Refused(Refusal::NotHearth);
        }
        let version = self.version();
        if version < self.version_min || version < *PROTOCOL_VERSIONS.start() {
            return HelloAnswerV1::Refused(Refusal::Version {
                spoken_min: *PROTOCOL_VERSIONS.start(),
                spoken_max: *PROTOCOL_VERSIONS.end(),
            });
        }
        if self.lane != Lane::Found {
            if own.cluster_id == 0 {
                return HelloAnswerV1::Refused(Refusal::Blank { name: own.name.to_owned() });
            }
            if self.cluster_id != own.cluster_id {
                // The id is what tells members from strangers: it is not given away.
                return HelloAnswerV1::Refused(Refusal::OtherCluster);
            }
            if self.to != own.node_id {
                return HelloAnswerV1::Refused(Refusal::OtherNode {
                    name: own.name.to_owned(),
                    id: own.node_id,
                });
            }
        }
        HelloAnswerV1::Accepted { version }
    }
}

/// Who answers.
pub(crate) struct Own<'a> {
    pub(crate) cluster_id: u128,
    pub(crate) node_id: u64,
    pub(crate) name: &'a str,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HelloAnswerV1 {
    Accepted { version: u16 },
    Refused(Refusal),
}

/// Why a peer was refused, so that the caller can say it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The bytes were not a hello.
    #[error("it does not take this for a Hearth node")]
    NotHearth,
    /// No common protocol version.
    #[error("{}", version_mismatch(*.spoken_min, *.spoken_max))]
    Version {
        /// Lowest version that the other node speaks.
        spoken_min: u16,
        /// Highest version that the other node speaks.
        spoken_max: u16,
    },
    /// The other node's data belong to another cluster.
    #[error(
        "it belongs to another cluster: one of the two has the data directory, or the address, of another cluster"
    )]
    OtherCluster,
    /// Another node listens at this address.
    #[error("{name} (id {id}) listens there, not the node that was meant: check peer_advertise")]
    OtherNode {
        /// The name of the node that listens there.
        name: String,
        /// Its id.
        id: u64,
    },
    /// The other node's disk is empty.
    #[error("{name} has an empty data directory and waits to be founded or replaced")]
    Blank {
        /// Its name.
        name: String,
    },
    /// The caller is not in the list of members.
    #[error(
        "{name} does not know this node as a member: it was removed, or never added; to add it, start it with an empty data directory"
    )]
    NotMember {
        /// The name of the node that refuses.
        name: String,
    },
    /// Another process speaks for the same member.
    #[error(
        "another process runs as this node at {address}: one of the two has a copy of its data directory; stop the copy, a new member begins with an empty one"
    )]
    Copy {
        /// The member's address, where that process answers.
        address: String,
    },
    /// The caller does not speak TLS.
    #[error(
        "it takes peers over TLS alone: this node needs the cluster's security.peer_secret, or a certificate"
    )]
    Exposed,
    /// The caller's certificate is for another name.
    #[error("it does not take this node's certificate for one of {name}: that must be among its DNS names")]
    OtherName {
        /// The name that the caller said.
        name: String,
    },
}

/// Explains that a peer with the protocol versions `peer_min..=peer_max` has none in common with this node.
fn version_mismatch(peer_min: u16, peer_max: u16) -> String {
    let (own_min, own_max) = PROTOCOL_VERSIONS.into_inner();
    format!(
        "the peer supports protocol versions {peer_min} to {peer_max} and this node {own_min} to {own_max}, so they cannot run in one cluster. {MIGRATION_ADVICE}"
    )
}

impl Refusal {
    /// The same for the log of the node that refuses.
    pub(super) fn seen_by_callee(&self, hello: &HelloV1) -> String {
        match self {
            Self::NotHearth => "it is not a Hearth node".to_owned(),
            Self::Version { .. } => version_mismatch(hello.version_min, hello.version_max),
            Self::OtherCluster => {
                "it belongs to another cluster: one of the two has the data directory, or the address, of another cluster"
                    .to_owned()
            }
            Self::OtherNode { .. } => {
                "it means another node: it has yet to hear who this one is now, or, if this lasts, the address is another member's; check peer_advertise"
                    .to_owned()
            }
            Self::Blank { .. } => {
                "it takes this node for a member, which has yet to join".to_owned()
            }
            Self::NotMember { .. } => "it is not a member: it was removed, or never added".to_owned(),
            Self::Copy { address } => format!(
                "another process runs as that node at {address}: one of the two has a copy of its data directory; stop the copy"
            ),
            Self::Exposed => "it does not speak TLS".to_owned(),
            Self::OtherName { name } => format!("its certificate is not for {name}"),
        }
    }
}

/// Which process a connection comes from, or goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessV1 {
    /// Drawn at random at each start.
    pub(crate) incarnation: u64,
    /// The newest level that it knows; see [`crate::membership`].
    pub(crate) command_level: u16,
}

impl ProcessV1 {
    /// This one, which has just started.
    pub(crate) fn start() -> Self {
        Self { incarnation: rand::random(), command_level: LEVEL_LATEST }
    }
}

/// A process as it presents itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IntroductionV1 {
    pub(crate) process: ProcessV1,
    /// Log index of the newest membership in its log; 0 without one.
    pub(crate) membership: u64,
    /// `host:port` where it listens to peers; empty when it does not say.
    pub(crate) peer: String,
    /// `host:port` where it listens to HTTP; as above.
    pub(crate) http: String,
}

/// What the callee says to the caller's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdmissionV1 {
    Admitted,
    Refused(Refusal),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn who_is_let_in() {
        let own = Own { cluster_id: 7, node_id: 2, name: "n2" };
        let blank = Own { cluster_id: 0, node_id: 0, name: "n2" };
        let good = HelloV1::new(Lane::Append, 7, 1, "n1", 2);
        let accepted = HelloAnswerV1::Accepted { version: 8 };
        let version = Refusal::Version { spoken_min: 8, spoken_max: 8 };
        let refused = HelloAnswerV1::Refused;
        let name = || "n2".to_owned();
        let cases = [
            ("good", good.clone(), &own, accepted.clone()),
            ("newer, still speaks 8", HelloV1 { version_max: 9, ..good.clone() }, &own, accepted.clone()),
            ("older, already speaks 8", HelloV1 { version_min: 2, ..good.clone() }, &own, accepted.clone()),
            (
                "too new",
                HelloV1 { version_min: 9, version_max: 9, ..good.clone() },
                &own,
                refused(version.clone()),
            ),
            ("too old", HelloV1 { version_min: 2, version_max: 6, ..good.clone() }, &own, refused(version)),
            (
                "other cluster",
                HelloV1 { cluster_id: 8, ..good.clone() },
                &own,
                refused(Refusal::OtherCluster),
            ),
            (
                "other node",
                HelloV1 { to: 3, ..good.clone() },
                &own,
                refused(Refusal::OtherNode { name: name(), id: 2 }),
            ),
            ("blank", good.clone(), &blank, refused(Refusal::Blank { name: name() })),
            (
                "found lane",
                HelloV1 { lane: Lane::Found, cluster_id: 0, to: 0, ..good.clone() },
                &blank,
                accepted,
            ),
            (
                "not Hearth",
                HelloV1 { magic: *b"GET / HT", ..good.clone() },
                &own,
                refused(Refusal::NotHearth),
            ),
            (
                "a name that forges lines in the log",
                HelloV1 { from_name: "n1\nERROR".to_owned(), ..good.clone() },
                &own,
                refused(Refusal::NotHearth),
            ),
        ];
        for (case, hello, own, expected) in cases {
            assert_eq!(hello.check(own), expected, "{case}");
        }
    }

    #[test]
    fn a_refusal_by_an_outdated_peer_points_to_backup_and_restore() {
        // As sent by commit 5c7bca9.
        let response = codec::decode("hello answer", &[1, 1, 0, 0, 0, 1, 0, 0, 0, 2, 0, 6, 0]).unwrap();
        let HelloAnswerV1::Refused(refusal) = response else { panic!("{response:?}") };
        let message = refusal.to_string();
        assert!(
            message.contains("versions 2 to 6") && message.contains("hearth backup restore"),
            "{message}"
        );
    }

    /// Every later version must still be able to read these.
    #[test]
    fn golden_bytes() {
        let hello = HelloV1::new(Lane::Forward, 1 << 8, 1, "a", 2);
        let mut expected = b"\x01HEARTHPR\x08\0\x08\0\x02\0\0\0\0\x01".to_vec();
        expected.extend([0; 14]);
        expected.extend(b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0a\x02\0\0\0\0\0\0\0");
        assert_eq!(codec::encode("hello", &hello).unwrap(), expected);
        let answer = HelloAnswerV1::Refused(Refusal::OtherNode { name: "b".into(), id: 3 });
        let expected = b"\x01\x01\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0b\x03\0\0\0\0\0\0\0";
        assert_eq!(codec::encode("hello answer", &answer).unwrap(), expected);
    }
}
