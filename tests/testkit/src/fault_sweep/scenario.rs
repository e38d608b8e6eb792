//! The stages of the scenario, and the data directories from which they start.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Outcome;
use super::injector::{Call, Fault};
use super::run::{CHECKPOINT_FLAG, LEADER, Run, Values};
use crate::cli;
use crate::data_files::{
    FileType, copy_directory, damage_values, files_of_type, find_in_values, list_files,
};
use crate::fault_injection::ONE_STATE_FLAG;
use crate::http::{Client, Write};

/// The size of a value that is stored in a value file.
const LARGE_BYTES: usize = 2048;
/// The largest value that is stored in journals and bases.
const SMALL_BYTES: usize = 512;
/// Slightly less than the size of the journals at which a node merges them into a base.
const JOURNAL_BYTES: u64 = 700 << 10;
/// The number of further journals that are certain to reach that size.
const JOURNALS_MAX: usize = 4;
/// The size of the values that fill the log.
const FILLER_BYTES: usize = 1 << 20;
/// The number of such values that, with the rest of the scenario, nearly fill a log segment.
const FILLER_COUNT: usize = 29;

/// A part of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Stage {
    /// An empty node bootstraps a cluster and accepts its first write.
    Bootstrap,
    /// A killed node starts, replays its log, serves values from disk and shuts down.
    Restart,
    /// A node accepts writes and writes checkpoints.
    Checkpoint,
    /// The history is compacted. A node deletes a value file and merges its two neighbours.
    Collection,
    /// A node merges its journals into a base.
    Compaction,
    /// A node starts a new log segment and deletes the old one.
    LogRotation,
    /// A leader sends a snapshot.
    SnapshotSend,
    /// An empty node joins and installs a snapshot.
    Join,
    /// A lagging node replaces its data with a snapshot.
    SnapshotInstall,
    /// The same on a node that has no memory for both, and unloads its state first.
    SnapshotOverLargeState,
    /// Such a node replaces its damaged history. A second voter is killed when the call fails.
    Repair,
    /// A node writes a scheduled backup and deletes the previous one.
    ScheduledBackup,
    /// `hearth backup save` writes a backup.
    Backup,
    /// `hearthd restore` creates a data directory from a backup.
    Restore,
    /// An application commits exactly-once transactions on an indexed table, and runs their jobs.
    Application,
    /// An idle node builds two indexes in one pass of large steps, and drops one.
    Indexes,
}

impl Stage {
    /// Returns the operation and part of the path of a call without which the stage tests nothing.
    pub(super) fn essential_call(self) -> (&'static str, &'static str) {
        match self {
            Self::Bootstrap => ("create", "identity"),
            Self::Restart => ("read", "base-"),
            Self::Checkpoint | Self::Application | Self::Indexes => ("sync", "journal"),
            Self::Collection => ("remove", "values-"),
            Self::Compaction => ("write", "base-"),
            Self::LogRotation => ("remove", ".wal"),
            Self::SnapshotSend => ("read", "journal-"),
            Self::Join | Self::SnapshotInstall | Self::SnapshotOverLargeState | Self::Repair => {
                ("write", "incoming/")
            }
            Self::ScheduledBackup => ("remove", ".backup"),
            Self::Backup => ("sync", "saved"),
            Self::Restore => ("write", "values-"),
        }
    }
}

/// A saved data directory.
#[derive(Debug)]
struct SavedState {
    data_dir: PathBuf,
    values: Values,
}

impl SavedState {
    /// Copies the data directory of the stopped leader to `path`.
    fn save(run: &Run, path: PathBuf) -> Result<Self> {
        // A node allocates the ballast again, which is faster than copying it.
        fs::remove_file(run.data_dir().join("ballast")).context("remove the ballast")?;
        copy_directory(run.data_dir(), &path)?;
        Ok(Self { data_dir: path, values: run.values.clone() })
    }
}

/// The states from which the stages start.
#[derive(Debug)]
pub(super) struct Scenario {
    /// Three value files. Only the first and the last have live values. The history is complete.
    three_value_files: SavedState,
    long_journals: SavedState,
    /// A base, a journal, value files, and log entries that are in no checkpoint.
    all_file_types: SavedState,
    /// A backup of `all_file_types`.
    backup: PathBuf,
    long_log: SavedState,
    _directory: TempDir,
}

