//! Recognizes etcd's flags and variables, in order to name Hearth's.

/// Flags of etcd, without `experimental-`, and the closest flag of Hearth.
const EQUIVALENTS: [(&str, &str); 35] = [
    ("name", "name"),
    ("data-dir", "data-dir"),
    ("config-file", "config"),
    ("listen-client-urls", "etcd-listen"),
    ("advertise-client-urls", "etcd-advertise"),
    ("listen-metrics-urls", "etcd-metrics-listen"),
    ("listen-peer-urls", "peer-listen"),
    ("initial-advertise-peer-urls", "peer-advertise"),
    ("initial-cluster", "initial-cluster"),
    ("initial-cluster-state", "join"),
    ("cert-file", "security-tls-cert"),
    ("key-file", "security-tls-key"),
    ("trusted-ca-file", "security-client-ca"),
    ("client-cert-auth", "security-client-cert-auth"),
    ("client-crl-file", "security-client-crl"),
    ("peer-cert-file", "security-peer-cert"),
    ("peer-key-file", "security-peer-key"),
    ("peer-trusted-ca-file", "security-peer-ca"),
    ("peer-client-cert-auth", "security-peer-ca"),
    ("peer-auto-tls", "security-peer-secret"),
    ("heartbeat-interval", "raft-heartbeat-interval"),
    ("election-timeout", "raft-election-timeout-min"),
    ("quota-backend-bytes", "storage-data-bytes-max"),
    ("snapshot-count", "storage-checkpoint-commands"),
    ("auto-compaction-mode", "history-retention"),
    ("auto-compaction-retention", "history-retention"),
    ("max-request-bytes", "etcd-request-bytes-max"),
    ("max-txn-ops", "etcd-txn-operations-max"),
    ("watch-progress-notify-interval", "etcd-progress-notify-interval"),
    ("corrupt-check-time", "cluster-verify-interval"),
    ("cors", "http-cors-origins"),
    ("host-whitelist", "http-hosts"),
    ("log-level", "log-level"),
    ("log-outputs", "log-dir"),
    ("distributed-tracing-address", "trace-endpoint"),
];

/// The beginnings of etcd's other common flags.
const WITHOUT_EQUIVALENT: &str = "auth-token auto-tls backend- bcrypt-cost cipher-suites \
    discovery enable- feature-gates grpc-keepalive- initial-cluster-token \
    initial-corrupt-check logger max-concurrent-streams max-snapshots max-wals metrics pre-vote \
    strict-reconfig-check tls-max-version tls-min-version wal-dir";

/// Returns advice if `name` is a flag of etcd, such as `--cert-file`, or the variable of one.
pub(super) fn advice(name: &str) -> Option<String> {
    let variable = name.strip_prefix("ETCD_").map(|it| it.to_lowercase().replace('_', "-"));
    let flag = variable.as_deref().or(name.strip_prefix("--"))?;
    let stable = flag.trim_start_matches("experimental-");
    let remedy = match EQUIVALENTS.iter().find(|(theirs, _)| *theirs == stable) {
        Some((_, "join")) => "Remove it, or use --join for an existing cluster".to_owned(),
        Some((_, "security-peer-ca")) => {
            "Use --security-peer-ca if that CA signs only nodes, or else --security-peer-secret"
                .to_owned()
        }
        Some((_, ours)) if variable.is_none() => format!("Use --{ours}"),
        Some((_, ours)) => format!("Use HEARTH_{}", ours.to_uppercase().replace('-', "_")),
        None if stable == "peer-crl-file" => {
            "Peers have no revocation list, so replace their CA or secret instead".to_owned()
        }
        None if stable == "force-new-cluster" => "Use the subcommand `recover`".to_owned(),
        None if stable != flag || WITHOUT_EQUIVALENT.split(' ').any(|it| flag.starts_with(it)) => {
            "Hearth has no equivalent, so remove it".to_owned()
        }
        None => return None,
    };
    Some(format!("this is a setting of etcd. {remedy}; see docs/service/etcd.md"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;

    #[test]
    fn advice_names_existing_settings() {
        let keys = Settings::keys();
        for (_, ours) in EQUIVALENTS {
            assert!(
                ours == "config" || keys.get_arguments().any(|it| it.get_long() == Some(ours)),
                "{ours}"
            );
        }
        for (name, expected) in [
            ("--peer-crl-file", "no revocation list"),
            ("--cert-file", "Use --security-tls-cert;"),
            ("ETCD_LISTEN_CLIENT_URLS", "Use HEARTH_ETCD_LISTEN;"),
            ("--experimental-initial-corrupt-check", "no equivalent"),
        ] {
            assert!(advice(name).unwrap().contains(expected), "{name}");
        }
        // Kubernetes sets this for a service named etcd.
        assert_eq!(advice("ETCD_SERVICE_HOST"), None);
    }
}
