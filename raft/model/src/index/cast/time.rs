//! The cast `::time`. It converts a timestamp to an integer: the seconds since 1970-01-01T00:00:00Z
//! times 10^10, plus the nanoseconds. The tenth digit orders a leap second between its neighbours.
//!
//! It reads RFC 3339, and these variations:
//!
//! | Variation | Written by |
//! |---|---|
//! | no offset, which means UTC; a date alone; no seconds | chrono, jiff, PostgreSQL, Java |
//! | a space for `T`; a space before the offset; `UTC` for `Z` | chrono, time, PostgreSQL |
//! | the offsets `+01`, `+0100` and `+00:53:28` | time, PostgreSQL |
//! | a year of up to six digits, with or without a sign | all of them |
//! | a suffix such as `[Europe/Berlin]` after an offset (RFC 9557), which is ignored | jiff, Java |
//! | the suffix ` BC`; `infinity` and `-infinity` | PostgreSQL |
//! | an array of the year, its day, 4 numbers for the time, and 3 for the offset | time |
//!
//! Digits below a nanosecond are ignored, as in chrono and time.

use std::ops::RangeInclusive;

use crate::index::json::string;

const UNITS_PER_SECOND: i128 = 10_000_000_000;
/// Above the key of any year of six digits.
const INFINITY: i128 = 10_i128.pow(24);
const NANOSECONDS_PER_SECOND: i32 = 1_000_000_000;
/// The number of days from 0000-01-01 to 1970-01-01, in the proleptic Gregorian calendar.
const UNIX_EPOCH_DAYS: i128 = 719_528;

/// Returns the integer for a JSON string or array.
pub(super) fn sort_key(json: &[u8]) -> Option<i128> {
    match string(json).as_deref() {
        Some("infinity") => Some(INFINITY),
        Some("-infinity") => Some(-INFINITY),
        Some(text) => Timestamp::from_text(text)?.sort_key(),
        None => Timestamp::from_array(str::from_utf8(json).ok()?)?.sort_key(),
    }
}

/// The numbers of a timestamp, in the order of the arrays of the crate time.
#[derive(Debug, Clone, Copy)]
pub struct Timestamp {
    year: i32,
    /// From 1.
    day_of_year: i32,
    /// The hour, minute, second and nanosecond.
    time: [i32; 4],
    /// The hours, minutes and seconds ahead of UTC. Each has the sign of the offset.
    offset: [i32; 3],
}

impl Timestamp {
    /// Reads the text of a string, or a JSON array, as the cast does. Infinity is no timestamp.
    pub fn parse(text: &str) -> Option<Self> {
        let timestamp = Self::from_text(text).or_else(|| Self::from_array(text))?;
        timestamp.sort_key().map(|_| timestamp)
    }

    /// Returns the seconds since 1970-01-01T00:00:00Z, and the nanoseconds. In a leap second, those
    /// exceed a second, as in chrono.
    pub fn to_unix(self) -> Option<(i64, u32)> {
        let key = self.sort_key()?;
        let seconds = key.div_euclid(UNITS_PER_SECOND).try_into().ok()?;
        Some((seconds, key.rem_euclid(UNITS_PER_SECOND).try_into().ok()?))
    }

    /// Returns the month and its day, both from 1.
    pub fn month_and_day(self) -> Option<(i32, i32)> {
        (1..=12).rev().find_map(|month| {
            let day = self.day_of_year - day_of_year(self.year, month, 1)? + 1;
            (day >= 1).then_some((month, day))
        })
    }

    /// Returns the year, its day, 4 numbers for the time, and 3 for the offset.
    pub fn to_array(self) -> Vec<i32> {
        [&[self.year, self.day_of_year][..], &self.time, &self.offset].concat()
    }

    fn from_array(json: &str) -> Option<Self> {
        let elements = json.strip_circumfix('[', ']')?.splitn(10, ',');
        let numbers = elements.map(|element| element.trim_ascii().parse().ok());
        let mut numbers = numbers.collect::<Option<Vec<i32>>>()?;
        // A date, and a date with a time, omit the rest.
        if matches!(numbers.len(), 2 | 6) {
            numbers.resize(9, 0);
        }
        let [year, day_of_year, hour, minute, second, nanosecond, ref offset @ ..] = numbers[..]
        else {
            return None;
        };
        let time = [hour, minute, second, nanosecond];
        Some(Self { year, day_of_year, time, offset: offset.try_into().ok()? })
    }

    fn from_text(text: &str) -> Option<Self> {
        let before_christ = text.strip_suffix(" BC");
        let mut rest = Cursor(before_christ.unwrap_or(text));
        let mut year = rest.sign().unwrap_or(1) * rest.number(4..=6)?;
        if before_christ.is_some() {
            year = 1 - year;
        }
        let day_of_year = day_of_year(year, rest.pair_after('-')?, rest.pair_after('-')?)?;
        if rest.0.is_empty() {
            return Some(Self { year, day_of_year, time: [0; 4], offset: [0; 3] });
        }
        rest.take(&["T", "t", " "])?;
        let time = rest.time()?;
        let offset = if rest.0.is_empty() { [0; 3] } else { rest.offset()? };
        let is_annotation = rest.0.starts_with('[') && rest.0.ends_with(']');
        (rest.0.is_empty() || is_annotation).then_some(Self { year, day_of_year, time, offset })
    }

