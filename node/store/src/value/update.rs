//! The put of a row that its writer has read.
//!
//! The top-level fields of a row are its *columns*. An update writes the columns that it changes as they
//! were given, and keeps the stored JSON of the others. It never merges within a column.
//!
//! - A column is *unknown* if the type neither reads nor writes it.
//! - A column is *unchanged* if its new JSON equals its known JSON, which is the stored JSON after
//!   decoding and encoding. That proves nothing for a *computed* field, which the type writes but does
//!   not read, nor for one that it reads but does not write. A column with either is written as given.
//!
//! Finally, a column is kept only if the row still decodes like the given one.

use std::any::type_name;
use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::canonical::{self, STRUCT_MARK, encode_marked};
use super::difference::{Difference, DifferenceKind, Members, StoredField, differences, members};
use super::{encode, round_trip, within_limit};
use crate::{Code, Error, Result};

/// Maximum amount of JSON that one update decodes to learn what its type reads.
const DECODED_BYTES_MAX: usize = 64 << 20;

/// The values that `skip_serializing_if` usually omits. To keep one changes nothing.
const EMPTY_VALUES: [&str; 5] = ["[]", "{}", "\"\"", "0", "false"];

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
    update_with::<T>(stored, encode::<T, V>(value)?, &|| {
        encode_marked(value).map_err(Error::internal)
    })
}

type MarkedEncoder<'a> = &'a dyn Fn() -> Result<String>;

/// An encoded row, with what an [`update`] needs in case its put gets a revision. Its JSON alone would not
/// do, because decoding that loses the computed fields.
#[derive(Debug)]
pub(crate) struct EncodedRow {
    pub json: Bytes,
    pub type_name: &'static str,
    marked: Result<String>,
    update: fn(&[u8], Bytes, MarkedEncoder<'_>) -> Result<Update>,
}

impl EncodedRow {
    pub(crate) fn new<T, V>(value: &V) -> Result<Self>
    where
        T: DeserializeOwned + Serialize + Borrow<V>,
        V: Serialize + ?Sized,
    {
        Ok(Self {
            json: encode::<T, V>(value)?,
            type_name: type_name::<T>(),
            marked: encode_marked(value).map_err(Error::internal),
            update: update_with::<T>,
        })
    }

    /// Like [`update`].
    pub(crate) fn update(self, stored: &[u8]) -> Result<Update> {
        (self.update)(stored, self.json, &|| self.marked.clone())
    }
}

fn update_with<T: DeserializeOwned + Serialize>(
    stored: &[u8],
    json: Bytes,
    marked: MarkedEncoder<'_>,
) -> Result<Update> {
    let given = Update { json, lossy_column: None };
    let Ok(old) = serde_json::from_slice::<T>(stored) else { return Ok(given) };
    // The common case ends here: the type writes exactly what it has read.
    if canonical::encode(&old).is_ok_and(|known| known.json.as_bytes() == stored) {
        return Ok(given);
    }
    let Ok(stored) = str::from_utf8(stored.trim_ascii()) else { return Ok(given) };
    let Ok(known) = encode_marked(&old) else { return Ok(given) };
    let new = marked()?;
    let json = str::from_utf8(&given.json).map_err(Error::internal)?;
    let mut row = StoredRow {
        json: stored,
        type_name: type_name::<T>(),
        round_trip: round_trip::<T>,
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
    /// Whether the type reads each path that has been probed.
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
        let stored = members(self.json).unwrap_or_default();
        let unwritten = stored.iter().filter(|(name, _)| !known.contains_key(*name));
        self.probe(unwritten.map(|(name, value)| StoredField::new(None, name, value)))?;
        let mut kept = Vec::new();
        for (name, value) in stored {
            let column = StoredField::new(None, &name, value);
            let is_kept = match (known.get(&name), new.get(&name)) {
                (Some(known), Some(new)) => {
                    let found = differences(column.json, known.get(), is_struct.then_some(&column));
                    self.is_unchanged(&name, found, known.get(), new.get())?
                }
                (None, None) => !self.reads(&column)?,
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
        self.probe(differences.iter().filter_map(|it| it.unwritten_field().cloned()))?;
        let mut has_unknown = false;
        for difference in differences {
            match (difference.kind, difference.within) {
                (DifferenceKind::Notation, _) => {}
                (DifferenceKind::Unwritten { field, .. }, _) if field.json == "null" => {}
                (_, Some(computed)) if !self.reads(&computed)? => is_unchanged = false,
                (DifferenceKind::Unwritten { field, .. }, _) if self.reads(&field)? => {
                    is_unchanged &= EMPTY_VALUES.contains(&field.json);
                }
                _ => has_unknown = true,
            }
        }
        if has_unknown && !is_unchanged {
            self.lossy_column.get_or_insert_with(|| name.to_owned());
        }
        Ok(is_unchanged)
    }

    fn reads(&mut self, field: &StoredField<'a>) -> Result<bool> {
        self.probe([field.clone()])?;
        Ok(self.is_read[&field.path])
    }

    /// Learns which `fields` the type reads, by repeating them with a value that nothing expects.
    /// Observing the deserializer would miss all that serde buffers, such as flattened structs.
    fn probe(&mut self, fields: impl IntoIterator<Item = StoredField<'a>>) -> Result<()> {
        let new = fields.into_iter().filter(|field| !self.is_read.contains_key(&field.path));
        let by_path = BTreeMap::from_iter(new.map(|field| (field.path, field.json)));
        let mut fields = Vec::from_iter(by_path);
        fields.sort_by_key(|(_, value)| value.as_ptr());
        bisect(&fields, |group| {
            let mut json = String::new();
            let mut copied = 0;
            for (path, value) in group {
                let end = value.as_ptr().addr() + value.len() - self.json.as_ptr().addr();
                let name = Value::from(path.last().cloned());
                json += &format!("{},{name}:[[[]],0]", &self.json[copied..end]);
                copied = end;
            }
            json += &self.json[copied..];
            let is_read = !self.decodes_like(&json, self.json)?;
            self.is_read.extend(group.iter().map(|(path, _)| (path.clone(), is_read)));
            Ok(!is_read)
        })
    }

    /// Adds the `columns` that do not change the meaning of `row`. A field of its new variant would,
    /// and so might any column of a type with `#[serde(from)]`.
    fn add_columns<'b>(
        &mut self,
        mut row: Members<'b>,
        columns: Vec<(String, &'b RawValue)>,
        given: &str,
    ) -> Result<String> {
        let mut json = given.to_owned();
        bisect(&columns, |group| {
            let mut larger = row.clone();
            larger.extend(group.iter().cloned());
            let larger_json = serde_json::to_string(&larger).map_err(Error::internal)?;
            let is_alike = self.decodes_like(&larger_json, given)?;
            if is_alike {
                row = larger;
                json = larger_json;
            }
            Ok(is_alike)
        })?;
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
            return Err(Error::new(Code::BodyTooLarge, detail).misuse());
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

/// Offers all `items` to `accept`, and then the halves of each group that it refuses.
fn bisect<T>(items: &[T], mut accept: impl FnMut(&[T]) -> Result<bool>) -> Result<()> {
    let mut pending = vec![items];
    while let Some(group) = pending.pop() {
        if !group.is_empty() && !accept(group)? && group.len() > 1 {
            pending.extend(group.chunks(group.len().div_ceil(2)));
        }
    }
    Ok(())
}