impl Scenario {
    /// Runs a node without faults, and saves its states.
    pub(super) async fn prepare() -> Result<Self> {
        let mut run = Run::new(None, false)?;
        let prepared = Self::save_states(&mut run).await;
        run.cluster.with_log_tails(prepared)
    }

    async fn save_states(run: &mut Run) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("hearth-sweep-").tempdir()?;
        let path = |name| directory.path().join(name);

        // Only the shutdown writes a checkpoint, so each start has one value file.
        run.cluster.remove_flag(LEADER, CHECKPOINT_FLAG);
        for (file, kept) in [("a", 1), ("b", 0), ("c", 3)] {
            run.cluster.restart(LEADER).await?;
            run.put(&format!("deleted/{file}"), 4, LARGE_BYTES).await?;
            if kept > 0 {
                run.put(&format!("kept/{file}"), kept, LARGE_BYTES).await?;
            }
            if file == "c" {
                run.delete("deleted/").await?;
            }
            run.stop(LEADER).await?;
        }
        let three_value_files = SavedState::save(run, path("three-value-files"))?;

        run.cluster.add_flag(LEADER, CHECKPOINT_FLAG);
        run.start(LEADER).await?;
        run.put("inline/", 2, SMALL_BYTES).await?;
        let base = files_of_type(run.data_dir(), FileType::Base)?;
        while total_bytes(run, FileType::Journal)? < JOURNAL_BYTES {
            let is_same_base = files_of_type(run.data_dir(), FileType::Base)? == base;
            ensure!(is_same_base, "the journals were merged already: lower JOURNAL_BYTES");
            write_journal(run).await?;
        }
        collect_garbage(run).await?;
        kill_with_journals(run).await?;
        let long_journals = SavedState::save(run, path("long-journals"))?;

        run.start(LEADER).await?;
        write_base(run).await?;
        // The rest of the base stays live.
        run.delete("small/").await?;
        run.put("checkpointed/", 2, LARGE_BYTES).await?;
        collect_garbage(run).await?;
        kill_with_journals(run).await?;
        run.cluster.remove_flag(LEADER, CHECKPOINT_FLAG);
        run.cluster.restart(LEADER).await?;
        run.put("logged/", 2, LARGE_BYTES).await?;
        let backup = run.send(LEADER, "GET /v1/backup", "").await?;
        fs::write(path("backup"), backup)?;
        run.cluster.kill(LEADER)?;
        let all_file_types = SavedState::save(run, path("all-file-types"))?;

