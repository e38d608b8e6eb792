//! `hearth backup export`

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use hearth_client::backup::Header;

use super::list::BeforeArgs;
use crate::data::backup::items::{Item, SESSION_EXPIRY_MIN, read_items};
use crate::data::backup::summary::{format_taken, omitted_lines};
use crate::data::csv::{AGES_HEADER, age_row};
use crate::data::export_format::{Begin, End, Entry, Line};
use crate::data::live_state::LiveState;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::{output_counter, spinner};
use crate::support::text::format_count;

/// Prints keys or an age list from a backup. Needs neither a cluster nor the server program.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("selection").required(true),
    after_help = "The output is that of `hearth kv export` or `hearth age export`. Keys that are \
        attached to sessions are left out. So are jobs, schedules and web sessions, unless the \
        prefix begins with hearth/queues/, hearth/schedules/ or web_sessions/. A key that is not \
        UTF-8 is an error.\n\n\
        Exits with code 1 if nothing matches, or if the backup is corrupt or truncated. The output \
        cannot be imported then."
)]
pub struct Export {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled
    /// backup, if all are from one cluster
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    #[command(flatten)]
    before: BeforeArgs,
    /// Export the keys that begin with this, for `hearth kv import`. '' selects all keys
    #[arg(long, group = "selection")]
    pub prefix: Option<String>,
    /// Export the age list of this name, for `hearth age import`
    #[arg(long, group = "selection", value_name = "NAME")]
    pub age: Option<String>,
}

impl Export {
    /// Prints the selection, and a summary on stderr.
    pub async fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let file = self.before.resolve(self.file, output).await?;
        let (header, count) = match self.age {
            Some(name) => export_ages(&file, &name, output).await?,
            None => export_keys(&file, &self.prefix.unwrap_or_default(), output).await?,
        };
        output.flush()?;
        let (taken, revision) = (format_taken(&header), header.revision);
        output.note(&format!("{count} exported from the backup of {taken}, revision {revision}"));
        Ok(())
    }
}

/// Streams the keys. The last line, without which an import fails, follows the verification.
async fn export_keys(
    file: &Path,
    prefix: &str,
    output: &mut Output<'_>,
) -> Result<(Header, String), Failure> {
    let (mut keys, mut session_keys, mut binary_key) = (0, 0, None);
    let mut offset_ms = 0;
    let mut unselected_keys = 0;
    let (mut end, catalog) = (End::default(), End::catalog_prefix(prefix));
    let is_unselected = |key: &[u8]| LiveState::of(key) != LiveState::of(prefix);
    let progress = output_counter("keys read", output);
    let header = read_items(file, |item| {
        progress.inc(u64::from(matches!(item, Item::Key { .. })));
        match item {
            Item::Header { revision, clock_offset_ms } => {
                offset_ms = clock_offset_ms;
                output.json(&Begin::line(revision, prefix))?;
            }
            Item::Key { key, value, .. }
                if catalog.as_ref().is_some_and(|catalog| key.starts_with(catalog.as_bytes())) =>
            {
                end.add_table(key, value);
            }
            Item::Key { key, .. } if !key.starts_with(prefix.as_bytes()) => {}
            Item::Key { key, .. } if is_unselected(key) => unselected_keys += 1,
            Item::Key { expiry: Some(SESSION_EXPIRY_MIN..), .. } => session_keys += 1,
            Item::Key { key, expiry, content_type, value, .. } => {
                let Ok(key) = str::from_utf8(key) else {
                    // Reported after the verification, because damage may be the cause.
                    binary_key = Some(key.escape_ascii().to_string());
                    return Ok(());
                };
                keys += 1;
                let expiry = expiry.map(|clock_ms| clock_ms.saturating_add_signed(offset_ms));
                output.json(&Line::new(Entry {
                    key: key.to_owned(),
                    value: value.to_vec(),
                    content_type: (!content_type.is_empty()).then(|| content_type.to_owned()),
                    expires_at: expiry.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
                    has_session: false,
                }))?;
            }
            Item::Ages { .. } | Item::Index(_) | Item::Other => {}
        }
        Ok(())
    })
    .await?;
    drop(progress);
    if let Some(key) = binary_key {
        return Err(Failure::Failed(format!(
            "the export is incomplete: the key \"{key}\" is not UTF-8. Choose a prefix without it, \
             or use `hearth backup restore`"
        )));
    }
    for line in omitted_lines(&header) {
        output.note(&line);
    }
    if session_keys > 0 {
        output.note(&format!("{} left out", format_count(session_keys, "session key")));
    }
    if unselected_keys > 0 {
        output.note(&format!(
            "{} of jobs, schedules and web sessions left out. Export those by their own prefix",
            format_count(unselected_keys, "key")
        ));
    }
    if keys == 0 {
        return Err(no_match(&header, &format!("key with the prefix {prefix:?}")));
    }
    output.json(&Line { end_export: Some(End { keys, ..end }), ..Line::default() })?;
    Ok((header, format_count(keys, "key")))
}

/// CSV has no end marker, so nothing is printed before the verification. An age takes one byte.
async fn export_ages(
    file: &Path,
    wanted: &str,
    output: &mut Output<'_>,
) -> Result<(Header, String), Failure> {
    let mut list = Vec::new();
    let progress = spinner("reading the backup");
    let header = read_items(file, |item| {
        if let Item::Ages { name, ages } = item
            && name == wanted
        {
            list.extend_from_slice(ages);
        }
        Ok(())
    })
    .await?;
    drop(progress);
    if list.is_empty() {
        return Err(no_match(&header, &format!("age list {wanted:?}")));
    }
    output.bytes(AGES_HEADER.as_bytes())?;
    list.iter().try_for_each(|age| output.bytes(age_row(wanted, *age).as_bytes()))?;
    Ok((header, format_count(list.len() as u64, "age")))
}

fn no_match(header: &Header, selection: &str) -> Failure {
    Failure::Failed(format!(
        "the backup of {} has no {selection}. Check the spelling, or use another backup",
        format_taken(header)
    ))
}
