//! `hearth queue list`

use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::cluster::{ClusterStatus, QueueStatus};
use hearthdb_model::terminal::escape_line;

use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Format, Output};
use crate::support::text::format_ttl;
use crate::support::warning::Warning;

/// Lists the queues that have a worker or jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "WAITING jobs are due or delayed, SCHEDULED ones were enqueued for a time, and \
        RETRYING ones have failed an attempt. OVERDUE is the time since the oldest of these became \
        due. INTERRUPTED jobs were running on a node that died.\n\
        With -o json, one line per queue: {\"name\",\"node\",\"paused\",\"waiting\",\"scheduled\",\
        \"running\",\"interrupted\",\"interrupted_reason\",\"retrying\",\"failed\",\"overdue_ms\"}."
)]
pub struct List {}

impl List {
    /// Fetches and prints the queues.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let cluster = client.cluster().await?;
        match output.format {
            Format::Json => cluster.queues.iter().try_for_each(|queue| output.json(queue)),
            Format::Table => print_table(&cluster, output),
        }
    }
}

pub(crate) fn print_table(cluster: &ClusterStatus, output: &mut Output<'_>) -> Result<(), Failure> {
    let queues = &cluster.queues;
    let header = [
        "QUEUE",
        "NODE",
        "WAITING",
        "SCHEDULED",
        "RUNNING",
        "INTERRUPTED",
        "RETRYING",
        "FAILED",
        "OVERDUE",
    ];
    output.table(header, queues.iter().map(row).collect())?;
    for QueueStatus { name, interrupted_reason, .. } in queues {
        if let Some(reason) = interrupted_reason {
            output.line(&escape_line(&format!(
                "the interrupted jobs of {name} wait for {reason}. One of them may have crashed its \
                 node. To run them even if that costs the quorum: {}",
                next_command("hearth queue retry", &[name], "--all --state interrupted")
            )))?;
        }
    }
    Warning::of_queues(cluster).iter().try_for_each(|warning| warning.print(output))
}

fn row(queue: &QueueStatus) -> [String; 9] {
    let node = queue.node.as_deref().unwrap_or("NO WORKER");
    [
        queue.name.clone(),
        if queue.paused { format!("{node} (PAUSED)") } else { node.to_owned() },
        queue.waiting.to_string(),
        queue.scheduled.to_string(),
        queue.running.to_string(),
        queue.interrupted.to_string(),
        queue.retrying.to_string(),
        queue.failed.to_string(),
        format_ttl((queue.overdue_ms > 0).then(|| Duration::from_millis(queue.overdue_ms))),
    ]
}
