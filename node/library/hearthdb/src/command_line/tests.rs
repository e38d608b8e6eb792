use std::assert_matches;
use std::io::Write as _;
use std::time::Duration;

use super::*;
use crate::config::{memory, settings};

fn program() -> Program {
    let mut program = Program::new("hearthd", "0");
    program.generates_token = false;
    program
}

/// Parses `hearthd ARGS` with the given environment variables.
fn parse(variables: &[(&str, &str)], args: &[&str]) -> Result<Action, ConfigError> {
    let args = std::iter::once("hearthd").chain(args.iter().copied()).map(OsString::from).collect();
    let value = |name: &OsStr| {
        variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into())
    };
    parse_action(&program(), args, value)
}

fn file(content: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(content.as_bytes()).unwrap();
    file
}

fn print_config(variables: &[(&str, &str)], args: &[&str]) -> String {
    match parse(variables, &[args, &["--print-config"]].concat()) {
        Ok(Action::Print(text)) => text,
        other => panic!("{other:?}"),
    }
}

/// Returns the options of the node that these variables and arguments describe.
fn node_options(variables: &[(&str, &str)], args: &[&str]) -> NodeOptions {
    match parse(variables, args) {
        Ok(Action::Node(options)) => *options,
        other => panic!("{args:?}: {other:?}"),
    }
}

/// Splits a command line into its arguments.
fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn assert_has_line(text: &str, line: &str) {
    assert!(text.lines().any(|other| other == line), "{line} is not in\n{text}");
}

/// Returns the error for these variables and arguments, and asserts that it is one line.
fn parse_error(variables: &[(&str, &str)], args: &[&str]) -> String {
    let error = parse(variables, args).unwrap_err().to_string();
    assert!(!error.contains('\n'), "{error}");
    error
}

#[test]
fn reads_a_file_and_variables_as_windows_saves_them() {
    let text = "\u{feff}data_dir = '~/x'\r\n[backup]\r\nage_max = '1.5 hours'\r\n";
    let file = file("");
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    std::fs::write(file.path(), utf16).unwrap();
    let path = format!("{}\r", file.path().display());
    let variables =
        [("HEARTH_CONFIG", path.as_str()), ("HEARTH_NAME", "a\r"), ("HEARTH_JOIN", "\r")];
    let printed = print_config(&variables, &[]);
    let data_dir = std::env::home_dir().unwrap().join("x");
    assert_has_line(&printed, &format!("data_dir = {data_dir:?}"));
    assert_has_line(&printed, "name = \"a\"");
    assert_has_line(&printed, "age_max = \"1h 30m\"");
    assert!(parse_error(&[], &["--backup-interval=30M"]).contains("m for minutes"));
}

#[cfg(feature = "completions")]
#[test]
fn completions_and_man_pages_cover_settings_and_subcommands() {
    let Ok(Action::Completions { shell }) = parse(&[], &["completions", "bash"]) else {
        panic!("expected completions");
    };
    let script = completion_script(&program(), shell);
    assert!(script.contains("--raft-heartbeat-interval"));

    let directory = tempfile::tempdir().unwrap();
    write_man_pages(&program(), directory.path()).unwrap();
    let page = |name| std::fs::read_to_string(directory.path().join(name)).unwrap();
    assert!(page("hearthd.1").contains(r"raft\-heartbeat\-interval"));
    assert!(page("hearthd-dev.1").contains("nodes"));
    assert!(page("hearthd.1").contains("Print a shell completion script"));
    assert!(page("hearthd.1").contains("Write man pages"));
}

#[test]
fn flags_override_environment_overrides_file() {
    let file = file(
        "name = 'file'\n\
         request_timeout = '2s'\n\
         log.level = 'debug'\n\
         [raft]\n\
         proposals_max = 0x5\n\
         [http]\n\
         hosts = ['x', 'y']\n",
    );
    let path = file.path().to_str().unwrap();
    let variables =
        [("HEARTH_CONFIG", path), ("HEARTH_NAME", "variable"), ("HEARTH_LOG_LEVEL", "warn")];
    let text = print_config(&variables, &["--name", "flag"]);
    for line in [
        "name = \"flag\"",
        "level = \"warn\"",
        "request_timeout = \"2s\"",
        "proposals_max = 5",
        "hosts = [\"x\", \"y\"]",
        "listen = \"127.0.0.1:8080\"",
        "data_bytes_max = \"64GiB\"",
    ] {
        assert_has_line(&text, line);
    }
}

