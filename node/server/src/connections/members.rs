//! Requests about individual nodes rather than the store. Any node can serve them for any member by
//! forwarding them over the peer port. A client therefore needs to reach only one node, and is told
//! why if another member does not respond.

use std::time::Duration;

use bytes::Bytes;

use crate::connections::parameters::{Parameters, invalid_parameter};
use crate::request::node_state::NodeState;
use crate::request::problem::Problem;

impl NodeState {
    /// Returns the names of all members, or only this node's name until the store is open.
    pub fn member_names(&self) -> Vec<String> {
        let members = self.store.get().map_or_default(|store| store.member_names());
        let mut names: Vec<String> = members.into_iter().map(|(_, name)| name).collect();
        if !names.contains(&self.name) {
            names.push(self.name.clone());
        }
        names.sort_unstable();
        names
    }

    /// Returns the member that the `node` parameter names, if it is present.
    pub fn selected_member(&self, parameters: &Parameters) -> Result<Option<String>, Problem> {
        let Some(name) = parameters.get("node") else {
            return Ok(None);
        };
        let names = self.member_names();
        if names.iter().any(|known| known == name) {
            return Ok(Some(name.to_owned()));
        }
        Err(invalid_parameter(format!(
            "node: {name:?} is not a member. The members are: {}",
            names.join(", ")
        )))
    }

    /// Sends an RPC to another member. Its query handler must know `topic`.
    ///
    /// # Errors
    /// Returns a message that describes the failure.
    pub async fn call_member(
        &self,
        name: &str,
        topic: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let store = self
            .store
            .get()
            .ok_or("this node is starting and does not know the other members yet")?;
        let members = store.member_names();
        let (id, _) = members
            .iter()
            .find(|(_, known)| known == name)
            .ok_or("the node is no longer a member")?;
        store.query_member(*id, topic, request, timeout).await
    }
}
