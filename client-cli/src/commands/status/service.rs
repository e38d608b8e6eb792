//! The lines of `hearth status` about compute-only nodes, the local program and failing requests.

use std::collections::BTreeMap;

use hearth_client::cluster::{BUNDLED_PROGRAM, ClusterStatus};
use hearthdb_model::terminal::escape_line;

use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::warning::Warning;

pub(super) fn print(cluster: &ClusterStatus, output: &mut Output<'_>) -> Result<(), Failure> {
    if !cluster.compute_nodes.is_empty() {
        let nodes = cluster.compute_nodes.iter().map(|node| match node.service {
            Some(_) => format!("{} ({})", node.name, node.http),
            None => format!("{} ({}, not responding)", node.name, node.http),
        });
        let nodes = Vec::from_iter(nodes).join(", ");
        output.line(&escape_line(&format!("compute-only nodes: {nodes}")))?;
    }
    if let Some(line) = describe_programs(cluster) {
        output.line(&escape_line(&line))?;
    }
    Warning::of_service(cluster).iter().try_for_each(|warning| warning.print(output))
}

/// Formats a line such as `local program: /opt/resize on n1, n2; bundled on n3`. Returns `None` if no
/// node reports another program than the bundled one.
fn describe_programs(cluster: &ClusterStatus) -> Option<String> {
    let mut groups = BTreeMap::<&str, Vec<&str>>::new();
    for (node, service) in cluster.services() {
        if let Some(program) = &service.program {
            groups.entry(program).or_default().push(node);
        }
    }
    if groups.keys().all(|program| *program == BUNDLED_PROGRAM) {
        return None;
    }
    let silent = cluster.members.iter().filter(|it| !it.awaited && it.service.is_none());
    silent.for_each(|member| groups.entry("unknown").or_default().push(&member.name));
    let groups = groups.iter().map(|(program, nodes)| format!("{program} on {}", nodes.join(", ")));
    Some(format!("local program: {}", Vec::from_iter(groups).join("; ")))
}
