use std::fmt::Debug;

use chrono::{DateTime, FixedOffset, Timelike, Utc};
use jiff::tz::{Offset, TimeZone};
use proptest::prelude::*;
use rust_decimal::Decimal;
use serde::Serialize;
use time::format_description::well_known::{Iso8601, Rfc3339};
use time::{OffsetDateTime, UtcOffset};

use super::Cast;
use crate::index::term::skip_part;

fn part(cast: Cast, json: &str) -> Option<String> {
    let mut part = String::new();
    cast.append_part(&mut part, json.as_bytes()).ok()?;
    assert_eq!(skip_part(part.as_bytes()), Some(&b""[..]), "{json}");
    Some(part)
}

fn json(value: impl Serialize) -> String {
    serde_json::to_string(&value).unwrap()
}

/// Asserts that the parts for all notations of two values compare as those values do.
fn assert_order<T: PartialOrd + Debug>(
    cast: Cast,
    values: [T; 2],
    notations: impl Fn(&T) -> Vec<String>,
) {
    let [a, b] = values.each_ref().map(notations);
    for (a, b) in a.iter().flat_map(|a| b.iter().map(move |b| (a, b))) {
        let parts = [a, b].map(|json| part(cast, json).unwrap_or_else(|| panic!("refused {json}")));
        assert_eq!(parts[0].partial_cmp(&parts[1]), values[0].partial_cmp(&values[1]), "{a} {b}");
    }
}

