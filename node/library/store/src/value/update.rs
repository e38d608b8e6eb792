//! The put of a row over its stored JSON.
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
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_api::tables::OWN_PREFIX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::canonical::{self, STRUCT_MARK, encode_marked};
use super::difference::{
    DifferenceKind, Members, StoredField, differences, members, removed_parts,
};
use super::fields::struct_fields;
use super::loss::{Dropped, DroppedFields};
use super::{encode_row, round_trip, within_limit};
use crate::{Code, Error, Result};

/// Maximum amount of JSON that one update decodes to learn what its type reads.
const DECODED_BYTES_MAX: usize = 64 << 20;

/// The values that `skip_serializing_if` usually omits. To keep one changes nothing.
const EMPTY_VALUES: [&str; 5] = ["[]", "{}", "\"\"", "0", "false"];

/// The row that results from a put.
pub(crate) struct Update {
    pub json: Bytes,
    pub losses: Vec<DroppedFields>,
}

type MarkedEncoder<'a> = &'a dyn Fn() -> Result<String>;

/// The JSON of a row, and what an update needs of its type.
#[derive(Debug)]
pub(crate) struct EncodedRow {
    pub json: Bytes,
    pub type_name: &'static str,
    has_struct: bool,
    fields: fn() -> Option<&'static [&'static str]>,
    update: fn(&str, &[u8], Bytes, MarkedEncoder<'_>) -> Result<Update>,
}

impl EncodedRow {
    pub(crate) fn new<T, V>(value: &V) -> Result<Self>
    where
        T: DeserializeOwned + Serialize + Borrow<V>,
        V: Serialize + ?Sized,
    {
        let (json, has_struct) = encode_row::<T, V>(value)?;
        Ok(Self {
            json,
            type_name: type_name::<T>(),
            has_struct,
            fields: struct_fields::<T>,
            update: update_with::<T>,
        })
    }

    /// Returns whether the row at `key` may have fields that the type does not know. Maps and scalars have
    /// none, and Hearth's own rows are in no table.
    pub(crate) fn may_keep_fields(&self, key: &str) -> bool {
        self.has_struct && !key.starts_with(OWN_PREFIX)
    }

    /// Returns whether the type has all of these `columns`.
    pub(crate) fn has_columns(&self, columns: &[String]) -> bool {
        if let Some(fields) = (self.fields)() {
            return columns.iter().all(|column| fields.contains(&column.as_str()));
        }
        let written = || str::from_utf8(&self.json).ok().and_then(members);
        columns.is_empty()
            || written().is_some_and(|row| columns.iter().all(|column| row.contains_key(column)))
    }

    /// Puts `value`, whose encoding this is, over `stored`. It replaces a row that the type cannot decode.
    pub(crate) fn update<V>(self, key: &str, stored: &[u8], value: &V) -> Result<Update>
    where
        V: Serialize + ?Sized,
    {
        (self.update)(key, stored, self.json, &|| encode_marked(value).map_err(Error::internal))
    }

    /// Prepares an update at a time when `value`, whose encoding this is, no longer exists.
    pub(crate) fn detach<V: Serialize + ?Sized>(self, value: &V) -> DetachedRow {
        DetachedRow { row: self, marked: encode_marked(value).map_err(Error::internal) }
    }
}

/// A row that awaits the stored one. Its JSON alone would not do, because decoding that loses the
/// computed fields.
#[derive(Debug)]
pub(crate) struct DetachedRow {
    pub row: EncodedRow,
    marked: Result<String>,
}

/// Puts `rows`, which must not be empty, over the `stored` value of `key`, one after the other.
pub(crate) fn merge(key: &str, stored: Option<Bytes>, rows: &[Arc<DetachedRow>]) -> Result<Update> {
    let mut json = stored;
    let mut losses = Vec::new();
    for DetachedRow { row, marked } in rows.iter().map(Arc::as_ref) {
        let update = match json {
            Some(stored) => (row.update)(key, &stored, row.json.clone(), &|| marked.clone())?,
            None => Update { json: row.json.clone(), losses: Vec::new() },
        };
        json = Some(update.json);
        losses.extend(update.losses);
    }
    Ok(Update { json: json.unwrap_or_default(), losses })
}

