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

use std::any::type_name;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::probe::{Probe, Renaming, UNKNOWN_NAME};
use super::tree::{Tree, hash, span};
use super::{elements, within_limit};
use crate::{Code, Error, Result};

/// Returns `new` with the parts of `stored` that `T` ignores, or unchanged if `stored` is not a `T`.
pub(crate) fn keep_unknown_fields<T>(stored: &[u8], new: Bytes) -> Result<Bytes>
where
    T: DeserializeOwned + Serialize,
{
    let probe = Probe::new::<T>();
    let Some(known) = (probe.round_trip)(stored).filter(|known| known.as_bytes() != stored) else {
        return Ok(new);
    };
    let [Ok(stored), Ok(known), Ok(tree)] = [stored, known.as_bytes(), &new].map(Tree::parse)
    else {
        return Ok(new.clone());
    };
    let (groups, renamings) = Default::default();
    let mut merge = Merge { probe, known: known.text, groups, renamings };
    merge.visit([&stored, &known, &tree], 0, false)?;
    if merge.groups.is_empty() {
        return Ok(new.clone());
    }
    let groups = Vec::from_iter(merge.groups.into_values());
    let (merged, kept) = add_ignored(tree.text, &groups, &mut merge.probe)?;
    if let Some(candidate) = kept.iter().find(|candidate| candidate.is_ambiguous) {
        let part = match candidate.edit {
            Edit::AddField(name) => format!("the field {name:?}"),
            Edit::AddElement | Edit::Replace => "a variant".to_owned(),
        };
        let detail = format!(
            "value: an array element has {part} that {} does not know, and it is unclear whether \
            the element was edited or replaced. Give the elements a field `id`, or drop unknown \
            fields with Transaction::replace",
            type_name::<T>()
        );
        return Err(Error::new(Code::UnexpectedValue, detail));
    }
    within_limit("value with its unknown fields", merged)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Edit<'a> {
    AddField(&'a str),
    AddElement,
    Replace,
}

struct Candidate<'a> {
    edit: Edit<'a>,
    /// The slice of the new JSON that `value` would be added to, or replace.
    target: &'a str,
    value: &'a str,
    /// Whether `target` may be another than the one that had the value.
    is_ambiguous: bool,
}

impl Candidate<'_> {
    fn replaced_span(&self, new: &str) -> Range<usize> {
        let target = span(new, self.target);
        if self.edit == Edit::Replace { target } else { target.end - 1..target.end - 1 }
    }

    fn text(&self) -> String {
        match self.edit {
            Edit::AddField(name) => format!("{}:{}", Value::from(name), self.value),
            Edit::AddElement | Edit::Replace => self.value.to_owned(),
        }
    }

    /// Returns a text that affects decoding if the type knows the candidate.
    fn probe_text(&self) -> String {
        match self.edit {
            // A struct refuses a known field that occurs twice. A map refuses the value, or changes.
            Edit::AddField(name) => format!("{0}:[[]],{0}:[[]]", Value::from(name)),
            // Another spelling of a known value is no reason to refuse the write.
            Edit::Replace if self.is_ambiguous => Value::from(UNKNOWN_NAME).to_string(),
            Edit::AddElement | Edit::Replace => self.text(),
        }
    }
}

/// The same part of the stored, the known and the new JSON.
type Versions<'a> = [&'a Tree<'a>; 3];

