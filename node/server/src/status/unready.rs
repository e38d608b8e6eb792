//! The reason why a member's application is not ready, and the query for those of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearthdb_raft::RaftStore;
use serde::{Deserialize, Serialize};

/// The topic of the query that returns a member's report about its application, in JSON.
pub const TOPIC: &str = "application_health";
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) const BLOCKED_REASON: &str =
    "the application's threads are blocked. See this node's log";
pub(crate) const SETTING_UP_REASON: &str = "the application's setup has not finished";

/// The reason why an application serves no requests.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unready {
    /// Names no table and no key.
    pub reason: String,
    /// A more exact text, which may.
    pub detail: Option<String>,
}

impl Unready {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), detail: None }
    }

    pub(crate) fn with_detail(self, detail: String) -> Self {
        Self { detail: Some(detail), ..self }
    }

    /// Returns the most exact text.
    pub fn into_detail(self) -> String {
        self.detail.unwrap_or(self.reason)
    }
}

/// The part of a response to [`TOPIC`] that concerns readiness.
#[derive(Deserialize)]
struct Report {
    /// Release 0.7.0 has only the other fields.
    unready: Option<Unready>,
    is_blocked: bool,
    is_set_up: bool,
}

fn parse_report(json: &[u8]) -> Option<Unready> {
    match serde_json::from_slice::<Report>(json).ok()? {
        Report { unready: Some(unready), .. } => Some(unready),
        Report { is_blocked: true, .. } => Some(Unready::new(BLOCKED_REASON)),
        Report { is_set_up: false, .. } => {
            Some(Unready::new("the application has not started. This node's /readyz has the cause"))
        }
        Report { .. } => None,
    }
}

/// Returns the members whose application is not ready, by ID. One that is unreachable is missing.
pub(crate) async fn query_members(store: &RaftStore) -> BTreeMap<u64, Unready> {
    let query = |(id, _)| async move {
        let json = store.query_member(id, TOPIC, Bytes::new(), QUERY_TIMEOUT).await.ok()?;
        Some((id, parse_report(&json)?))
    };
    let reports = join_all(Vec::from_iter(store.member_names().into_iter().map(query))).await;
    reports.into_iter().flatten().collect()
}

#[test]
fn a_member_of_the_previous_release_reports_without_a_reason() {
    let parse = |is_blocked: bool, is_set_up: bool| {
        let report = serde_json::json!({
            "started_after_crash": false, "is_blocked": is_blocked, "is_set_up": is_set_up,
            "is_running": true, "is_learner": false, "first_session": null, "job_locks": [],
        });
        parse_report(report.to_string().as_bytes())
    };
    assert_eq!(parse(false, true), None);
    assert_eq!(parse(true, true), Some(Unready::new(BLOCKED_REASON)));
    assert!(parse(false, false).is_some_and(|it| it.reason.contains("has not started")));
}
