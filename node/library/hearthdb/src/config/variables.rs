//! Detects `HEARTH_*` environment variables that are misspelled or no longer exist. They are not
//! errors, because other programs share the environment.

use crate::config::etcd_flags;
use crate::config::file::closest_key;
use crate::config::program::Program;

/// Variables that are not settings, without `HEARTH_`: the file, and those of the CLI.
const OTHER_VARIABLES: [&str; 20] = [
    "CONFIG",
    "CA",
    "CERT",
    "CONTEXT",
    "ENDPOINTS",
    "FENCE",
    "FROM_PASSWORD",
    "KEY",
    "LOCK",
    "LOCK_TOKEN",
    "NO_DISCOVERY",
    "OUTPUT",
    "PASSWORD",
    "PASSWORD_FILE",
    "PROGRAM",
    "SESSION",
    "TIMEOUT",
    "TOKEN",
    "TOKEN_FILE",
    "USER",
];
/// Parts of the variables of the tests, and of those that Kubernetes sets for each service.
const OTHER_PARTS: [&str; 4] = ["HEARTH_TEST_", "HEARTH_TRANSCRIPTS", "_SERVICE_", "_PORT"];

/// Returns a warning for each of the variables in `names` that looks like a setting but is none.
pub(crate) fn unknown_warnings(
    program: &Program,
    names: impl Iterator<Item = String>,
) -> Vec<String> {
    let keys = program.keys();
    let warning = |name: String| {
        if let Some(advice) = etcd_flags::advice(&name) {
            return Some(format!("{name}: ignored, because {advice}"));
        }
        let suffix = name.strip_prefix("HEARTH_")?;
        let is_known = keys.get_arguments().any(|key| key.get_env() == Some(name.as_ref()))
            || OTHER_VARIABLES.contains(&suffix)
            || OTHER_PARTS.iter().any(|part| name.contains(part));
        if is_known {
            return None;
        }
        let remedy = match closest_key(&suffix.to_lowercase(), &keys) {
            Some(id) => format!("did you mean HEARTH_{}?", id.to_uppercase()),
            None => format!("{} --help lists the settings", program.name),
        };
        Some(format!("{name}: unknown variable, ignored; {remedy}"))
    };
    names.filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_about_unknown_variables() {
        let names = [
            "PATH",
            "HEARTH_NAME",
            "HEARTH_CONFIG",
            "HEARTH_TOKEN",
            "HEARTH_TEST_SEED",
            "HEARTH_PORT_8080_TCP",
            "HEARTH_RAFT_LOG_KEEP_ENTRIES",
            "HEARTH_ZZZ",
        ];
        assert_eq!(
            unknown_warnings(&Program::new("hearthd", "0"), names.into_iter().map(str::to_owned)),
            [
                "HEARTH_RAFT_LOG_KEEP_ENTRIES: unknown variable, ignored; did you mean \
                 HEARTH_RAFT_LOG_KEEP_BYTES?",
                "HEARTH_ZZZ: unknown variable, ignored; hearthd --help lists the settings",
            ]
        );
    }
}
