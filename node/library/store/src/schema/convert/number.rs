//! Integers, floats and decimals.

use std::borrow::Cow;

use hearthdb_api::columns::{ColumnType, Notation};
use hearthdb_model::index::Cast;

use super::{Ambiguity, Problem, Source, to_string};
use crate::schema::cell::{is_number, term};

/// Above this magnitude, a float cannot tell an integer from its neighbour.
const FLOAT_INTEGER_MAX: u128 = (1 << f64::MANTISSA_DIGITS) - 1;

/// The largest exponent of an exact number. It bounds the zeros that are written out.
const EXPONENT_MAX: usize = 1000;

/// The character between the integer and the fraction of a number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DecimalMark {
    /// A point, as most programs write. A number that suggests a decimal comma is refused.
    #[default]
    Usual,
    /// A point or a comma. A number that is valid with both is refused.
    Unknown,
    /// `1,234.5`
    Point,
    /// `1.234,5`
    Comma,
}

pub(super) fn to_integer(
    r#type: ColumnType,
    source: Source<'_>,
    mark: DecimalMark,
) -> Result<Cow<'_, str>, Problem> {
    let (Source::Json(text) | Source::Text(text)) = source;
    if text.starts_with(|first| matches!(first, '1'..='9')) && text.parse::<u64>().is_ok() {
        return Ok(text.into());
    }
    let number = read(source, mark, r#type)?;
    // A spreadsheet writes 123456789012 as 1.23457E+11.
    let Some((number, false)) = without_exponent(number) else {
        return Err(Problem::Invalid(
            "has an exponent, and so may be rounded. Write all its digits",
        ));
    };
    let (integer, fraction) = number.split_once('.').unwrap_or((&number, ""));
    let magnitude = integer.trim_prefix('-').parse::<u128>();
    let is_negative = integer.starts_with('-') && magnitude != Ok(0);
    if fraction.bytes().any(|digit| digit != b'0') || is_negative && r#type == ColumnType::Unsigned
    {
        return Err(Problem::WrongType);
    }
    match magnitude {
        Ok(magnitude) if !fraction.is_empty() && magnitude > FLOAT_INTEGER_MAX => Err(
            Problem::Invalid("was a float, and so may be rounded. Export the column as integers"),
        ),
        Ok(magnitude) if !is_negative => Ok(magnitude.to_string().into()),
        _ if integer.parse::<i128>().is_ok() => Ok(integer.to_owned().into()),
        _ => Err(Problem::Invalid("has over 128 bits. Make the column numeric")),
    }
}

pub(super) fn to_float(source: Source<'_>, mark: DecimalMark) -> Result<String, Problem> {
    if let Some(json) = to_non_finite(source)? {
        return Ok(json.to_owned());
    }
    let float = read(source, mark, ColumnType::Float)?.parse().ok();
    let number = float.and_then(serde_json::Number::from_f64);
    let too_large = Problem::Invalid("is too large for a float. Make the column numeric");
    number.map(|number| number.to_string()).ok_or(too_large)
}

pub(super) fn to_decimal(
    notation: Option<Notation>,
    source: Source<'_>,
    mark: DecimalMark,
) -> Result<String, Problem> {
    if let Some(json) = to_non_finite(source)? {
        return Ok(json.to_owned());
    }
    let number = read(source, mark, ColumnType::Decimal)?;
    let (number, _) = without_exponent(number)
        .ok_or(Problem::Invalid("has an exponent beyond 1000. Correct it"))?;
    // Most readers of JSON take a number through a float.
    let survives_float = || {
        let rounded = number.parse::<f64>().map(|float| term(Cast::Number, &format!("{float:e}")));
        rounded == Ok(term(Cast::Number, &number))
    };
    let is_string = notation == Some(Notation::DecimalString)
        || matches!(source, Source::Json(json) if json.starts_with('"'))
        || !survives_float();
    Ok(if is_string { to_string(&number) } else { number })
}