/// The search for candidates. The *shape* of an object, its depth and names, stands in for its type,
/// so that the number of probes does not grow with the length of an array or map.
struct Merge<'a> {
    probe: Probe,
    known: &'a str,
    /// The candidates that are kept or dropped together.
    groups: BTreeMap<(Edit<'a>, u64), Vec<Candidate<'a>>>,
    /// By stored name and shape.
    renamings: HashMap<(&'a str, u64), Option<Renaming<'a>>>,
}

impl<'a> Merge<'a> {
    fn add(&mut self, edit: Edit<'a>, group: u64, [from, to]: [&Tree<'a>; 2], is_ambiguous: bool) {
        let candidate = Candidate { edit, target: to.text, value: from.text, is_ambiguous };
        self.groups.entry((edit, group)).or_default().push(candidate);
    }

    fn visit(&mut self, versions: Versions<'a>, depth: usize, is_ambiguous: bool) -> Result<()> {
        let [stored, known, new] = versions;
        // A default for null must be written, so that indexes see it.
        if stored.text == known.text || stored.text == "null" {
            return Ok(());
        }
        if known.is_object() && new.is_object() {
            self.visit_object(versions, depth, is_ambiguous)?;
        } else if known.is_array() && new.is_array() {
            self.visit_array(versions, depth, is_ambiguous)?;
        } else if known.text == new.text {
            let group = hash((depth, new.text, is_ambiguous));
            self.add(Edit::Replace, group, [stored, new], is_ambiguous);
        }
        Ok(())
    }

    fn visit_object(
        &mut self,
        [stored, known, new]: Versions<'a>,
        depth: usize,
        is_ambiguous: bool,
    ) -> Result<()> {
        let names = known.fields.keys().map(String::as_str);
        let added = Vec::from_iter(
            names.filter(|it| !stored.fields.contains_key(*it) && new.fields.contains_key(*it)),
        );
        let shape = hash((depth, Vec::from_iter(new.fields.keys()), &added));
        for (name, field) in &stored.fields {
            let mut name = name.as_str();
            if !added.is_empty() && !known.fields.contains_key(name) {
                let renaming = match self.renamings.get(&(name, shape)) {
                    Some(renaming) => *renaming,
                    None => self.probe.renaming(self.known, known, (name, field.text), &added)?,
                };
                self.renamings.insert((name, shape), renaming);
                match renaming {
                    Some(Renaming::Alias(current)) => name = current,
                    Some(Renaming::Fallback) if known.text == new.text && !is_ambiguous => {
                        self.add(Edit::Replace, shape, [stored, new], false);
                        break;
                    }
                    Some(Renaming::Fallback) => return Err(unknown_key(name)),
                    None => {}
                }
            }
            match (known.fields.get(name), new.fields.get(name)) {
                (Some(known), Some(new)) => {
                    self.visit([field, known, new], depth + 1, is_ambiguous)?;
                }
                (None, None) => self.add(Edit::AddField(name), shape, [field, new], is_ambiguous),
                _ => {}
            }
        }
        Ok(())
    }

    fn visit_array(
        &mut self,
        [stored, known, new]: Versions<'a>,
        depth: usize,
        is_ambiguous: bool,
    ) -> Result<()> {
        let (in_stored, dropped) = elements::before_decoding(&stored.elements, &known.elements);
        let in_known = elements::before_editing(&known.elements, &new.elements);
        let pairs = in_known.iter().enumerate().filter_map(|(new, known)| Some(((*known)?, new)));
        for (from, to) in pairs.chain(elements::ambiguous(&known.elements, &in_known)) {
            if let Some(index) = in_stored[from] {
                let versions = [&stored.elements[index], &known.elements[from], &new.elements[to]];
                self.visit(versions, depth + 1, is_ambiguous || in_known[to].is_none())?;
            }
        }
        for index in dropped {
            let group = hash(new.text.as_ptr());
            self.add(Edit::AddElement, group, [&stored.elements[index], new], is_ambiguous);
        }
        Ok(())
    }
}

fn unknown_key(name: &str) -> Error {
    let detail = format!(
        "value: a changed map has the key {name:?}, which its type reads as a fallback variant. \
        Use strings as its keys, or drop the key with Transaction::replace"
    );
    Error::new(Code::UnexpectedValue, detail)
}

/// Returns `new` with the groups that do not affect decoding, which it finds by bisection, and their
/// candidates.
fn add_ignored<'a>(
    new: &str,
    groups: &'a [Vec<Candidate<'a>>],
    probe: &mut Probe,
) -> Result<(String, Vec<&'a Candidate<'a>>)> {
    let expected = probe.read(new)?;
    let (mut result, mut kept, mut pending) = (new.to_owned(), Vec::new(), vec![groups]);
    while let Some(groups) = pending.pop() {
        let mut edits: Vec<_> = kept.iter().copied().chain(groups.iter().flatten()).collect();
        edits.sort_by_key(|edit| edit.replaced_span(new).start);
        let merged = splice(new, &edits, Candidate::text);
        if probe.read(&splice(new, &edits, Candidate::probe_text))? == expected
            && probe.read(&merged)? == expected
            && expected.is_some()
        {
            (result, kept) = (merged, edits);
        } else if groups.len() > 1 {
            pending.extend(groups.chunks(groups.len().div_ceil(2)).rev());
        }
    }
    Ok((result, kept))
}

/// Applies `edits`, which are in the order of their spans. Skips those within a replaced part.
fn splice<'a>(new: &str, edits: &[&Candidate<'a>], text: fn(&Candidate<'a>) -> String) -> String {
    let (mut json, mut copied) = (String::new(), 0);
    for candidate in edits {
        let replaced = candidate.replaced_span(new);
        let Some(before) = new.get(copied..replaced.start) else { continue };
        json += before;
        copied = replaced.end;
        if candidate.edit != Edit::Replace && !json.ends_with(['{', '[']) {
            json.push(',');
        }
        json += &text(candidate);
    }
    json + &new[copied..]
}
