//! The parameter `at`, which selects a past revision by its time.

use std::time::{Duration, SystemTime};

use hearthdb_api::text::time::parse_system_time;
use hearthdb_raft::{HistoryClock, ReadError};
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::state::contents::State;
use jiff::tz::TimeZone;

/// Maximum time by which a client's clock may be ahead when it asks for the present.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// Returns the revision for the time `at`, which is one of `params`.
pub(crate) async fn revision_at(
    caller: &Caller,
    params: &Parameters,
    at: &str,
) -> Result<u64, Problem> {
    let time = parse_query_time(at, None)
        .map_err(|reason| invalid_parameter(format!("at: {at:?}: {reason}")))?;
    if params.get("revision").is_some() {
        return Err(invalid_parameter("at: a time cannot be combined with revision. Remove one"));
    }
    // A stale view may lack changes from before that time.
    if Consistency::from_parameters(params)? != Consistency::Linearizable {
        return Err(invalid_parameter(
            "at: a time needs a linearizable read. Remove consistency and max_staleness",
        ));
    }
    let view = caller.linearizable_view().await?;
    let clock = require_clock(caller, &view).await?;
    let now = clock.now();
    if time > now + CLOCK_SKEW_MAX {
        return Err(invalid_parameter(format!(
            "at: {at} is in the future; the cluster's time is {}. Check the date and the time zone",
            format_time(now)
        )));
    }
    clock.revision_at(&view, time).ok_or_else(|| {
        if view.history.has_lost_changes() {
            return ReadError::History(format!("it has lost the changes around {at}")).into();
        }
        let (oldest, newest) = (view.compacted_revision(), view.revision());
        let detail = format!(
            "at: the history has no revision for {at}. Use a revision from {oldest} to {newest}, \
             a time from {}, or a backup. Revision {oldest} may reach further back than that time",
            format_time(clock.oldest_time(&view).unwrap_or(now))
        );
        Problem::new(Code::Compacted, detail).with_revisions(oldest, newest)
    })
}

/// Returns the clock that dates the history of `state`.
pub(crate) async fn require_clock(caller: &Caller, state: &State) -> Result<HistoryClock, Problem> {
    caller.store().await?.history_clock(state).ok_or_else(|| {
        Problem::new(Code::NoLeader, "this node has not learned the cluster clock yet. Retry")
    })
}

/// Formats `time` in RFC 3339, in UTC and with milliseconds.
pub(crate) fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Like [`parse_system_time`], for a query. A plus sign that the client did not encode arrives as a space.
pub(crate) fn parse_query_time(text: &str, zone: Option<&TimeZone>) -> Result<SystemTime, String> {
    let with_plus = match text.rsplit_once(' ') {
        Some((time, offset)) if time.contains(':') && offset.starts_with(char::is_numeric) => {
            format!("{time}+{offset}")
        }
        _ => text.to_owned(),
    };
    parse_system_time(&with_plus, zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_with_a_zone() {
        for (time, expected) in [
            ("14:02:00Z", Some("14:02:00.000Z")),
            ("14:02:00.123456z", Some("14:02:00.123Z")),
            ("14:02:00+05:30", Some("08:32:00.000Z")),
            ("14:02:00.5 02:00", Some("12:02:00.500Z")),
            ("14:02:00-08:00", Some("22:02:00.000Z")),
            ("14:02:00", None),
            ("14:02Z", Some("14:02:00.000Z")),
            ("14:02:00+99:00", None),
            ("14:02:00+02:00Z", None),
            ("14:02:00ééé", None),
        ] {
            let parsed =
                parse_query_time(&format!("2026-05-17T{time}"), None).ok().map(format_time);
            assert_eq!(parsed, expected.map(|time| format!("2026-05-17T{time}")), "{time}");
        }
    }
}
