//! `hearth queue failed`

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt};
use hearth_client::client::Client;
use hearthdb_store::Id;
use hearthdb_store::queue::layout::JobRow;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};

/// The start of the year 10000, which RFC 3339 cannot express.
const TIME_MS_END: u64 = 253_402_300_800_000;

/// Lists the failed jobs of a queue, in the order in which they were enqueued.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json, one line per job: \
        {\"id\",\"attempts\",\"failed_at_ms\",\"error\",\"payload\"}.")]
pub struct Failed {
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
    attempts: u32,
    failed_at_ms: Option<u64>,
    error: Option<String>,
    payload: Option<Box<RawValue>>,
}

impl Failed {
    /// Prints the jobs as their pages arrive.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let limit = self.limit.map_or(usize::MAX, NonZeroUsize::get);
        let mut jobs = client.store().failed_jobs(&self.queue).take(limit);
        let mut table = StreamingTable::new(["ID", "FAILED AT", "ATTEMPTS", "ERROR"]);
        let mut is_empty = true;
        while let Some((id, row)) = jobs.try_next().await? {
            is_empty = false;
            let job = JobOutput::new(id, row)?;
            match output.format {
                Format::Json => output.json(&job)?,
                Format::Table => table.write(vec![job.into_row()], output)?,
            }
        }
        if is_empty {
            super::ensure_exists(client, &self.queue).await?;
            output.note(&format!("queue {} has no failed jobs", self.queue));
        }
        Ok(())
    }
}

impl JobOutput {
    fn new(id: Id, row: hearthdb_store::Result<JobRow>) -> Result<Self, Failure> {
        let id = id.to_string();
        let JobRow { attempts, failed_at_ms, error, payload, .. } = match row {
            Ok(row) => row,
            Err(error) => {
                return Ok(Self { id, error: Some(error.to_string()), ..Self::default() });
            }
        };
        // Line breaks can only be between tokens. Parsing the payload would round large numbers.
        let payload = RawValue::from_string(payload.get().replace(['\n', '\r'], " "))
            .map_err(|error| Failure::Failed(format!("job {id}: invalid payload: {error}")))?;
        Ok(Self { id, attempts, failed_at_ms, error, payload: Some(payload) })
    }

    fn into_row(self) -> [String; 4] {
        let failed_at = self.failed_at_ms.filter(|ms| *ms < TIME_MS_END).map(|ms| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
            humantime::format_rfc3339_seconds(time).to_string()
        });
        [
            self.id,
            failed_at.unwrap_or_default(),
            self.attempts.to_string(),
            self.error.unwrap_or_default(),
        ]
    }
}
