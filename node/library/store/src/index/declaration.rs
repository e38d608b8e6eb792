//! Compares an index with its types and with rows, so that no mistake leaves it silently wrong.

use std::any::type_name;

use hearthdb_model::index::{Cast, Field, IndexDefinition, PartType};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::index::probe::{BOOLEAN, ELEMENT, INTEGER, Kind, LIST, STRING, Shape, probe};
use crate::schema::Defaults;
use crate::value::round_trip;
use crate::{Code, Error, Index, Result};

/// An index that an application declares, and what its types say about the rows.
#[derive(Debug, Clone)]
pub struct Declaration {
    /// Its table, fields and uniqueness.
    pub definition: IndexDefinition,
    /// The fields that a node must fill in, if there may be any.
    pub defaults: Option<Defaults>,
    /// For each name in the path of each field, whether a row may omit it.
    may_omit: Vec<Vec<bool>>,
    coverage: Coverage,
    round_trip: fn(&[u8]) -> Option<String>,
}

/// The rows that belong in an index, according to the type of its first field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    All,
    /// The field is an `Option`.
    Partial,
    /// The probe cannot see the field.
    Unknown,
}

impl<T: Serialize + DeserializeOwned, K, V: DeserializeOwned> Index<T, K, V> {
    /// Fails if the index is invalid, or cannot match `T` and `V`.
    #[doc(hidden)]
    pub fn declaration(&self) -> Result<Declaration, String> {
        let definition = self.definition()?;
        let parts = value_parts::<V>(self.fields.len());
        let parts = parts.map_err(|reason| format!("index {definition}: {reason}"))?;
        let mut may_omit = Vec::new();
        let mut coverage = Coverage::Unknown;
        for (position, (field, part)) in definition.fields().zip(parts).enumerate() {
            let names = Vec::from_iter(field.names());
            let stored = probe::<T>(&names);
            let describe = |reason: String| {
                format!("index {definition}: {}", describe_field::<T>(field.path, &reason))
            };
            if let Some(reason) = mismatch(field, &stored, &part) {
                return Err(describe(reason));
            }
            // Rows without the first field are not in the index. For a later one, a range would
            // include the rows with `None` unexpectedly.
            if position > 0 && stored.is_optional() && !part.is_optional() && !is_opaque(&part) {
                let reason = "can be None. Use an Option for it in the type of the index";
                return Err(describe(reason.to_owned()));
            }
            if let Some(reason) = needs_cast(field, &stored.kind).or(needs_cast(field, &part.kind))
            {
                return Err(describe(reason));
            }

            // The probe misses an `Option` within an opaque type, or behind `deserialize_with`.
            let is_declared_optional = part.is_optional() && !stored.is_optional();
            let is_option =
                |names_left| is_declared_optional || stored.options.contains(&names_left);
            may_omit.push((0..names.len()).rev().map(is_option).collect());
            if position == 0 && ((stored.is_found && stored.is_optional()) || part.is_optional()) {
                coverage = Coverage::Partial;
            } else if position == 0 && !is_opaque(&stored) {
                coverage = Coverage::All;
            }
        }
        let paths = Vec::from_iter(definition.fields().map(|field| field.path));
        let defaults = Defaults::of::<T>(&paths, &[]);
        Ok(Declaration { defaults, definition, may_omit, coverage, round_trip: round_trip::<T> })
    }
}

impl Declaration {
    /// Fails if a row lacks a field that is not optional. The state machine would take it for null.
    pub fn check_put(&self, json: &[u8]) -> Result<()> {
        let Some(field) = self.omitted_field(json) else { return Ok(()) };
        let detail = format!(
            "value: the index {} needs the field {:?}, but the row's JSON lacks it. Check the field's \
             stored name, and remove any skip_serializing_if. If rows may lack it, use an Option, \
             both for the field and in the type of the index",
            self.definition, field.path
        );
        Err(Error::new(Code::InvalidBody, detail).misuse().with_index(self.definition.name()))
    }

