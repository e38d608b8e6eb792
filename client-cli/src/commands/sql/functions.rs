//! The functions and the collation that give SQLite exact decimals, and instants.
//!
//! A decimal is a float that prints as that decimal, or else text. The functions take and return both.
//! A result is therefore a number that compares and sorts like any other, unless it is too long for that.

use std::cmp::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use bigdecimal::{BigDecimal, RoundingMode, Zero};
use hearthdb_model::index::Timestamp;
use rusqlite::functions::{Aggregate, Context, FunctionFlags, WindowAggregate};
use rusqlite::types::Value;
use rusqlite::{Connection, Error, Result};

use super::columns::from_sql;
use crate::data::rows::to_exact_float;
use crate::data::time::{TimeStyle, format_utc};
use crate::support::import::quote;

/// The name of the collation of times, and of the function that converts any time to their text.
pub(super) const INSTANT: &str = "instant";
/// Maximum number of digits of a decimal, and of places that its point is shifted by.
const DIGITS_MAX: u64 = 1000;

/// The first warning that the running statement has caused.
#[derive(Clone, Default)]
pub(super) struct RuntimeWarning(Arc<Mutex<Option<String>>>);

impl RuntimeWarning {
    fn set(&self, text: impl FnOnce() -> String) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(text);
    }

    pub(super) fn take(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

type Operation = fn(BigDecimal, BigDecimal) -> Result<BigDecimal>;

pub(super) fn register(connection: &Connection, warning: &RuntimeWarning) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    let operations: [(&str, Operation); 5] = [
        ("decimal_add", |left, right| Ok(left + right)),
        ("decimal_sub", |left, right| Ok(left - right)),
        ("decimal_mul", |left, right| Ok(left * right)),
        ("decimal_div", divide),
        ("decimal_round", round),
    ];
    for (name, operation) in operations {
        let warning = warning.clone();
        connection.create_scalar_function(name, 2, flags, move |context| {
            let operands = argument(context, 0)?.zip(argument(context, 1)?);
            let result = operands.map(|(left, right)| operation(left, right)).transpose()?;
            Ok(to_value(result, &warning))
        })?;
    }
    // SQLite's own rounds the float, so that 86.55, which is slightly less, becomes 86.5.
    for arguments in [1, 2] {
        let warning = warning.clone();
        connection.create_scalar_function("round", arguments, flags, move |context| {
            let places =
                if context.len() == 2 { argument(context, 1)? } else { Some(BigDecimal::zero()) };
            let operands = argument(context, 0)?.zip(places);
            Ok(to_value(
                operands.map(|(value, places)| round(value, places)).transpose()?,
                &warning,
            ))
        })?;
    }
    for (name, is_mean) in [("decimal_sum", false), ("decimal_avg", true)] {
        connection.create_window_function(
            name,
            1,
            flags,
            DecimalSum { is_mean, warning: warning.clone() },
        )?;
    }
    connection.create_scalar_function(INSTANT, 1, flags, |context| {
        let cell = from_sql(context.get_raw(0));
        let convert = |text: &str| match format_utc(text, TimeStyle::Sqlite) {
            // A date must be equal to its midnight, also as text.
            Some(date) if date.len() == "2030-01-31".len() => Ok(date + " 00:00:00"),
            Some(time) => Ok(time),
            None => Err(failure(format!(
                "{} is not a time. Write it like '2030-01-31 14:00'",
                quote(text)
            ))),
        };
        cell.to_text().map(|text| convert(&text)).transpose()
    })?;
    let warning = warning.clone();
    connection.create_collation(INSTANT, move |left, right| compare_instants(left, right, &warning))
}

/// Text that is not a time follows all times.
fn compare_instants(left: &str, right: &str, warning: &RuntimeWarning) -> Ordering {
    if is_sortable(left) && is_sortable(right) {
        return left.cmp(right);
    }
    let instant = |text: &str| match text {
        "-infinity" => Some((i64::MIN, 0)),
        "infinity" => Some((i64::MAX, 0)),
        _ => Timestamp::parse(text)?.to_unix(),
    };
    let [left, right] = [left, right].map(|text| instant(text).ok_or(text));
    if let Some(text) = left.err().or(right.err()) {
        warning.set(|| {
            format!(
                "a time was compared with {}, which is not a time, and counts as later than all. Write \
                 it like '2030-01-31 14:00', or use datetime()",
                quote(text)
            )
        });
    }
    left.cmp(&right)
}

