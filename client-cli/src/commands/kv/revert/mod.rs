//! `hearth kv revert`
//!
//! A revert compares listings, saves the differences as a plan, and then
//! writes from that file alone, because its own writes can compact the history. Every
//! write is conditional on the revision that the plan saw. The file also records the outcomes, so
//! that the revert can be resumed and undone.
//!
//! Known limitation: an absent key has no revision. If another client creates and deletes it again
//! after the last check of the history, the key is still restored.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::list::ListOptions;

use self::plan::{Header, Plan, Request, State};
use super::format::format_key_count;
use super::moment::Moment;
use crate::support::arguments::FenceArgs;
use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::text::quote_path;

mod compare;
mod plan;
mod report;
mod unique;
mod write;

/// The start of the default file name.
const FILE_PREFIX: &str = "hearth-revert-";
/// Time without progress after which a repeated command no longer resumes a file that it finds.
const IDLE_MAX: Duration = Duration::from_hours(1);

/// Returns keys to an earlier state.
#[derive(Debug, clap::Args)]
#[command(override_usage = "hearth kv revert [OPTIONS] <PREFIX>... --to <TIME|REVISION>\n       \
        hearth kv revert [OPTIONS] <--resume <FILE> | --undo <FILE>>")]
#[command(after_help = "Shows the keys to restore, change and remove, asks, and saves both \
        versions of each to a file before it writes. The revert is not atomic. If it is \
        interrupted, repeat the command in the same directory, or use --resume.\n\n\
        Keys that were written after --until or during the revert are reported and kept. Session \
        keys, queues, Once records and versions whose TTL has passed are skipped. Exits with code 1 \
        if an index refuses a key, or a key is not UTF-8.\n\n\
        With -o json: {\"file\",\"counts\":{STATUS:N},\"keys\":[{\"key\",\"status\"}]}. keys omits \
        the keys that were reverted.")]
pub struct Revert {
    /// Key prefixes; '' selects all keys
    #[arg(value_name = "PREFIX", required_unless_present = "saved")]
    prefixes: Vec<String>,
    /// The last good state: a revision, 14:02 or '2030-01-31 14:02:30' in local time, an RFC 3339
    /// time, or '10m ago'
    #[arg(long, value_name = "TIME|REVISION", required_unless_present = "saved")]
    to: Option<Moment>,
    /// The end of the mistake. Keys that were written later are kept [default: now]
    #[arg(long, value_name = "TIME|REVISION")]
    until: Option<Moment>,
    /// List every affected key, and neither save nor change anything
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// File for both versions of the keys. It is never overwritten [default:
    /// hearth-revert-REVISION-RANDOM.jsonl]
    #[arg(long, value_name = "FILE", conflicts_with = "resume")]
    save: Option<PathBuf>,
    /// Finish the revert that saved this file, even if the history has been compacted
    #[arg(long, value_name = "FILE", group = "saved")]
    #[arg(conflicts_with_all = ["prefixes", "to", "until"])]
    resume: Option<PathBuf>,
    /// Undo the revert that saved this file, except for keys that were written since
    #[arg(long, value_name = "FILE", group = "saved")]
    #[arg(conflicts_with_all = ["prefixes", "to", "until"])]
    undo: Option<PathBuf>,
    #[command(flatten)]
    fencing: FenceArgs,
}