        run.cluster.add_flag(LEADER, CHECKPOINT_FLAG);
        run.start(LEADER).await?;
        for _ in 0..FILLER_COUNT {
            put_filler(run).await?;
        }
        run.delete("filler").await?;
        collect_garbage(run).await?;
        run.stop(LEADER).await?;
        Ok(Self {
            three_value_files,
            long_journals,
            all_file_types,
            backup: path("backup"),
            long_log: SavedState::save(run, path("long-log"))?,
            _directory: directory,
        })
    }

    /// Runs `stage` and checks the result. Also returns the calls that the stage made.
    pub(super) async fn run(
        &self,
        stage: Stage,
        fault: Option<&Fault>,
    ) -> Result<(Outcome, Vec<Call>)> {
        let mut run = Run::new(fault, stage == Stage::Application)?;
        let checked = async {
            let node = self.run_stage(stage, &mut run).await?;
            run.end_fault().await?;
            run.check_health(node).await?;
            run.check_logs()
        };
        let checked = checked.await;
        run.cluster.with_log_tails(checked)?;
        let outcome = match (run.injector.has_injected(), run.has_restarted) {
            (false, _) => Outcome::NotReached,
            (true, false) => Outcome::Tolerated,
            (true, true) => Outcome::Restarted,
        };
        Ok((outcome, run.injector.calls()))
    }

    /// Performs the steps of `stage`. Returns the node that must now have all values.
    async fn run_stage(&self, stage: Stage, run: &mut Run) -> Result<usize> {
        let saved = match stage {
            Stage::Bootstrap | Stage::Restore | Stage::Application | Stage::Indexes => None,
            Stage::Checkpoint | Stage::Collection => Some(&self.three_value_files),
            Stage::Compaction => Some(&self.long_journals),
            Stage::LogRotation => Some(&self.long_log),
            _ => Some(&self.all_file_types),
        };
        if let Some(saved) = saved {
            run.load(&saved.data_dir, &saved.values)?;
        }
        match stage {
            Stage::Bootstrap => {
                run.injector.set_active(true);
                run.start_target(LEADER).await?;
                run.put("first/", 1, LARGE_BYTES).await?;
                run.wait_checkpoint(LEADER).await?;
            }
            Stage::Restart => {
                run.injector.set_active(true);
                run.start_target(LEADER).await?;
                run.verify(LEADER).await?;
                run.put("last/", 1, LARGE_BYTES).await?;
                run.stop(LEADER).await?;
                run.start(LEADER).await?;
            }
            Stage::Checkpoint => {
                start_idle_target(run).await?;
                for (prefix, bytes) in [("kept/c", LARGE_BYTES), ("small/", SMALL_BYTES)] {
                    run.put(prefix, 2, bytes).await?;
                    run.wait_checkpoint(LEADER).await?;
                }
            }
            Stage::Application => {
                start_idle_target(run).await?;
                for _ in 0..2 {
                    run.place_orders().await?;
                    run.verify(LEADER).await?;
                }
                run.wait_checkpoint(LEADER).await?;
            }
            Stage::Indexes => build_and_drop_indexes(run).await?,
            Stage::Collection => {
                start_idle_target(run).await?;
                collect_garbage(run).await?;
            }
            Stage::Compaction => {
                start_idle_target(run).await?;
                write_base(run).await?;
            }
            Stage::LogRotation => {
                start_idle_target(run).await?;
                let old = files_of_type(run.data_dir(), FileType::Log)?;
                ensure!(old.len() == 1, "lower FILLER_COUNT: the log has {old:?}");
                for _ in 0..FILLER_COUNT {
                    if old.keys().any(|file| file.exists()) {
                        put_filler(run).await?;
                        run.wait_checkpoint(LEADER).await?;
                    }
                }
                run.delete("filler").await?;
            }
            Stage::SnapshotSend => {
                start_idle_target(run).await?;
                let learner = run.add_learner()?;
                run.start(learner).await?;
                run.end_fault().await?;
                run.verify(LEADER).await?;
                return Ok(learner);
            }
            Stage::Join | Stage::SnapshotInstall | Stage::SnapshotOverLargeState => {
                run.start(LEADER).await?;
                let learner = run.add_learner()?;
                if stage == Stage::SnapshotOverLargeState {
                    run.cluster.add_flag(learner, ONE_STATE_FLAG);
                }
                if stage != Stage::Join {
                    run.start(learner).await?;
                    run.stop(learner).await?;
                    purge_log(run).await?;
                }
                run.injector.set_active(true);
                run.start_target(learner).await?;
                return Ok(learner);
            }
            Stage::Repair => return repair_history(run).await,
            Stage::ScheduledBackup => write_scheduled_backup(run).await?,
            Stage::Backup => {
                run.start(LEADER).await?;
                let backup = run.cluster.directory().join("saved");
                let path = backup.to_str().context("the path is not UTF-8")?;
                let endpoints = run.cluster.endpoints();
                let save = || cli::command(&endpoints, &["backup", "save", path]);
                run.injector.set_active(true);
                // If the file exists, it must be complete, even if the command has failed.
                if !run.execute(save()?).await? && !backup.exists() {
                    ensure!(run.execute(save()?).await?, "the second backup failed too");
                }
                run.cluster.kill(LEADER)?;
                run.start_from_backup(&backup).await?;
            }
            Stage::Restore => {
                let backup = run.cluster.directory().join("backup");
                fs::copy(&self.backup, &backup)?;
                run.values = self.all_file_types.values.clone();
                run.injector.set_active(true);
                // The second attempt is refused if the first one failed after its commit point.
                if !run.restore(&backup).await? {
                    run.restore(&backup).await?;
                }
                run.start(LEADER).await?;
            }
        }
        Ok(LEADER)
    }
}

