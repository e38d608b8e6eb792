//! Points in time.

use std::time::SystemTime;

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

const EXPECTED: &str = "expected a time such as 2030-01-31T14:02:30Z or 2030-01-31 14:02+05:30";

/// Parses a time in ISO 8601, such as `2030-01-31T14:02:30Z`. A space may replace the `T` and
/// precede the offset. The seconds and the minutes of the offset are optional, and `UTC` means `Z`.
///
/// A time without an offset is in `zone`, and a date alone is the start of that day.
///
/// # Errors
/// Returns the reason, which does not repeat `text`. A time without an offset is refused if there
/// is no `zone`, or if a clock change skips or repeats it.
pub fn parse_time(text: &str, zone: Option<&TimeZone>) -> Result<Timestamp, String> {
    let text = text.trim().replace("UTC", "Z");
    let text = text.replace(" Z", "Z").replace(" +", "+").replace(" -", "-");
    let pieces = Pieces::parse(&text).map_err(|_| EXPECTED)?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    if let Some(offset) = pieces.to_numeric_offset() {
        return Ok(offset.to_timestamp(local).map_err(|_| EXPECTED)?);
    }
    let Some(zone) = zone.filter(|_| pieces.time_zone_annotation().is_none()) else {
        return Err(format!("the time has no UTC offset. Add one, as in {local}Z"));
    };
    let candidates = zone.to_ambiguous_timestamp(local);
    let time = candidates.compatible().map_err(|_| EXPECTED)?;
    if candidates.is_ambiguous() && pieces.time().is_some() {
        let example = time.display_with_offset(zone.to_offset(time));
        return Err(format!(
            "a clock change skips or repeats {local}. Add the UTC offset, as in {example}"
        ));
    }
    Ok(time)
}

/// Like [`parse_time`], with the standard library's type.
///
/// # Errors
/// Those of [`parse_time`].
pub fn parse_system_time(text: &str, zone: Option<&TimeZone>) -> Result<SystemTime, String> {
    parse_time(text, zone)?.try_into().map_err(|_| EXPECTED.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, zone: Option<&TimeZone>) -> String {
        parse_time(text, zone).map_or_else(|error| error, |time| time.to_string())
    }

    #[test]
    fn parses_the_spellings_of_common_programs() {
        for text in [
            "2027-01-05T21:05:00Z",
            "2027-01-05t21:05:00.000z",
            "2027-01-05T21:05Z",
            "2027-01-05 21:05:00+00",
            "2027-01-05 21:05:00 UTC\r",
            "2027-01-06T02:35:00+05:30",
            "2027-01-05 16:05:00 -0500",
            "2027-01-05T22:05:00+01:00[Europe/Paris]",
        ] {
            assert_eq!(parse(text, None), "2027-01-05T21:05:00Z", "{text:?}");
        }
        for text in ["", "02/01/2027", "2027-02-30T00:00Z", "2027-01-05T21:05+02:00Z", "21:05"] {
            assert_eq!(parse(text, Some(&TimeZone::UTC)), EXPECTED, "{text:?}");
        }
    }

    #[test]
    fn a_time_without_an_offset_needs_a_zone_in_which_it_occurs_once() {
        let paris = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        assert_eq!(parse("2027-01-05", Some(&paris)), "2027-01-04T23:00:00Z");
        assert_eq!(parse("2027-07-05 21:05", Some(&paris)), "2027-07-05T19:05:00Z");
        for (text, zone, expected) in [
            ("2027-01-05", None, "Add one, as in 2027-01-05T00:00:00Z"),
            ("2027-01-05 21:05[Asia/Tokyo]", Some(&paris), "as in 2027-01-05T21:05:00Z"),
            ("2027-10-31 02:30", Some(&paris), "as in 2027-10-31T02:30:00+02:00"),
        ] {
            let error = parse(text, zone);
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