    /// Returns a field whose value the index cannot see in a stored row, although the type requires
    /// the field or supplies a value, as with an alias or a default.
    pub fn missing_field(&self, stored: &[u8]) -> Option<Field<'_>> {
        let has_value = |field: Field<'_>, row| field.value(row).is_ok_and(|json| json != b"null");
        let mut empty =
            self.definition.fields().filter(|field| !has_value(*field, stored)).peekable();
        empty.peek()?;
        let Some(known) = (self.round_trip)(stored) else { return self.omitted_field(stored) };
        let known = known.as_bytes();
        let omitted = self.omitted_field(known).filter(|field| field.value(stored).is_err());
        // Without its first field, the row belongs in the index only if the type supplies that.
        let is_member =
            self.definition.fields().next().is_some_and(|first| has_value(first, known));
        omitted.or(empty.find(|field| is_member && has_value(*field, known)))
    }

    /// Like [`Declaration::missing_field`], for the row as it is once its defaults have been filled in.
    pub fn unfillable_field(&self, stored: &[u8]) -> Option<Field<'_>> {
        self.missing_field(stored).and_then(|_| self.missing_field(&self.with_defaults(stored)))
    }

    /// Returns the row with its defaults, or unchanged if they cannot be stored.
    pub fn with_defaults(&self, stored: &[u8]) -> Vec<u8> {
        let defaults = self.defaults.as_ref().zip(str::from_utf8(stored).ok());
        match defaults.map(|(defaults, row)| defaults.complete(row)) {
            Some(Ok(row)) => row.into_bytes(),
            Some(Err(_)) | None => stored.to_vec(),
        }
    }

    /// Returns the number of rows that are missing from a ready index, as far as the counts tell.
    pub fn missing_entries(&self, rows: u64, entries: u64) -> u64 {
        match self.coverage {
            Coverage::All => rows.saturating_sub(entries),
            Coverage::Unknown if entries == 0 => rows,
            Coverage::Unknown | Coverage::Partial => 0,
        }
    }

    fn omitted_field(&self, json: &[u8]) -> Option<Field<'_>> {
        for (position, (field, may_omit)) in
            self.definition.fields().zip(&self.may_omit).enumerate()
        {
            match field.value(json) {
                Err(depth) if !may_omit[depth] => return Some(field),
                // The row does not belong in the index.
                Err(_) | Ok(b"null") if position == 0 => break,
                _ => {}
            }
        }
        None
    }
}

/// Returns the shape that `V`, the value of an index, has for each of its fields.
fn value_parts<V: DeserializeOwned>(fields: usize) -> Result<Vec<Shape>, String> {
    let value = probe::<V>(&[]);
    let parts = match value.kind {
        Kind::Tuple(parts) if parts.len() > 1 => parts,
        Kind::Unknown => vec![value; fields],
        _ => vec![value],
    };
    if parts.len() == fields {
        return Ok(parts);
    }
    let expected = match fields {
        1 => "the type of its one field".to_owned(),
        _ => format!("a tuple of its {fields} fields"),
    };
    Err(format!("its value must be {expected}, not {}", type_name::<V>()))
}

fn is_opaque(shape: &Shape) -> bool {
    matches!(shape.kind, Kind::Unknown)
}

/// Fails if `T` is known to lack the field at `path`.
pub fn check_field_exists<T: DeserializeOwned>(path: &str) -> Result<(), String> {
    let names = Vec::from_iter(path.split('.'));
    let reason = if path.contains([':', ',']) || names.contains(&"") {
        Some("is not a name. Write it like \"address.city\"".to_owned())
    } else {
        absence(&probe::<T>(&names))
    };
    reason.map_or(Ok(()), |reason| Err(describe_field::<T>(path, &reason)))
}

/// Fails unless the field at `path` equals a `V` whenever their JSON is equal, and only then.
pub fn check_equality_field<T: DeserializeOwned, V: DeserializeOwned>(
    path: &str,
) -> Result<(), String> {
    check_field_exists::<T>(path)?;
    let field = Field { path, cast: None };
    let stored = probe::<T>(&Vec::from_iter(field.names()));
    let queried = probe::<V>(&[]);
    let is_exact = |shape: &Shape| matches!(shape.kind, Kind::Scalar(_) | Kind::Unknown);
    let reason = if is_exact(&stored) && is_exact(&queried) {
        mismatch(field, &stored, &queried)
    } else {
        Some("must be a string, an integer or a boolean, and be queried as one".to_owned())
    };
    reason.map_or(Ok(()), |reason| Err(describe_field::<T>(path, &reason)))
}

/// The type of the terms in a search column, as inferred from the row type.
#[derive(Debug, Clone, Copy)]
pub struct ColumnShape {
    /// `None` if the type accepts any JSON.
    pub part_type: Option<PartType>,
    /// The only values of an enum. Empty for any other type.
    pub variants: &'static [&'static str],
    /// Whether the type shows that it has the field. A map or a struct with `flatten` accepts any name.
    pub is_found: bool,
}