/// Has one of three voters repair its history, while the other two lose a node. Returns the first.
async fn repair_history(run: &mut Run) -> Result<usize> {
    const DAMAGED_KEY: &str = "damaged/";
    run.start(LEADER).await?;
    let second = run.add_voter("n2", &[])?;
    run.start(second).await?;
    let target = run.add_voter("n3", &[ONE_STATE_FLAG, "--storage-scrub-interval=1s"])?;
    run.start_target(target).await?;
    let has_three_voters = async |client: &Client| {
        let status = client.get_json("v1/cluster").await?;
        let members = status["members"].as_array().context("no members")?;
        ensure!(members.iter().filter(|it| it["role"] == "voter").count() == 3, "{status}");
        Ok(())
    };
    run.retry(LEADER, "there are three voters", has_three_voters).await?;
    run.put(DAMAGED_KEY, 1, SMALL_BYTES).await?;
    run.wait_checkpoint(target).await?;

    let (data_dir, injector) = (run.cluster.node(target).data_dir.clone(), run.injector.clone());
    damage_values(&data_dir, DAMAGED_KEY)?;
    // The kill alone would come several steps later.
    injector.set_victim(Some(run.cluster.node(second).process()?.pid()));
    injector.set_active(true);
    let is_repaired = async |client: &Client| {
        ensure!(find_in_values(&data_dir, DAMAGED_KEY)?.is_some(), "the change is damaged");
        ensure!(client.metric("hearth_history_damaged_revision").await? == 0, "it is not live");
        Ok(())
    };
    let has_failed = async |client: &Client| match injector.has_injected() {
        true => Ok(()),
        false => is_repaired(client).await,
    };
    let failed = run.retry(target, "the call has failed", has_failed).await;
    injector.set_victim(None);
    failed?;
    run.cluster.kill(second)?;
    run.put("without-second/", 1, LARGE_BYTES).await?;
    run.retry(target, "the history is repaired", is_repaired).await?;
    run.start(second).await?;
    Ok(target)
}

/// Starts the leader as the target of the fault, but excludes the calls of its startup.
async fn start_idle_target(run: &mut Run) -> Result<()> {
    run.start_target(LEADER).await?;
    run.injector.set_active(true);
    Ok(())
}

async fn build_and_drop_indexes(run: &mut Run) -> Result<()> {
    /// Several small steps, or one large one.
    const ROWS: usize = 300;
    /// Longer than a node takes to count as idle.
    const IDLE_TIME: Duration = Duration::from_millis(300);
    let names = ["rows/:by:n", "rows/:unique:name::lower"];
    let row = |n| json!({ "n": n % 7, "name": format!("É{n}"), "text": "x".repeat(SMALL_BYTES) });
    run.start_target(LEADER).await?;
    run.put_all((0..ROWS).map(|n| (format!("rows/{n}"), row(n).to_string())).collect()).await?;
    run.wait_checkpoint(LEADER).await?;
    tokio::time::sleep(IDLE_TIME).await;
    run.injector.set_active(true);

    let are_listed = async |client: &Client, expected: &[&str]| {
        let list = client.get_json("v1/indexes").await?;
        let items = list["items"].as_array().context("no items in the list")?;
        let is_complete = |(item, name): (&Value, &&str)| {
            item["name"] == *name && item["state"] == "ready" && item["entries"] == ROWS
        };
        ensure!(
            items.len() == expected.len() && items.iter().zip(expected).all(is_complete),
            "{list}"
        );
        Ok(())
    };
    // A fault may fail a build, which a declaration restarts.
    let build = async |client: &Client| {
        for name in names {
            client.request_ok(&format!("PUT /v1/indexes/{name}"), String::new()).await?;
        }
        tokio::time::sleep(IDLE_TIME).await;
        are_listed(client, &names).await
    };
    run.retry(LEADER, "the indexes are ready", build).await?;
    let drop_first = async |client: &Client| {
        // A repetition gets 404.
        client.request(&format!("DELETE /v1/indexes/{}", names[0]), &[], String::new()).await?;
        tokio::time::sleep(IDLE_TIME).await;
        are_listed(client, &names[1..]).await
    };
    run.retry(LEADER, "an index is dropped", drop_first).await?;
    run.wait_checkpoint(LEADER).await
}

fn total_bytes(run: &Run, file_type: FileType) -> Result<u64> {
    Ok(files_of_type(run.data_dir(), file_type)?.values().sum())
}

