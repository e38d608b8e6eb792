//! The cast `::number`. It converts a decimal number to text that sorts like its value.
//!
//! A number other than zero is written as 0.*digits* × 10^*exponent*, where the digits neither begin
//! nor end with 0. Equal numbers therefore have the same text.
//!
//! | Value | Text |
//! |---|---|
//! | negative | `n`, the part for −*exponent*, the nines' complement of each digit, and `~` |
//! | zero | `o` |
//! | positive | `p`, the part for *exponent*, and the digits |
//! | PostgreSQL's `-Infinity`, `Infinity`, `NaN` | `m`, `q`, `r`, which is its order |

use crate::index::json::string;
use crate::index::term::{append_integer, nines_complement};

/// Returns the text for a JSON number, or for a string that holds a number.
pub(super) fn sort_key(json: &[u8]) -> Option<String> {
    let text = string(json).or_else(|| Some(str::from_utf8(json).ok()?.into()))?;
    match &*text {
        "-Infinity" => Some("m".to_owned()),
        "Infinity" => Some("q".to_owned()),
        "NaN" => Some("r".to_owned()),
        finite => finite_sort_key(finite),
    }
}

fn finite_sort_key(text: &str) -> Option<String> {
    let is_negative = text.starts_with('-');
    let unsigned = text.trim_prefix(['-', '+']);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let exponent: i32 = exponent.parse().ok()?;
    let digits = [integer, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }

    let digits = digits.trim_start_matches('0');
    let exponent = i128::from(exponent) + digits.len() as i128 - fraction.len() as i128;
    let digits = digits.trim_end_matches('0');
    let mut key = String::new();
    if digits.is_empty() {
        key.push('o');
    } else if is_negative {
        key.push('n');
        append_integer(&mut key, -exponent).ok()?;
        key.extend(nines_complement(digits.as_bytes()));
        // Above every digit, because further digits make a negative number smaller.
        key.push('~');
    } else {
        key.push('p');
        append_integer(&mut key, exponent).ok()?;
        key.push_str(digits);
    }
    Some(key)
}
