//! Reads the final age lists of a check from every node, and removes them afterwards.

use std::collections::{BTreeMap, BTreeSet};

use hearth_client::client::{Call, Client};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Consistency;
use hearth_client::unstable::{Query, RequestKind, resource_path};

use super::{Operation, Request, clients};

/// Maximum number of reads of one list while waiting for every member to respond. A load balancer
/// decides which member serves each read. If it picks one of five at random, a member is missed for
/// about one list in 10⁹.
const READS_MAX: usize = 100;

/// Ages, keyed by list number.
pub type Lists = BTreeMap<u32, Vec<u8>>;

/// Reads every list used by `operations` from every member. Returns the lists by member name, and
/// the members that did not return all of them.
pub(super) async fn read_from_all_members(
    client: &Client,
    endpoints: &[Endpoint],
    operations: &[Operation],
    prefix: &str,
) -> Result<(BTreeMap<String, Lists>, Vec<String>), Error> {
    let used = operations.iter().filter_map(|operation| match operation.request {
        Request::Append { list, .. } | Request::ListAges(list) => Some(list),
        _ => None,
    });
    let members = client.cluster().await?.members;
    let members: BTreeSet<String> =
        members.into_iter().filter(|member| !member.awaited).map(|member| member.name).collect();
    let mut reachable = members.clone();
    let mut by_node = BTreeMap::<String, Lists>::new();
    for list in used.collect::<BTreeSet<_>>() {
        let path = resource_path("/age", "name", &clients::list_name(prefix, list))?;
        let call = Call::get(
            RequestKind::Read,
            Consistency::Linearizable.add_to_query(Query::new(path)).finish(),
        );
        let (mut missing, mut last_error) = (reachable.clone(), None);
        for endpoint in endpoints.iter().cycle().take(READS_MAX) {
            match read_ages(client, endpoint, &call).await {
                Ok((node, ages)) => {
                    missing.remove(&node);
                    by_node.entry(node).or_default().insert(list, ages);
                }
                Err(error) => last_error = Some(error),
            }
            if missing.is_empty() {
                break;
            }
        }
        // Do not wait again for a member that is down.
        reachable.retain(|member| !missing.contains(member));
        if let (true, Some(error)) = (reachable.is_empty(), last_error) {
            return Err(error);
        }
    }
    by_node.retain(|node, _| reachable.contains(node));
    Ok((by_node, members.difference(&reachable).cloned().collect()))
}

/// Reads one list. Returns the name of the responding node and the ages.
async fn read_ages(
    client: &Client,
    endpoint: &Endpoint,
    call: &Call,
) -> Result<(String, Vec<u8>), Error> {
    let response = client.send_to(endpoint, call).await?;
    if !response.status.is_success() {
        return Err(response.protocol_error(format!("status {}", response.status)));
    }
    let node = response.headers.get("hearth-node").and_then(|node| node.to_str().ok());
    let node = node.ok_or_else(|| {
        response.protocol_error("the response has no Hearth-Node header".to_owned())
    })?;
    let ages: Vec<(String, u8)> = response.json()?;
    Ok((node.to_owned(), ages.into_iter().map(|(_, age)| age).collect()))
}

/// Removes the lists created by a check, even a failed one. Lists are used in sequence, so the
/// first empty list marks the end.
pub async fn remove(client: &Client, prefix: &str) -> Result<(), Error> {
    for list in 0.. {
        let name = clients::list_name(prefix, list);
        if client.list_ages(&name, Consistency::Linearizable).await?.is_empty() {
            break;
        }
        client.delete_ages(&name, Some(&IdempotencyKey::random())).await?;
    }
    Ok(())
}
