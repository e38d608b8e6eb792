//! Decides which cluster a node without a cluster ID may join.
//!
//! A configured address may be mistyped, or reused by another cluster with the same member names. The
//! node therefore compares the current membership at each address, a *seed*, with its configuration:
//!
//! 1. A cluster that has a member with the node's name and address is its own.
//! 2. Otherwise, more of the named seeds must be its members than have a namesake elsewhere, and
//!    no empty seed may list the responding member elsewhere. An address from `join` has no name,
//!    and is taken on trust.
//! 3. If two such clusters have no member in common, the node waits for an operator.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use hearthdb_state::types::member::Member;

use crate::messages::join::JoinRequest;
use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::rpc::message::{
    BootstrapRequestV1, BootstrapResponseV1, RequestV1, ResponseV1,
};
use crate::transport::rpc::single_call;

/// The membership that the node at a seed's address reported.
struct MembershipReport<'a> {
    seed: &'a Member,
    /// `NAME=ADDRESS` of each member, separated by commas.
    members: String,
    /// Whether the node has no cluster, and `members` is only its `initial_cluster`.
    is_empty: bool,
}

impl MembershipReport<'_> {
    fn members(&self) -> impl Iterator<Item = (&str, &str)> {
        self.members.split(',').filter_map(|member| member.split_once('='))
    }

    fn contains(&self, name: &str, peer: &str) -> bool {
        self.members().any(|member| member == (name, peer))
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.members().any(|(name, peer)| other.contains(name, peer))
    }

    /// Applies the second rule. A seed's own report also counts, because a member has more than one
    /// spelling of its address.
    fn matches(&self, seeds: &[Member], reports: &[Self]) -> bool {
        let is_member = |seed: &&Member| {
            self.contains(&seed.name, &seed.peer)
                || reports
                    .iter()
                    .any(|other| other.seed == *seed && !other.is_empty && other.overlaps(self))
        };
        let named = seeds.iter().filter(|seed| self.members().any(|(name, _)| name == seed.name));
        let names: BTreeSet<_> = named.clone().map(|seed| &seed.name).collect();
        let members: BTreeSet<_> = named.filter(is_member).map(|seed| &seed.name).collect();
        let mut lists = reports.iter().filter(|it| it.is_empty).flat_map(Self::members);
        let is_disputed = lists.any(|(name, peer)| {
            name == self.seed.name && peer != self.seed.peer && !self.contains(name, peer)
        });
        self.seed.name.is_empty() || 2 * members.len() > names.len() && !is_disputed
    }
}

/// Returns the addresses of the `seeds` that belong to the cluster of the node that sends `request`.
///
/// # Errors
/// Describes why there is none, or which clusters are in doubt.
pub(super) async fn find_cluster(
    request: &JoinRequest,
    seeds: &[Member],
    registry: &PeerRegistry,
) -> Result<Vec<String>, String> {
    let responses = join_all(seeds.iter().map(|seed| query(&request.name, seed, registry))).await;
    let mut failures = Vec::new();
    let reports = responses.into_iter().filter_map(|it| it.map_err(|it| failures.push(it)).ok());
    match &Vec::from_iter(reports)[..] {
        [] => Err(failures.join("; ")),
        reports => select(&Member::new(&request.name, &request.peer), seeds, reports),
    }
}

async fn query<'a>(
    name: &str,
    seed: &'a Member,
    registry: &PeerRegistry,
) -> Result<MembershipReport<'a>, String> {
    let handshake = HandshakeV1::new(Channel::Bootstrap, 0, 0, name, 0);
    // No cluster was bootstrapped with this list, so a member responds with its own.
    let request =
        RequestV1::Bootstrap(BootstrapRequestV1 { cluster_id: None, members: Vec::new() });
    let response = single_call::call(&seed.peer, &handshake, registry, &request).await;
    let members = match response.map_err(|error| error.to_string())?.0 {
        ResponseV1::Bootstrap(BootstrapResponseV1::FormedWith { members, .. }) => members,
        ResponseV1::Bootstrap(BootstrapResponseV1::ListMismatch(members)) => {
            return Ok(MembershipReport { seed, members, is_empty: true });
        }
        _ => return Err(format!("{} is not a member yet", seed.peer)),
    };
    Ok(MembershipReport { seed, members, is_empty: false })
}

