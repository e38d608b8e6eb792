//! Renewing and revoking the credentials of a running node.

use std::fs;
use std::time::Duration;

use hearthdb_testkit::cluster::READY_TIMEOUT;
use hearthdb_testkit::process::run_to_exit;
use hearthdb_testkit::{Cluster, Options, cli, credentials};

use crate::fixture::{Printed, assert_contains, wait_for, wait_for_text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_bad_files_and_keeps_revocations_after_renewal() {
    let mut cluster = Cluster::prepare(Options::new(1)).unwrap();
    let (dir, http) = (cluster.directory().join("hearth-security"), cluster.node(0).http);
    let node = format!("n1={}", http.ip());
    credentials::generate(std::slice::from_ref(&node), &dir).unwrap();
    let flags = credentials::client_security_flags(&dir.join("n1"));
    flags.iter().for_each(|flag| cluster.add_flag(0, flag));
    cluster.spawn(0).unwrap();

    let hearth = |command_line: &str| {
        let mut command = cli::command(&[], &command_line.split(' ').collect::<Vec<_>>()).unwrap();
        command.env("HEARTH_ENDPOINTS", format!("https://{http}")).env("HEARTH_CA", "ca.crt");
        Printed::new(command.current_dir(&dir).output())
    };
    let (by_token, by_certificate) =
        ("token list --token-file admin.token", "token list --cert admin.crt --key admin.key");
    let wait_for_result = async |command_line: &str, succeeds: bool| {
        let attempt = async || match hearth(command_line) {
            output if (output.code == Some(0)) == succeeds => Ok(output.stdout + &output.stderr),
            output => Err(format!("{output:?}")),
        };
        wait_for(command_line, attempt).await
    };
    let listed = wait_for_result(by_certificate, true).await;
    assert_contains(&listed, ["certificate", "configuration"]);

    // A certificate that has expired by the time it is installed, a client certificate, and an
    // empty token file.
    hearth(&format!("security issue --dir . --valid-for 1s old={}", http.ip())).expect_code(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let read = |file: &str| fs::read(dir.join(file)).unwrap();
    for (files, expected) in [
        (
            vec![("server.crt", read("old/server.crt")), ("server.key", read("old/server.key"))],
            "is valid only from",
        ),
        (vec![("server.crt", read("admin.crt")), ("server.key", read("admin.key"))], "key usage"),
        (vec![("tokens.toml", Vec::new())], "lists no token"),
    ] {
        let valid_files: Vec<_> =
            files.iter().map(|(name, _)| (*name, read(&format!("n1/{name}")))).collect();
        let install = |files: &[(&str, Vec<u8>)]| {
            files
                .iter()
                .for_each(|(name, content)| fs::write(dir.join("n1").join(name), content).unwrap());
        };
        install(&files);
        wait_for_text(&cluster.node(0).log, expected).await;
        hearth(by_token).expect_code(0);
        let check =
            run_to_exit(&[&flags[..], &["--check-config".to_owned()]].concat(), READY_TIMEOUT)
                .await
                .unwrap();
        assert!(
            !check.status.success() && String::from_utf8_lossy(&check.stderr).contains(expected),
            "{check:?}"
        );
        install(&valid_files);
    }

    hearth("security revoke --dir . admin").expect_code(0);
    hearth(&format!("security issue --dir . {node}")).expect_code(0);
    assert!(wait_for_result(by_certificate, false).await.contains("certificate was revoked"));
    assert!(wait_for_result(by_token, false).await.contains("401"));
}
