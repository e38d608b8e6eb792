//! What `hearth check` says before there is a cluster to check; with one, it is tried in `cluster/testing/tests/integration/check.rs`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::faults::{Fault, What};
use super::verdict::{Seen, Verdict};
use crate::check::record::Record;
use crate::commands::tests::hearth;
use crate::responder::closed_endpoint;

#[tokio::test]
async fn nothing_is_proven_without_a_cluster() {
    let endpoint = closed_endpoint().await.to_string();
    let (text, result) = hearth(&endpoint, &["check"]).await;
    assert!(text.is_empty() && result.unwrap_err().to_string().contains("connection refused"));
    let (_, result) = hearth(&endpoint, &["check", "--html", "/nowhere/page"]).await;
    assert!(result.unwrap_err().to_string().starts_with("cannot write /nowhere/page"));
}

#[test]
fn a_member_that_is_missing_in_the_end_is_held_against_the_cluster_unless_nodes_were_killed() {
    let ending = |faults| {
        let (operations, streams, lists, missing) = (vec![], vec![], BTreeMap::new(), vec!["n2".to_owned()]);
        let record = Record { operations, streams, lists, missing };
        Verdict::of(Seen { record, faults }, 0).ending().unwrap_err().to_string()
    };
    assert!(ending(None).contains("n2 did not answer"));
    let killed = Fault { what: What::KillLeader, begin: Duration::ZERO, end: Duration::ZERO };
    assert!(!ending(Some(vec![killed])).contains("n2"));
}
