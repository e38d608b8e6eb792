//! The conditions of an application that need an operator, although the cluster is available. They
//! never change an exit code, because rolling restarts wait on those.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hearth_client::cluster::{ClusterStatus, Member, QueueStatus, RequestFailure};
use hearthdb_model::terminal::shell_flag;

use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Output, YELLOW};

/// Maximum number of kinds of failed request that get a line.
const FAILURE_LINES_MAX: usize = 5;

/// A line such as `QUEUE mail IS PAUSED: none of its jobs starts`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Warning {
    heading: String,
    text: String,
}

impl Warning {
    /// Returns a warning if the member's application is not ready.
    pub(crate) fn of_member(member: &Member) -> Option<Self> {
        let text = member.unready_reason.clone()?;
        Some(Self { heading: format!("{} IS NOT READY", member.name), text })
    }

    /// Names the paused queues, and those whose due jobs have no worker.
    pub(crate) fn of_queues(cluster: &ClusterStatus) -> Vec<Self> {
        let queues = cluster.queues.iter();
        let mut warnings = if cluster.queues_paused {
            vec![Self::all_paused(&cluster.queues)]
        } else {
            queues.clone().filter(|queue| queue.paused).map(Self::paused).collect()
        };
        warnings.extend(queues.filter(|queue| lacks_worker(queue)).map(Self::no_worker));
        warnings
    }

    /// Names the nodes that refuse to run their program, and the requests that failed in the last minute.
    pub(crate) fn of_service(cluster: &ClusterStatus) -> Vec<Self> {
        let mut warnings = Vec::new();
        let mut kinds = BTreeMap::<_, Vec<_>>::new();
        for (node, service) in cluster.services() {
            if let Some(text) = service.program_error.clone() {
                warnings.push(Self { heading: format!("{node} LACKS THE LOCAL PROGRAM"), text });
            }
            for it in service.failures.iter().filter(|it| it.last_minute > 0) {
                kinds.entry((&it.route, it.status, &it.code)).or_default().push((node, it));
            }
        }
        let mut kinds = Vec::from_iter(kinds.into_values());
        kinds.sort_by_key(|nodes| Reverse(count_failures(nodes)));
        let shown = kinds.iter().take(FAILURE_LINES_MAX);
        warnings.extend(shown.filter_map(|nodes| Self::failing(nodes)));
        if kinds.len() > FAILURE_LINES_MAX {
            let more = kinds.len() - FAILURE_LINES_MAX;
            warnings.push(Self {
                heading: "MORE REQUESTS ARE FAILING".to_owned(),
                text: format!("`hearth status -o json` lists {more} more kinds"),
            });
        }
        warnings
    }

    /// Describes one kind of failure, given the report of each node that has it.
    fn failing(nodes: &[(&str, &RequestFailure)]) -> Option<Self> {
        let (_, latest) = nodes.iter().max_by_key(|(_, failure)| &failure.time)?;
        let RequestFailure { route, status, code, request_id, error, .. } = latest;
        let names = Vec::from_iter(nodes.iter().map(|(name, _)| *name)).join(", ");
        let code = code.as_ref().map_or_default(|code| format!(" {code}"));
        let count = count_failures(nodes);
        let mut text =
            format!("{count} to {route} got {status}{code} in the last minute, on {names}");
        if let Some(error) = error.as_ref().filter(|error| !error.is_empty()) {
            text += &format!(": {error}");
        }
        if let Some(id) = request_id {
            let command = next_command("hearth logs", &[], &shell_flag("--request-id", id));
            text += &format!(". See `{command}`");
        }
        Some(Self { heading: "REQUESTS ARE FAILING".to_owned(), text })
    }

    fn all_paused(queues: &[QueueStatus]) -> Self {
        let names = Vec::from_iter(queues.iter().map(|queue| queue.name.as_str())).join(", ");
        let jobs = if queues.is_empty() { "job".to_owned() } else { format!("job of {names}") };
        let command = next_command("hearth queue resume", &[], "--all");
        Self {
            heading: "ALL QUEUES ARE PAUSED".to_owned(),
            text: format!("no {jobs} starts. To resume them, run `{command}`"),
        }
    }

    fn paused(queue: &QueueStatus) -> Self {
        let command = next_command("hearth queue resume", &[&queue.name], "");
        Self {
            heading: format!("QUEUE {} IS PAUSED", queue.name),
            text: format!("none of its jobs starts. To resume it, run `{command}`"),
        }
    }

    fn no_worker(queue: &QueueStatus) -> Self {
        Self {
            heading: format!("QUEUE {} HAS NO WORKER", queue.name),
            text:
                "its jobs are due. They need a ready node that declares the worker, and does not \
                   have no_jobs"
                    .to_owned(),
        }
    }

    pub(crate) fn print(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        output.alert(YELLOW, &self.heading, &self.text)
    }
}

impl serde::Serialize for Warning {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}: {}", self.heading, self.text))
    }
}

fn count_failures(nodes: &[(&str, &RequestFailure)]) -> u64 {
    nodes.iter().fold(0, |sum, (_, failure)| sum.saturating_add(failure.last_minute))
}

/// Without a worker, the jobs that count as running are due again too.
fn lacks_worker(queue: &QueueStatus) -> bool {
    queue.node.is_none() && (queue.overdue_ms > 0 || queue.running > 0 || queue.interrupted > 0)
}
