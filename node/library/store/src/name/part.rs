//! The parts of names, other than strings.

use uuid::Uuid;

/// A type that can be a [`Name`](super::Name), or a part of one. Implement it for your own types.
///
/// ```
/// use hearth::{NamePart, Table};
///
/// struct UserId(u64);
///
/// impl NamePart for UserId {
///     fn to_text(&self) -> String {
///         self.0.to_text()
///     }
///
///     fn from_text(text: &str) -> Option<Self> {
///         u64::from_text(text).map(Self)
///     }
/// }
///
/// const NOTES: Table<String, (UserId, String)> = Table::new("notes/");
///
/// assert_eq!(NOTES.key((UserId(7), "todo")).as_str(), "notes/00000000000000000007#todo");
/// ```
pub trait NamePart: Sized + Send + Sync + 'static {
    /// Returns the text in the key, whose byte order is the order of lists and ranges. It may have
    /// any characters. It must differ between values, and must not change once keys are stored.
    fn to_text(&self) -> String;

    /// Returns the value that has this text, if there is one.
    fn from_text(text: &str) -> Option<Self>;

    #[doc(hidden)]
    fn append_text(&self, key: &mut String) {
        key.push_str(&self.to_text());
    }
}

macro_rules! impl_as_displayed {
    ($($type:ty),*) => {$(
        impl NamePart for $type {
            fn to_text(&self) -> String {
                self.to_string()
            }

            fn from_text(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )*};
}

impl_as_displayed!(bool, Uuid);

const ZEROS: &str = "0000000000000000000000000000000000000000";

macro_rules! impl_for_integers {
    ($width:literal: $($type:ty),*) => {$(
        impl NamePart for $type {
            fn to_text(&self) -> String {
                super::key_text::<Self>("", self)
            }

            fn append_text(&self, key: &mut String) {
                if (0..).contains(self) {
                    // `format!` pads one character at a time.
                    let mut buffer = core::fmt::NumBuffer::new();
                    let digits = self.format_into(&mut buffer);
                    key.extend([&ZEROS[digits.len()..$width], digits]);
                } else {
                    key.extend(["-", &nines_complement(&format!("{:01$}", !self, $width - 1))]);
                }
            }

            fn from_text(text: &str) -> Option<Self> {
                match text.strip_prefix('-') {
                    None => text.parse().ok(),
                    Some(digits) => Some(!nines_complement(digits).parse::<Self>().ok()?),
                }
            }
        }
    )*};
}

// With one width, a table can change to a larger type.
impl_for_integers!(20: u8, u16, u32, u64, usize, i8, i16, i32, i64, isize);
impl_for_integers!(40: u128, i128);

/// Reverses the order of numbers that have the same width.
fn nines_complement(digits: &str) -> String {
    let complement = |digit: char| char::from_digit(9 - digit.to_digit(10)?, 10);
    digits.chars().map(|digit| complement(digit).unwrap_or(digit)).collect()
}
