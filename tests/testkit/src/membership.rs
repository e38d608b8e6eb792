//! Helpers that change the membership as an operator would, and inspect the cluster status.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hearth_client::client::Client;
use hearth_client::cluster::{ClusterStatus, Role};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::{Code, Error};
use hearth_client::membership::{ChangeMode, MembershipChange, MembershipChangeResponse};
use hearth_client::options::{Options, Token};

use crate::cluster::READY_TIMEOUT;
use crate::{Cluster, Node, wait};

/// Timeout for a membership change, including all retries and failovers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Applies a membership change through any of `nodes`.
///
/// # Errors
/// Returns the client error unchanged, because most tests inspect it.
pub async fn change_membership(
    nodes: &[&Node],
    change: &MembershipChange,
    accepted_risk: Option<&str>,
) -> Result<MembershipChangeResponse, Error> {
    let endpoints = nodes.iter().map(|node| Endpoint::from(node.http)).collect();
    let token = nodes.first().and_then(|node| node.client.token()).map(Token::new);
    let options = Options {
        request_timeout: CHANGE_TIMEOUT,
        discovery_interval: None,
        token,
        ..Options::default()
    };
    Client::new(endpoints, options)?
        .change_membership(change, ChangeMode::Apply, accepted_risk)
        .await
}

/// Removes the member `name` through any of `nodes`. Retries until it succeeds, because the leader
/// may change or a voter may be briefly unresponsive. Returns `None` if the member was already
/// removed by an earlier attempt whose response was lost.
///
/// # Errors
/// Returns the last error after [`READY_TIMEOUT`].
pub async fn remove_member(
    nodes: &[&Node],
    name: &str,
    accepted_risk: Option<&str>,
) -> Result<Option<MembershipChangeResponse>> {
    let (mut nodes, removal) = (nodes.to_vec(), MembershipChange::Remove(name.to_owned()));
    wait::until(READY_TIMEOUT, "the member is removed", async || {
        let result = change_membership(&nodes, &removal, accepted_risk).await;
        // The first node may no longer be a member, in which case it cannot find a leader.
        nodes.rotate_left(1);
        match result {
            Ok(changed) => Ok(Some(changed)),
            Err(error) if error.has_code(Code::MemberNotFound) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

/// Waits for a leader and returns the cluster status that it reports.
///
/// # Errors
/// There is no leader within [`READY_TIMEOUT`]. The error lists the response of each running node.
pub async fn status_from_leader(cluster: &Cluster) -> Result<ClusterStatus> {
    wait::until(READY_TIMEOUT, "a leader", async || {
        let mut reports = Vec::new();
        for node in cluster.running_nodes() {
            match node.client.cluster_status().await {
                Ok(status) if status.leader.as_ref() == Some(&node.name) => return Ok(status),
                Ok(status) => reports.push(format!("{}: leader {:?}", node.name, status.leader)),
                Err(error) => reports.push(format!("{}: {error:#}", node.name)),
            }
        }
        Err(reports.join(", "))
    })
    .await
}

/// Returns the names of the voters.
pub fn voters(status: &ClusterStatus) -> BTreeSet<String> {
    let voters = status.members.iter().filter(|member| member.role == Role::Voter);
    voters.map(|member| member.name.clone()).collect()
}

/// Fails if a join, a replacement or a change of voters is pending.
pub(crate) fn ensure_settled(status: &ClusterStatus) -> Result<()> {
    let pending = status.members.iter().find(|member| member.awaited || member.replaces.is_some());
    ensure!(pending.is_none(), "{pending:?} has not finished joining");
    ensure!(!status.changing, "a change of voters is in progress");
    Ok(())
}

/// Waits until the membership consists of exactly `voters` and `learners`, with no pending join,
/// replacement or change of voters.
///
/// # Errors
/// The membership still differs after [`READY_TIMEOUT`]. The error lists the actual members.
pub async fn wait_for_members(cluster: &Cluster, voters: &[&str], learners: &[&str]) -> Result<()> {
    let names =
        |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let (expected_voters, expected_learners) = (names(voters), names(learners));
    wait::until(READY_TIMEOUT, "the expected membership", async || {
        let status = status_from_leader(cluster).await?;
        let actual_voters = self::voters(&status);
        let non_voters = status
            .members
            .iter()
            .map(|member| member.name.clone())
            .filter(|name| !actual_voters.contains(name));
        let non_voters: BTreeSet<String> = non_voters.collect();
        ensure_settled(&status)?;
        ensure!(
            actual_voters == expected_voters && non_voters == expected_learners,
            "voters {actual_voters:?}, non-voters {non_voters:?}; expected {expected_voters:?} \
             and {expected_learners:?}"
        );
        Ok(())
    })
    .await
}

/// Waits until `node` reports that it was removed, is not ready and has no leader. Returns the
/// reason for the removal.
///
/// # Errors
/// The node does not reach this state within [`READY_TIMEOUT`].
pub async fn wait_removed(node: &Node) -> Result<String> {
    wait::until(READY_TIMEOUT, "the node reports that it was removed", async || {
        let status = node.client.cluster_status().await?;
        let reason = status
            .removed
            .with_context(|| format!("{} still considers itself a member", node.name))?;
        let ready = node.client.get("readyz").await?;
        let leader = node.client.get("leader").await?;
        let reported = (status.leader, ready.status, leader.status, leader.text());
        if reported == (None, 503, 503, "none\n".to_owned())
            && ready.text().contains("[-]member failed")
        {
            return Ok(reason);
        }
        bail!("{}: {reported:?}, {}", node.name, ready.text())
    })
    .await
}

/// Returns the leader of each term, parsed from the logs of all nodes.
///
/// # Errors
/// A term has two leaders, or a log cannot be read.
pub fn leaders_by_term(cluster: &Cluster) -> Result<std::collections::BTreeMap<u64, String>> {
    let mut leaders = std::collections::BTreeMap::new();
    for node in cluster.nodes().iter().filter(|node| node.log.exists()) {
        let log =
            std::fs::read_to_string(&node.log).with_context(|| format!("log of {}", node.name))?;
        for line in log.lines().filter(|line| line.contains("a leader was elected")) {
            let field = |name: &str| {
                let (_, rest) = line.split_once(&format!("{name}="))?;
                rest.split_whitespace().next().map(|value| value.trim_matches('"').to_owned())
            };
            let (Some(leader), Some(term)) = (field("leader"), field("term")) else {
                continue;
            };
            let term = term.parse().with_context(|| format!("term in {line}"))?;
            let known = leaders.entry(term).or_insert_with(|| leader.clone());
            ensure!(
                *known == leader,
                "both {known} and {leader} were leader in term {term}, according to {}",
                node.name
            );
        }
    }
    ensure!(!leaders.is_empty(), "no log records a leader election");
    Ok(leaders)
}
