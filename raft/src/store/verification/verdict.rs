//! Determines from the members' hashes which members have the correct state.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_state::types::raft::StoredMembership;
use hearthdb_storage::hash_check::StateDigest;

use crate::consensus::read_index::is_quorum;
use crate::transport::rpc::message::StateHashV1;

/// Minimum number of agreeing members needed to declare another one wrong. With only two members, a
/// mismatch is undecidable.
const AGREEING_MEMBERS_MIN: usize = 2;

/// The result of comparing all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verification {
    /// The log index at which the members were compared.
    pub index: u64,
    /// The result for each member.
    pub members: Vec<VerifiedMember>,
}

/// The verification result for one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedMember {
    /// The member's ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The hash of the member's entire state, if known.
    pub hash: Option<u64>,
    /// Whether the member's contents match its own incremental hash. If not, its memory is corrupt,
    /// regardless of the other members.
    pub is_consistent: bool,
    /// The outcome of the comparison.
    pub finding: Finding,
}

/// The outcome of comparing one member with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The member's state matches all other compared members, or the majority.
    Equal,
    /// The member's state differs from the majority's, and it was instructed to quarantine itself.
    Differs,
    /// The members' states differ, and no majority agrees on one.
    Disputed,
    /// The member was already quarantined. The text gives the cause and the remedy.
    Quarantined(String),
    /// The member could not be compared, for the given reason.
    NotCompared(String),
}

impl Finding {
    /// Returns whether the member has, or may have, wrong data.
    #[must_use]
    pub fn may_be_corrupt(&self) -> bool {
        matches!(self, Self::Differs | Self::Disputed | Self::Quarantined(_))
    }
}

/// Returns the finding for each member based on `responses`, and the majority's digest if there is
/// one.
pub(crate) fn evaluate(
    index: u64,
    membership: &StoredMembership,
    responses: &BTreeMap<u64, Result<StateHashV1, String>>,
) -> (Verification, Option<StateDigest>) {
    let digest_of = |id: &u64| match responses.get(id) {
        Some(Ok(StateHashV1::Hashed(digest))) => Some(StateDigest::from(*digest)),
        _ => None,
    };
    let digests: BTreeMap<u64, StateDigest> =
        responses.keys().filter_map(|id| digest_of(id).map(|digest| (*id, digest))).collect();
    let agreed = majority_digest(membership, &digests);
    let distinct: BTreeSet<StateDigest> = digests.values().copied().collect();
    let are_equal = distinct.len() == 1 && distinct.iter().all(|digest| digest.is_consistent());
    let finding = |id: &u64| match (responses.get(id), digest_of(id)) {
        (_, Some(digest)) if are_equal || agreed == Some(digest) => Finding::Equal,
        (_, Some(_)) if agreed.is_some() => Finding::Differs,
        (_, Some(_)) => Finding::Disputed,
        (Some(Ok(StateHashV1::Quarantined(cause))), _) => Finding::Quarantined(cause.clone()),
        (Some(Ok(response)), _) => Finding::NotCompared(not_compared_reason(response, index)),
        (Some(Err(reason)), _) => Finding::NotCompared(reason.clone()),
        (None, _) => Finding::NotCompared("the member was not queried".to_owned()),
    };
    let members = membership.nodes().map(|(id, member)| {
        let digest = digest_of(id);
        VerifiedMember {
            id: *id,
            name: member.name.clone(),
            hash: digest.map(|digest| digest.recomputed),
            is_consistent: digest.is_none_or(StateDigest::is_consistent),
            finding: finding(id),
        }
    });
    (Verification { index, members: members.collect() }, agreed)
}

/// Returns the digest that a majority of the voters agree on, if any.
fn majority_digest(
    membership: &StoredMembership,
    digests: &BTreeMap<u64, StateDigest>,
) -> Option<StateDigest> {
    digests.values().copied().find(|digest| {
        let holders = digests.iter().filter(|(_, held)| *held == digest).map(|(id, _)| *id);
        let holders: BTreeSet<u64> = holders.collect();
        digest.is_consistent()
            && holders.len() >= AGREEING_MEMBERS_MIN
            && is_quorum(membership, &holders)
    })
}

