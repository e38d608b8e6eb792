//! Points in the history on the command line: times and revisions.

use std::str::FromStr;
use std::time::{Duration, SystemTime};

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::list::ListOptions;
use hearthdb_api::text::quantity::parse_duration;
use hearthdb_api::text::time::{parse_system_time, parse_time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Maximum age of a time of day that is taken to mean yesterday. A time that is only a little ahead
/// is more likely in the wrong time zone, and must not revert a whole day.
const YESTERDAY_AGE_MAX: SignedDuration = SignedDuration::from_hours(12);

/// Maximum difference between this machine's clock and the cluster's, as between members.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

const EXPECTED: &str = "expected a revision, or a time such as 14:02, 2030-01-31, \
    '2030-01-31 14:02:30', 2030-01-31T14:02:30Z or '10m ago'";

/// A time or a revision.
#[derive(Debug, Clone)]
pub(crate) struct Moment {
    /// The argument as it was given.
    pub(crate) text: String,
    position: Position,
}

#[derive(Debug, Clone, Copy)]
enum Position {
    Revision(u64),
    Time(Timestamp),
}

/// Selects the revision of a read.
#[derive(Debug, clap::Args)]
pub(crate) struct PastArgs {
    /// Read the data as it was at this revision [default: the current revision]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Read the data as it was at this time: 14:02 or '2030-01-31 14:02:30' in local time, RFC 3339,
    /// or '10m ago'. Includes every change up to a second before it, and none after it
    #[arg(long, value_name = "TIME", conflicts_with = "revision")]
    at: Option<Moment>,
}

impl PastArgs {
    /// Returns whether a revision or a time was given.
    pub(crate) fn is_set(&self) -> bool {
        self.revision.is_some() || self.at.is_some()
    }

    /// Returns the revision at which to read `keys`, or `None` for the current one.
    pub(crate) async fn resolve(
        &self,
        keys: &ListOptions,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<Option<u64>, Failure> {
        match &self.at {
            Some(moment) => moment.resolve(keys, client, output).await.map(Some),
            None => Ok(self.revision),
        }
    }
}

/// Returns the first few keys of `prefix`, for a request that needs only the permission to read some.
pub(crate) fn first_keys(prefix: &str) -> ListOptions {
    let end = Some(format!("{prefix}\u{1}"));
    ListOptions { prefix: prefix.to_owned(), end, ..ListOptions::default() }
}

/// Returns a description if this machine and the members do not agree on the time. The client must be
/// allowed to read `keys`.
pub(crate) async fn find_clock_problem(
    keys: &ListOptions,
    client: &Client,
) -> Result<Option<String>, Failure> {
    let sent = SystemTime::now();
    let history = client.kv_range_history(keys).await?;
    let received = SystemTime::now();
    let seconds = |time: Duration| humantime::format_duration(Duration::from_secs(time.as_secs()));
    if let Some(skew) = history.clock_skew_ms.map(Duration::from_millis) {
        let skew = seconds(skew);
        return Ok(Some(format!("the members' clocks differ by {skew} (see `hearth status`)")));
    }
    let time = history.time.and_then(|time| parse_system_time(&time, None).ok()).unwrap_or(sent);
    let differences =
        [(time.duration_since(received), "ahead of"), (sent.duration_since(time), "behind")];
    Ok(differences.into_iter().find_map(|(difference, side)| {
        let difference = seconds(difference.ok().filter(|it| *it > CLOCK_TOLERANCE)?);
        Some(format!("the cluster's clock is {difference} {side} this machine's"))
    }))
}

/// Parses a time like a [`Moment`], but no revision.
pub(crate) fn parse_past_time(text: &str) -> Result<SystemTime, String> {
    let time = parse_moment(text, Timestamp::now(), &TimeZone::system());
    time.map(to_system_time).map_err(|error| error.replace("a revision, or ", ""))
}

impl Moment {
    /// Parses a moment, or an age without `ago`.
    pub(crate) fn or_age(text: &str) -> Result<Self, String> {
        let as_age = || if text == "0" { None } else { format!("{text} ago").parse().ok() };
        text.parse().or_else(|error| as_age().ok_or(error))
    }

    pub(crate) fn is_time(&self) -> bool {
        matches!(self.position, Position::Time(_))
    }

    /// Returns the revision, and prints how a time was understood. The client must be allowed to
    /// read `keys`.
    pub(crate) async fn resolve(
        &self,
        keys: &ListOptions,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<u64, Failure> {
        let time = match self.position {
            Position::Revision(revision) => return Ok(revision),
            Position::Time(time) => time,
        };
        let result = client.kv_revision_at(keys, to_system_time(time)).await;
        let has_offset = parse_time(&self.text, None).is_ok();
        let zone = if has_offset { TimeZone::UTC } else { TimeZone::system() };
        let local = time.to_zoned_datetime(zone);
        let meaning = format!("{} is {}", self.text, local.strftime("%F %T %:z"));
        output.note(&match &result {
            Ok(revision) => format!("{meaning}, revision {revision}"),
            Err(error) if error.has_code(Code::InvalidParameter) => {
                format!("{meaning}. It must be in the past")
            }
            Err(_) => meaning,
        });
        Ok(result?)
    }
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let position = match text.parse() {
            Ok(revision) if revision > 0 => Position::Revision(revision),
            _ => Position::Time(parse_moment(text, Timestamp::now(), &TimeZone::system())?),
        };
        Ok(Self { text: text.to_owned(), position })
    }
}

/// Parses `now`, an age such as `10m ago`, a time of day, or what [`parse_time`] accepts.
fn parse_moment(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, String> {
    let text = text.trim();
    let is_time_of_day =
        text.contains(':') && text.chars().all(|c| c.is_ascii_digit() || ":.".contains(c));
    let time = if text == "now" {
        now
    } else if let Some(age) = text.strip_suffix(" ago") {
        now.checked_sub(parse_duration(age)?).map_err(|_| EXPECTED)?
    } else if is_time_of_day {
        let padding = if text.find(':') == Some(1) { "0" } else { "" };
        let time = format!("{padding}{text}").parse().map_err(|_| EXPECTED)?;
        parse_time(&last_occurrence(time, zone.to_datetime(now))?.to_string(), Some(zone))?
    } else if text.contains('-') {
        parse_time(text, Some(zone))?
    } else {
        return Err(EXPECTED.to_owned());
    };
    if time < Timestamp::UNIX_EPOCH {
        return Err("the time is before 1970. Check the year".to_owned());
    }
    Ok(time)
}

/// Converts a result of [`parse_moment`], which is never before the epoch.
fn to_system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + time.as_duration().unsigned_abs()
}

fn last_occurrence(time: civil::Time, now: civil::DateTime) -> Result<civil::DateTime, String> {
    let today = now.date().to_datetime(time);
    let yesterday = today - SignedDuration::from_hours(24);
    if today <= now {
        Ok(today)
    } else if now.duration_since(yesterday) <= YESTERDAY_AGE_MAX {
        Ok(yesterday)
    } else {
        let (now, yesterday) = (now.strftime("%T"), yesterday.strftime("%F %T%.f"));
        Err(format!("the local time is only {now}. For yesterday, pass '{yesterday}'"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_local_absolute_and_relative_times() {
        let (now, offset) = ("2030-01-31T09:00:00+02:00".parse().unwrap(), jiff::tz::offset(2));
        for (text, expected) in [
            ("08:02", "2030-01-31T08:02:00+02:00"),
            ("08:02:30.5", "2030-01-31T08:02:30.5+02:00"),
            ("8:02", "2030-01-31T08:02:00+02:00"),
            ("2030-01-05", "2030-01-05T00:00:00+02:00"),
            ("2030-01-05T21:05Z", "2030-01-05T23:05:00+02:00"),
            ("2030-01-05 21:05:00+00", "2030-01-05T23:05:00+02:00"),
            ("1969-12-31", "the time is before 1970. Check the year"),
            ("23:58", "2030-01-30T23:58:00+02:00"),
            ("09:01", "the local time is only 09:00:00. For yesterday, pass '2030-01-30 09:01:00'"),
            ("2030-01-30 09:01", "2030-01-30T09:01:00+02:00"),
            ("2030-01-30T09:01:02Z", "2030-01-30T11:01:02+02:00"),
            ("2030-01-30 09:01:02 -05:00", "2030-01-30T16:01:02+02:00"),
            ("1h 10m ago", "2030-01-31T07:50:00+02:00"),
            ("9999999years ago", EXPECTED),
            ("10m", EXPECTED),
            ("25:00", EXPECTED),
            ("0", EXPECTED),
        ] {
            let parsed = parse_moment(text, now, &TimeZone::fixed(offset));
            let parsed = parsed.map(|time| time.display_with_offset(offset).to_string());
            assert_eq!(parsed.unwrap_or_else(|error| error), expected, "{text}");
        }
    }
}
