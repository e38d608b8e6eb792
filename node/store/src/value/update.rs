//! The put of a row that the transaction has read.
//!
//! The top-level fields of a row are its *columns*. An update writes the columns that it changes as they
//! were given, and keeps the stored JSON of the others. It never merges within a column.
//!
//! - A column is *unknown* if the type neither reads nor writes it.
//! - A column is *unchanged* if its new JSON equals its known JSON, which is the stored JSON after
//!   decoding and encoding. That proves nothing for a *computed* field, which the type writes but does
//!   not read: its known JSON is always the default. A column with one is therefore written as given.
//!
//! Finally, a column is kept only if the row still decodes like the given one.

use std::any::type_name;
use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::canonical::{self, STRUCT_MARK, encode_marked};
use super::difference::{Difference, Members, StoredField, differences, members};
use super::{encode, round_trip, within_limit};
use crate::{Code, Error, Result};

/// Maximum amount of JSON that one update decodes to learn what its type reads.
const DECODED_BYTES_MAX: usize = 64 << 20;

/// The result of [`update`].
pub(crate) struct Update {
    pub json: Bytes,
    /// A written column that had nested fields or variants which the type does not know. The name is
    /// empty if the value is not an object.
    pub lossy_column: Option<String>,
}

/// Returns the row that results from putting `value` over `stored`. It replaces one that is not a `T`.
pub(crate) fn update<T, V>(stored: &[u8], value: &V) -> Result<Update>
where
    T: DeserializeOwned + Serialize + Borrow<V>,
    V: Serialize + ?Sized,
{
    let given = Update { json: encode::<T, V>(value)?, lossy_column: None };
    let Ok(old) = serde_json::from_slice::<T>(stored) else { return Ok(given) };
    // The common case ends here: the type writes exactly what it has read.
    if canonical::encode(&old).is_ok_and(|known| known.json.as_bytes() == stored) {
        return Ok(given);
    }
    let texts = [stored.trim_ascii(), &given.json].map(str::from_utf8);
    let ([Ok(stored), Ok(json)], Ok(known), Ok(new)) =
        (texts, encode_marked(&old), encode_marked(value))
    else {
        return Ok(given);
    };
    let mut read_names = None;
    // It only records the names, and always fails.
    drop(T::deserialize(ReadNames(&mut read_names)));
    let mut row = StoredRow {
        json: stored,
        type_name: type_name::<T>(),
        round_trip: round_trip::<T>,
        read_names,
        is_read: HashMap::new(),
        decoded_bytes: 0,
        lossy_column: None,
    };
    let json = row.merge(&known, &new, json)?;
    let json = within_limit("value with the columns that it keeps", json)?;
    Ok(Update { json, lossy_column: row.lossy_column })
}

/// A stored row, and the means to learn how its type reads it.
struct StoredRow<'a> {
    json: &'a str,
    type_name: &'static str,
    round_trip: fn(&[u8]) -> Option<String>,
    /// The columns that the type reads, with their aliases. Serde has no such list for a map, a tagged
    /// or untagged enum, or a struct with a flattened field.
    read_names: Option<&'static [&'static str]>,
    /// The results of [`StoredRow::reads`], by path.
    is_read: HashMap<Vec<String>, bool>,
    decoded_bytes: usize,
    lossy_column: Option<String>,
}

impl<'a> StoredRow<'a> {
    /// Returns `given` with the columns that are kept. `new` is `given` with marks.
    fn merge(&mut self, known: &str, new: &str, given: &str) -> Result<String> {
        let [Some(known), Some(new), Some(row)] = [known, new, given].map(members) else {
            let is_kept = self.is_unchanged("", differences(self.json, known, None), known, new)?;
            return Ok(if is_kept { self.json } else { given }.to_owned());
        };
        let is_struct = known.contains_key(STRUCT_MARK);
        let mut kept = Vec::new();
        for (name, value) in members(self.json).unwrap_or_default() {
            let column = StoredField { path: vec![name.clone()], json: value.get() };
            let is_kept = match (known.get(&name), new.get(&name), self.read_names) {
                (Some(known), Some(new), _) => {
                    let found = differences(column.json, known.get(), is_struct.then_some(&column));
                    self.is_unchanged(&name, found, known.get(), new.get())?
                }
                (None, None, Some(names)) => !names.contains(&name.as_str()),
                // A map may have read the key in another notation.
                (None, None, None) => is_struct || !self.reads(&column)?,
                _ => false,
            };
            if is_kept {
                kept.push((name, value));
            }
        }
        if kept.is_empty() { Ok(given.to_owned()) } else { self.add_columns(row, kept, given) }
    }