#[test]
fn memory_defaults_follow_the_memory_limit() {
    let fit = |limit_mib: u64, args: &[&str]| {
        let mut s = Cli::parse_from([&["hearthd"], args].concat()).settings;
        let is_explicit = |key: &str| args.contains(&&*format!("--{}", key.replace('_', "-")));
        let warning = memory::fit_defaults(&mut s, is_explicit, limit_mib << 20, false);
        let sizes = [
            s.storage_memory_bytes_max.unwrap(),
            s.storage_cache_bytes,
            s.http_buffer_bytes_max,
            s.idempotency_bytes_max,
        ];
        (sizes.map(|size| size.as_u64() >> 20), warning.is_some())
    };
    assert_eq!(fit(64, &[]), ([4, 8, 16, 8], false));
    assert_eq!(fit(256, &[]), ([42, 16, 64, 16], false));
    assert_eq!(fit(1024, &[]), ([460, 64, 128, 64], false));
    assert_eq!(fit(4096, &[]), ([2304, 64, 256, 256], false));
    let mut with_glibc = Cli::parse_from(["hearthd"]).settings;
    memory::fit_defaults(&mut with_glibc, |_| false, 1 << 30, true);
    assert_eq!(with_glibc.storage_memory_bytes_max.unwrap().as_u64(), 298 << 20);
    assert_eq!(fit(1 << 20, &[]), ([65_536, 64, 256, 1024], false));
    assert_eq!(fit(1024, &["--storage-data-bytes-max", "16MiB"]).0[0], 16);
    assert_eq!(fit(1024, &["--storage-data-bytes-max", "1KiB"]).0[0], 1);
    let explicit = ["--storage-memory-bytes-max", "200MiB", "--storage-cache-bytes", "99MiB"];
    assert_eq!(fit(256, &explicit), ([200, 99, 64, 16], true));
    let error = parse_error(&[], &["--storage-memory-bytes-max", "1000"]);
    assert!(error.contains("at least 1MiB, got 1000"), "{error}");
}

#[test]
fn name_defaults_to_stored_name_or_hostname() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().to_str().unwrap();
    let name_for = |args: &[&str]| {
        let text = print_config(&[("HEARTH_DATA_DIR", data_dir)], args);
        text.lines().find_map(|line| line.strip_prefix("name = ")).unwrap().to_owned()
    };
    assert_eq!(name_for(&[]), "\"n1\"");
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    assert_eq!(
        name_for(&["--join", "10.0.0.1:7080", "--peer-advertise", "10.0.0.2:7080"]),
        format!("{hostname:?}")
    );

    let identity = r#"{"format":7,"cluster_id":"00000000000000a1","node_id":3,"name":"n3","initial_members":[],"to_found":[]}"#;
    std::fs::write(dir.path().join("identity.json"), identity).unwrap();
    assert_eq!(name_for(&[]), "\"n3\"");
    assert_eq!(name_for(&["--name", "other"]), "\"other\"");
}

