//! The conditions of an application that need an operator, although the cluster is available. They
//! never change an exit code, because rolling restarts wait on those.

use hearth_client::cluster::{ClusterStatus, Member, QueueStatus};

use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Output, YELLOW};

/// A line such as `QUEUE mail IS PAUSED: none of its jobs starts`.
#[derive(PartialEq, Eq)]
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

/// Without a worker, the jobs that count as running are due again too.
fn lacks_worker(queue: &QueueStatus) -> bool {
    queue.node.is_none() && (queue.overdue_ms > 0 || queue.running > 0 || queue.interrupted > 0)
}
