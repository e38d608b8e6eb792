//! `hearth kv revert`
//!
//! A revert undoes transactions one after the other, newest first, so the data is consistent after
//! each of its writes. It has three phases:
//!
//! 1. `history` reads the changes since the mistake, and decides which transactions can be undone.
//! 2. The resulting `plan` is saved in a `file`, because the history may be compacted meanwhile.
//! 3. `write` applies it, on the condition that no other client has written the keys since. The file
//!    records the progress, so that the revert can be resumed and undone.
//!
//! The `jobs` that those transactions have enqueued are cancelled before the first write, and the
//! `indexes` of a table that they have dropped are created.
//!
//! Known limitation: an absent key has no revision. If another client creates and deletes it again
//! after the last check of the history, the key is still restored.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ArgGroup;
use hearth_client::client::Client;
use hearth_client::list::ListOptions;
use hearthdb_model::terminal::quote_path;

use self::plan::{Header, Plan, Record, Request, Scope, find_scope_problem};
use crate::data::moment::{Moment, find_clock_problem};
use crate::support::arguments::FenceArgs;
use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::Output;
use crate::support::progress::with_spinner;
use crate::support::text::format_count;

mod file;
mod history;
mod indexes;
mod job_history;
mod job_report;
mod job_writes;
mod jobs;
pub(super) mod plan;
mod report;
mod unique;
mod write;

/// The start of the default file name.
const FILE_PREFIX: &str = "hearth-revert-";
/// Time without progress after which a repeated command no longer resumes a file that it finds.
const IDLE_MAX: Duration = Duration::from_hours(1);

/// Undoes the transactions of a period, or chosen ones.
#[derive(Debug, clap::Args)]
#[command(override_usage = "hearth kv revert [OPTIONS] <PREFIX>... --to <TIME|REVISION>\n       \
        hearth kv revert [OPTIONS] [PREFIX]... --revision <REVISION>\n       \
        hearth kv revert [OPTIONS] <--resume <FILE> | --undo <FILE>>")]
#[command(after_help = "Shows what it would do, asks, and saves both versions of each key to a \
        file before it writes. If it is interrupted, repeat the command in the same directory, or use \
        --resume. `hearth kv changes` shows the transactions.\n\n\
        Each transaction is undone whole or kept whole. It is kept if a later write to one of its keys \
        is kept, if it also changed keys that are not selected, or if an index refuses an old value. \
        The exit code is then 1. The history does not show what a later transaction only read. Session \
        keys, web sessions, schedules and Once records are never reverted. A dropped table gets its \
        indexes back if its key under hearth/tables/ is selected.\n\n\
        The jobs that the transactions enqueued are cancelled first, and those that they replaced or \
        cancelled are restored. If a job has already started, it is named, and the exit code is 1.\n\n\
        With -o json: {\"file\",\"transactions\":{\"undone\",\"kept\":[REVISION],\"split\":[REVISION]},\
        \"counts\":{STATUS:N},\"keys\":[{\"key\",\"status\",\"revision\",\"reason\"}],\
        \"jobs\":[{\"queue\",\"id\",\"status\",\"has_started\",\"revision\"}]}. keys omits the keys \
        that were reverted.")]