    /// Returns whether a column that the type writes keeps its stored JSON. If not, records any loss.
    fn is_unchanged(
        &mut self,
        name: &str,
        differences: Vec<Difference<'a>>,
        known: &str,
        new: &str,
    ) -> Result<bool> {
        let mut is_unchanged = known == new;
        // Overwriting a scalar, or overwriting anything with one, is deliberate.
        let is_nested = known.starts_with(['{', '[']) && new.starts_with(['{', '[']);
        if differences.is_empty() || !(is_unchanged || is_nested) {
            return Ok(false);
        }
        let mut has_unknown = false;
        for difference in differences {
            match difference {
                Difference::Value(Some(field)) if !self.reads(&field)? => is_unchanged = false,
                Difference::Value(_) | Difference::Unknown { is_null: false, .. } => {
                    has_unknown = true
                }
                Difference::Notation | Difference::Unknown { .. } => {}
            }
        }
        if has_unknown && !is_unchanged {
            self.lossy_column.get_or_insert_with(|| name.to_owned());
        }
        Ok(is_unchanged)
    }

    /// Returns whether the type reads `field`, by repeating it with a value that nothing expects.
    /// Observing the deserializer would miss all that serde buffers, such as flattened structs.
    fn reads(&mut self, field: &StoredField<'_>) -> Result<bool> {
        if let Some(is_read) = self.is_read.get(&field.path) {
            return Ok(*is_read);
        }
        let end = field.json.as_ptr().addr() + field.json.len() - self.json.as_ptr().addr();
        let (before, after) = self.json.split_at(end);
        let name = Value::from(field.path.last().cloned());
        let is_read = !self.decodes_like(&format!("{before},{name}:[[[]],0]{after}"), self.json)?;
        self.is_read.insert(field.path.clone(), is_read);
        Ok(is_read)
    }

    /// Adds the `columns` that do not change the meaning of `row`. An alias of a flattened field would,
    /// and so might any column of a type with `#[serde(from)]`.
    fn add_columns<'b>(
        &mut self,
        mut row: Members<'b>,
        columns: Vec<(String, &'b RawValue)>,
        given: &str,
    ) -> Result<String> {
        let mut json = given.to_owned();
        let mut pending = vec![&columns[..]];
        while let Some(group) = pending.pop() {
            let mut larger = row.clone();
            larger.extend(group.iter().cloned());
            let larger_json = serde_json::to_string(&larger).map_err(Error::internal)?;
            if self.decodes_like(&larger_json, given)? {
                row = larger;
                json = larger_json;
            } else if group.len() > 1 {
                pending.extend(group.chunks(group.len().div_ceil(2)));
            }
        }
        Ok(json)
    }

    /// Returns whether the type decodes both alike, apart from the columns that differ each time, such
    /// as one whose default is the current time.
    fn decodes_like(&mut self, json: &str, original: &str) -> Result<bool> {
        self.decoded_bytes += json.len() + original.len();
        if self.decoded_bytes > DECODED_BYTES_MAX {
            let detail = format!(
                "value: the stored row has too many fields that {} reads differently. Comparing them \
                 decodes more than the limit of {DECODED_BYTES_MAX} bytes. Use Transaction::replace",
                self.type_name
            );
            return Err(Error::new(Code::BodyTooLarge, detail));
        }
        let decode = |json: &str| (self.round_trip)(json.as_bytes());
        let (Some(expected), Some(actual)) = (decode(original), decode(json)) else {
            return Ok(false);
        };
        let is_only_unstable = || {
            let unstable = changed_columns(&expected, &decode(original)?)?;
            Some(changed_columns(&expected, &actual)?.is_subset(&unstable))
        };
        Ok(actual == expected || is_only_unstable() == Some(true))
    }
}

/// Returns `None` unless both are objects.
fn changed_columns(a: &str, b: &str) -> Option<BTreeSet<String>> {
    let rows = [members(a)?, members(b)?];
    let text = |row: usize, name: &String| rows[row].get(name).map(|column| column.get());
    let names = rows.iter().flat_map(Members::keys);
    Some(names.filter(|name| text(0, name) != text(1, name)).cloned().collect())
}

/// A deserializer that records the names that a struct reads.
struct ReadNames<'a>(&'a mut Option<&'static [&'static str]>);

type Visited<'de, V> = Result<<V as Visitor<'de>>::Value, de::value::Error>;

impl<'de> Deserializer<'de> for ReadNames<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Visited<'de, V> {
        Err(de::Error::custom("no input"))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Visited<'de, V> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Visited<'de, V> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Visited<'de, V> {
        *self.0 = Some(names);
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}