fn not_compared_reason(response: &StateHashV1, index: u64) -> String {
    match response {
        StateHashV1::Hashing => "the member is still computing its hash".to_owned(),
        StateHashV1::Behind { applied } => {
            format!("the member is catching up and has applied {applied} of {index} entries")
        }
        StateHashV1::Missed => {
            "the member restarted, received a snapshot or began another verification in the \
             meantime"
                .to_owned()
        }
        StateHashV1::Failed(reason) => reason.clone(),
        // These responses have their own findings.
        StateHashV1::Hashed(_) | StateHashV1::Quarantined(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use hearthdb_state::types::member::Member;
    use hearthdb_state::types::raft::Membership;

    use super::*;

    /// Returns the findings for the responses in `held`, one character per member: `a` to `c` are
    /// states, an uppercase letter is a corrupt state, `q` is quarantined, `-` is unresponsive and
    /// `>` is lagging. `learners` lists the non-voting members, numbered from 1.
    fn findings(held: &str, learners: &[u64]) -> String {
        let members = (1..).zip(held.chars());
        let nodes: BTreeMap<u64, Member> = members
            .clone()
            .map(|(id, _)| (id, Member::new(format!("n{id}"), format!("h:{id}"))))
            .collect();
        let voters: BTreeSet<u64> =
            nodes.keys().copied().filter(|id| !learners.contains(id)).collect();
        let membership = StoredMembership::new(None, Membership::new(vec![voters], nodes).unwrap());
        let responses = members.map(|(id, held)| {
            let digest = |recomputed, incremental| {
                Ok(StateHashV1::Hashed(StateDigest { recomputed, incremental }.into()))
            };
            let lower = u64::from(u32::from(held.to_ascii_lowercase()));
            let response = match held {
                'a'..='c' => digest(lower, lower),
                'A'..='C' => digest(lower + 100, lower),
                'q' => Ok(StateHashV1::Quarantined("why".into())),
                '>' => Ok(StateHashV1::Behind { applied: 6 }),
                _ => Err("silent".to_owned()),
            };
            (id, response)
        });
        let (verification, _) = evaluate(9, &membership, &responses.collect());
        let letter = |member: &VerifiedMember| match (&member.finding, member.is_consistent) {
            (Finding::Equal, _) => '=',
            (Finding::Differs, _) => 'x',
            (Finding::Disputed, true) => '?',
            (Finding::Disputed, false) => '!',
            (Finding::Quarantined(cause), _) if cause == "why" => 'q',
            (Finding::Quarantined(_), _) => panic!("{member:?}"),
            (Finding::NotCompared(_), _) => '-',
        };
        verification.members.iter().map(letter).collect()
    }

    #[test]
    fn only_voter_majority_can_declare_member_wrong() {
        for (states, learners, expected) in [
            ("aaa", &[][..], "==="),
            ("aab", &[], "==x"),
            ("baa", &[], "x=="),
            // Two members, a tie, and three different states.
            ("ab", &[], "??"),
            ("aabb", &[], "????"),
            ("abc", &[], "???"),
            // A corrupt member is identified even without a majority, but is not quarantined.
            ("aA", &[], "?!"),
            ("A", &[], "!"),
            ("a", &[], "="),
            ("aaaBc", &[], "===xx"),
            // An unresponsive or lagging member counts as neither differing nor agreeing.
            ("aa-", &[], "==-"),
            ("ab-", &[], "??-"),
            ("a>-", &[], "=--"),
            ("aabb-", &[], "????-"),
            // A quarantined member does not count.
            ("aaq", &[], "==q"),
            ("abq", &[], "??q"),
            // Learners are compared but do not count towards the majority.
            ("aab", &[3], "==x"),
            ("abb", &[2, 3], "???"),
            ("aabbb", &[3, 4, 5], "==xxx"),
            ("ab", &[2], "??"),
        ] {
            assert_eq!(findings(states, learners), expected, "{states} with learners {learners:?}");
        }
    }
}