#[test]
fn parses_switches_and_lists_from_environment() {
    for (value, expected) in
        [("1", true), ("yes", true), ("On", true), ("TRUE", true), ("0", false), ("", false)]
    {
        let text = print_config(&[("HEARTH_INSECURE", value)], &[]);
        assert_has_line(&text, &format!("insecure = {expected}"));
    }
    let text = print_config(&[("HEARTH_HTTP_PROXIES", "10.0.0.0/8, ::1")], &[]);
    assert_has_line(&text, r#"proxies = ["10.0.0.0/8", "::1/128"]"#);
}

#[test]
fn errors_name_the_flag() {
    let cases = [
        (
            "--idempotency-window 9s",
            "--idempotency-window: 9s is less than twice request_timeout (10s)",
        ),
        ("--backup-interval 1h", "backup.directory: is required when backup.interval is set"),
        ("--compute-only --rejoin", "--rejoin: needs a store, but compute.only is set"),
        ("--compute-only", "Set join to the members' peer addresses, or no_auth"),
        ("--compute-only --join h:1", "Set security.tokens as on the members"),
        ("--trace-percent 101", "must be a number from 0 to 100"),
        ("--trace-endpoint https://h", "must begin with http://"),
        ("--nmae x", "unexpected argument --nmae; did you mean --name?"),
        ("--name", "--name requires a value"),
        ("--name a --name b", "--name is given more than once"),
        ("--insecure=1", "--insecure takes no value, got \"1\""),
        ("start", "unexpected argument start"),
        ("--name a/b", "invalid value \"a/b\" for --name: "),
        ("--request-timeout 5", "for --request-timeout: "),
        ("--request-timeout 1ms", "--request-timeout: must be at least 10ms, got 1ms"),
        ("--storage-data-bytes-max much", "for --storage-data-bytes-max: "),
        ("--log-level warning", "for --log-level: \"warning\" is not a level"),
        ("--http-listen ::1:80", "enclose an IPv6 address in brackets"),
        ("--http-listen 0.0.0.0:8080", "--http-listen: 0.0.0.0:8080 is reachable from outside"),
        (
            "--http-listen 0.0.0.0:8080 --insecure",
            "set security.tokens for client authentication (or no_auth)",
        ),
        (
            "--http-listen 0.0.0.0:8080 --no-auth",
            "set security.tls_cert and tls_key for TLS (or insecure)",
        ),
        (
            "--peer-listen [::]:1 --no-auth",
            "set security.peer_secret for peer authentication (or insecure)",
        ),
        ("--etcd-listen 0.0.0.0:2379", "--etcd-listen: 0.0.0.0:2379 is reachable from outside"),
        (
            "--etcd-listen 0.0.0.0:2379 --insecure",
            "set security.tokens for client authentication (or no_auth)",
        ),
        (
            "--etcd-listen 127.0.0.1:7080",
            "--etcd-listen: 127.0.0.1:7080 conflicts with peer_listen",
        ),
        ("--etcd-advertise n1:2379", "--etcd-advertise: requires etcd.listen"),
        (
            "--etcd-progress-notify-interval 0s",
            "--etcd-progress-notify-interval: must be at least 10ms",
        ),
        (
            "--http-admin-listen 0.0.0.0:1",
            "--http-admin-listen: 0.0.0.0:1 is reachable from outside",
        ),
        (
            "--peer-listen [::]:1 --security-peer-secret s --security-peer-allow-plaintext",
            "set insecure, because security.peer_allow_plaintext allows unauthenticated peers",
        ),
        ("--security-tls-cert c", "--security-tls-cert: requires security.tls_key"),
        ("--security-client-ca c", "--security-client-ca: requires security.tls_cert"),
        (
            "--security-peer-cert c --security-peer-key k",
            "--security-peer-cert: requires security.peer_ca",
        ),
        ("--security-tokens t --no-auth", "--no-auth: conflicts with security.tokens"),
        (
            "--http-cors-origins *",
            "--http-cors-origins: * would let any web page act with its visitor's access",
        ),
        (
            "--http-listen 127.0.0.1:7080",
            "peer_listen: 127.0.0.1:7080 conflicts with http_listen (127.0.0.1:7080)",
        ),
        (
            "--peer-listen 127.0.0.1:8080",
            "--peer-listen: 127.0.0.1:8080 conflicts with http_listen",
        ),
        (
            "--http-listen [::]:1 --peer-listen 127.0.0.1:1 --insecure --no-auth",
            "--peer-listen: 127.0.0.1:1 conflicts with http_listen ([::]:1)",
        ),
        ("--http-writes-max 0", "--http-writes-max: must be at least 1"),
        ("--history-bytes-max 0", "--history-bytes-max: must be at least 1"),
        ("--history-retention 0s", "--history-retention: must be at least 10ms"),
        ("--storage-cache-bytes 4MiB", "--storage-cache-bytes: must be at least 8MiB"),
        (
            "--watch-heartbeat-interval 1ms",
            "--watch-heartbeat-interval: must be at least 10ms, got 1ms",
        ),
        ("--http-cors-origins https://App.example", "in lower case and without a path"),
        ("--http-hosts node.example:80", "without a port"),
        ("--http-proxies 10.0.0.0/40", "or a CIDR block such as 10.0.0.0/8"),
        ("--initial-cluster n1=a:1,n1=b:2", "n1 is listed twice"),
        ("--initial-cluster n1=a:1,n2=a:1", "n1 and n2 have the same address"),
        ("--initial-cluster n2=a:1", "--initial-cluster: does not include this node (n1)"),
        (
            "--initial-cluster n1=a:1,n2=b:1 --peer-advertise b:1",
            "--peer-advertise: b:1 is the address of n2 in initial_cluster, but this node is n1",
        ),
        (
            "--initial-cluster n1=a:1,n2=b:0",
            "--initial-cluster: n2=b:0: peers cannot connect to port 0",
        ),
        (
            "--initial-cluster n1=0.0.0.0:1,n2=10.0.0.2:1",
            "--initial-cluster: n1=0.0.0.0:1 is a loopback or wildcard address, but n2 is on \
             another machine",
        ),
        (
            "--initial-cluster n1=a:1,n2=localhost:1",
            "n2=localhost:1 is a loopback or wildcard address",
        ),
        // A joining node ignores `initial_cluster`.
        ("--join a:1 --initial-cluster n2=a:1 --raft-heartbeat-interval=1s", "is not between"),
        ("--join a:1,b", "invalid value \"b\" for --join: \"b\" is not HOST:PORT"),
        ("--join a:0", "for --join: cannot connect to port 0"),
        ("--replace n2", "--replace: requires join"),
        ("--cluster-role leader", "for --cluster-role: must be voter or learner"),
        (
            "--cluster-remove-dead-after 5s",
            "--cluster-remove-dead-after: 5s is less than ten times raft.election_timeout_max (6s)",
        ),
        ("--raft-heartbeat-interval 200ms", "--raft-heartbeat-interval: 200ms is not between"),
        (
            "--raft-election-timeout-max 300ms",
            "--raft-election-timeout-max: 300ms must be greater than",
        ),
        ("--raft-election-timeout-max 300ms9us", "300ms must be greater than"),
        ("--storage-stall-timeout 500ms", "--storage-stall-timeout: 500ms is less than"),
    ];
    for (args, message) in cases {
        // Startup and --check-config report the same error.
        for line in [args, &format!("{args} --check-config")] {
            let error = parse_error(&[], &words(line));
            assert!(error.contains(message), "{line}: {error}");
        }
    }
    assert_eq!(
        parse_error(&[], &["--config", "/nowhere.toml"]),
        "/nowhere.toml: No such file or directory (os error 2)"
    );
}

#[test]
fn errors_name_the_environment_variable() {
    for (name, value, message) in [
        ("HEARTH_INSECURE", "maybe", "HEARTH_INSECURE: \"maybe\" is neither true nor false"),
        ("HEARTH_NAME", "a b", "invalid value \"a b\" for HEARTH_NAME: "),
        ("HEARTH_HTTP_WRITES_MAX", "0", "HEARTH_HTTP_WRITES_MAX: must be at least 1"),
        ("HEARTH_HTTP_WRITES_MAX", "-1", "invalid value \"-1\" for HEARTH_HTTP_WRITES_MAX: "),
        (
            "HEARTH_HTTP_LISTEN",
            "0.0.0.0:80",
            "HEARTH_HTTP_LISTEN: 0.0.0.0:80 is reachable from outside",
        ),
        (
            "HEARTH_CONFIG",
            "/nowhere.toml",
            "HEARTH_CONFIG: /nowhere.toml: No such file or directory",
        ),
    ] {
        let error = parse_error(&[(name, value)], &[]);
        assert!(error.starts_with(message), "{name}={value}: {error}");
        assert!(!error.contains("--"), "{error}");
    }
    // An invalid variable is ignored if a flag overrides it.
    parse(&[("HEARTH_NAME", "a b")], &["--name", "n1"]).unwrap();
}

#[test]
fn subcommands_read_environment_variables() {
    let variables =
        [("HEARTH_NAME", "n7"), ("HEARTH_DATA_DIR", ""), ("HEARTH_PEER_ADVERTISE", "h:1")];
    let Ok(Action::Restore(options)) =
        parse(&variables, &["restore", "file", "--peer-advertise", "i:2"])
    else {
        panic!("expected a restore task")
    };
    let options = format!("{options:?}");
    for part in [r#""file""#, r#""n7""#, r#""./hearth-data""#, r#""i:2""#] {
        assert!(options.contains(part), "no {part} in {options}");
    }
    for (variable, message) in [
        (("HEARTH_NAME", "a b"), "invalid value \"a b\" for HEARTH_NAME: "),
        (("HEARTH_PEER_ADVERTISE", "h"), "invalid value \"h\" for HEARTH_PEER_ADVERTISE: "),
    ] {
        let error = parse_error(&[variable], &["restore", "file"]);
        assert!(error.starts_with(message), "{error}");
        // `recover` does not use this variable.
        parse(&[variable], &["recover"]).unwrap();
    }
    let error = parse_error(&[], &["restore", "file", "--name", "a b"]);
    assert!(error.starts_with("invalid value \"a b\" for --name: "), "{error}");
}

#[test]
fn errors_name_the_line_in_the_file() {
    for (content, message) in [
        ("nmae = 'x'", "line 1: unknown key nmae; did you mean name?"),
        (
            "[raft]\nheartbeet_interval = '1s'",
            "line 2: unknown key raft.heartbeet_interval; did you mean raft.heartbeat_interval?",
        ),
        ("name = 2026-12-22", "line 1: name: a value of type datetime is not allowed here"),
        ("\nname = 'x", "line 2: "),
        ("insecure = 'yes'", "line 1: insecure: must be true or false"),
        ("\n[log]\nformat = 'xml'", "log.format: must be text or json"),
        ("[http]\n\nwrites_max = 0", "line 3: http.writes_max: must be at least 1"),
        (
            "raft_proposals_max = 1\n[raft]\nproposals_max = 2",
            "line 3: duplicate key raft.proposals_max, first defined on line 1",
        ),
    ] {
        let file = file(content);
        let path = file.path().to_str().unwrap();
        let error = parse_error(&[], &["--config", path]);
        assert!(error.contains(message) && error.contains(path), "{content}: {error}");
    }
}

#[test]
fn warns_about_suspicious_settings() {
    for (args, message) in [
        ("", ""),
        ("--initial-cluster n1=127.0.0.1:1,n2=127.0.0.1:2", ""),
        (
            "--insecure --no-auth --http-listen 0.0.0.0:1",
            "advertises 0.0.0.0:1, a loopback or wildcard address",
        ),
        (
            "--insecure --no-auth --peer-listen 0.0.0.0:1",
            "n1 is advertised at 0.0.0.0:1, a wildcard address",
        ),
        ("--initial-cluster n1=0.0.0.0:1,n2=0.0.0.0:2", "--initial-cluster: n1 is advertised at"),
        (
            "--initial-cluster n1=a:1,n2=b:1,n3=c:1",
            "peer_listen: 127.0.0.1:7080 accepts only local connections",
        ),
        (
            "--insecure --no-auth --initial-cluster n1=a:1,n2=b:1,n3=c:1 --peer-listen 0.0.0.0:1 \
             --http-listen 0.0.0.0:2",
            "",
        ),
        ("--join 127.0.0.1:7081", ""),
        ("--join b:1", "127.0.0.1:7080 accepts only local connections, but join lists members"),
        (
            "--insecure --no-auth --name n1 --join b:1 --peer-listen 0.0.0.0:1",
            "peer_advertise: n1 is advertised at 0.0.0.0:1",
        ),
    ] {
        let warnings = node_options(&[], &words(args)).warnings.join("\n");
        assert!(
            warnings.contains(message) && warnings.is_empty() == message.is_empty(),
            "{args}: {warnings}"
        );
    }
}

/// Without a member list, the node may be an existing member whose disk is not mounted.
#[test]
fn reachable_node_bootstraps_only_with_initial_cluster() {
    let member_count = |args| node_options(&[], &words(args)).store.initial_cluster.len();
    assert_eq!(member_count(""), 1);
    assert_eq!(member_count("--peer-advertise h:1"), 0);
    assert_eq!(member_count("--peer-advertise h:1 --initial-cluster n1=h:1"), 1);
}

#[test]
fn printed_config_round_trips() {
    let args = [
        "--name=n2",
        "--initial-cluster=n1=h:1,n2=[2001:db8::1]:2",
        "--peer-advertise=[2001:db8::1]:2",
        "--join=h:1,i:1",
        "--replace=n1",
        "--accept-application=old",
        "--cluster-remove-dead-after=1h",
        "--http-advertise=h:3",
        "--log-dir=/tmp/x",
        "--log-format=json",
        "--trace-endpoint=http://collector",
        "--trace-percent=0.25",
        "--storage-data-bytes-max=1MiB",
        "--storage-checkpoint-bytes=1500",
        "--http-cors-origins=https://a.example",
        "--http-cors-origins=https://b.example:8443",
        "--http-hosts=node.example",
        "--http-proxies=10.0.0.0/8",
        "--http-proxies=::1",
        "--insecure",
        "--idempotency-keys-max=5",
        "--backup-interval=1h",
        "--backup-default-directory=/tmp/d",
        "--backup-age-max=3h",
        "--storage-second-state-bytes-max=1MiB",
        "--backup-directory=/tmp/b",
        "--http-admin-listen=127.0.0.1:9",
        "--etcd-listen=127.0.0.1:10",
        "--etcd-advertise=h:10",
        "--etcd-metrics-listen=127.0.0.1:11",
        "--security-tls-cert=/c",
        "--security-tls-key=/k",
        "--security-client-ca=/ca",
        "--security-client-crl=/crl",
        "--security-tokens=/t",
        "--security-peer-cert=/pc",
        "--security-peer-key=/pk",
        "--security-peer-ca=/pca",
    ];
    let text = print_config(&[], &args);
    let file = file(&text);
    assert_eq!(print_config(&[], &["--config", file.path().to_str().unwrap()]), text);
    for arg in Settings::keys().get_arguments() {
        let id = arg.get_id().as_str();
        if ["security_peer_secret", "bootstrap_backup"].contains(&id) {
            // These conflict with the peer certificate and `join`, respectively.
            continue;
        }
        let key = settings::split_section(id).map_or(id, |(_, key)| key);
        assert!(text.contains(&format!("\n{key} = ")), "{id} has no value in\n{text}");
    }
}

/// Otherwise, running one after the other in the same directory would fail.
#[test]
fn dev_cluster_and_node_use_separate_data_dirs() {
    let Ok(Action::Dev(dev)) = parse(&[], &["dev"]) else { panic!("expected a dev task") };
    let (dev, node) = (dev.data_dir, node_options(&[], &[]).store.data_dir);
    assert!(!dev.starts_with(&node) && !node.starts_with(&dev), "{dev:?}, {node:?}");
}

#[test]
fn help_and_version_are_not_errors() {
    for flag in ["--help", "--version"] {
        // An invalid variable must not prevent the user from reading the help.
        let result = parse(&[("HEARTH_NAME", "a b")], &[flag]);
        assert_matches!(result, Ok(Action::Print(text)) if text.contains("hearthd"));
    }
}

#[test]
fn short_help_fits_one_screen_and_agrees_with_grouped_help() {
    let help = |args: &[&str]| match parse(&[], args) {
        Ok(Action::Print(text)) => text,
        other => panic!("{other:?}"),
    };
    let (short, long) = (help(&["-h"]), help(&["--help"]));
    assert!(short.lines().count() < 24 && short.lines().all(|line| line.chars().count() <= 80));
    for line in short.lines().filter(|line| line.starts_with("  ")) {
        let name = line.split_whitespace().next().unwrap();
        let default = line.find("[default").map_or_default(|start| &line[start..]);
        assert!(long.contains(&format!("  {name}")) && long.contains(default), "{line}");
    }
    for heading in ["Node", "Membership", "Security", "Storage", "etcd API"] {
        assert!(long.contains(&format!("\n{heading}:\n")), "{heading}");
    }
    assert_ne!(help(&["dev", "-h"]), short);
}

/// Returns the word that follows `key` in `text`.
fn value_of<'a>(text: &'a str, key: &str) -> &'a str {
    let (_, rest) = text.split_once(key).unwrap_or_else(|| panic!("no {key:?}"));
    rest.split(|c: char| c.is_whitespace() || c == '}').next().unwrap().trim_matches('"')
}

