//! Reads the output of `hearth kv export`, or key lines without its first and last line.

use std::collections::BTreeMap;

use hearthdb_api::tables::{CATALOG_PREFIX, TableInfo};

use crate::commands::kv::format::format_key_count;
use crate::data::export_format::{End, Entry, Line};
use crate::data::live_state::LiveState;
use crate::import::input::Input;
use crate::import::json;
use crate::import::report::Place;
use crate::import::staging::{Staged, StagedKey, Staging};
use crate::support::import::quote;

/// An input that has passed all checks.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) staged: Staged,
    /// Number of keys that were skipped because they are attached to a session.
    pub(super) session_keys: u64,
    /// Number of keys of jobs and web sessions that were skipped.
    pub(super) not_included: u64,
    /// The declarations of the exported tables by their prefixes, unless they are among the keys.
    pub(super) tables: BTreeMap<String, TableInfo>,
}

struct LineReader {
    staging: Staging,
    skip_session_keys: bool,
    session_keys: u64,
    included: Vec<LiveState>,
    not_included: u64,
    /// Number of lines with a key, whether they are valid or not.
    keys: u64,
    has_begun: bool,
    end: Option<End>,
}

/// Reads all of `input`. Fails if it is an incomplete export.
pub(super) fn read(
    input: &mut Input,
    skip_session_keys: bool,
    included: &[LiveState],
) -> Result<Contents, String> {
    reject_foreign_format(input.rest())?;
    let mut reader = LineReader {
        staging: Staging::new()?,
        skip_session_keys,
        session_keys: 0,
        included: included.to_vec(),
        not_included: 0,
        keys: 0,
        has_begun: false,
        end: None,
    };
    json::read_objects(input, |place, object| reader.add_line(place, object))?;
    let LineReader { staging, session_keys, not_included, keys, has_begun, end, .. } = reader;
    let mut tables = match end {
        Some(end) if end.keys == keys => end.tables,
        Some(end) => {
            return Err(format!(
                "the export had {}, but the input has {keys}. If you edited it, remove its first and \
                 last line",
                format_key_count(end.keys)
            ));
        }
        None if has_begun => {
            return Err(format!(
                "the export is incomplete: it ends after {}, without `end_export`. Export it again",
                format_key_count(keys)
            ));
        }
        None => BTreeMap::new(),
    };
    tables.retain(|prefix, _| !staging.contains(&format!("{CATALOG_PREFIX}{prefix}")));
    Ok(Contents { staged: staging.finish()?, session_keys, not_included, tables })
}

impl LineReader {
    fn add_line(&mut self, place: Place, object: &str) -> Result<(), String> {
        if self.end.is_some() {
            return Err("data follows `end_export`. Import each export separately".to_owned());
        }
        let parsed = serde_json::from_str::<Line>(object).map_err(|it| json::describe_error(&it));
        let mut line = parsed.map_err(add_remedy).inspect_err(|_| self.keys += 1)?;
        match (line.begin_export.take(), line.end_export.take(), line == Line::default()) {
            (None, None, _) => {
                self.keys += 1;
                return self.add_entry(place, line.into_entry().map_err(add_remedy)?);
            }
            (Some(begin), None, true) if !self.has_begun && self.keys == 0 => {
                self.has_begun = true;
                self.included.extend(begin.include);
            }
            (None, Some(end), true) if self.has_begun => self.end = Some(end),
            _ => {
                return Err("`begin_export` must be alone on the first line, and `end_export` on \
                    the last. Import each export whole and separately"
                    .to_owned());
            }
        }
        Ok(())
    }

    fn add_entry(&mut self, place: Place, entry: Entry) -> Result<(), String> {
        let Entry { key, value, content_type, expires_at, has_session } = entry;
        if LiveState::of(&key).is_some_and(|kind| !self.included.contains(&kind)) {
            self.not_included += 1;
            return Ok(());
        }
        let staged = match (has_session, self.skip_session_keys) {
            (false, _) => {
                let (key, value) = (key.clone(), value.into());
                self.staging.push(StagedKey { place, key, value, content_type, expires_at })
            }
            (true, false) => Err("is attached to a session or lease, and would become permanent. \
                Pass --skip-session-keys to import only the other keys"
                .to_owned()),
            (true, true) => {
                self.session_keys += 1;
                Ok(())
            }
        };
        staged.map_err(|problem| format!("the key {} {problem}", quote(&key)))
    }
}

/// Names the remedy if `head` is the start of CSV, or of an export from etcd or Consul.
fn reject_foreign_format(head: &str) -> Result<(), &'static str> {
    let first_field = head.split('"').nth(1).unwrap_or_default();
    if head.trim_ascii_start().starts_with('[') {
        Err("the input is an array, not JSON lines. Convert the output of `consul kv export` with \
            `jq -c '.[] | {key, value_base64: .value}'`")
    } else if !json::is_json(head) {
        Err(
            "the input is not JSON lines. Pass the output of `hearth kv export`, or import CSV with \
            `hearth table import`",
        )
    } else if matches!(first_field, "header" | "kvs") {
        Err("the output of etcdctl cannot be imported. Restore an etcd snapshot with \
            `hearth backup restore`")
    } else {
        Ok(())
    }
}

fn add_remedy(reason: String) -> String {
    match reason.starts_with("unknown field") || reason.starts_with("missing field") {
        true => format!(
            "{reason}. Pass the whole, unchanged output of `hearth kv export`, or lines with `key` and \
             either `text` or `value_base64`"
        ),
        false => reason,
    }
}