impl Revert {
    /// Plans or resumes the revert, asks, writes, and prints the outcome.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let request = Request {
            cluster_id: client.cluster().await?.cluster_id,
            prefixes: without_overlaps(self.prefixes.clone()),
            to: self.to.as_ref().map(|to| to.text.clone()),
            until: self.until.as_ref().map(|until| until.text.clone()),
            undo: self.undo.as_deref().map(quote_path),
        };
        let mut plan = match self.find_saved(&request)? {
            Some(mut plan) => {
                output.note(&format!(
                    "resuming the revert in {}. To start a new one instead, pass --save with \
                     another file, without --resume",
                    plan.path.display()
                ));
                compare::resolve_unknown(&mut plan, client).await?;
                plan
            }
            None => self.new_plan(request, client, output).await?,
        };
        let checked = if plan.is_saved { plan.header.revision } else { plan.header.until };
        let checked = compare::keep_later_writes(&mut plan, checked, client, output).await?;
        if self.dry_run {
            return report::dry_run(&plan, output);
        }
        let keys = plan.unfinished().len() as u64;
        if keys > 0 {
            report::preview(&plan, output)?;
            if !self.yes {
                confirm(&format!("Revert {}?", format_key_count(keys)))?;
                compare::keep_later_writes(&mut plan, checked, client, output).await?;
            }
            plan.save()?;
        }
        if let Some(path) = &self.undo {
            // Otherwise, repeating the original command would resume it and skip the undone keys.
            let mut undone = Plan::open(path, &plan.header.request.cluster_id)?;
            let rest = undone.unfinished().into_iter().map(|index| (index, State::Cancelled));
            undone.set_states(&Vec::from_iter(rest))?;
        }
        if keys > 0 {
            let file = quote_path(&plan.path);
            output.note(&format!("both versions are saved in {file}"));
            write::apply(&mut plan, client, output).await.inspect_err(|_| {
                output.note(&format!(
                    "the revert is incomplete. To finish it: hearth kv revert --resume {file}"
                ));
            })?;
        }
        report::outcome(&plan, output)
    }

    /// Returns the plan to resume. A new plan for a repeated command would give `10m ago` another
    /// meaning, and would revert the writes that other clients have made since the first run.
    fn find_saved(&self, request: &Request) -> Result<Option<Plan>, Failure> {
        if let Some(path) = &self.resume {
            return Plan::open(path, &request.cluster_id).map(Some);
        }
        let unfinished = |path: &Path| -> Result<Option<Plan>, Failure> {
            if !Header::read(path).is_ok_and(|header| header.request == *request) {
                return Ok(None);
            }
            let plan = Plan::open(path, &request.cluster_id)?;
            Ok((!plan.unfinished().is_empty()).then_some(plan))
        };
        if let Some(path) = &self.save {
            let plan = unfinished(path)?;
            if plan.is_none() && path.exists() {
                let reason = "it exists, and is not from an unfinished run of this command. Pass \
                    another file to --save";
                return Err(Failure::file("create", path, reason));
            }
            return Ok(plan);
        }
        let failure = |error| Failure::file("list", Path::new("."), error);
        for file in std::fs::read_dir(".").map_err(failure)? {
            let name = file.map_err(failure)?.file_name();
            if name.to_string_lossy().starts_with(FILE_PREFIX)
                && let Some(plan) = unfinished(Path::new(&name))?
            {
                require_recent(&plan.path)?;
                return Ok(Some(plan));
            }
        }
        Ok(None)
    }

    async fn new_plan(
        &self,
        request: Request,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<Plan, Failure> {
        if let Some(path) = &self.undo {
            let mut done = Plan::open(path, &request.cluster_id)?;
            compare::resolve_unknown(&mut done, client).await?;
            let until = done.header.revision;
            let revision = compare::current_revision(&done.header.prefixes, client).await?;
            let prefixes = done.header.prefixes.clone();
            let mut plan = self.create(Header { request, prefixes, to: until, until, revision })?;
            for (index, row) in done.rows.iter().enumerate() {
                if let State::Done(revision) = row.state {
                    plan.push(done.entry(index)?.inverse(revision))?;
                }
            }
            return Ok(plan);
        }
        let prefixes = request.prefixes.clone();
        let (Some(to), Some(prefix)) = (&self.to, prefixes.first()) else {
            return Err(Failure::Usage("a prefix and --to are required".to_owned()));
        };
        let keys = ListOptions { prefix: prefix.clone(), ..ListOptions::default() };
        let to = to.resolve(&keys, client, output).await?;
        let until = match &self.until {
            Some(until) => Some(until.resolve(&keys, client, output).await?),
            None => None,
        };
        if let Some(until) = until.filter(|until| *until < to) {
            return Err(Failure::Usage(format!(
                "--until (revision {until}) must not be before --to (revision {to})"
            )));
        }
        let revision = compare::current_revision(&prefixes, client).await?;
        let until = until.unwrap_or(revision);
        let mut plan = self.create(Header { request, prefixes, to, until, revision })?;
        compare::add_differences(&mut plan, client).await?;
        Ok(plan)
    }

    fn create(&self, header: Header) -> Result<Plan, Failure> {
        let name = format!("{FILE_PREFIX}{}-{:04x}.jsonl", header.revision, rand::random::<u16>());
        // A dry run must also work in a read-only directory.
        let default = if self.dry_run { std::env::temp_dir().join(name) } else { name.into() };
        Plan::create(self.save.clone().unwrap_or(default), header)
    }
}

/// Fails if the plan at `path` may be left over from an earlier mistake.
fn require_recent(path: &Path) -> Result<(), Failure> {
    let modified = path.metadata().and_then(|metadata| metadata.modified());
    let modified = modified.map_err(|error| Failure::file("read", path, error))?;
    if modified.elapsed().unwrap_or_default() <= IDLE_MAX {
        return Ok(());
    }
    Err(Failure::Usage(format!(
        "no key was changed: the same command was left unfinished more than an hour ago. To start \
         a new revert, pass --save FILE. To finish the old one: hearth kv revert --resume {}",
        quote_path(path)
    )))
}

/// Sorts the prefixes, and drops each one that another includes.
fn without_overlaps(mut prefixes: Vec<String>) -> Vec<String> {
    prefixes.sort();
    prefixes.dedup_by(|next, kept| next.starts_with(kept.as_str()));
    prefixes
}
