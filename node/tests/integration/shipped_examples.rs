//! The examples in the repository must not expose a node without credentials.
//!
//! `hearthd` refuses to do so unless it is given `no_auth` for clients or `insecure` for peers, so
//! it is enough to look for these settings.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const COMPOSE: &str = "compose.yaml";
const SHIPPED: [&str; 6] = ["README.md", "Dockerfile", "cluster", "docs", "examples", "monitoring"];
const EXEMPT: [&str; 2] = ["cluster/local", ".venv"];

fn files(path: PathBuf) -> Vec<PathBuf> {
    if EXEMPT.iter().any(|it| path.ends_with(it)) {
        Vec::new()
    } else if path.is_dir() {
        fs::read_dir(path).unwrap().flat_map(|entry| files(entry.unwrap().path())).collect()
    } else {
        vec![path]
    }
}

#[test]
fn examples_require_credentials() {
    // Prose puts a backtick directly before the name of a setting.
    let no_auth = Regex::new(r"(?m)(^|[^`])(--no-auth|HEARTH_NO_AUTH|no_auth *=)").unwrap();
    let insecure = Regex::new(r"(?m)(^|[^`])(--insecure[^-]|HEARTH_INSECURE|insecure *=)").unwrap();
    let peer_auth = Regex::new("(?i)peer[-_](secret|cert)").unwrap();
    let mut open = Vec::new();
    for file in SHIPPED.iter().flat_map(|it| files(Path::new(ROOT).join(it))) {
        let is_open = |example: &str| {
            no_auth.is_match(example) || insecure.is_match(example) && !peer_auth.is_match(example)
        };
        if String::from_utf8_lossy(&fs::read(&file).unwrap()).split("```").any(is_open) {
            open.push(file);
        }
    }
    assert!(open.is_empty(), "these examples need no credentials: {open:#?}");
}

#[test]
fn compose_publishes_only_on_loopback() {
    let compose = fs::read_to_string(Path::new(ROOT).join(COMPOSE)).unwrap();
    let port = r"'\$\{\w+:-127\.0\.0\.1:\d+\}:\d+'";
    let list = Regex::new(&format!(r"ports:( \[{port}\]|(\n +- {port})+)\n+ *\w")).unwrap();
    assert_eq!(list.find_iter(&compose).count(), compose.matches("ports:").count());
    assert!(!compose.contains("network_mode"));
}

#[test]
fn compose_passes_on_every_setting() {
    let read = |file| fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    let passed = read(COMPOSE).replace([' ', ':'], "\n") + &read("cluster/settings.env");
    let help = Command::new(env!("CARGO_BIN_EXE_hearthd")).arg("--help").output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    assert!(help.contains("HEARTH_REJOIN="), "{help}");
    for found in Regex::new(r"env:\s+(HEARTH_\w+)=").unwrap().captures_iter(&help) {
        // The image sets the data directory.
        let is_passed = passed.lines().chain(["HEARTH_DATA_DIR"]).any(|name| name == &found[1]);
        assert!(is_passed, "add {} to cluster/settings.env", &found[1]);
    }
}
