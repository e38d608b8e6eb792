//! Settings of the previous release that are now constants. They are ignored with a warning, so
//! that a node still starts after an upgrade.

use clap::{Arg, ArgMatches};

use crate::config::file::Entry;
use crate::config::sources::documented_name;

const FLAGS: [&str; 10] = [
    "http-header-bytes-max",
    "http-headers-max",
    "http-uri-bytes-max",
    "log-lines-max",
    "compute-pool-cpu-percent",
    "compute-cpu-threads",
    "compute-cpu-queue-max",
    "compute-cpu-pool-age",
    "compute-local-program-output-bytes-max",
    "compute-local-program-pool-age",
];

/// Returns a hidden flag for each removed setting.
pub(super) fn flags() -> [Arg; FLAGS.len()] {
    FLAGS.map(|flag| Arg::new(flag).long(flag).hide(true))
}

/// Returns whether `id` was the field name of a removed setting.
pub(super) fn contains(id: &str) -> bool {
    FLAGS.iter().any(|flag| flag.replace('-', "_") == id)
}

/// Returns the warning for the setting that the user specified as `name`.
pub(super) fn warning(name: &str) -> String {
    format!("{name}: this setting was removed and is ignored. Remove it before the next upgrade")
}

/// Returns a warning for each removed setting on the command line or among the file's `entries`.
pub(super) fn warnings(
    matches: &ArgMatches,
    entries: &[(String, Entry)],
    tables: &[&str],
) -> Vec<String> {
    let flags = FLAGS.iter().filter(|flag| matches.contains_id(flag));
    let entries = entries.iter().filter(|(_, entry)| contains(&entry.key));
    let keys = entries.map(|(file, Entry { key, line, .. })| {
        format!("{file}: line {line}: {}", documented_name(key, tables))
    });
    let names = flags.map(|flag| format!("--{flag}")).chain(keys);
    names.map(|name| warning(&name)).collect()
}
