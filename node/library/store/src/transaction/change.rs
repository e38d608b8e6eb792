//! The change that a transaction makes to one key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::backend::{self, Expiry};
use crate::value::update::{DetachedRow, merge};
use crate::{Code, Entry, Error, Result};

/// The combined effect of the writes of one key.
#[derive(Clone)]
pub(super) enum Change {
    Put(Bytes, Expiry),
    /// Puts over a row that has not been read, with at most one for each type. It is never empty.
    Merge(Vec<Arc<DetachedRow>>, Expiry),
    Delete,
    Add(i64),
}

impl Change {
    /// Returns the entry that replaces `old`. It has no revision yet.
    pub(super) fn apply<K>(
        self,
        key: &str,
        old: Option<Entry<Bytes, K>>,
    ) -> Result<Option<Entry<Bytes>>> {
        let (value, expiry) = match self {
            Self::Put(value, expiry) => (value, expiry),
            Self::Merge(rows, expiry) => {
                (merge(key, old.as_ref().map(|old| old.value.clone()), &rows)?.json, expiry)
            }
            Self::Delete => return Ok(None),
            Self::Add(by) => (add(key, old.as_ref().map(|old| &old.value), by)?, Expiry::Keep),
        };
        let expires_in = match expiry {
            Expiry::Never => None,
            Expiry::TtlMs(ms) => Some(Duration::from_millis(ms)),
            Expiry::Keep => old.and_then(|old| old.expires_in),
        };
        Ok(Some(backend::entry(key.to_owned(), value, 0, expires_in)))
    }

    /// Returns the combined effect of this change and a `later` one.
    pub(super) fn then(self, key: &str, later: Self) -> Result<Self> {
        Ok(match (self, later) {
            (Self::Put(value, expiry), Self::Add(by)) => {
                Self::Put(add(key, Some(&value), by)?, expiry)
            }
            (Self::Merge(..), Self::Add(_)) => return Err(not_an_integer(key)),
            (Self::Delete, Self::Add(by)) => Self::Put(add(key, None, by)?, Expiry::Never),
            (Self::Add(earlier), Self::Add(by)) => Self::Add(checked_sum(key, earlier, by)?),
            (_, later) => later,
        })
    }

    pub(super) fn set_expiry(&mut self, new: Expiry) {
        if let Self::Put(_, expiry) | Self::Merge(_, expiry) = self {
            *expiry = new;
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Self::Put(value, _) => value.len(),
            Self::Merge(rows, _) => rows.last().map_or(0, |last| last.row.json.len()),
            Self::Delete | Self::Add(_) => 0,
        }
    }
}

/// Returns the value of a counter after an addition.
fn add(key: &str, value: Option<&Bytes>, by: i64) -> Result<Bytes> {
    let number = value.map_or(Some(0), |value| str::from_utf8(value).ok()?.parse().ok());
    let number = number.ok_or_else(|| not_an_integer(key))?;
    Ok(checked_sum(key, number, by)?.to_string().into())
}

fn not_an_integer(key: &str) -> Error {
    let detail = format!("add: the value of {key:?} is not a decimal 64-bit integer");
    Error::new(Code::NotAnInteger, detail).misuse()
}

fn checked_sum(key: &str, number: i64, by: i64) -> Result<i64> {
    number.checked_add(by).ok_or_else(|| {
        let detail = format!("add: the sum for {key:?} overflows a 64-bit integer");
        Error::new(Code::IntegerOverflow, detail).private()
    })
}