#[test]
#[cfg(feature = "otlp")]
fn otel_variables_are_defaults_of_the_trace_settings() {
    const DEFAULT: Option<(&str, f64)> = Some(("http://c:4318/v1/traces", 1.0));
    for (variables, expected, is_warning) in [
        ("", DEFAULT, false),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://t:1/x", Some(("http://t:1/x", 1.0)), false),
        ("OTEL_EXPORTER_OTLP_ENDPOINT=http://c", Some(("http://c:80/v1/traces", 1.0)), false),
        ("OTEL_EXPORTER_OTLP_ENDPOINT=http://c/a/", Some(("http://c:80/a/v1/traces", 1.0)), false),
        ("OTEL_EXPORTER_OTLP_ENDPOINT=http://c:65536", None, true),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://t", Some(("http://t:80/", 1.0)), false),
        ("HEARTH_TRACE_ENDPOINT=http://h", Some(("http://h:4318/v1/traces", 1.0)), false),
        ("HEARTH_TRACE_ENDPOINT=http://h:1/x", Some(("http://h:1/x", 1.0)), false),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=https://t", None, true),
        ("OTEL_EXPORTER_OTLP_PROTOCOL=grpc", None, true),
        ("OTEL_SDK_DISABLED=TRUE HEARTH_TRACE_ENDPOINT=http://h", None, false),
        (
            "OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.5",
            DEFAULT.map(|it| (it.0, 50.0)),
            false,
        ),
        ("OTEL_TRACES_SAMPLER=always_on HEARTH_TRACE_PERCENT=1", DEFAULT, false),
        ("OTEL_TRACES_SAMPLER=traceidratio OTEL_TRACES_SAMPLER_ARG=50", DEFAULT, true),
    ] {
        let mut all = Vec::from_iter(variables.split(' ').filter_map(|it| it.split_once('=')));
        if !variables.contains("OTEL_EXPORTER_OTLP_ENDPOINT") {
            all.push(("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318/"));
        }
        let options = node_options(&all, &[]);
        let traces = options.traces.as_ref().map(|it| (it.endpoint.as_str(), it.sample_percent));
        let has_warning = options.warnings.iter().any(|it| it.contains("OTEL_"));
        assert_eq!((traces, has_warning), (expected, is_warning), "{variables}");
    }
}