fn select(
    own: &Member,
    seeds: &[Member],
    reports: &[MembershipReport<'_>],
) -> Result<Vec<String>, String> {
    let formed = || reports.iter().filter(|report| !report.is_empty);
    let accepted: Vec<_> = match formed().find(|it| it.contains(&own.name, &own.peer)) {
        Some(own) => formed().filter(|it| it.overlaps(own)).collect(),
        None => formed().filter(|it| it.matches(seeds, reports)).collect(),
    };
    if accepted.iter().any(|one| accepted.iter().all(|other| one.overlaps(other))) {
        return Ok(accepted.iter().map(|report| report.seed.peer.clone()).collect());
    }
    let found = reports.iter().map(|it| {
        let state = if it.is_empty { "is empty and waits for" } else { "belongs to" };
        format!("the node at {} {state} a cluster of {}", it.seed.peer, it.members)
    });
    Err(format!(
        "{}. Correct initial_cluster, or start this node with --join and the address of one member",
        Vec::from_iter(found).join("; ")
    ))
}

#[test]
fn joins_only_the_cluster_that_the_configuration_describes() {
    const A: &str = "n1=a1,n2=a2,n3=a3";
    const B: &str = "n1=b1,n2=b2,n3=b3";
    // The node, its seeds, the membership at each or nothing, and the accepted addresses.
    for (own, seeds, responses, expected) in [
        ("n3=a3", "n1=a1 n2=a2", &[A, A][..], "a1 a2"),
        ("n4=a4", "n1=a1 n2=a2 n3=a3", &["", A], "a2"),
        ("n4=a4", "n1=alias1 n2=alias2 n3=alias3", &[A, A], "alias1 alias2"),
        ("n6=a6", "n1=a1 n2=a2 n3=a3", &["", "", "n3=a3,n4=a4,n5=a5"], "a3"),
        // A member that was just restored.
        ("n3=a3", "n1=a1 n2=a2", &["n1=default"], "a1"),
        ("n3=a3", "n1=a1 n2=a2", &["n1=a1", "empty:n1=a1,n2=a2,n3=a3"], "a1"),
        // One address is mistyped.
        ("n3=a3", "n1=b1 n2=a2", &["n1=b1", "empty:n1=a1,n2=a2,n3=a3"], ""),
        ("n3=a3", "n1=b1 n2=a2", &[B], ""),
        ("n3=a3", "n1=b1 n2=a2", &[B, A], "a2"),
        ("n3=a3", "n1=b1 n2=a2", &["other=b1"], ""),
        ("n4=a4", "n1=b1 n2=a2 n3=a3", &[B], ""),
        ("n4=a4", "n1=b1 n2=a2 n3=a3", &[B, A], "a2"),
        ("n4=a4", "n1=b1 n2=a2 n3=a3", &["n1=b1", A], ""),
        ("n4=a4", "=b1 =a2", &[B, A], ""),
        ("n4=a4", "=a1 =a2", &[A, A], "a1 a2"),
    ] {
        let parse = |text: &str| text.split_once('=').map(|it| Member::new(it.0, it.1)).unwrap();
        let list: Vec<_> = seeds.split(' ').map(parse).collect();
        let reports = list.iter().zip(responses).filter(|(_, members)| !members.is_empty());
        let reports = reports.map(|(seed, it)| MembershipReport {
            seed,
            members: it.replace("empty:", ""),
            is_empty: it.starts_with("empty:"),
        });
        let accepted = select(&parse(own), &list, &Vec::from_iter(reports)).unwrap_or_default();
        assert_eq!(accepted.join(" "), expected, "{own} with {seeds}: {responses:?}");
    }
}
