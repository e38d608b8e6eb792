//! Membership changes as faults. Other faults start before, during and after each change.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use anyhow::{Result, bail, ensure};
use hearth_client::client::Client;
use hearth_client::error::{Error, Outcome};
use hearth_client::membership::{ChangeMode, MembershipChange};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::{FaultKind, Nemesis, new_client};
use crate::cluster::READY_TIMEOUT;
use crate::membership::{ensure_settled, status_from_leader, voters};
use crate::{Node, wait};

/// Minimum and maximum number of members.
const MEMBER_COUNT_RANGE: RangeInclusive<usize> = 3..=6;

impl Nemesis {
    /// Returns whether the membership allows a fault of this kind on `node`.
    pub(super) fn membership_allows(&self, kind: FaultKind, node: usize) -> bool {
        let (members, min) = (self.cluster.active_indexes().len(), *MEMBER_COUNT_RANGE.start());
        let can_join =
            members < *MEMBER_COUNT_RANGE.end() && !self.cluster.running_nodes().is_empty();
        match kind {
            FaultKind::Join => can_join,
            FaultKind::Replacement => can_join && node != self.fixed_node,
            FaultKind::Removal => members > min && node != self.fixed_node,
            FaultKind::Demotion => members - self.learners.len() >= min,
            FaultKind::Promotion => !self.learners.is_empty(),
            FaultKind::AddressChange => node != self.fixed_node,
            _ => true,
        }
    }

    pub(super) fn start_reconfiguration(&mut self, kind: FaultKind, node: usize) -> Result<()> {
        let name = self.cluster.node(node).name.clone();
        let change = match kind {
            FaultKind::Join => return self.join(&[]),
            FaultKind::Replacement => return self.join(&["--replace", &name]),
            FaultKind::AddressChange => {
                self.cluster.kill(node)?;
                self.cluster.change_addresses(&[node])?;
                return self.cluster.spawn(node);
            }
            FaultKind::Removal => MembershipChange::Remove(name),
            FaultKind::Demotion => MembershipChange::Demote(name),
            FaultKind::Promotion => {
                let learner = self.learners.iter().choose(&mut self.random);
                MembershipChange::Promote(learner.cloned().unwrap_or(name))
            }
            _ => bail!("{kind} is not a membership change"),
        };
        let request =
            request_change(new_client(&self.cluster)?, change, self.random.random_ratio(3, 4));
        self.change_request = Some(tokio::spawn(request));
        Ok(())
    }

    fn join(&mut self, flags: &[&str]) -> Result<()> {
        let node = self.cluster.add_node(&format!("n{}", self.cluster.nodes().len() + 1), flags)?;
        self.cluster.spawn(node)
    }

    /// Ends all faults, and waits for the change. Returns whether it is known to have been applied.
    pub(super) async fn finish_reconfiguration(&mut self) -> Result<bool> {
        self.end_all_faults().await?;
        let result = match self.change_request.take() {
            Some(request) => request.await?,
            None => Ok(()),
        };
        if let Err(Error::Api(problem)) = &result
            && problem.outcome == Outcome::NotApplied
        {
            let is_explained =
                !problem.code.is_empty() && !problem.detail.is_empty() && problem.status != 500;
            ensure!(is_explained, "rejection without an explanation: {problem:?}");
        }
        self.wait_healthy().await?;
        Ok(result.is_ok())
    }

    /// Waits until every member is running and ready, and every other running node reports that it
    /// was removed. Then retires the removed nodes.
    async fn wait_healthy(&mut self) -> Result<()> {
        let cluster = &self.cluster;
        let healthy = wait::until(READY_TIMEOUT, "the cluster is healthy", async || {
            let status = status_from_leader(cluster).await?;
            ensure_settled(&status)?;
            let members: BTreeSet<String> =
                status.members.iter().map(|member| member.name.clone()).collect();
            for node in cluster.running_nodes() {
                let is_ready =
                    node.client.get("readyz").await.is_ok_and(|reply| reply.status == 200);
                match members.contains(&node.name) {
                    true if !is_ready => bail!("{} is not ready", node.name),
                    // The node may still be joining.
                    false if !is_removed(node).await => {
                        bail!(
                            "{} is not a member but does not report that it was removed",
                            node.name
                        );
                    }
                    _ => {}
                }
            }
            ensure!(!voters(&status).is_empty(), "no voters");
            Ok((&members - &voters(&status), members))
        });
        let (learners, members) = healthy.await?;
        self.learners = learners;
        for i in self.cluster.active_indexes() {
            if !members.contains(&self.cluster.node(i).name) {
                self.cluster.retire(i)?;
            }
        }
        Ok(())
    }
}

/// Requests a change. If it is rejected as risky and `accept_risk` is set, repeats the request with
/// the risk accepted.
async fn request_change(
    client: Client,
    change: MembershipChange,
    accept_risk: bool,
) -> Result<(), Error> {
    match client.change_membership(&change, ChangeMode::Apply, None).await {
        Err(Error::Api(problem)) if accept_risk && problem.risk.is_some() => {
            let risk = problem.risk.as_deref();
            client.change_membership(&change, ChangeMode::Apply, risk).await.map(drop)
        }
        result => result.map(drop),
    }
}

async fn is_removed(node: &Node) -> bool {
    node.client.cluster_status().await.is_ok_and(|status| status.removed.is_some())
}