#[test]
fn supervisor_grace_period_exceeds_shutdown_time() {
    let shutdown_max = |args: &[&str]| node_options(&[], args).shutdown_duration_max();
    assert_eq!(
        shutdown_max(&["--shutdown-delay=1s", "--shutdown-timeout=7s"]),
        Duration::from_secs(1 + 2 + 7 + 7 + 3)
    );

    let compose = include_str!("../../../../../compose.yaml");
    let kubernetes = include_str!("../../../../../cluster/kubernetes/hearth.yaml");
    let unit = include_str!("../../../../../cluster/systemd/hearthd.service");
    let toml = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../cluster/systemd/hearthd.toml");
    for file in [compose, kubernetes, unit] {
        let is_set = ["SHUTDOWN_TIMEOUT: ", "SHUTDOWN_TIMEOUT, value"]
            .iter()
            .any(|setting| file.contains(setting));
        assert!(!is_set, "the file sets SHUTDOWN_TIMEOUT: update this test to read it");
    }
    let seconds = |text: &str| Duration::from_secs(text.trim_end_matches('s').parse().unwrap());
    let quorum_timeout = value_of(kubernetes, "HEARTH_SHUTDOWN_QUORUM_TIMEOUT, value: ");
    for (grace_period, args) in [
        (
            value_of(compose, "stop_grace_period: "),
            &["--shutdown-delay", value_of(compose, "HEARTH_SHUTDOWN_DELAY:-")][..],
        ),
        (
            value_of(kubernetes, "terminationGracePeriodSeconds: "),
            &[
                "--shutdown-delay",
                value_of(kubernetes, "HEARTH_SHUTDOWN_DELAY, value: "),
                "--shutdown-quorum-timeout",
                quorum_timeout,
            ],
        ),
        (value_of(unit, "TimeoutStopSec="), &["--config", toml]),
    ] {
        let shutdown_time = shutdown_max(args);
        assert!(
            seconds(grace_period) > shutdown_time,
            "the supervisor waits {grace_period}, but shutdown may take {shutdown_time:?}"
        );
    }
}