/// Fails unless `T` has `field`, and its value can be indexed. Of a list, that concerns the elements.
pub fn check_column<T: DeserializeOwned>(
    field: Field<'_>,
    is_list: bool,
) -> Result<ColumnShape, String> {
    let path = field.path;
    check_field_exists::<T>(path)?;
    let describe = |reason: &str| describe_field::<T>(path, reason);
    let names = Vec::from_iter(field.names());
    let whole = probe::<T>(&names);
    let is_found = whole.is_found;
    let stored = match (&whole.kind, is_list) {
        (Kind::Other(LIST), false) => {
            return Err(describe(&format!("is an array. Write \"{path}[]\"")));
        }
        (_, false) => whole,
        (Kind::Other(LIST) | Kind::Unknown, true) => probe::<T>(&[&names[..], &[ELEMENT]].concat()),
        (kind, true) => {
            return Err(describe(&format!("is {kind}, not a Vec or a set. Remove the []")));
        }
    };
    let reason = mismatch(field, &stored, &Shape::default());
    if let Some(reason) = reason.or_else(|| needs_cast(field, &stored.kind)) {
        return Err(describe(&reason));
    }
    let part_type = match (field.cast, &stored.kind) {
        (Some(Cast::Time), _) | (None, Kind::Scalar(INTEGER)) => Some(PartType::Integer),
        (Some(_), _) | (None, Kind::Scalar(STRING)) => Some(PartType::Text),
        (None, Kind::Scalar(BOOLEAN)) => Some(PartType::Boolean),
        (None, _) => None,
    };
    Ok(ColumnShape { part_type, variants: stored.variants, is_found })
}

fn describe_field<T>(path: &str, reason: &str) -> String {
    format!("the field {path:?} of {} {reason}", type_name::<T>())
}

/// Returns the reason why no row has the field that was probed.
fn absence(stored: &Shape) -> Option<String> {
    if let Some(name) = stored.alias_of {
        return Some(format!(
            "is an alias, and rows are written with the name {name:?}. Keep the stored name of a \
             renamed field with #[serde(rename)] instead"
        ));
    }
    match &stored.kind {
        Kind::Missing(fields) => Some(format!("does not exist. The fields are {fields:?}")),
        Kind::Unknown => None,
        kind => (!stored.is_found).then(|| format!("does not exist, because {kind} has no fields")),
    }
}

/// Returns the reason why a row's field, which is `stored`, cannot be queried by a `part` of the
/// index's value.
fn mismatch(field: Field<'_>, stored: &Shape, part: &Shape) -> Option<String> {
    if let Some(reason) = absence(stored) {
        return Some(reason);
    }
    for (verb, kind) in [("is", &stored.kind), ("is queried by", &part.kind)] {
        let rule = match (kind, field.cast) {
            (Kind::Other(_) | Kind::Tuple(_) | Kind::Missing(_), _) => {
                "Only strings, numbers, booleans and timestamps can be indexed".to_owned()
            }
            (Kind::Float, None) => return needs_cast(field, kind),
            (_, Some(cast)) if !converts(cast, kind) => {
                let advice = needs_cast(Field { cast: None, ..field }, kind);
                return advice.or(Some(format!("{verb} {kind}. Remove the cast {cast}")));
            }
            _ => continue,
        };
        return Some(format!("{verb} {kind}. {rule}"));
    }
    let is_comparable = match (&stored.kind, &part.kind) {
        _ if field.cast.is_some() => true,
        (Kind::Scalar(stored), Kind::Scalar(queried)) => stored == queried,
        (Kind::Scalar(scalar), Kind::Timestamp) | (Kind::Timestamp, Kind::Scalar(scalar)) => {
            *scalar == STRING
        }
        _ => true,
    };
    if !is_comparable {
        let (stored, queried) = (&stored.kind, &part.kind);
        return Some(format!(
            "is {stored}, but is queried by {queried}. Correct the type of the index"
        ));
    }
    // An enum is a string in JSON, so exchanging it with an ID would pass the check above.
    let other_enum = part.enum_name.filter(|_| part.enum_name != stored.enum_name);
    other_enum.filter(|_| !is_opaque(stored)).map(|name| {
        format!("is not of the type {name}. Give the index the types of its fields, in their order")
    })
}

fn converts(cast: Cast, kind: &Kind) -> bool {
    matches!(
        (cast, kind),
        (_, Kind::Unknown | Kind::Scalar(STRING))
            | (Cast::Time, Kind::Timestamp)
            | (Cast::Number, Kind::Decimal | Kind::Float | Kind::Scalar(INTEGER))
    )
}

/// Returns the reason and the remedy if `field` has no cast, but a value of this `kind` needs one.
fn needs_cast(field: Field<'_>, kind: &Kind) -> Option<String> {
    let cast = match (kind, field.cast) {
        (Kind::Timestamp, None) => Cast::Time,
        (Kind::Decimal | Kind::Float, None) => Cast::Number,
        _ => return None,
    };
    let path = field.path;
    Some(format!(
        "holds {kind}, whose JSON does not compare like its value. Write \"{path}{cast}\""
    ))
}
