//! Changes of the members as an operator makes them, and what a cluster says of itself meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_cli::client::Client;
use hearth_cli::cluster::{ClusterStatus, Role};
use hearth_cli::endpoint::Endpoint;
use hearth_cli::error::Error;
use hearth_cli::membership::{Change, Changed, Step};
use hearth_cli::options::{Options, Token};

use crate::cluster::READY_BOUND;
use crate::{Cluster, Node, wait};

/// How long a change may take, every attempt and every node that is asked in vain.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes a change through any of `nodes`.
///
/// # Errors
/// What the cluster says: most tests want to see it.
pub async fn change(nodes: &[&Node], change: &Change, accepted: Option<&str>) -> Result<Changed, Error> {
    let endpoints = nodes.iter().map(|node| Endpoint::from(node.http)).collect();
    let token = nodes.first().and_then(|node| node.client.token()).map(Token::new);
    let options = Options { request_timeout: CHANGE_TIMEOUT, token, ..Options::default() };
    Client::new(endpoints, options)?.change_members(change, Step::Make, accepted).await
}

/// Removes the member `name` through any of `nodes`, and tries again until that is done: the leader may change, or a
/// voter be silent for a moment. `None` when it is gone already: the answer of an earlier attempt was lost.
///
/// # Errors
/// What the cluster says after [`READY_BOUND`].
pub async fn remove(nodes: &[&Node], name: &str, accepted: Option<&str>) -> Result<Option<Changed>> {
    let (mut nodes, wanted) = (nodes.to_vec(), Change::Remove(name.to_owned()));
    wait::until(READY_BOUND, "the member is removed", async || {
        let answer = change(&nodes, &wanted, accepted).await;
        // The first node may be no member any more, and find no leader.
        nodes.rotate_left(1);
        match answer {
            Ok(changed) => Ok(Some(changed)),
            Err(error) if error.has_code("member_not_found") => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

/// The cluster as `node` sees it.
///
/// # Errors
/// When it does not answer.
pub async fn seen_by(node: &Node) -> Result<ClusterStatus> {
    let reply = node.client.get("v1/cluster").await?;
    ensure!(reply.status == 200, "{}: {} {}", node.name, reply.status, reply.text());
    serde_json::from_slice(&reply.body).with_context(|| format!("status of {}", node.name))
}

/// The cluster as its leader sees it, once there is one.
///
/// # Errors
/// Says what each running node says, when none leads within [`READY_BOUND`].
pub async fn seen_by_leader(cluster: &Cluster) -> Result<ClusterStatus> {
    wait::until(READY_BOUND, "a leader", async || {
        let mut said = Vec::new();
        for node in cluster.nodes().iter().filter(|node| node.is_started()) {
            match seen_by(node).await {
                Ok(status) if status.leader.as_ref() == Some(&node.name) => return Ok(status),
                Ok(status) => said.push(format!("{}: leader {:?}", node.name, status.leader)),
                Err(error) => said.push(format!("{}: {error:#}", node.name)),
            }
        }
        Err(said.join(", "))
    })
    .await
}

/// Names of the members that vote.
#[must_use]
pub fn voters(status: &ClusterStatus) -> BTreeSet<String> {
    let voters = status.members.iter().filter(|member| member.role == Role::Voter);
    voters.map(|member| member.name.clone()).collect()
}

/// Waits until these are the voters, and no other member is left but the learners, nor any that is to come or to go.
///
/// # Errors
/// When they are not after `bound`; says who is.
pub async fn wait_members(
    cluster: &Cluster,
    voters: &[&str],
    learners: &[&str],
    bound: Duration,
) -> Result<()> {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let (expected, others) = (names(voters), names(learners));
    wait::until(bound, "the members", async || {
        let status = seen_by_leader(cluster).await.map_err(|error| format!("{error:#}"))?;
        let found = self::voters(&status);
        let rest =
            status.members.iter().map(|member| member.name.clone()).filter(|name| !found.contains(name));
        let rest: BTreeSet<String> = rest.collect();
        let waiting = status.members.iter().find(|member| member.awaited || member.replaces.is_some());
        if let Some(waiting) = waiting {
            return Err(format!("{} has not taken its place", waiting.name));
        }
        if found == expected && rest == others {
            return Ok(());
        }
        Err(format!("voters {found:?}, others {rest:?}; wanted {expected:?} and {others:?}"))
    })
    .await
}

/// Waits until `node` says that it was removed, and checks that it claims nothing else: it is not ready, and has no
/// leader.
///
/// # Errors
/// When it does not within `bound`.
pub async fn wait_removed(node: &Node, bound: Duration) -> Result<String> {
    wait::until(bound, "the node says that it was removed", async || {
        let text = |error| format!("{error:#}");
        let status = seen_by(node).await.map_err(text)?;
        let why = status.removed.ok_or_else(|| format!("{} thinks that it is a member", node.name))?;
        let ready = node.client.get("readyz").await.map_err(text)?;
        let leader = node.client.get("leader").await.map_err(text)?;
        let claims = (status.leader, ready.status, leader.status, leader.text());
        if claims == (None, 503, 503, "none\n".to_owned()) && ready.text().contains("[-]member failed") {
            return Ok(why);
        }
        Err(format!("{}: {claims:?}, {}", node.name, ready.text()))
    })
    .await
}

/// Who led in which term, by the logs of all nodes.
///
/// # Errors
/// When two led in one term, or a log cannot be read.
pub fn leaders_by_term(cluster: &Cluster) -> Result<std::collections::BTreeMap<u64, String>> {
    let mut leaders = std::collections::BTreeMap::new();
    for node in cluster.nodes().iter().filter(|node| node.log.exists()) {
        let log = std::fs::read_to_string(&node.log).with_context(|| format!("log of {}", node.name))?;
        for line in log.lines().filter(|line| line.contains("a leader was elected")) {
            let field = |name: &str| {
                let (_, rest) = line.split_once(&format!("{name}="))?;
                rest.split_whitespace().next().map(|value| value.trim_matches('"').to_owned())
            };
            let (Some(leader), Some(term)) = (field("leader"), field("term")) else { continue };
            let term = term.parse().with_context(|| format!("term in {line}"))?;
            let known = leaders.entry(term).or_insert_with(|| leader.clone());
            ensure!(*known == leader, "{known} and {leader} led in term {term}, says {}", node.name);
        }
    }
    ensure!(!leaders.is_empty(), "no log tells of a leader");
    Ok(leaders)
}
