//! Conversions between etcd's keys, ranges and key-value pairs and those of the store.

use bytes::Bytes;
use hearthdb_etcd_api::{Code, proto};
use hearthdb_model::limits::KEY_BYTES_MAX;
use hearthdb_state::command::key::{INTERNAL_KEY_PREFIX, Key, KeyRange};
use hearthdb_state::command::query::KeyValue;
use hearthdb_state::state::record::Record;

use crate::error::{Error, EtcdError};

/// The `range_end` of a range without an upper bound.
pub(super) const UNBOUNDED_END: &[u8] = &[0];

/// Returns the range that a request's `key` and `range_end` select. An empty `range_end` selects
/// only `key`, and one that is not above `key` selects nothing.
pub(super) fn key_range(key: &[u8], range_end: &[u8]) -> KeyRange {
    let start = range_bound(key);
    let end = match range_end {
        [] => Some(range_bound(&[key, &[0]].concat())),
        UNBOUNDED_END => None,
        end => Some(range_bound(end.max(key))),
    };
    KeyRange { start, end }
}

/// Shortens a bound to one byte more than the longest key, which keeps its order among all keys.
fn range_bound(bound: &[u8]) -> Key {
    bound[..bound.len().min(KEY_BYTES_MAX + 1)].into()
}

/// Returns a key that a client may write.
///
/// # Errors
/// Returns `INVALID_ARGUMENT` if the key is empty, too long or reserved.
pub(super) fn writable_key(key: &[u8]) -> Result<Key, Error> {
    let message = match key.len() {
        0 => return Err(EtcdError::EmptyKey.into()),
        bytes if bytes > KEY_BYTES_MAX => {
            format!("key: {bytes} bytes exceeds the limit of {KEY_BYTES_MAX}. Use a shorter key")
        }
        _ if key.starts_with(INTERNAL_KEY_PREFIX.as_bytes()) => {
            format!("key: the prefix {INTERNAL_KEY_PREFIX:?} is reserved. Use another key")
        }
        _ => return Ok(key.into()),
    };
    Err(Error::new(Code::InvalidArgument, message))
}

/// Converts a stored record and its value.
pub(super) fn key_value(key: &[u8], record: &Record, value: Bytes) -> proto::KeyValue {
    proto::KeyValue {
        key: Bytes::copy_from_slice(key),
        create_revision: record.created_revision().cast_signed(),
        mod_revision: record.revision.cast_signed(),
        version: record.version().cast_signed(),
        value,
        lease: record.session().unwrap_or(0).cast_signed(),
    }
}

/// Converts a key-value pair from the reply to a transaction.
pub(super) fn entry(entry: KeyValue) -> proto::KeyValue {
    proto::KeyValue {
        key: Bytes::copy_from_slice(&entry.key),
        create_revision: entry.created_revision.cast_signed(),
        mod_revision: entry.revision.cast_signed(),
        version: entry.version.cast_signed(),
        value: entry.value,
        lease: entry.session.unwrap_or(0).cast_signed(),
    }
}

/// Reverses [`entry`]. A negative number exceeds the store's limits.
pub(super) fn stored_entry(pair: proto::KeyValue) -> KeyValue {
    KeyValue {
        key: pair.key[..].into(),
        value: pair.value,
        revision: pair.mod_revision.cast_unsigned(),
        created_revision: pair.create_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        session: (pair.lease != 0).then_some(pair.lease.cast_unsigned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_keys_as_etcd_does() {
        let longest = "b".repeat(KEY_BYTES_MAX);
        let (too_long, next_page) = (longest.repeat(2), format!("{longest}\0"));
        let keys = ["a", "b", "b\0", &longest, "c"];
        let cases: [(&str, &str, &[&str]); 9] = [
            ("b", "", &["b"]),
            ("a", "b\0", &["a", "b"]),
            ("b\0", "\0", &["b\0", &longest, "c"]),
            ("\0", "\0", &keys),
            ("c", "a", &[]),
            (&longest, "", &[&longest]),
            (&too_long, "", &[]),
            (&next_page, "\0", &["c"]),
            ("bb", &too_long, &[&longest]),
        ];
        for (index, (key, range_end, expected)) in cases.into_iter().enumerate() {
            let range = key_range(key.as_bytes(), range_end.as_bytes());
            let selected = keys.iter().filter(|key| range.contains(key.as_bytes()));
            assert!(selected.eq(expected), "case {index}");
        }
    }
}