#[test]
fn every_limit_is_a_configuration_key() {
    use hearthdb_server::request::rejections::Limit;

    let Ok(Action::Print(configuration)) =
        super::load(&program(), ["hearthd", "--print-config"].map(Into::into))
    else {
        panic!("--print-config did not print the configuration");
    };
    // These belong to hearthd, or are constants whose labels are the keys that once set them.
    let fixed = [Limit::CpuWaiting, Limit::ProgramsWaiting, Limit::Headers, Limit::UriBytes];
    // The reserve follows the memory of the node, and has no section.
    for limit in Limit::ALL.iter().filter(|limit| **limit != Limit::MemoryReserve) {
        let (section, name) = limit.key().split_once('.').unwrap();
        let (_, keys) = configuration.split_once(&format!("[{section}]\n")).unwrap();
        let (keys, _) = keys.split_once("\n[").unwrap_or((keys, ""));
        assert!(
            keys.contains(&format!("\n{} = ", name.replace('.', "_"))) || fixed.contains(limit),
            "{section}.{name} is not a configuration key"
        );
    }
}

#[test]
fn rust_log_modifies_the_default_level() {
    let options = |text, args| node_options(&[("RUST_LOG", text)], args);
    let level = options("shop, warn,hyper::proto=debug", &[]).log.level;
    assert!(level.starts_with("warn,openraft=error"), "{level}");
    assert!(level.ends_with(",shop=trace,hyper::proto=debug,audit=info"), "{level}");
    assert!(options("shop=debug", &[]).log.level.starts_with("info,"));
    assert!(options("debug", &["--log-level=error"]).log.level.starts_with("error,"));
    assert!(
        options("[span]=debug", &[]).warnings().any(|it| it.starts_with("RUST_LOG is ignored"))
    );
}