fn update_with<T: DeserializeOwned + Serialize>(
    key: &str,
    stored: &[u8],
    json: Bytes,
    marked: MarkedEncoder<'_>,
) -> Result<Update> {
    let given = Update { json, losses: Vec::new() };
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
        lossy_columns: Vec::new(),
    };
    let json = row.merge(&known, &new, json)?;
    let json = within_limit("value with the columns that it keeps", json)?;
    let type_name = row.type_name;
    let to_loss = |(column, parts)| DroppedFields { key: key.to_owned(), column, type_name, parts };
    let columns = row.lossy_columns.into_iter().filter(|_| !key.starts_with(OWN_PREFIX));
    Ok(Update { json, losses: columns.map(to_loss).collect() })
}

/// A stored row, and the means to learn how its type reads it.
struct StoredRow<'a> {
    json: &'a str,
    type_name: &'static str,
    round_trip: fn(&[u8]) -> Option<String>,
    /// Whether the type reads each path that has been probed.
    is_read: HashMap<Vec<String>, bool>,
    decoded_bytes: usize,
    /// The written columns that lose nested fields or variants which the type does not know. The name is
    /// empty if the value is not an object.
    lossy_columns: Vec<(String, BTreeSet<Dropped>)>,
}

impl<'a> StoredRow<'a> {
    /// Returns `given` with the columns that are kept. `new` is `given` with marks.
    fn merge(&mut self, known: &str, new: &str, given: &str) -> Result<String> {
        let [Some(known), Some(new), Some(row)] = [known, new, given].map(members) else {
            let is_kept = self.is_unchanged("", None, self.json, known, new)?;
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
                    let field = is_struct.then_some(&column);
                    self.is_unchanged(&name, field, column.json, known.get(), new.get())?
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
        field: Option<&StoredField<'a>>,
        stored: &'a str,
        known: &str,
        new: &str,
    ) -> Result<bool> {
        let mut is_unchanged = known == new;
        let mut differences = differences(stored, known, field);
        if !differences.is_empty() {
            let removed = removed_parts(stored, known, new);
            differences.retain(|difference| !is_within(&removed, difference.json));
        }
        if differences.is_empty() {
            return Ok(false);
        }
        self.probe(differences.iter().filter_map(|it| it.unwritten_field().cloned()))?;
        let mut unknown = BTreeSet::new();
        for difference in differences {
            match (difference.kind, difference.within) {
                (DifferenceKind::Notation, _) => {}
                (DifferenceKind::Unwritten { field, .. }, _) if field.json == "null" => {}
                (_, Some(computed)) if !self.reads(&computed)? => is_unchanged = false,
                (DifferenceKind::Unwritten { field, .. }, _) if self.reads(&field)? => {
                    is_unchanged &= EMPTY_VALUES.contains(&field.json);
                }
                (DifferenceKind::Unwritten { field, .. }, _) => {
                    unknown.insert(Dropped::Field(field.path));
                }
                (DifferenceKind::Value, within) => {
                    let path = within.map_or_default(|field| field.path);
                    let text = serde_json::from_str(difference.json);
                    unknown
                        .insert(text.map_or(Dropped::Other, |text| Dropped::Text { path, text }));
                }
            }
        }
        if !unknown.is_empty() && !is_unchanged {
            self.lossy_columns.push((name.to_owned(), unknown));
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
                 decodes more than the limit of {DECODED_BYTES_MAX} bytes. Use `replace`",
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

/// Returns whether `json` lies in one of `parts`, which are ascending slices of the same row.
fn is_within(parts: &[&str], json: &str) -> bool {
    let earlier = &parts[..parts.partition_point(|part| part.as_ptr() <= json.as_ptr())];
    earlier.last().is_some_and(|part| part.as_bytes().as_ptr_range().contains(&json.as_ptr()))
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