#[command(group(ArgGroup::new("what").required(true).args(["to", "revision", "resume", "undo"])))]
pub struct Revert {
    /// Key prefixes; '' selects all keys
    #[arg(value_name = "PREFIX", conflicts_with_all = ["resume", "undo"])]
    prefixes: Vec<String>,
    /// Select exactly these keys, instead of treating them as prefixes
    #[arg(long, requires = "prefixes", conflicts_with_all = ["resume", "undo"])]
    exact: bool,
    /// The last good state: a revision, 14:02 or '2030-01-31 14:02:30' in local time, an RFC 3339
    /// time, or '10m ago'
    #[arg(long, value_name = "TIME|REVISION", requires = "prefixes")]
    to: Option<Moment>,
    /// The end of the mistake. Later transactions are kept. A time must be over a second after the
    /// last bad write [default: now]
    #[arg(long, value_name = "TIME|REVISION", conflicts_with_all = ["revision", "resume", "undo"])]
    until: Option<Moment>,
    /// Undo only the transaction of this revision. Repeat it, or separate several with commas
    #[arg(long, value_delimiter = ',', value_parser = parse_revision)]
    revision: Vec<u64>,
    /// Accept the later writes, and revert every other selected key, even if that splits its transaction
    #[arg(long, conflicts_with = "resume")]
    by_key: bool,
    /// List every affected key and job, and neither save nor change anything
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
    #[arg(long, value_name = "FILE")]
    resume: Option<PathBuf>,
    /// Undo the revert that saved this file, except for transactions whose keys were written since
    #[arg(long, value_name = "FILE")]
    undo: Option<PathBuf>,
    #[command(flatten)]
    fencing: FenceArgs,
}

