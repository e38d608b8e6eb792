//! Detects environment variables that would send a command to an unintended cluster.

use std::collections::BTreeMap;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// The variables that a connected command reads, without `HEARTH_`.
const OWN: &str = "CA CERT CONTEXT ENDPOINTS FENCE FROM_PASSWORD KEY NO_DISCOVERY OUTPUT \
                   PASSWORD PASSWORD_FILE PROGRAM TIMEOUT TOKEN TOKEN_FILE USER";

/// Those of them that `--context` overrides, besides the two that select the cluster.
const ACCESS: &str = "CA CERT KEY NO_DISCOVERY PASSWORD PASSWORD_FILE TOKEN TOKEN_FILE USER";

/// Prefixes of the variables that are meant for other programs, without `HEARTH_`.
const OTHER_PREFIXES: [&str; 4] = [
    // The server
    "ACCEPT_APPLICATION APP_ BACKUP_ BOOTSTRAP CLUSTER_ COMPUTE_ CONFIG DATA_DIR ETCD_ \
     FORCE_BACKFILLS HISTORY_ HTTP_ IDEMPOTENCY_ INITIAL_CLUSTER INSECURE JOIN LOG_ NAME NO_AUTH \
     NO_JOBS PEER_ RAFT_ REJOIN REPLACE REQUEST_TIMEOUT SECURITY_ SHUTDOWN_ SKIP_ROW_CHECK STORAGE_ \
     STORE_ONLY TRACE_ WATCH_",
    // The command of `hearth lock`
    "LOCK SESSION",
    // Compose and the load balancer
    "ALERTMANAGER_ EDGE_ GRAFANA_ IMAGE MORE_ROLE NODES PROMETHEUS_",
    // The build and the tests
    "BUILD_ GLIBC_ SCRIPT SIMULATION SOURCE TEST_ TRANSCRIPTS VERSION",
];
/// Parts of the variables that Kubernetes sets for each service.
const KUBERNETES_PARTS: [&str; 2] = ["_SERVICE_", "_PORT"];

/// Maps the name of each variable to whether it has a value. Values may be secret and are not kept.
#[derive(Debug, Default)]
pub(crate) struct Variables(BTreeMap<String, bool>);

impl Variables {
    pub(crate) fn of_process() -> Self {
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), !value.is_empty()));
        Self(variables.collect())
    }

    /// Rejects a misspelled variable, because a warning would come too late for a write. Any other
    /// unknown variable may belong to the user's application, and only causes a warning.
    pub(super) fn check_names(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        for name in self.0.keys().filter(|name| !is_known(name)) {
            let uppercase = name.to_uppercase();
            let suffix = match uppercase.split_once('_') {
                Some(("HEARTH", suffix)) => suffix,
                Some((prefix, suffix @ ("CONTEXT" | "ENDPOINTS")))
                    if prefix != "HEALTH" && strsim::osa_distance(prefix, "HEARTH") == 1 =>
                {
                    suffix
                }
                _ => continue,
            };
            let is_similar = |own: &&str| strsim::osa_distance(own, suffix) <= own.len() / 4;
            if let Some(own) = OWN.split(' ').find(is_similar) {
                return Err(Failure::Usage(format!(
                    "unknown variable {name}: rename it to HEARTH_{own}, or unset it"
                )));
            }
            output.note(&format!("unknown variable {name} is ignored: see hearth --help"));
        }
        Ok(())
    }

    /// Checks the variables that select the cluster when no flag does.
    pub(super) fn check_selection(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        let has_value = |name: &str| self.0.get(name).copied();
        let message = match (has_value("HEARTH_ENDPOINTS"), has_value("HEARTH_CONTEXT")) {
            (Some(true), Some(true)) => {
                "HEARTH_ENDPOINTS and HEARTH_CONTEXT are both set: unset one, or pass --endpoints \
                 or --context"
            }
            (Some(true), _) | (_, Some(true)) => return Ok(()),
            // Usually the result of an undefined variable in a script.
            (Some(false), _) => "HEARTH_ENDPOINTS is empty: set it to HOST:PORT, or unset it",
            (_, Some(false)) => "HEARTH_CONTEXT is empty: set it to a context's name, or unset it",
            (None, None) => {
                if has_value("ETCDCTL_ENDPOINTS") == Some(true) {
                    output.note(
                        "ETCDCTL_ENDPOINTS is ignored: select the cluster with HEARTH_ENDPOINTS \
                         or HEARTH_CONTEXT",
                    );
                }
                return Ok(());
            }
        };
        Err(Failure::Usage(message.to_owned()))
    }

    /// Returns whether a variable has credentials, or another option that `--context` would override.
    pub(crate) fn has_access_option(&self) -> bool {
        ACCESS.split(' ').any(|name| self.0.get(&format!("HEARTH_{name}")) == Some(&true))
    }

    /// Warns about the variables that take precedence over the current context.
    pub(crate) fn warn_if_context_is_overridden(&self, output: &mut Output<'_>) {
        for name in ["HEARTH_ENDPOINTS", "HEARTH_CONTEXT"] {
            if self.0.get(name) == Some(&true) {
                output.note(&format!("{name} overrides the current context: unset it"));
            }
        }
    }
}

fn is_known(name: &str) -> bool {
    let Some(suffix) = name.strip_prefix("HEARTH_") else { return false };
    let mut prefixes = OTHER_PREFIXES.iter().flat_map(|group| group.split(' '));
    OWN.split(' ').any(|own| own == suffix)
        || (prefixes.any(|prefix| suffix.starts_with(prefix)) && !suffix.ends_with("_ENDPOINTS"))
        || KUBERNETES_PARTS.iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::is_known;

    #[test]
    fn knows_every_documented_variable() {
        for page in [
            include_str!("../../../../docs/reference/cli.md"),
            include_str!("../../../../docs/reference/configuration.md"),
        ] {
            let words = page.split(|c: char| !c.is_ascii_uppercase() && c != '_');
            for name in words.filter(|word| word.starts_with("HEARTH_") && !word.ends_with('_')) {
                assert!(is_known(name), "{name}");
            }
        }
    }
}
