//! Keeps the fields of a stored value that its type does not know.
//!
//! This is a three-way merge of the *stored* JSON, the *known* JSON that results from decoding and
//! encoding it, and the *new* JSON. A field that only the first has is a candidate. It may also be
//! an alias, or a field that the type reads but omits, so it is kept only if a probe shows that the
//! type ignores it. Observing the deserializer, as `serde_ignored` does, would miss everything that
//! serde buffers: flattened structs, and internally tagged and untagged enums.
//!
//! A scalar that decoding changed and the application did not is a candidate too. That keeps a variant
//! which `#[serde(other)]` reads as its fallback.
//!
//! One rule covers every stored part without a counterpart in the new JSON: if it contains anything
//! unknown and the application has not removed it, it is put back, or else the write is refused.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::ptr;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::probe::{Name, Probe};
use super::skipped::writable_names;
use super::tree::{Tree, hash, span};
use super::{canonical, elements, within_limit};
use crate::{Code, Error, Result};

/// Returns `new` with the parts of `stored` that `T` ignores, or unchanged if `stored` is not a `T`.
pub(crate) fn keep_unknown_fields<T>(stored: &[u8], new: Bytes) -> Result<Bytes>
where
    T: DeserializeOwned + Serialize,
{
    let Ok(value) = serde_json::from_slice::<T>(stored) else { return Ok(new) };
    let known = canonical::encode(&value).map(|it| it.json);
    // The common case ends here: the type writes exactly what it has read.
    let Some(known) = known.ok().filter(|known| known.as_bytes() != stored) else {
        return Ok(new);
    };
    let [Ok(stored), Ok(known), Ok(tree)] = [stored, known.as_bytes(), &new].map(Tree::parse)
    else {
        return Ok(new.clone());
    };
    let digest = known.digest();
    let writable = LazyCell::new(|| writable_names(&value, &known));
    let probe = Probe::new::<T>(stored.text, digest, &writable);
    let mut merge = Merge { probe, groups: BTreeMap::new() };
    if stored.digest() != digest {
        merge.visit([&stored, &known, &tree], 0)?;
    }
    if merge.groups.is_empty() {
        return Ok(new.clone());
    }
    let groups = Vec::from_iter(merge.groups.into_values());
    let merged = add_ignored(tree.text, &groups, &mut merge.probe)?;
    within_limit("value with its unknown fields", merged)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Edit<'a> {
    AddField(&'a str),
    /// Adds a known field whose object or array has unknown parts.
    AddSkipped(&'a str),
    AddElement,
    Replace,
}

struct Candidate<'a> {
    edit: Edit<'a>,
    /// The slice of the new JSON that `value` would be added to, or replace.
    target: &'a str,
    value: &'a str,
}

impl Candidate<'_> {
    fn replaced_span(&self, new: &str) -> Range<usize> {
        let target = span(new, self.target);
        if self.edit == Edit::Replace { target } else { target.end - 1..target.end - 1 }
    }

    fn text(&self) -> String {
        match self.edit {
            Edit::AddField(name) | Edit::AddSkipped(name) => {
                format!("{}:{}", Value::from(name), self.value)
            }
            Edit::AddElement | Edit::Replace => self.value.to_owned(),
        }
    }
}

/// The same part of the stored, the known and the new JSON. Within a field that the known JSON
/// skips, the new JSON stands in for it.
type Versions<'a> = [&'a Tree<'a>; 3];

/// The search for candidates.
struct Merge<'a> {
    probe: Probe<'a>,
    /// The candidates that are kept or dropped together.
    groups: BTreeMap<(Edit<'a>, u64), Vec<Candidate<'a>>>,
}