#[test]
fn times_are_frozen() {
    for (json, expected) in [
        (r#""1970-01-01T00:00:00Z""#, Some("10")),
        (r#""1970-01-01""#, Some("10")),
        (r#""1970-01-01t01:00+01""#, Some("10")),
        (r#""1970-01-01 00:53:28.0 +00:53:28""#, Some("10")),
        (r#""+001969-12-31T22:30:00-0130[Etc/Any]""#, Some("10")),
        (r#""1970-01-01 00:00:00 UTC""#, Some("10")),
        ("[1970, 1]", Some("10")),
        ("[1969,365,23,0,0,0,-1,0,0]", Some("10")),
        (r#""1970-01-01T00:00:01.1234567899""#, Some(";10123456789")),
        (r#""1969-12-31T23:59:59z""#, Some("-o89999999999")),
        (r#""1969-12-31T23:59:60.5Z""#, Some("-p1499999999")),
        (r#""2027-01-31T23:30:00.25Z""#, Some("D18014382000250000000")),
        (r#""0001-01-01 BC""#, Some("-e378327807999999999999")),
        (r#""0000-01-01""#, Some("-e378327807999999999999")),
        (r#""infinity""#, Some("I1000000000000000000000000")),
        (r#""2027-02-29""#, None),
        (r#""2027-00-01""#, None),
        (r#""2027-1-31""#, None),
        (r#""27-01-31""#, None),
        (r#""2027-01-31T24:00:00Z""#, None),
        (r#""2027-01-31T23:30:61Z""#, None),
        (r#""2027-01-31T23:30:00.Z""#, None),
        (r#""2027-01-31T23:30:00+26:00""#, None),
        (r#""2027-01-31T23:30:00+01:0""#, None),
        (r#""2027-01-31T23:30:00 CET""#, None),
        (r#""2027-01-31T23:30:00[Europe/Berlin]""#, None),
        ("[2027,1,31]", None),
        ("[2027,366]", None),
        ("1801438200", None),
    ] {
        assert_eq!(part(Cast::Time, json).as_deref(), expected, "{json}");
    }
}

#[test]
fn numbers_and_lowercase_text_are_frozen() {
    for (cast, notations, expected) in [
        (Cast::Number, &["1", "1.00", "1e0", "0.1E+1", r#""+01.""#][..], Some("sp111\0")),
        (Cast::Number, &["0", "-0.0", "0e99", r#"".0""#], Some("so\0")),
        (Cast::Number, &["0.0125"], Some("sp-y8125\0")),
        (Cast::Number, &["-1250"], Some("sn-y5874~\0")),
        (Cast::Number, &[r#""-Infinity""#], Some("sm\0")),
        (Cast::Number, &[r#""Infinity""#], Some("sq\0")),
        (Cast::Number, &[r#""NaN""#], Some("sr\0")),
        (
            Cast::Number,
            &[r#""""#, r#""1,5""#, r#"" 1""#, "1e", "--1", "1e2147483648", "true"],
            None,
        ),
        (Cast::AsciiLower, &[r#""AnnÉ""#, r#""\u0041NN\u00c9""#], Some("sannÉ\0")),
        (Cast::Lower, &[r#""AnnÉ""#, r#""\u0041NN\u00c9""#, r#""anné""#], Some("sanné\0")),
        (Cast::Lower, &["1", "true"], None),
    ] {
        for json in notations {
            assert_eq!(part(cast, json).as_deref(), expected, "{json}");
        }
    }
}

/// Each line has a cast, and JSON notations of one value. PostgreSQL has sorted the lines.
#[test]
fn postgresql_output_sorts_as_it_does_there() {
    let mut previous = None;
    let lines = include_str!("postgresql.tsv").lines().map(|line| Vec::from_iter(line.split('\t')));
    for line in lines {
        let cast = Cast::ALL.into_iter().find(|cast| cast.name() == line[0]).unwrap();
        let first = part(cast, line[1]).unwrap();
        let by_rust = match cast {
            Cast::Time => serde_json::from_str::<DateTime<Utc>>(line[1]).ok().map(json),
            _ => Decimal::from_str_exact(line[1]).ok().map(json),
        };
        for notation in line[2..].iter().copied().chain(by_rust.as_deref()) {
            assert_eq!(part(cast, notation).as_ref(), Some(&first), "{notation} in {line:?}");
        }
        if let Some((_, below)) = previous.filter(|(other, _)| *other == cast) {
            assert!(below < first, "{line:?}");
        }
        previous = Some((cast, first));
    }
}

/// Returns two instants that are often close or equal, as seconds and nanoseconds.
fn instants(seconds: std::ops::Range<i64>) -> impl Strategy<Value = [(i64, u32); 2]> {
    let nanoseconds =
        || (0..1_000_000_000_u32, 0..10_u32).prop_map(|(n, digits)| n - n % 10_u32.pow(digits));
    let first = (seconds, 0..12_u32).prop_map(|(seconds, shift)| seconds >> shift);
    let distance = prop_oneof![Just(0), -2..2_i64, -200_000..200_000_i64];
    (first, distance, nanoseconds(), prop::option::of(nanoseconds()))
        .prop_map(|(seconds, distance, a, b)| [(seconds, a), (seconds + distance, b.unwrap_or(a))])
}

/// The years -9990 to 9990, which time and jiff support.
const SECONDS: std::ops::Range<i64> = -377_400_000_000..253_000_000_000;

fn decimal() -> impl Strategy<Value = Decimal> {
    let mantissa =
        prop_oneof![-20..20_i128, (any::<i128>(), 32..128).prop_map(|(n, shift)| n >> shift)];
    (mantissa, prop_oneof![0..3_u32, 0..=28_u32])
        .prop_map(|(mantissa, scale)| Decimal::from_i128_with_scale(mantissa, scale))
}

proptest! {
    #[test]
    fn times_sort_as_in_chrono(
        instants in instants(-8_000_000_000_000..8_000_000_000_000),
        offset_minutes in -1439..1440,
        is_leap_second: bool,
    ) {
        let mut times = instants.map(|(seconds, nanos)| DateTime::from_timestamp(seconds, nanos).unwrap());
        if is_leap_second {
            times = times.map(|time| time.with_second(59).unwrap());
            times[0] = times[0].with_nanosecond(times[0].nanosecond() + 1_000_000_000).unwrap();
        }
        let offset = FixedOffset::east_opt(60 * offset_minutes).unwrap();
        assert_order(Cast::Time, times, |time| {
            let local = time.with_timezone(&offset);
            vec![json(time), json(local), json(time.naive_utc()), json(local.to_string())]
        });
    }

    #[test]
    fn times_sort_as_in_time(instants in instants(SECONDS), offset_seconds in -93_599..=93_599) {
        let times = instants.map(|(seconds, nanos)| {
            OffsetDateTime::from_unix_timestamp(seconds).unwrap().replace_nanosecond(nanos).unwrap()
        });
        assert_order(Cast::Time, times, |time| {
            let local = time.to_offset(UtcOffset::from_whole_seconds(offset_seconds).unwrap());
            let by_chrono = DateTime::from_timestamp(time.unix_timestamp(), time.nanosecond());
            let texts = [time.format(&Rfc3339), time.format(&Iso8601::DEFAULT), local.format(&Rfc3339)];
            let texts = texts.into_iter().flatten().map(json);
            texts.chain([json(local), json(time.to_utc()), json(by_chrono)]).collect()
        });
    }

    #[test]
    fn times_sort_as_in_jiff(instants in instants(SECONDS), offset_minutes in -1559..1560) {
        let times = instants.map(|(seconds, nanos)| jiff::Timestamp::new(seconds, nanos.cast_signed()).unwrap());
        let zone = TimeZone::fixed(Offset::from_seconds(60 * offset_minutes).unwrap());
        assert_order(Cast::Time, times, |time| {
            let civil = time.to_zoned_datetime(TimeZone::UTC).datetime();
            vec![json(time), json(time.to_zoned_datetime(zone.clone())), json(civil)]
        });
    }

    #[test]
    fn numbers_sort_as_in_rust_decimal(decimals in [decimal(), decimal()]) {
        assert_order(Cast::Number, decimals, |decimal| {
            let scientific = format!("{}e-{}", decimal.mantissa(), decimal.scale());
            vec![json(decimal), json(decimal.normalize()), decimal.to_string(), scientific]
        });
    }

    #[test]
    fn numbers_sort_as_floats(a: f64, b: f64, distance in prop::option::of(0..2_u64)) {
        let b = distance.map_or(b, |distance| f64::from_bits(a.to_bits() + distance));
        prop_assume!(a.is_finite() && b.is_finite());
        assert_order(Cast::Number, [a, b], |float| vec![json(float)]);
    }

    #[test]
    fn text_sorts_as_in_lowercase(texts in ["[\0_aAZzÉé]{0,3}", "[\0_aAZzÉé]{0,3}"]) {
        let lowercase = texts.map(|text| text.to_lowercase());
        assert_order(Cast::Lower, lowercase, |text| vec![json(text), json(text.to_uppercase())]);
    }

    #[test]
    fn malformed_values_do_not_panic(
        text in r#""?[-+]?[0-9]{0,7}(-[0-9]{2}){0,2}[-+:.0-9eTZ é\[\]]{0,16}"?"#,
        numbers in prop::collection::vec(any::<i32>(), 0..11),
    ) {
        for cast in Cast::ALL {
            drop((part(cast, &text), part(cast, &json(&numbers))));
        }
    }
}
