//! The parameter `at`, which selects a past revision by its time.

use std::time::{Duration, SystemTime};

use hearthdb_raft::{HistoryClock, ReadError};
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, parse_digits};
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::state::contents::State;

/// Maximum time by which a client's clock may be ahead when it asks for the present.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// Returns the revision for the time `at`, which is one of `params`.
pub(crate) async fn revision_at(
    caller: &Caller,
    params: &Parameters,
    at: &str,
) -> Result<u64, Problem> {
    let time = parse_time(at).ok_or_else(|| {
        invalid_parameter(format!(
            "at: {at:?} is not a time. Use RFC 3339, such as 2026-05-17T14:02:00Z"
        ))
    })?;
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

/// Parses RFC 3339. humantime alone accepts only UTC.
fn parse_time(text: &str) -> Option<SystemTime> {
    let text = text.to_ascii_uppercase();
    let (local, zone) = match text.strip_suffix('Z') {
        Some(local) => (local, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub("+00:00".len())?)?,
    };
    // humantime ignores some characters after the seconds.
    let fraction = local.get("2026-05-17T14:02:00".len()..)?;
    if !fraction.is_empty() {
        parse_digits::<u128>(fraction.strip_prefix('.')?)?;
    }
    let time = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    let hours = parse_digits::<u64>(zone.get(1..3)?).filter(|hours| *hours < 24)?;
    let minutes = parse_digits::<u64>(zone.get(3..)?.strip_prefix(':')?).filter(|it| *it < 60)?;
    let offset = Duration::from_secs(60 * (60 * hours + minutes));
    match zone.get(..1)? {
        // A plus sign that the client did not encode arrives as a space.
        "+" | " " => time.checked_sub(offset),
        "-" => time.checked_add(offset),
        _ => None,
    }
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
            ("14:02Z", None),
            ("14:02:00+24:00", None),
            ("14:02:00+02:00Z", None),
            ("14:02:00ééé", None),
        ] {
            let parsed = parse_time(&format!("2026-05-17T{time}")).map(format_time);
            assert_eq!(parsed, expected.map(|time| format!("2026-05-17T{time}")), "{time}");
        }
    }
}