impl Revert {
    /// Plans or resumes the revert, asks, writes, and prints the outcome.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let request = Request {
            scope: self.scope()?,
            cluster_id: client.cluster().await?.cluster_id,
            to: self.to.as_ref().map(|to| to.text.clone()),
            until: self.until.as_ref().map(|until| until.text.clone()),
            revisions: self.revision.iter().copied().collect(),
            undo: self.undo.as_deref().map(quote_path),
            by_key: self.by_key,
        };
        let mut plan = match self.find_saved(&request)? {
            Some(mut plan) => {
                output.note(&format!(
                    "resuming the revert in {}. To start a new one instead, pass --save with \
                     another file, without --resume",
                    plan.file.path.display()
                ));
                write::resolve_last_request(&mut plan, client).await?;
                plan
            }
            None => self.new_plan(request, client, output).await?,
        };
        write::exclude_later_writes(&mut plan, client, output).await?;
        job_history::follow(&mut plan, client).await?;
        let tables = &super::changes::read_tables(client, output).await;
        let dropped_indexes = indexes::find_dropped(&mut plan)?;
        for name in &dropped_indexes {
            output.note(&format!("the index {name} of a dropped table will be created again"));
        }
        if self.dry_run {
            return report::dry_run(&plan, tables, output);
        }
        let transactions = plan.open_steps().count() as u64;
        let jobs = plan.pending_jobs() as u64;
        let has_work = transactions > 0 || jobs > 0;
        if has_work {
            report::preview(&plan, tables, output)?;
            if !self.yes {
                let verb = if plan.header.is_redo { "Redo" } else { "Undo" };
                confirm(&match transactions {
                    0 => format!("Change {}?", format_count(jobs, "job")),
                    _ => format!("{verb} {}?", format_count(transactions, "transaction")),
                })?;
                write::exclude_later_writes(&mut plan, client, output).await?;
            }
            plan.save()?;
        }
        if let Some(path) = &self.undo {
            // Otherwise, repeating the original command would resume it and skip the undone keys.
            Plan::open(path, &plan.header.request.cluster_id)?.end(Record::Undone)?;
        }
        if has_work {
            let file = quote_path(&plan.file.path);
            output.note(&format!("both versions are saved in {file}"));
            apply(&mut plan, &dropped_indexes, client, output).await.inspect_err(|_| {
                let command = next_command("hearth kv revert", &[], &format!("--resume {file}"));
                output.note(&format!("the revert is incomplete. To finish it: {command}"));
            })?;
        }
        plan.end(Record::Finished)?;
        report::outcome(&plan, tables, output)
    }

    fn scope(&self) -> Result<Scope, Failure> {
        for key in &self.prefixes {
            if let Some(problem) = find_scope_problem(key) {
                return Err(Failure::Usage(format!("{key:?} {problem}")));
            }
        }
        let mut names = self.prefixes.clone();
        names.extend(names.is_empty().then(String::new));
        names.sort();
        names.dedup_by(|next, kept| next == kept || !self.exact && next.starts_with(kept.as_str()));
        Ok(Scope { names, is_exact: self.exact })
    }

    /// Returns the plan to resume. A new plan for a repeated command would give `10m ago` another
    /// meaning, and would revert the writes that other clients have made since the first run.
    fn find_saved(&self, request: &Request) -> Result<Option<Plan>, Failure> {
        if let Some(path) = &self.resume {
            let plan = Plan::open(path, &request.cluster_id)?;
            if plan.is_undone {
                return Err(Failure::file(
                    "resume",
                    path,
                    "it has been undone. Start a new revert",
                ));
            }
            return Ok(Some(plan));
        }
        let unfinished = |path: &Path| -> Result<Option<Plan>, Failure> {
            if !file::read_header(path).is_ok_and(|header: Header| header.request == *request) {
                return Ok(None);
            }
            let plan = Plan::open(path, &request.cluster_id)?;
            Ok((!plan.is_finished).then_some(plan))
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
                require_recent(&plan.file.path)?;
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
            write::resolve_last_request(&mut done, client).await?;
            job_history::follow(&mut done, client).await?;
            done.file.flush()?;
            let own_revisions = done.own_revisions.clone();
            let is_redo = !done.header.is_redo;
            let mut plan =
                self.create(Header { request, own_revisions, is_redo, ..done.header.clone() })?;
            plan.add_inverse(&done)?;
            return Ok(plan);
        }
        let keys = &request.scope.first_key();
        if self.to.iter().chain(&self.until).any(Moment::is_time)
            && let Some(problem) = find_clock_problem(keys, client).await?
        {
            return Err(Failure::Failed(format!(
                "no key was changed: {problem}. Correct the clock, or pass revisions instead of \
                 times, which `hearth kv changes` shows"
            )));
        }
        let to = match &self.to {
            Some(to) => to.resolve(keys, client, output).await?,
            None => request.revisions.first().map_or(0, |first| first - 1),
        };
        let until = match &self.until {
            Some(until) => Some(until.resolve(keys, client, output).await?),
            None => request.revisions.last().copied(),
        };
        let probe = ListOptions { page_keys_max: Some(1), ..keys.clone() };
        let revision = client.kv_list(&probe).await?.revision;
        let until = until.unwrap_or(revision.max(to));
        if until < to {
            return Err(Failure::Usage(format!(
                "--until (revision {until}) must not be before --to (revision {to})"
            )));
        }
        if until > revision {
            return Err(Failure::Usage(format!(
                "revision {until} does not exist: the current one is {revision}"
            )));
        }
        let scope = request.scope.clone();
        let own_revisions = Default::default();
        let header = Header { request, scope, to, until, revision, own_revisions, is_redo: false };
        history::add_steps(self.create(header)?, client, output).await
    }

    fn create(&self, header: Header) -> Result<Plan, Failure> {
        let name = format!("{FILE_PREFIX}{}-{:04x}.jsonl", header.revision, rand::random::<u16>());
        // A dry run must also work in a read-only directory.
        let default = if self.dry_run { std::env::temp_dir().join(name) } else { name.into() };
        Plan::create(self.save.clone().unwrap_or(default), header)
    }
}

/// Writes a saved plan. No job may run on rows that it was not meant for, so those come in between.
async fn apply(
    plan: &mut Plan,
    dropped_indexes: &BTreeSet<String>,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    indexes::create(dropped_indexes, client).await?;
    with_spinner("cancelling jobs", job_writes::cancel(plan, client)).await?;
    write::apply(plan, client, output).await?;
    with_spinner("restoring jobs", job_writes::restore(plan, client)).await
}

fn parse_revision(text: &str) -> Result<u64, &'static str> {
    let revision = text.parse().ok().filter(|revision| *revision > 1);
    revision.ok_or("expected the revision of a transaction. For a range, use --to and --until")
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
         a new revert, pass --save FILE. To finish the old one: {}",
        next_command("hearth kv revert", &[], &format!("--resume {}", quote_path(path)))
    )))
}
