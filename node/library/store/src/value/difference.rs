//! Finds the parts of *stored* JSON that its type does not reproduce. The *known* JSON is the result
//! of decoding it, and of [encoding it with marks](super::canonical::encode_marked).

use std::collections::{BTreeMap, HashSet};

use hearthdb_model::index::Cast;
use serde_json::value::RawValue;

use super::canonical::STRUCT_MARK;

/// The members of an object, as slices of its text.
pub(super) type Members<'a> = BTreeMap<String, &'a RawValue>;

/// Returns `None` unless `json` is an object.
pub(super) fn members(json: &str) -> Option<Members<'_>> {
    json.starts_with('{').then(|| serde_json::from_str(json).ok())?
}

fn elements(json: &str) -> Option<Vec<&RawValue>> {
    json.starts_with('[').then(|| serde_json::from_str(json).ok())?
}

/// A field of a struct.
#[derive(Clone)]
pub(super) struct StoredField<'a> {
    /// The names of the fields that lead to it, without indexes and the keys of maps.
    pub path: Vec<String>,
    /// Its value, as a slice of the row.
    pub json: &'a str,
}

impl<'a> StoredField<'a> {
    pub(super) fn new(parent: Option<&Self>, name: &str, value: &'a RawValue) -> Self {
        let mut path = parent.map_or_default(|parent| parent.path.clone());
        path.push(name.to_owned());
        Self { path, json: value.get() }
    }
}

pub(super) struct Difference<'a> {
    pub kind: DifferenceKind<'a>,
    /// The stored value that differs, as a slice of the row.
    pub json: &'a str,
    /// The innermost field around it that the type writes.
    pub within: Option<StoredField<'a>>,
}

pub(super) enum DifferenceKind<'a> {
    /// A struct has a field that its type does not write.
    Unwritten { field: StoredField<'a>, is_flattened: bool },
    /// The type writes the same value in another notation, such as `1.1` for `1.10`.
    Notation,
    /// The type writes another value, or none.
    Value,
}

impl<'a> Difference<'a> {
    pub(super) fn unwritten_field(&self) -> Option<&StoredField<'a>> {
        let DifferenceKind::Unwritten { field, .. } = &self.kind else { return None };
        Some(field)
    }
}

/// Compares two values that are within `field`. A stored null has nothing to lose.
pub(super) fn differences<'a>(
    stored: &'a str,
    known: &str,
    field: Option<&StoredField<'a>>,
) -> Vec<Difference<'a>> {
    let mut found = Vec::new();
    if stored == known || stored == "null" {
        return found;
    }
    let difference = |kind, json| Difference { kind, json, within: field.cloned() };
    if let (Some(stored), Some(known)) = (members(stored), members(known)) {
        let mark = known.get(STRUCT_MARK).map(|mark| mark.get());
        for (name, value) in stored {
            let member = StoredField::new(field, &name, value);
            match (known.get(&name), mark) {
                (Some(known), Some(_)) => {
                    found.extend(differences(member.json, known.get(), Some(&member)));
                }
                (Some(known), None) => found.extend(differences(member.json, known.get(), field)),
                (None, Some(mark)) => {
                    let is_flattened = mark == "true";
                    let kind = DifferenceKind::Unwritten { field: member, is_flattened };
                    found.push(difference(kind, value.get()));
                }
                (None, None) => found.push(difference(DifferenceKind::Value, value.get())),
            }
        }
    } else if let (Some(stored), Some(known)) = (elements(stored), elements(known)) {
        // A set reorders its elements.
        let reproduced: HashSet<_> = known.iter().map(|element| element.get()).collect();
        for (index, element) in stored.into_iter().enumerate() {
            if !reproduced.contains(element.get()) {
                let known = known.get(index).map_or("null", |element| element.get());
                found.extend(differences(element.get(), known, field));
            }
        }
    } else if is_same_value(stored, known) {
        found.push(difference(DifferenceKind::Notation, stored));
    } else {
        found.push(difference(DifferenceKind::Value, stored));
    }
    found
}

/// Returns the parts of `stored` that a write of `new` removes or overwrites as a whole, in their order.
pub(super) fn removed_parts<'a>(stored: &'a str, known: &str, new: &str) -> Vec<&'a str> {
    if known == new {
        return Vec::new();
    }
    if let (Some(stored), Some(known), Some(new)) = (members(stored), members(known), members(new))
    {
        let of_member =
            |(name, value): (String, &'a RawValue)| match (known.get(&name), new.get(&name)) {
                (Some(known), Some(new)) => removed_parts(value.get(), known.get(), new.get()),
                (Some(_), None) => vec![value.get()],
                (None, _) => Vec::new(),
            };
        let mut parts = Vec::from_iter(stored.into_iter().flat_map(of_member));
        parts.sort_by_key(|part| part.as_ptr());
        return parts;
    }
    match (elements(stored), elements(known), elements(new)) {
        (Some(stored), Some(known), Some(new)) => removed_elements(&stored, &known, &new),
        _ if known.starts_with(['{', '[']) && new.starts_with(['{', '[']) => Vec::new(),
        _ => vec![stored],
    }
}

/// Elements have no identity, so one counts as removed only if no remaining or new element can be it.
fn removed_elements<'a>(
    stored: &[&'a RawValue],
    known: &[&RawValue],
    new: &[&RawValue],
) -> Vec<&'a str> {
    let [stored_set, known_set, new_set] =
        [stored, known, new].map(|list| HashSet::<_>::from_iter(list.iter().map(|it| it.get())));
    if !new_set.is_subset(&known_set) {
        return Vec::new();
    }
    let are_all_removed = new_set.is_subset(&stored_set);
    let is_removed = |(index, element): &(usize, &&RawValue)| {
        // A set reorders its elements, so the one at the same index may be another.
        let is_same = |known: &&&RawValue| {
            let found = differences(element.get(), known.get(), None);
            !found.iter().any(|difference| matches!(difference.kind, DifferenceKind::Value))
        };
        let same = known.get(*index).filter(is_same);
        same.map_or(are_all_removed, |known| !new_set.contains(known.get()))
    };
    stored.iter().enumerate().filter(is_removed).map(|(_, element)| (*element).get()).collect()
}

fn is_same_value(a: &str, b: &str) -> bool {
    let text = |json| serde_json::from_str::<String>(json).ok();
    let term = |cast: Cast, json: &str| {
        let mut term = String::new();
        cast.append_part(&mut term, json.as_bytes()).ok().map(|()| term)
    };
    let is_same_term = |cast| term(cast, a).is_some_and(|part| Some(part) == term(cast, b));
    (text(a).is_some() && text(a) == text(b))
        || is_same_term(Cast::Number)
        || is_same_term(Cast::Time)
}
