//! `/age`: lists of ages by name.

use serde::{Deserialize, Serialize};

/// The name and the age to append. Other fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AppendRequest {
    /// The name of the list, 1 to 256 bytes.
    pub name: String,
    /// An integer from 0 to 150, given as a number or a string of digits.
    pub age: u8,
}

/// The result of appending an age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendResponse {
    /// The name of the list.
    pub name: String,
    /// The age in years.
    pub age: u8,
    /// The list's revision after the append.
    pub revision: u64,
}

/// A page of the names that have ages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamePage {
    /// The store revision that the page reflects.
    pub revision: u64,
    /// The names, in byte order.
    pub items: Vec<NameItem>,
    /// The value of `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// A name in a [`NamePage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameItem {
    /// The name.
    pub name: String,
    /// Number of ages in its list.
    pub count: usize,
}

/// All age lists at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct AgeSnapshot {
    /// The store revision that all lists reflect.
    pub revision: u64,
    /// Each name with its ages in insertion order, in the byte order of the names.
    pub items: Vec<(String, Vec<u8>)>,
}
