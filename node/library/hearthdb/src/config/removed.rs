//! Settings that earlier releases had. Using one is an error, because the node would not do what it
//! was told.

use std::ffi::{OsStr, OsString};

use crate::config::settings::variable_name;

/// The field name of each removed setting, and what applies instead.
const REMOVED: [(&str, &str); 3] = [
    (
        "cluster_auto_promote",
        "A node that joins as a voter is always promoted, and one with cluster.role = learner never",
    ),
    ("compute_local_program_files_max", "The local program may open 256 files"),
    ("log_recent_bytes_max", "A node keeps 4MiB of lines in memory, and all of them in log.dir"),
];

/// Returns the reason and the remedy if `id` is the field name of a removed setting.
pub(super) fn advice(id: &str) -> Option<String> {
    let (_, instead) = REMOVED.iter().find(|(removed, _)| *removed == id)?;
    Some(format!("this setting no longer exists. {instead}. Remove the setting"))
}

/// Fails if the variable of a removed setting is set. An application may have one of that name among its
/// `keys`.
pub(crate) fn check_variables(
    keys: &clap::Command,
    variable: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<(), String> {
    for (id, _) in REMOVED {
        let name = variable_name(id);
        let is_known = keys.get_arguments().any(|key| key.get_id() == id);
        if !is_known
            && variable(name.as_ref()).is_some()
            && let Some(advice) = advice(id)
        {
            return Err(format!("{name}: {advice}"));
        }
    }
    Ok(())
}
