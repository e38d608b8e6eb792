//! Tests of `hearth check` that need no cluster. The others are in
//! `node/tests/slow/check.rs`.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_client::mock_server::closed_endpoint;
use hearthdb_workload::check::record::History;

use super::faults::{Fault, FaultKind};
use super::verdict::{CheckRun, Verdict};
use crate::commands::tests::hearth;

#[tokio::test]
async fn fails_without_cluster() {
    let endpoint = closed_endpoint().await;
    for (flags, expected) in
        [("", "connection refused"), (" --html /nowhere/page", "cannot write /nowhere/page")]
    {
        let (text, result) = hearth(&format!("check --endpoints {endpoint}{flags}")).await;
        let error = result.unwrap_err().to_string();
        assert!(text.is_empty() && error.contains(expected), "{error}");
    }
}

#[test]
fn missing_member_is_reported_unless_faults_were_injected() {
    let error_text = |faults| {
        let history = History {
            operations: vec![],
            streams: vec![],
            lists: BTreeMap::new(),
            missing_members: vec!["n2".to_owned()],
            historical_reads: Ok(Vec::new()),
        };
        let verdict = Verdict::new(CheckRun { history, faults }, 0);
        verdict.ensure_success().unwrap_err().to_string()
    };
    assert!(error_text(None).contains("n2 did not respond"));
    let killed = Fault { kind: FaultKind::KillLeader, begin: Duration::ZERO, end: Duration::ZERO };
    assert!(!error_text(Some(vec![killed])).contains("n2"));
}