#[test]
fn application_has_its_argument_groups_and_its_listener() {
    #[derive(Debug, clap::Args)]
    struct Settings {
        #[command(flatten)]
        mail: Option<Mail>,
        #[command(flatten)]
        source: Source,
    }
    #[derive(Debug, clap::Args)]
    struct Mail {
        #[arg(long, required = false, requires = "user")]
        relay: String,
        #[arg(long, required = false)]
        user: String,
    }
    #[derive(Debug, clap::Args)]
    #[group(required = true, multiple = false)]
    struct Source {
        #[arg(long)]
        file: Option<String>,
        #[arg(long)]
        url: Option<String>,
    }
    impl crate::settings::Settings for Settings {}

    let mut program = program().with_settings::<Settings>();
    program.has_router = true;
    for (line, variable, expected) in [
        ("--file=a", "", "mail: None"),
        ("", "HEARTH_URL", r#"url: Some("v")"#),
        ("--file=a --relay=r", "HEARTH_USER", r#"Some(Mail { relay: "r", user: "v" })"#),
        ("--file=a --relay=r", "", "--user <USER> is required"),
        ("", "", "<--file <FILE>|--url <URL>> is required"),
        ("--file=a", "HEARTH_URL", "HEARTH_URL cannot be used with --file"),
        ("dev", "", "Dev("),
        ("--file=a --http-listen=127.0.0.1:8000", "", "app.listen: 127.0.0.1:8000 conflicts"),
        ("--file=a --app-listen=0.0.0.0:1", "", "or app.insecure behind a proxy"),
        ("--file=a --app-tls-cert=c", "", "--app-tls-cert: requires app.tls_key"),
    ] {
        let args = ["shop"].into_iter().chain(words(line)).map(Into::into).collect();
        let text = match parse_action(&program, args, |name| (name == variable).then(|| "v".into()))
        {
            Ok(Action::Node(it)) => format!("{:?}", it.application_settings.downcast::<Settings>()),
            other => format!("{other:?}"),
        };
        assert!(text.contains(expected), "{line} {variable}: {text}");
    }
    assert!(
        parse_error(&[], &["--app-listen=127.0.0.1:1"])
            .contains("serves everything on http_listen")
    );
}

#[test]
fn secrets_are_not_revealed() {
    #[derive(clap::Args)]
    struct Bank<const HAS_TYPO: bool> {
        // A variable that every process has.
        #[arg(long, env = "PATH")]
        card_pin: u16,
    }
    impl<const HAS_TYPO: bool> crate::settings::Settings for Bank<HAS_TYPO> {
        const SECRETS: &[&str] = &[if HAS_TYPO { "card-pin" } else { "card_pin" }];
    }

    let bank = program().with_settings::<Bank<false>>();
    for (program, argument, expected) in [
        (bank, "--help", "[env: PATH]"),
        (bank, "--card-pin=s3cret", "invalid value for --card-pin: invalid digit"),
        (program().with_settings::<Bank<true>>(), "--card-pin=1", "not the name of a field"),
    ] {
        let action = parse_action(&program, vec!["bank".into(), argument.into()], |_| None);
        let text = format!("{action:?}");
        assert!(text.contains(expected) && !text.contains("s3cret"), "{text}");
    }
}

#[test]
fn misplaced_subcommand_is_explained() {
    assert!(parse_error(&[], &["--name=a", "recover"]).contains("must be the first argument"));
}
