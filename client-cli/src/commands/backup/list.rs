//! `hearth backup list`, and the choice of a backup by its time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearth_client::backup::{BackupVerifier, HEADER_BYTES_MAX, Header};
use hearthdb_s3::listing::{SUFFIX, list_directory};
use serde::Serialize;

use crate::data::backup::s3_object;
use crate::data::backup::summary::{format_level, format_taken};
use crate::data::moment::parse_past_time;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::progress::counter;
use crate::support::text::format_size;

/// Lists the files named *.backup, oldest first. Does not need a running cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads only the header of each file. `hearth backup inspect` verifies one.\n\
        With -o json, one line per backup: its \"path\" and \"bytes\", and the fields of `inspect`."
)]
pub struct List {
    /// A directory or an s3:// prefix, such as backup.directory
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

/// Selects one of the backups in a directory.
#[derive(Debug, clap::Args)]
pub(super) struct BeforeArgs {
    /// Take the last backup in the directory or S3 prefix that is from before this time: 14:02 or
    /// '2030-01-31 14:02:30' in local time, RFC 3339, or '10m ago'
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    before: Option<SystemTime>,
}

#[derive(Serialize)]
struct ListedBackup {
    path: String,
    bytes: u64,
    #[serde(flatten)]
    header: Header,
}

impl List {
    /// Prints the backups.
    pub async fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let backups = list(&self.directory, output).await?;
        if output.format == Format::Json {
            return backups.iter().try_for_each(|backup| output.json(backup));
        }
        let row = |ListedBackup { path, bytes, header }: &ListedBackup| {
            let cluster = header.cluster_id.chars().take(8).collect();
            let [revision, keys] = [header.revision, header.keys].map(|it| it.to_string());
            let level = format_level(header);
            [
                format_taken(header),
                cluster,
                revision,
                keys,
                format_size(*bytes),
                level,
                path.clone(),
            ]
        };
        let header = ["TAKEN", "CLUSTER", "REVISION", "KEYS", "SIZE", "LEVEL", "PATH"];
        output.table(header, backups.iter().map(row).collect())
    }
}

impl BeforeArgs {
    /// Returns the selected backup in the directory `path`, or without `--before`, `path` itself.
    pub(super) async fn resolve(
        &self,
        path: PathBuf,
        output: &mut Output<'_>,
    ) -> Result<PathBuf, Failure> {
        let Some(before) = self.before else {
            return Ok(path);
        };
        if path.is_file() {
            return Err(Failure::Usage("--before needs a directory instead of a file".to_owned()));
        }
        let backups = list(&path, output).await?;
        let chosen = last_before(&backups, before).map_err(|it| Failure::file("use", &path, it))?;
        output.note(&format!("using {}, taken at {}", chosen.path, format_taken(&chosen.header)));
        Ok(chosen.path.clone().into())
    }
}

fn last_before(backups: &[ListedBackup], time: SystemTime) -> Result<&ListedBackup, String> {
    let age = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let earlier = backups.iter().filter(|it| Duration::from_millis(it.header.taken_ms()) < age);
    let last = BTreeMap::from_iter(earlier.map(|backup| (&backup.header.cluster_id, backup)));
    match Vec::from_iter(last.into_values())[..] {
        [backup] => Ok(backup),
        [] => Err("it has no backup from before that time. See `hearth backup list`".to_owned()),
        // The newest may be from an empty cluster that formed after the disks were lost.
        ref several => Err(format!(
            "it has backups of several clusters, whose last before that time are {}. Compare them \
             with `hearth backup list`, and give the full path or URL of one",
            Vec::from_iter(several.iter().map(|backup| &*backup.path)).join(", ")
        )),
    }
}

/// Returns the backups in `directory`, oldest first. Fails if there is none.
async fn list(directory: &Path, output: &mut Output<'_>) -> Result<Vec<ListedBackup>, Failure> {
    let prefix = s3_object(directory)?;
    let entries = match &prefix {
        Some(prefix) => prefix.list().await?,
        None => list_directory(directory).map_err(|it| Failure::file("list", directory, it))?,
    };
    let mut backups = Vec::new();
    let progress = counter("backups read");
    for entry in entries.iter().filter(|entry| entry.name.ends_with(SUFFIX)) {
        progress.inc(1);
        let (path, head) = match prefix.as_ref().map(|prefix| prefix.join(&entry.name)) {
            Some(object) => {
                let head = object.read_head(entry.bytes.min(HEADER_BYTES_MAX as u64)).await?;
                (object.to_string(), head.map(Vec::from))
            }
            None => {
                let path = directory.join(&entry.name);
                (path.display().to_string(), read_head(&path)?)
            }
        };
        // A node has just deleted it.
        let Some(head) = head else { continue };
        let mut verifier = BackupVerifier::default();
        verifier.update(&head);
        match verifier.header() {
            Some(header) => backups.push(ListedBackup { path, bytes: entry.bytes, header }),
            None => progress
                .suspend(|| output.note(&format!("ignoring {path}, which has no valid header"))),
        }
    }
    if backups.is_empty() {
        let reason = "it has no backup that is named *.backup. Check the path or URL";
        return Err(Failure::file("list", directory, reason));
    }
    backups.sort_by_key(|backup| (backup.header.taken_ms(), backup.header.revision));
    Ok(backups)
}

fn read_head(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    let mut head = Vec::new();
    match File::open(path)
        .and_then(|file| file.take(HEADER_BYTES_MAX as u64).read_to_end(&mut head))
    {
        Ok(_) => Ok(Some(head)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::file("read", path, error)),
    }
}