impl<'a> Merge<'a> {
    fn add(&mut self, edit: Edit<'a>, group: u64, [from, to]: [&Tree<'a>; 2]) {
        let candidate = Candidate { edit, target: to.text, value: from.text };
        self.groups.entry((edit, group)).or_default().push(candidate);
    }

    fn visit(&mut self, versions: Versions<'a>, path: u64) -> Result<()> {
        let [stored, known, new] = versions;
        // A default for null must be written, so that indexes see it.
        if stored.text == known.text
            || stored.text == "null"
            || (ptr::eq(known, new) && !self.probe.has_unknown(stored, None, path)?)
        {
            return Ok(());
        }
        if known.is_object() && new.is_object() {
            self.visit_object(versions, path)?;
        } else if versions.iter().all(|it| it.is_array()) {
            self.visit_array(versions, path)?;
        } else if known.text == new.text && !known.is_array() {
            self.add(Edit::Replace, hash((path, new.text)), [stored, new]);
        }
        Ok(())
    }

    fn visit_object(&mut self, [stored, known, new]: Versions<'a>, path: u64) -> Result<()> {
        let (path, tags) = self.probe.variant_path(stored, path)?;
        let missing = self.probe.missing_names(stored, Some(known), path)?;
        let names = known.fields.keys().chain(new.fields.keys()).map(String::as_str);
        let added = Vec::from_iter(names.filter(|it| !stored.fields.contains_key(*it)));
        // A newly assigned variant may know a field, which the other objects must not lose with it.
        let new_tags =
            Vec::from_iter(tags.iter().map(|tag| new.fields.get(*tag).map(|it| it.text)));
        let shape = hash((path, new_tags, Vec::from_iter(new.fields.keys())));
        for (name, field) in &stored.fields {
            let kind = missing.get(name.as_str());
            let current = match kind {
                None if field.text == known.fields[name].text => continue,
                Some(Name::Ignored) if !new.fields.contains_key(name) => {
                    self.add(Edit::AddField(name), shape, [field, new]);
                    continue;
                }
                Some(Name::Fallback) if known.text == new.text && !ptr::eq(known, new) => {
                    self.add(Edit::Replace, shape, [stored, new]);
                    break;
                }
                Some(Name::Fallback) if is_fallback_removed([stored, known, new]) => continue,
                Some(Name::Fallback) => return Err(unknown_key(name)),
                Some(Name::Known) if !self.probe.is_map_or_set(stored, path)? => {
                    self.probe.current_name(stored, name, &added, path)?
                }
                _ => name,
            };
            let is_writable =
                if known.fields.contains_key(current) || new.fields.contains_key(current) {
                    None
                } else {
                    self.probe.is_writable(stored, known, name, path)?
                };
            let path = self.probe.field_path(stored, current, path)?;
            match (known.fields.get(current), new.fields.get(current)) {
                (known, Some(new)) => self.visit([field, known.unwrap_or(new), new], path)?,
                (Some(known), None)
                    if known.is_scalar() || self.probe.omitting_removes(stored, name, path)? => {}
                (None, None) if is_writable == Some(false) => {}
                (known, None) if !self.probe.has_unknown(field, known, path)? => {}
                (Some(_), None) => return Err(skipped(&self.probe, name)),
                (None, None) if field.is_scalar() => {
                    self.add(Edit::AddField(name), shape, [field, new])
                }
                (None, None) => self.add(Edit::AddSkipped(name), shape, [field, new]),
            }
        }
        Ok(())
    }

    fn visit_array(&mut self, [stored, known, new]: Versions<'a>, path: u64) -> Result<()> {
        let in_known = elements::after_decoding(stored, &known.elements, path, &mut self.probe)?;
        let sequence = self.probe.sequence(stored, path)?;
        // The order within a set may be random, so it must not identify an element.
        let compares_text = elements::has_permutations(&known.elements)
            && !self.probe.contains_set(stored, path)?;
        let id = elements::unique_id(&known.elements);
        let origins =
            elements::before_editing(&known.elements, &new.elements, sequence, compares_text);
        let in_new: HashMap<_, _> = origins.into_iter().zip(&new.elements).collect();
        let has_added = in_new.contains_key(&None);
        let mut visited = HashMap::new();
        for (index, (element, origin)) in stored.elements.iter().zip(in_known).enumerate() {
            let path = self.probe.element_path(stored, index, path)?;
            let Some(known) = origin.map(|index| &known.elements[index]) else {
                if self.probe.has_unknown(element, None, path)? {
                    self.add(Edit::AddElement, path, [element, new]);
                }
                continue;
            };
            let mut has_unknown = |part| self.probe.has_unknown(part, Some(known), path);
            let edited =
                in_new.get(&origin).filter(|it| !known.is_scalar() || it.text == known.text);
            match (edited, visited.insert(origin, element)) {
                (Some(edited), None) => self.visit([element, known, edited], path)?,
                (Some(_), Some(twin)) if has_unknown(element)? || has_unknown(twin)? => {
                    self.add(Edit::AddElement, path, [element, new]);
                }
                (None, _)
                    if has_added
                        && !known.is_scalar()
                        && id(known).is_none()
                        && has_unknown(element)? =>
                {
                    let problem = "it is unclear whether the element was edited or replaced. Give \
                        the elements a unique field `id`";
                    return Err(refusal(&self.probe, "an array element", problem));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Whether the application has removed the entry that a map's unknown keys were read as.
fn is_fallback_removed([stored, known, new]: Versions<'_>) -> bool {
    let mut keys = known.fields.keys().filter(|key| !stored.fields.contains_key(*key)).peekable();
    new.fields.is_empty()
        || (keys.peek().is_some() && keys.all(|key| !new.fields.contains_key(key)))
}

fn refusal(probe: &Probe<'_>, part: &str, problem: &str) -> Error {
    let detail = format!(
        "value: {part} contains a field or variant that {} does not know, and {problem}, or drop \
        unknown fields with Transaction::replace",
        probe.type_name
    );
    Error::new(Code::UnexpectedValue, detail)
}

fn skipped(probe: &Probe<'_>, name: &str) -> Error {
    let problem = "its new value is skipped. Remove its skip_serializing_if";
    refusal(probe, &format!("the field {name:?}"), problem)
}

fn unknown_key(name: &str) -> Error {
    let detail = format!(
        "value: a changed map has the key {name:?}, which its type reads as a fallback variant. \
        Use strings as its keys, or drop the key with Transaction::replace"
    );
    Error::new(Code::UnexpectedValue, detail)
}

/// Returns `new` with the groups that do not affect decoding, which it finds by bisection.
fn add_ignored(new: &str, groups: &[Vec<Candidate<'_>>], probe: &mut Probe<'_>) -> Result<String> {
    let expected = probe.read(new)?;
    let (mut result, mut kept, mut pending) = (new.to_owned(), Vec::new(), vec![groups]);
    while let Some(groups) = pending.pop() {
        let mut edits: Vec<_> = kept.iter().copied().chain(groups.iter().flatten()).collect();
        edits.sort_by_key(|edit| edit.replaced_span(new).start);
        let merged = splice(new, &edits);
        if expected.is_some() && probe.read(&merged)? == expected {
            (result, kept) = (merged, edits);
        } else if groups.len() > 1 {
            pending.extend(groups.chunks(groups.len().div_ceil(2)).rev());
        } else if let Edit::AddSkipped(name) = groups[0][0].edit {
            return Err(skipped(probe, name));
        } else if groups[0][0].edit == Edit::AddElement {
            let problem = "it is one of several that the type cannot tell apart. Give the elements \
                distinct fields `id`";
            return Err(refusal(probe, "a changed array element", problem));
        }
    }
    Ok(result)
}

/// Applies `edits`, which are in the order of their spans. Skips those within a replaced part.
fn splice(new: &str, edits: &[&Candidate<'_>]) -> String {
    let (mut json, mut copied) = (String::new(), 0);
    for candidate in edits {
        let replaced = candidate.replaced_span(new);
        let Some(before) = new.get(copied..replaced.start) else { continue };
        json += before;
        copied = replaced.end;
        if candidate.edit != Edit::Replace && !json.ends_with(['{', '[']) {
            json.push(',');
        }
        json += &candidate.text();
    }
    json + &new[copied..]
}
