//! `hearth queue jobs` and `hearth queue failed`

use std::num::NonZeroUsize;

use futures_util::{StreamExt, TryStreamExt, stream};
use hearth_client::client::Client;
use hearthdb_store::queue::layout::{JobLocation, JobRow, JobState};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};
use crate::support::text::format_time_ms;

/// Lists the jobs of a queue.
#[derive(Debug, clap::Args)]
#[command(after_help = "TIME is when a job is due, or has failed.\n\
        With -o json, one line per job: \
        {\"id\",\"state\",\"due_at_ms\",\"attempts\",\"failed_at_ms\",\"key\",\"error\",\"payload\"}.")]
pub struct Listing {
    /// Name of the queue
    #[arg(value_parser = super::parse_name)]
    pub queue: String,
    /// Maximum number of jobs to list
    #[arg(long, value_name = "N")]
    pub limit: Option<NonZeroUsize>,
}

#[derive(Default, Serialize)]
struct JobOutput {
    id: String,
    state: &'static str,
    due_at_ms: Option<u64>,
    attempts: u32,
    failed_at_ms: Option<u64>,
    key: Option<String>,
    error: Option<String>,
    payload: Option<Box<RawValue>>,
}

impl Listing {
    /// Prints the jobs in one state, or in all, as their pages arrive.
    pub async fn run(
        self,
        state: Option<JobState>,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let store = client.store();
        let states = state.map_or(JobState::ALL.to_vec(), |state| vec![state]);
        let lists = Vec::from_iter(states.into_iter().map(|state| store.jobs(&self.queue, state)));
        let limit = self.limit.map_or(usize::MAX, NonZeroUsize::get);
        let mut jobs = stream::iter(lists).flatten().take(limit);
        let mut table = StreamingTable::new(["ID", "STATE", "TIME", "ATTEMPTS", "KEY", "ERROR"]);
        let mut is_empty = true;
        while let Some((location, row)) = jobs.try_next().await? {
            is_empty = false;
            let job = JobOutput::new(location, row)?;
            match output.format {
                Format::Json => output.json(&job)?,
                Format::Table => table.write(vec![job.into_row()], output)?,
            }
        }
        if is_empty {
            super::ensure_exists(&client.cluster().await?, &self.queue)?;
            let kind = state.map_or_default(|state| format!("{} ", state.name()));
            output.note(&format!("queue {} has no {kind}jobs", self.queue));
        }
        Ok(())
    }
}

impl JobOutput {
    fn new(location: JobLocation, row: hearthdb_store::Result<JobRow>) -> Result<Self, Failure> {
        let JobLocation { state, due_ms, id } = location;
        let job = Self {
            id: id.to_string(),
            state: state.name(),
            due_at_ms: (state.is_pending() && state != JobState::Interrupted).then_some(due_ms),
            ..Self::default()
        };
        let JobRow { attempts, failed_at_ms, key, former_key, error, payload, .. } = match row {
            Ok(row) => row,
            Err(error) => return Ok(Self { error: Some(error.to_string()), ..job }),
        };
        let key = key.or(former_key);
        // Line breaks can only be between tokens. Parsing the payload would round large numbers.
        let payload = RawValue::from_string(payload.get().replace(['\n', '\r'], " "))
            .map_err(|error| Failure::Failed(format!("job {id}: invalid payload: {error}")))?;
        Ok(Self { attempts, failed_at_ms, key, error, payload: Some(payload), ..job })
    }

    fn into_row(self) -> [String; 6] {
        let time = self.due_at_ms.or(self.failed_at_ms).and_then(format_time_ms);
        // The first row sets the widths of the columns.
        [
            self.id,
            format!("{:11}", self.state),
            format!("{:20}", time.unwrap_or_default()),
            self.attempts.to_string(),
            self.key.unwrap_or_default(),
            self.error.unwrap_or_default(),
        ]
    }
}
