//! Finds the log settings of a node whose other settings are invalid, so that it can log why it
//! does not start.

use std::ffi::{OsStr, OsString};

use hearthdb_api::text::path::{expand_path, trim_variable};
use hearthdb_monitoring::logs::recent::RecentLogLimits;
use hearthdb_monitoring::logs::{LogConfig, LogFormat};
use hearthdb_storage::disk::data_dir::stored_name;

use crate::config::file;
use crate::config::settings::DEFAULT_NAME;

/// Returns a log for one line. Returns `None` if `args`, which exclude the program, do not start a
/// node, or if no readable source sets `log.format` or `log.dir`.
pub(crate) fn find(
    program: &str,
    args: &[OsString],
    variable: impl Fn(&str) -> Option<OsString>,
) -> Option<LogConfig> {
    let is_subcommand = args.first().is_some_and(|it| !it.as_encoded_bytes().starts_with(b"-"));
    if is_subcommand || args.iter().any(|it| it == "--check-config" || it == "--print-config") {
        return None;
    }
    let given = |id: &str| {
        let name = format!("HEARTH_{}", id.to_ascii_uppercase());
        flag_value(args, id)
            .or_else(|| variable(&name).map(trim_variable).filter(|value| !value.is_empty()))
    };
    // A path or a file that cannot be used is the error to report.
    let as_path = |text: OsString| expand_path(text.into()).ok();
    let entries = given("config").and_then(|path| file::read(&as_path(path)?).ok());
    let entries = entries.unwrap_or_default();
    let value = |id: &str| {
        let entry = entries.iter().find(|entry| entry.key == id);
        given(id).or_else(|| entry?.values.first().map(OsString::from))
    };
    let format = value("log_format").and_then(|text| text.to_str()?.parse::<LogFormat>().ok());
    let dir = value("log_dir").and_then(as_path);
    if format.is_none() && dir.is_none() {
        return None;
    }
    let name = value("name").map(|name| name.to_string_lossy().escape_debug().to_string());
    let stored = || stored_name(&as_path(value("data_dir")?)?).ok().flatten();
    Some(LogConfig {
        level: "error".to_owned(),
        format: format.unwrap_or(LogFormat::Text),
        dir,
        file_prefix: program.replace('/', "-"),
        // `log.files_max` is not known, so no file may be deleted.
        files_max: usize::MAX,
        lines_max: 16,
        recent_limits: RecentLogLimits { lines_max: 0, bytes_max: 0 },
        node: name.or_else(stored).unwrap_or_else(|| DEFAULT_NAME.to_owned()),
        colour: false,
    })
}

/// Returns the value of the flag for the field `id`. The parser would stop at an invalid argument.
fn flag_value(args: &[OsString], id: &str) -> Option<OsString> {
    let flag = format!("--{}", id.replace('_', "-"));
    args.iter().enumerate().find_map(|(index, arg)| match arg.to_str()?.strip_prefix(&flag)? {
        "" => args.get(index + 1).cloned(),
        rest => rest.strip_prefix('=').map(|value| OsStr::new(value).to_owned()),
    })
}