/// Kills the leader after a checkpoint. A graceful shutdown would merge its journals into a base.
async fn kill_with_journals(run: &mut Run) -> Result<()> {
    run.wait_checkpoint(LEADER).await?;
    run.cluster.kill(LEADER)
}

/// Writes a journal of about 128 KiB.
async fn write_journal(run: &mut Run) -> Result<()> {
    let prefix = format!("small/{}", "k".repeat(SMALL_BYTES));
    run.put(&prefix, 120, SMALL_BYTES).await?;
    run.wait_checkpoint(LEADER).await
}

/// Writes journals until a base has replaced them.
async fn write_base(run: &mut Run) -> Result<()> {
    let old = files_of_type(run.data_dir(), FileType::Journal)?;
    let old_base = files_of_type(run.data_dir(), FileType::Base)?;
    for _ in 0..JOURNALS_MAX {
        if files_of_type(run.data_dir(), FileType::Base)? == old_base {
            write_journal(run).await?;
        }
    }
    let injector = run.injector.clone();
    let step = async |client: &Client| {
        let remaining = old.keys().find(|file| file.exists());
        if remaining.is_some() && injector.has_injected() {
            // A compaction that has failed is repeated after the next checkpoint.
            client.write(Write::Delete { key: "absent" }, None).await;
        }
        ensure!(remaining.is_none(), "{remaining:?} still exists");
        Ok(())
    };
    run.retry(LEADER, "a base replaces the journals", step).await
}

async fn put_filler(run: &mut Run) -> Result<()> {
    let value = "f".repeat(FILLER_BYTES);
    run.send(LEADER, "PUT /v1/kv/filler", &value).await?;
    Ok(())
}

/// Compacts the history, and waits until the value files hold little more than the current values.
async fn collect_garbage(run: &mut Run) -> Result<()> {
    run.compact().await?;
    let large = run.values.values().filter(|v| v.len() > SMALL_BYTES);
    // Less than a third of a file is garbage.
    let bytes_max = 2 * large.map(|value| value.len() as u64).sum::<u64>();
    let data_dir = run.data_dir().to_owned();
    let step = async |_: &Client| {
        let files = files_of_type(&data_dir, FileType::Values)?;
        ensure!(files.values().sum::<u64>() <= bytes_max, "{files:?}");
        Ok(())
    };
    run.retry(LEADER, "the garbage is collected", step).await
}

/// Changes values, and waits until the leader has purged these entries from its log.
async fn purge_log(run: &mut Run) -> Result<()> {
    run.put("checkpointed/", 2, LARGE_BYTES).await?;
    let leader = &run.cluster.node(LEADER).client;
    let last = leader.metric("hearth_raft_last_log_index").await?;
    run.put("missed/", 2, SMALL_BYTES).await?;
    run.cluster.wait_purged_past(&[LEADER], last).await
}

/// Lets a scheduled backup replace another one, and starts the leader from the result.
async fn write_scheduled_backup(run: &mut Run) -> Result<()> {
    let directory = run.cluster.directory().join("backups");
    let location = format!("--backup-directory={}", directory.display());
    let flags = ["--backup-interval=1s", "--backup-keep=1", &location];
    for flag in flags {
        run.cluster.add_flag(LEADER, flag);
    }
    run.start_target(LEADER).await?;
    let first = async |_: &Client| list_backups(&directory)?.pop().context("no backup");
    let first = run.retry(LEADER, "the first backup", first).await?;
    run.injector.set_active(true);
    let replaced = async |_: &Client| {
        ensure!(!first.exists(), "{} still exists", first.display());
        Ok(())
    };
    run.retry(LEADER, "another backup", replaced).await?;
    run.end_fault().await?;
    // A process that was restarted a moment ago does not handle SIGTERM yet.
    run.wait_ready(LEADER).await?;
    run.stop(LEADER).await?;
    for flag in flags {
        run.cluster.remove_flag(LEADER, flag);
    }
    let remaining = list_backups(&directory)?;
    ensure!(!remaining.is_empty(), "all backups were deleted");
    // As an operator would, let the command select the newest backup.
    run.start_from_backup(&directory).await
}

fn list_backups(directory: &Path) -> Result<Vec<PathBuf>> {
    let files = list_files(directory)?.into_keys();
    let is_backup = |file: &PathBuf| file.extension().is_some_and(|end| end == "backup");
    Ok(files.filter(is_backup).collect())
}
