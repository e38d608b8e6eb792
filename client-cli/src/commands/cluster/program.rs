//! Tells the operator of a new member which settings of the local program to copy. The cluster does not
//! publish them, because arguments and variables may be secrets.

use hearth_client::cluster::{BUNDLED_PROGRAM, ClusterStatus, Member};
use hearthdb_model::terminal::escape_line;

const SETTINGS: &str = "compute.local_program_* settings (path, args, env and any others)";

/// Returns `None` for an application, and if the cluster is known to run the bundled program.
pub(super) fn advice(cluster: &ClusterStatus) -> Option<String> {
    let mut programs =
        cluster.services().filter_map(|(node, it)| Some((node, it.program.as_deref()?)));
    if let Some((node, path)) = programs.find(|(_, path)| *path != BUNDLED_PROGRAM) {
        return Some(escape_line(&format!(
            "{node} runs the local program {path}. Install it on the new machine, and give the new \
             node the {SETTINGS} of {node}. Without them, it refuses /local_program"
        )));
    }
    // A member of release 0.8.0 does not report its program.
    let is_silent =
        |it: &Member| it.application.as_deref() == Some("hearthd") && it.service.is_none();
    let is_lacking = cluster.services().any(|(_, service)| service.program_error.is_some());
    (is_lacking || cluster.members.iter().any(is_silent)).then(|| {
        format!(
            "if the cluster has its own local program, install it on the new machine, and give the \
             new node its {SETTINGS}"
        )
    })
}