/// Moves the point of a JSON number by its exponent, and returns whether that has appended zeros.
fn without_exponent(number: String) -> Option<(String, bool)> {
    let Some((mantissa, exponent)) = number.split_once(['e', 'E']) else {
        return Some((number, false));
    };
    let exponent = exponent.parse::<isize>().ok().filter(|it| it.unsigned_abs() <= EXPONENT_MAX)?;
    let unsigned = mantissa.trim_prefix('-');
    let sign = &mantissa[..mantissa.len() - unsigned.len()];
    let (integer, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let leading = (-exponent).max(0).unsigned_abs();
    let trailing = exponent.max(0).unsigned_abs().saturating_sub(fraction.len());
    let digits = [&"0".repeat(leading), integer, fraction, &"0".repeat(trailing)].concat();
    let (integer, fraction) =
        digits.split_at((leading + integer.len()).checked_add_signed(exponent)?);
    Some((read_with_mark(&format!("{sign}{integer}.{fraction}"), '.')?, trailing > 0))
}

/// Returns the string that PostgreSQL writes for a number that JSON lacks.
fn to_non_finite(source: Source<'_>) -> Result<Option<&'static str>, Problem> {
    let text = source.text()?;
    let is_any = |words: &[&str]| words.iter().any(|it| text.trim().eq_ignore_ascii_case(it));
    Ok(if is_any(&["nan"]) {
        Some(r#""NaN""#)
    } else if is_any(&["inf", "+inf", "infinity", "+infinity"]) {
        Some(r#""Infinity""#)
    } else {
        is_any(&["-inf", "-infinity"]).then_some(r#""-Infinity""#)
    })
}

/// Returns a JSON number with the digits of `source`.
fn read(source: Source<'_>, mark: DecimalMark, r#type: ColumnType) -> Result<String, Problem> {
    if let Source::Json(json) = source
        && is_number(json)
    {
        return Ok(json.to_owned());
    }
    let text = source.text()?;
    let text = text.trim();
    let (has_point, has_comma) = (text.contains('.'), text.contains(','));
    // `1.000` is an integer with either mark.
    let is_integer = matches!(r#type, ColumnType::Integer | ColumnType::Unsigned);
    let may_have_comma = match mark {
        DecimalMark::Comma => return read_with_mark(text, ',').ok_or(Problem::WrongType),
        DecimalMark::Point => false,
        DecimalMark::Unknown => has_comma || has_point,
        DecimalMark::Usual => has_comma || has_point && is_integer,
    };
    let with_comma = may_have_comma.then(|| read_with_mark(text, ',')).flatten();
    match (read_with_mark(text, '.'), with_comma) {
        (Some(number), None) => Ok(number),
        (None, Some(number)) if mark == DecimalMark::Unknown => Ok(number),
        (None, None) => Err(Problem::WrongType),
        // In a file with `1,5`, the `1.234` of another row would be misread.
        (_, Some(_)) => Err(Problem::Ambiguous(Ambiguity::DecimalMark)),
    }
}

/// Reads a number whose integer may be in groups of three digits.
fn read_with_mark(text: &str, mark: char) -> Option<String> {
    const MINUS_SIGNS: [char; 2] = ['-', '\u{2212}'];
    const GROUP_SEPARATORS: [char; 7] = [',', '.', ' ', '\u{a0}', '\u{202f}', '\'', '\u{2019}'];
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());

    let (sign, unsigned) = match text.strip_prefix(MINUS_SIGNS) {
        Some(unsigned) => ("-", unsigned),
        None => ("", text.trim_prefix('+')),
    };
    let (mantissa, exponent) =
        unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
    let (integer, fraction) = mantissa.split_once(mark).unwrap_or((mantissa, ""));
    let mut groups = integer.split(GROUP_SEPARATORS);
    let first_group = groups.next()?;
    let may_have_groups = (1..=3).contains(&first_group.len()) && !first_group.starts_with('0');
    let mut digits = first_group.to_owned();
    for group in groups {
        digits += (may_have_groups && group.len() == 3).then_some(group)?;
    }
    let is_valid = is_digits(&digits)
        && is_digits(fraction)
        && digits.len() + fraction.len() > 0
        && (exponent.is_empty() || exponent[1..].parse::<i32>().is_ok());
    let digits = Some(digits.trim_start_matches('0')).filter(|it| !it.is_empty()).unwrap_or("0");
    let point = if fraction.is_empty() { "" } else { "." };
    is_valid.then(|| [sign, digits, point, fraction, exponent].concat())
}