/// Recognizes [`TimeStyle::Sqlite`], which most values have, and which needs no parsing.
fn is_sortable(text: &str) -> bool {
    match text.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, _, b' ', _, _, b':', _, _, b':', _, _, fraction @ ..] => {
            match fraction {
                [] => true,
                [b'.', digits @ .., b'1'..=b'9'] => digits.iter().all(u8::is_ascii_digit),
                _ => false,
            }
        }
        _ => false,
    }
}

/// A quotient may have no end, so it is rounded to the nearest float.
fn divide(dividend: BigDecimal, divisor: BigDecimal) -> Result<BigDecimal> {
    if divisor.is_zero() {
        return Err(failure("division by zero. Use nullif(divisor, 0)".to_owned()));
    }
    let quotient = dividend / divisor;
    let nearest = quotient.to_string().parse::<f64>().ok().filter(|float| float.is_normal());
    Ok(nearest.and_then(|float| format!("{float:e}").parse().ok()).unwrap_or(quotient))
}

/// Rounds a half away from zero, like PostgreSQL's `numeric`.
fn round(value: BigDecimal, places: BigDecimal) -> Result<BigDecimal> {
    let whole = places.normalized().to_plain_string().parse::<i64>().ok();
    match whole.filter(|places| places.unsigned_abs() <= DIGITS_MAX) {
        Some(places) => Ok(value.with_scale_round(places, RoundingMode::HalfUp)),
        None => Err(failure(format!(
            "cannot round to {places} places. Pass an integer of up to {DIGITS_MAX}"
        ))),
    }
}

/// Returns `None` for null.
fn argument(context: &Context<'_>, position: usize) -> Result<Option<BigDecimal>> {
    let cell = from_sql(context.get_raw(position));
    let Some(text) = cell.to_text() else { return Ok(None) };
    let is_small =
        |decimal: &BigDecimal| decimal.fractional_digit_count().unsigned_abs() <= DIGITS_MAX;
    let parsed = (text.len() as u64 <= DIGITS_MAX).then(|| text.parse().ok()).flatten();
    match parsed.filter(is_small) {
        Some(decimal) => Ok(Some(decimal)),
        None => Err(failure(format!(
            "{} is not a decimal of up to {DIGITS_MAX} digits. Exclude or convert it",
            quote(&text)
        ))),
    }
}

fn to_value(decimal: Option<BigDecimal>, warning: &RuntimeWarning) -> Value {
    let Some(decimal) = decimal else { return Value::Null };
    let text = decimal.normalized().to_plain_string();
    to_exact_float(&text).map(Value::Real).unwrap_or_else(|| {
        warning.set(|| {
            format!(
                "the decimal {} is too long for a number, so it is text: exact when printed and in \
                 decimal functions, but greater than any number. To compare or sort it, use \
                 decimal_round or CAST(… AS REAL)",
                quote(&text)
            )
        });
        Value::Text(text)
    })
}

fn failure(message: String) -> Error {
    Error::UserFunctionError(message.into())
}

/// `decimal_sum` and `decimal_avg`, also as window functions.
struct DecimalSum {
    is_mean: bool,
    warning: RuntimeWarning,
}

#[derive(Default)]
struct Total {
    sum: BigDecimal,
    count: i64,
}

impl Aggregate<Total, Value> for DecimalSum {
    fn init(&self, _: &mut Context<'_>) -> Result<Total> {
        Ok(Total::default())
    }

    fn step(&self, context: &mut Context<'_>, total: &mut Total) -> Result<()> {
        if let Some(value) = argument(context, 0)? {
            total.sum += value;
            total.count += 1;
        }
        Ok(())
    }

    fn finalize(&self, _: &mut Context<'_>, mut total: Option<Total>) -> Result<Value> {
        self.value(total.as_mut())
    }
}

impl WindowAggregate<Total, Value> for DecimalSum {
    fn value(&self, total: Option<&mut Total>) -> Result<Value> {
        let result = total.filter(|total| total.count > 0).map(|total| match self.is_mean {
            true => divide(total.sum.clone(), total.count.into()),
            false => Ok(total.sum.clone()),
        });
        Ok(to_value(result.transpose()?, &self.warning))
    }

    fn inverse(&self, context: &mut Context<'_>, total: &mut Total) -> Result<()> {
        if let Some(value) = argument(context, 0)? {
            total.sum -= value;
            total.count -= 1;
        }
        Ok(())
    }
}
