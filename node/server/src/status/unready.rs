//! The reason why a member's application is not ready, and the query for those of all members.

use std::collections::BTreeMap;

use hearthdb_raft::{Encoding, RaftStore, Topic};
use serde::{Deserialize, Serialize};

pub const TOPIC: Topic<(), HealthReport> = Topic::report("application_health", Encoding::JSON);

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

/// A member's report about its application.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthReport {
    /// Whether the previous process ended without a shutdown.
    pub started_after_crash: bool,
    pub is_blocked: bool,
    pub is_set_up: bool,
    /// Release 0.7.0 does not report this.
    pub unready: Option<Unready>,
    /// Whether it is not stopping.
    pub is_running: bool,
    /// Whether it knows itself as a learner, and so claims precedence.
    pub is_learner: bool,
    /// The cluster clock when this process began to compete for jobs, if it does.
    #[serde(rename = "first_session")]
    pub started_ms: Option<u64>,
    /// The locks of the singletons and queues that its release has.
    pub job_locks: Vec<String>,
    /// The definitions of its schedules by name, if they are known.
    pub schedules: Option<BTreeMap<String, String>>,
}

fn to_unready(report: HealthReport) -> Option<Unready> {
    match report {
        HealthReport { unready: Some(unready), .. } => Some(unready),
        HealthReport { is_blocked: true, .. } => Some(Unready::new(BLOCKED_REASON)),
        HealthReport { is_set_up: false, .. } => {
            Some(Unready::new("the application has not started. This node's /readyz has the cause"))
        }
        HealthReport { .. } => None,
    }
}

/// Returns the members whose application is not ready, by ID. One that is unreachable is missing.
pub(crate) async fn query_members(store: &RaftStore) -> BTreeMap<u64, Unready> {
    let reports = store.query_members(&TOPIC).await;
    reports.into_iter().filter_map(|(id, _, report)| Some((id, to_unready(report)?))).collect()
}

#[test]
fn a_member_of_the_previous_release_reports_without_a_reason() {
    let parse = |is_blocked: bool, is_set_up: bool| {
        let report = serde_json::json!({
            "started_after_crash": false, "is_blocked": is_blocked, "is_set_up": is_set_up,
            "is_running": true, "is_learner": false, "first_session": null, "job_locks": [],
        });
        to_unready(serde_json::from_value(report).unwrap())
    };
    assert_eq!(parse(false, true), None);
    assert_eq!(parse(true, true), Some(Unready::new(BLOCKED_REASON)));
    assert!(parse(false, false).is_some_and(|it| it.reason.contains("has not started")));
}