    /// Returns `None` if a number is out of range.
    fn sort_key(&self) -> Option<i128> {
        let [hour, minute, second, nanosecond] = self.time;
        let ranges = [
            (self.year, -999_999..=999_999),
            (self.day_of_year, 1..=365 + i32::from(is_leap_year(self.year))),
            (hour, 0..=23),
            (minute, 0..=59),
            (second, 0..=60),
            (nanosecond, 0..=NANOSECONDS_PER_SECOND - 1),
            // The limit of time and jiff.
            (self.offset[0], -25..=25),
            (self.offset[1], -59..=59),
            (self.offset[2], -59..=59),
        ];
        if !ranges.iter().all(|(number, range)| range.contains(number)) {
            return None;
        }
        let (second, nanosecond) = match second {
            60 => (59, nanosecond + NANOSECONDS_PER_SECOND),
            _ => (second, nanosecond),
        };
        let days = days_before(self.year) - UNIX_EPOCH_DAYS + i128::from(self.day_of_year - 1);
        let seconds = 86_400 * days + seconds([hour, minute, second]) - seconds(self.offset);
        Some(UNITS_PER_SECOND * seconds + i128::from(nanosecond))
    }
}

/// The text that remains to be parsed.
struct Cursor<'a>(&'a str);

impl Cursor<'_> {
    /// Consumes one of `prefixes`.
    fn take(&mut self, prefixes: &[&str]) -> Option<()> {
        self.0 = prefixes.iter().find_map(|prefix| self.0.strip_prefix(prefix))?;
        Some(())
    }

    fn sign(&mut self) -> Option<i32> {
        self.take(&["+"]).map(|()| 1).or_else(|| self.take(&["-"]).map(|()| -1))
    }

    /// Consumes as many digits as `lengths` allows.
    fn number(&mut self, lengths: RangeInclusive<usize>) -> Option<i32> {
        let length = self.0.bytes().take(*lengths.end()).take_while(u8::is_ascii_digit).count();
        let (digits, rest) = lengths.contains(&length).then(|| self.0.split_at(length))?;
        self.0 = rest;
        digits.parse().ok()
    }

    /// Consumes `separator` and two digits, or nothing.
    fn pair_after(&mut self, separator: char) -> Option<i32> {
        let mut rest = Self(self.0.strip_prefix(separator)?);
        rest.number(2..=2).inspect(|_| *self = rest)
    }

    fn time(&mut self) -> Option<[i32; 4]> {
        let hour = self.number(2..=2)?;
        let minute = self.pair_after(':')?;
        let Some(second) = self.pair_after(':') else { return Some([hour, minute, 0, 0]) };
        if self.take(&["."]).is_none() {
            return Some([hour, minute, second, 0]);
        }
        let length_before = self.0.len();
        let fraction = self.number(1..=9)?;
        let nanosecond = (length_before - self.0.len()..9).fold(fraction, |number, _| 10 * number);
        self.0 = self.0.trim_start_matches(|digit: char| digit.is_ascii_digit());
        Some([hour, minute, second, nanosecond])
    }

    fn offset(&mut self) -> Option<[i32; 3]> {
        self.take(&[" ", ""])?;
        if self.take(&["Z", "z", "UTC"]).is_some() {
            return Some([0; 3]);
        }
        let sign = self.sign()?;
        let hours = self.number(2..=2)?;
        let minutes = self.pair_after(':').or_else(|| self.number(2..=2));
        let seconds = self.pair_after(':');
        Some([hours, minutes.unwrap_or(0), seconds.unwrap_or(0)].map(|number| sign * number))
    }
}

fn is_leap_year(year: i32) -> bool {
    year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
}

/// Returns `None` if the month has no such day.
fn day_of_year(year: i32, month: i32, day: i32) -> Option<i32> {
    let february = 28 + i32::from(is_leap_year(year));
    let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let (length, earlier) = lengths.get(..usize::try_from(month).ok()?)?.split_last()?;
    (1..=*length).contains(&day).then(|| earlier.iter().sum::<i32>() + day)
}

/// Returns the number of days from the start of the year 0 to that of `year`.
fn days_before(year: i32) -> i128 {
    let year = i128::from(year);
    let multiples = |divisor: i128| (year + divisor - 1).div_euclid(divisor);
    365 * year + multiples(4) - multiples(100) + multiples(400)
}

fn seconds([hours, minutes, seconds]: [i32; 3]) -> i128 {
    (3600 * hours + 60 * minutes + seconds).into()
}
