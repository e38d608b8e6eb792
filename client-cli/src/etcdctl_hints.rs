//! Suggests the `hearth` command for a command line in etcdctl's form. These are not aliases,
//! because the arguments and the output differ.

use std::ffi::OsString;

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

use crate::commands::Cli;

/// The words of an etcdctl command, and an example of its counterpart. The first match applies.
/// IDs and revisions are placeholders, so that pasting an example does no harm.
const HINTS: &[(&str, &str)] = &[
    ("get --prefix", "kv list PREFIX --values"),
    ("get --from-key", "kv list --start KEY --values"),
    ("get --keys-only", "kv list PREFIX --keys-only"),
    ("get --count-only", "kv list PREFIX --count"),
    ("get --rev", "kv get KEY --revision REVISION"),
    ("get", "kv get KEY"),
    ("put --lease", "kv put --help"),
    ("put", "kv put KEY VALUE"),
    ("del --prefix", "kv delete --prefix PREFIX"),
    ("del --from-key", "kv delete --help"),
    ("del", "kv delete KEY"),
    ("txn", "kv txn --help"),
    ("compaction", "kv compact REVISION"),
    ("watch --prefix", "watch PREFIX"),
    ("watch --prev-kv", "watch PREFIX --previous"),
    ("watch --rev", "watch PREFIX --after PREVIOUS_REVISION"),
    ("member add", "cluster add --help"),
    ("member remove", "cluster remove NAME"),
    ("member promote", "cluster promote NAME"),
    ("member update", "cluster update-address --help"),
    ("member", "status"),
    ("move-leader", "cluster transfer NAME"),
    ("endpoint health", "health"),
    ("endpoint hashkv", "cluster verify"),
    ("endpoint", "status"),
    ("alarm", "health"),
    ("snapshot restore", "backup restore --help"),
    ("snapshot status", "backup inspect FILE"),
    ("snapshot", "backup save FILE"),
    ("lease grant", "kv put KEY VALUE --ttl 60s"),
    ("lease revoke", "session close LEASE_ID"),
    ("lease", "session list"),
    ("make-mirror", "backup restore --help"),
    ("version", "--version"),
    ("--cacert", "--ca FILE"),
    ("--password", "--user NAME --password-file FILE"),
    ("--write-out", "--output json"),
    ("-w", "--output json"),
    ("--command-timeout", "--timeout 5s"),
];

/// Replaces clap's suggestions in `error` if the unknown word in `args` is one of etcdctl's.
pub(crate) fn add_hint(mut error: Error, args: &[OsString]) -> Error {
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let Some(unknown) = unknown.map(ToString::to_string) else { return error };
    let words = command_words(args);
    let hint = HINTS.iter().find(|(form, _)| {
        let form: Vec<&str> = form.split(' ').collect();
        form.contains(&unknown.as_str())
            && (form[0].starts_with('-') || form.first() == words.first())
            && form.iter().all(|word| words.contains(word))
    });
    let tip = match hint {
        Some((_, example)) => format!("this is etcdctl's syntax; try 'hearth {example}'"),
        None if matches!(words.first(), Some(&("user" | "role" | "auth"))) => {
            "manage users and roles with etcdctl, or try 'hearth token --help'".to_owned()
        }
        None if words.first() == Some(&"migrate") => {
            "save a snapshot with 'etcdctl snapshot save', and restore it with 'hearth backup \
             restore'; see docs/service/etcd.md"
                .to_owned()
        }
        None => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::Usage);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Returns the arguments without global options, `=VALUE` suffixes and a leading `kv`.
fn command_words(args: &[OsString]) -> Vec<&str> {
    let command = Cli::command();
    let mut args = args.iter().skip(1).filter_map(|arg| arg.to_str());
    let mut words = Vec::new();
    while let Some(arg) = args.next() {
        let word = arg.split_once('=').map_or(arg, |(flag, _)| flag);
        let global = command.get_arguments().find(|option| {
            option.get_long().is_some_and(|long| word == format!("--{long}"))
                || option.get_short().is_some_and(|short| word == format!("-{short}"))
        });
        match global {
            Some(option) if word == arg && option.get_action().takes_values() => _ = args.next(),
            None if word != "kv" || !words.is_empty() => words.push(word),
            _ => {}
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::HINTS;
    use crate::commands::tests::parse_line;

    #[test]
    fn every_form_gets_a_valid_example() {
        for (form, example) in HINTS {
            let error = parse_line(form).unwrap_err().to_string();
            assert!(error.contains(&format!("'hearth {example}'")), "{form}: {error}");
            let example = example.replace("LEASE_ID", "7").replace("REVISION", "7");
            let command = if example.starts_with('-') { " status" } else { "" };
            if let Err(error) = parse_line(&format!("{example}{command}")) {
                assert!(!error.use_stderr(), "{example}: {error}");
            }
        }
    }

    #[test]
    fn hint_depends_on_the_command() {
        for (line, has_hint) in [
            ("--endpoints a:1 -o json member list", true),
            ("--endpoints=a:1 --no-discovery snapshot save a.db", true),
            ("kv get a --prefix", true),
            ("status --write-out=table", true),
            ("kv get a --nonsense", false),
            ("--user root user list", true),
            ("migrate etcd --from a:1", true),
            ("token get", false),
        ] {
            let error = parse_line(line).unwrap_err().to_string();
            assert_eq!(error.contains("etcdctl"), has_hint, "{line}: {error}");
        }
    }
}
