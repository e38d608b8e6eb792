//! Disk and wire layouts of memberships.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_io::codec::{self, CodecError};
use serde::{Deserialize, Serialize};

use crate::command::level::LEVEL_LATEST;
use crate::types::id_codec::LogIdV1;
use crate::types::member::{Member, MemberRole};
use crate::types::raft::{Membership, StoredMembership};

/// The name and peer address of a member, as exchanged during bootstrap and join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddressV1 {
    pub name: String,
    pub peer: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberV2 {
    name: String,
    peer: String,
    http: String,
    role: MemberRole,
    replaces: Option<u64>,
    reserved: bool,
    #[serde(with = "serde_bytes")]
    public_key: Vec<u8>,
    level: u16,
}

/// Disk and wire layout of a membership: one voter set (more during joint consensus) and the member
/// records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipV2 {
    pub voters: Vec<BTreeSet<u64>>,
    pub members: BTreeMap<u64, MemberV2>,
}

/// A membership together with the log entry that set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMembershipV2 {
    pub log_id: Option<LogIdV1>,
    pub membership: MembershipV2,
}

/// Encodes `membership` as the payload of a log entry.
///
/// # Errors
/// See [`codec::encode`].
pub fn encode(membership: &Membership) -> Result<Vec<u8>, CodecError> {
    codec::encode_v2("membership", &MembershipV2::from(membership))
}

/// Decodes the output of [`encode`].
///
/// # Errors
/// See [`codec::decode`].
pub fn decode(bytes: &[u8]) -> Result<Membership, CodecError> {
    codec::decode_v2::<MembershipV2>("membership", bytes)?.try_into()
}

impl From<Member> for MemberAddressV1 {
    fn from(member: Member) -> Self {
        Self { name: member.name, peer: member.peer }
    }
}

impl From<MemberAddressV1> for Member {
    fn from(member: MemberAddressV1) -> Self {
        Self::new(member.name, member.peer)
    }
}

impl From<Member> for MemberV2 {
    fn from(member: Member) -> Self {
        let Member { name, peer, http, role, replaces, reserved, public_key, level } = member;
        Self { name, peer, http, role, replaces, reserved, public_key, level }
    }
}

impl From<MemberV2> for Member {
    fn from(member: MemberV2) -> Self {
        let MemberV2 { name, peer, http, role, replaces, reserved, public_key, level } = member;
        Self { name, peer, http, role, replaces, reserved, public_key, level }
    }
}

impl From<&Membership> for MembershipV2 {
    fn from(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, member)| (*id, member.clone().into())).collect(),
        }
    }
}

impl TryFrom<MembershipV2> for Membership {
    type Error = CodecError;

    fn try_from(stored: MembershipV2) -> Result<Self, CodecError> {
        if stored.voters.is_empty() && stored.members.is_empty() {
            return Ok(Membership::default());
        }
        let malformed = |reason| CodecError::Malformed {
            what: "membership",
            source: Box::new(bincode::ErrorKind::Custom(reason)),
        };
        // Stops a downgraded node before it applies entries that it may not understand.
        if let Some(level) =
            stored.members.values().map(|member| member.level).find(|level| *level > LEVEL_LATEST)
        {
            return Err(CodecError::NewerLevel { level });
        }
        if stored.voters.iter().any(BTreeSet::is_empty) {
            return Err(malformed("a voter set is empty".to_owned()));
        }
        let members: BTreeMap<u64, Member> =
            stored.members.into_iter().map(|(id, m)| (id, m.into())).collect();
        Membership::new(stored.voters, members).map_err(|error| malformed(error.to_string()))
    }
}

impl From<&StoredMembership> for StoredMembershipV2 {
    fn from(stored: &StoredMembership) -> Self {
        Self { log_id: stored.log_id().map(Into::into), membership: stored.membership().into() }
    }
}

impl TryFrom<StoredMembershipV2> for StoredMembership {
    type Error = CodecError;

    fn try_from(stored: StoredMembershipV2) -> Result<Self, CodecError> {
        Ok(StoredMembership::new(stored.log_id.map(Into::into), stored.membership.try_into()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(member: Member) -> Membership {
        Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, member)])).unwrap()
    }

    #[test]
    fn round_trip() {
        let minimal = Member::new("n1", "h:1");
        let full = Member {
            http: "h:2".into(),
            role: MemberRole::Learner,
            replaces: Some(258),
            reserved: true,
            public_key: vec![1, 2],
            ..minimal.clone()
        };
        for membership in [minimal, full].map(membership) {
            assert_eq!(decode(&encode(&membership).unwrap()).unwrap(), membership);
        }
    }

    #[test]
    fn rejects_empty_voter_set() {
        let mut stored = MembershipV2::from(&membership(Member::new("n1", "h:1")));
        stored.voters.push(BTreeSet::new());
        Membership::try_from(stored).unwrap_err();
    }

    #[test]
    fn rejects_membership_with_newer_feature_level() {
        let newer = membership(Member { level: LEVEL_LATEST + 1, ..Member::new("n1", "h:1") });
        let error = decode(&encode(&newer).unwrap()).unwrap_err().to_string();
        assert!(
            error.contains("feature level") && error.contains("a newer Hearth wrote it"),
            "{error}"
        );
    }
}
