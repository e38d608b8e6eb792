//! Finds out how a type treats a part of its JSON, by decoding variations of it.
//!
//! A *path* is a hash of the fields and variants that lead to a part, without indexes and the keys of
//! maps. It stands in for the part's type, so that a longer array or map needs no more probes.

use std::any::type_name;
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Deref;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::canonical;
use super::skipped::WritableNames;
use super::tree::{Tree, hash, span};
use crate::{Code, Error, Result};

/// Limits the time for one value.
const PROBED_BYTES_MAX: usize = 64 << 20;
/// A name that no field or variant has.
const UNKNOWN_NAME: &str = "\0?";
/// An object with more fields is assumed to contain a flattened map.
const STRUCT_FIELDS_MAX: usize = 128;

/// Decodes JSON as a `T`, and encodes it again.
fn round_trip<T: DeserializeOwned + Serialize>(json: &[u8]) -> serde_json::Result<String> {
    Ok(canonical::encode(&serde_json::from_slice::<T>(json)?)?.json)
}

/// How a type reads the name of a stored field.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Name {
    Known,
    Ignored,
    /// It is the key of a map, and an unknown variant.
    Fallback,
}

/// How a type reads an array.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Sequence {
    List,
    /// An index means nothing.
    Set,
    /// An index is like the name of a field.
    Tuple,
}

/// Answers questions about parts of the stored JSON.
pub(super) struct Probe<'a> {
    pub type_name: &'static str,
    round_trip: fn(&[u8]) -> serde_json::Result<String>,
    stored: &'a str,
    known_digest: u64,
    /// Computed on first use.
    writable: &'a dyn Deref<Target = WritableNames>,
    answers: HashMap<u64, bool>,
    probed_bytes: usize,
}

impl<'a> Probe<'a> {
    pub fn new<T: DeserializeOwned + Serialize>(
        stored: &'a str,
        known_digest: u64,
        writable: &'a dyn Deref<Target = WritableNames>,
    ) -> Self {
        let (type_name, answers) = (type_name::<T>(), HashMap::new());
        Self {
            type_name,
            round_trip: round_trip::<T>,
            stored,
            known_digest,
            writable,
            answers,
            probed_bytes: 0,
        }
    }

    /// Returns the digest of what the type reads, or `None` if it refuses `json`.
    pub fn read(&mut self, json: &str) -> Result<Option<u64>> {
        let known = self.decode(json)?.ok();
        Ok(known.and_then(|known| Some(Tree::parse(known.as_bytes()).ok()?.digest())))
    }

    fn decode(&mut self, json: &str) -> Result<serde_json::Result<String>> {
        self.probed_bytes += json.len();
        if self.probed_bytes > PROBED_BYTES_MAX {
            let detail = format!(
                "value: finding the stored fields that {} does not know would decode more than \
                {PROBED_BYTES_MAX} bytes. Write it with Transaction::replace, which drops them",
                self.type_name
            );
            return Err(Error::new(Code::BodyTooLarge, detail));
        }
        let result = (self.round_trip)(json.as_bytes());
        // Decoding stops at an error.
        if let Err(error) = &result
            && error.line() == 1
        {
            self.probed_bytes -= json.len().saturating_sub(error.column());
        }
        Ok(result)
    }

    fn replacing(&self, part: &Tree<'_>, json: &str) -> String {
        let span = span(self.stored, part.text);
        [&self.stored[..span.start], json, &self.stored[span.end..]].concat()
    }

    /// Reads the stored JSON with `json` in place of `part`.
    pub fn read_with(&mut self, part: &Tree<'_>, json: &str) -> Result<Option<u64>> {
        self.read(&self.replacing(part, json))
    }

    fn reads_alike(&mut self, part: &Tree<'_>, json: &str) -> Result<bool> {
        Ok(self.read_with(part, json)? == Some(self.known_digest))
    }

    fn cached(
        &mut self,
        question: impl Hash,
        ask: impl FnOnce(&mut Self) -> Result<bool>,
    ) -> Result<bool> {
        let key = hash(question);
        let answer = self.answers.get(&key).copied().map_or_else(|| ask(self), Ok)?;
        self.answers.insert(key, answer);
        Ok(answer)
    }

    /// Whether repeating the contents of an object or array has no effect.
    pub fn is_map_or_set(&mut self, part: &Tree<'_>, path: u64) -> Result<bool> {
        if part.fields.is_empty() && part.elements.is_empty() {
            return Ok(false);
        }
        self.cached(("repeats", path, part.is_object()), |it| it.reads_alike(part, &repeated(part)))
    }

    /// Adds the variant of `object` to its path, because variants may give a name different types.
    /// Also returns the names of its tags.
    pub fn variant_path<'t>(
        &mut self,
        object: &'t Tree<'_>,
        mut path: u64,
    ) -> Result<(u64, Vec<&'t str>)> {
        let (fields, mut tags) = (&object.fields, Vec::new());
        if !(1..=STRUCT_FIELDS_MAX).contains(&fields.len()) || self.is_map_or_set(object, path)? {
            return Ok((path, tags));
        }
        if self.fails_with(object, "[[]]", "untagged enum", path)? {
            // Any value may select the variant, so no two objects share their answers.
            return Ok((hash((path, object.text)), tags));
        }
        for (name, field) in fields.iter().filter(|it| it.1.text.starts_with('"')) {
            let field_path = hash((path, name));
            // An adjacent tag is read like any other enum, but has only its content beside it.
            if self.fails_with(field, "true", "variant identifier", field_path)?
                || (fields.len() == 2
                    && fields.values().any(|it| !it.is_scalar())
                    && self.fails_with(object, "true", "adjacently tagged", path)?)
            {
                path = hash((field_path, field.text));
                tags.push(name.as_str());
            }
        }
        Ok((path, tags))
    }

    /// Whether `json` in place of `part` causes an error that contains `message`.
    fn fails_with(
        &mut self,
        part: &Tree<'_>,
        json: &str,
        message: &str,
        path: u64,
    ) -> Result<bool> {
        self.cached((message, path), |probe| {
            let result = probe.decode(&probe.replacing(part, json))?;
            Ok(result.is_err_and(|error| error.to_string().contains(message)))
        })
    }

    pub fn field_path(&mut self, object: &Tree<'_>, name: &str, path: u64) -> Result<u64> {
        let is_map = object.fields.len() > STRUCT_FIELDS_MAX || self.is_map_or_set(object, path)?;
        Ok(hash((path, (!is_map).then_some(name))))
    }

    /// Classifies the names of `object` that `known` lacks.
    pub fn missing_names<'t>(
        &mut self,
        object: &'t Tree<'_>,
        known: Option<&Tree<'_>>,
        path: u64,
    ) -> Result<HashMap<&'t str, Name>> {
        let is_missing = |name: &&str| known.is_none_or(|it| !it.fields.contains_key(*name));
        let names = Vec::from_iter(object.fields.keys().map(String::as_str).filter(is_missing));
        let are_ignored = names.is_empty() || self.ignores(object, &names, path)?;
        let shape = hash((path, Vec::from_iter(object.fields.keys())));
        let classify = |name| {
            if are_ignored || self.ignores(object, &[name], shape)? {
                return Ok((name, Name::Ignored));
            }
            let is_fallback = self.cached(("key", path, name), |probe| {
                Ok(probe.reads_alike(object, &renamed(object, name, &[UNKNOWN_NAME]))?
                    && probe.reads_alike(object, &renamed(object, name, &[name, name]))?)
            })?;
            Ok((name, if is_fallback { Name::Fallback } else { Name::Known }))
        };
        names.into_iter().map(classify).collect()
    }

    /// A struct refuses a known field that occurs twice. A map refuses the value, or changes.
    fn ignores(&mut self, object: &Tree<'_>, names: &[&str], path: u64) -> Result<bool> {
        self.cached(("ignores", path, names), |probe| {
            let again = names.iter().map(|name| format!(",{}:[[]]", Value::from(*name)));
            let open = &object.text[..object.text.len() - 1];
            probe.reads_alike(object, &format!("{open}{}}}", String::from_iter(again)))
        })
    }

    /// Returns the one of the `added` names that `name` is an alias of, or else `name`.
    pub fn current_name<'n>(
        &mut self,
        object: &Tree<'_>,
        name: &'n str,
        added: &[&'n str],
        path: u64,
    ) -> Result<&'n str> {
        for current in added {
            let is_alias = self.cached(("alias", path, name, current), |probe| {
                Ok(probe.reads_alike(object, &renamed(object, name, &[current]))?
                    && probe.read_with(object, &renamed(object, name, &[name, current]))?.is_none())
            })?;
            if is_alias {
                return Ok(current);
            }
        }
        Ok(name)
    }

    /// Whether omitting the field `name` removes its contents, instead of standing for a default.
    pub fn omitting_removes(
        &mut self,
        object: &Tree<'_>,
        name: &str,
        field_path: u64,
    ) -> Result<bool> {
        let field = &object.fields[name];
        self.cached(("removes", field_path), |probe| {
            let omitted = probe.read_with(object, &renamed(object, name, &[]))?;
            let empty = if field.is_array() { "[]" } else { "{}" };
            // It belongs to another variant, or is an entry of a map, an option or a collection.
            Ok(omitted.is_none()
                || probe.reads_alike(object, &renamed(object, name, &[name, name]))?
                || omitted == probe.read_with(field, "null")?
                || (omitted == probe.read_with(field, empty)?
                    && (field.is_array() || probe.is_map_or_set(field, field_path)?)))
        })
    }

    /// Whether the type can write the field `name` that `known` lacks, if that matters and serde tells.
    pub fn is_writable(
        &mut self,
        object: &Tree<'_>,
        known: &Tree<'_>,
        name: &str,
        path: u64,
    ) -> Result<Option<bool>> {
        let (field, writable) = (&object.fields[name], self.writable);
        let is_plain =
            field.fields.is_empty() && field.elements.is_empty() && !field.text.starts_with('"');
        if is_plain || known.fields.contains_key(name) {
            return Ok(None);
        }
        let Some(names) = writable.get(&known.text.as_ptr()) else { return Ok(None) };
        let added = names.iter().map(String::as_str).filter(|it| !object.fields.contains_key(*it));
        if names.iter().any(|it| it == name) {
            return Ok(Some(true));
        }
        let current = self.current_name(object, name, &Vec::from_iter(added), path)?;
        Ok((!known.fields.contains_key(current)).then_some(current != name))
    }

    /// Whether `part` contains an unknown field or variant. `known` is what the type writes for it.
    pub fn has_unknown(
        &mut self,
        part: &Tree<'_>,
        known: Option<&Tree<'_>>,
        path: u64,
    ) -> Result<bool> {
        if known.is_some_and(|known| known.digest() == part.digest()) {
            return Ok(false);
        }
        if part.text.starts_with('"') {
            return self.is_fallback(part, path);
        }
        let (path, _) = self.variant_path(part, path)?;
        if self.missing_names(part, known, path)?.values().any(|name| *name != Name::Known) {
            return Ok(true);
        }
        for (name, field) in &part.fields {
            if let Some(known) = known
                && self.is_writable(part, known, name, path)? == Some(false)
            {
                continue;
            }
            let path = self.field_path(part, name, path)?;
            if self.has_unknown(field, known.and_then(|it| it.fields.get(name)), path)? {
                return Ok(true);
            }
        }
        for (index, element) in part.elements.iter().enumerate() {
            let path = self.element_path(part, index, path)?;
            if self.has_unknown(element, known.and_then(|it| it.elements.get(index)), path)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a field or element of `part` is a set, at any depth.
    pub fn contains_set(&mut self, part: &Tree<'_>, path: u64) -> Result<bool> {
        let (path, _) = self.variant_path(part, path)?;
        let mut children = Vec::new();
        for (name, field) in &part.fields {
            children.push((field, self.field_path(part, name, path)?));
        }
        for (index, element) in part.elements.iter().enumerate() {
            children.push((element, self.element_path(part, index, path)?));
        }
        for (child, path) in children {
            if (child.is_array() && self.is_map_or_set(child, path)?)
                || self.contains_set(child, path)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn sequence(&mut self, array: &Tree<'_>, path: u64) -> Result<Sequence> {
        if self.is_map_or_set(array, path)? {
            return Ok(Sequence::Set);
        }
        let is_tuple = !array.elements.is_empty()
            && self.cached(("tuple", path), |probe| {
                Ok(probe.read_with(array, "[]")?.is_none()
                    && probe.read_with(array, &repeated(array))?.is_none())
            })?;
        Ok(if is_tuple { Sequence::Tuple } else { Sequence::List })
    }

    pub fn element_path(&mut self, array: &Tree<'_>, index: usize, path: u64) -> Result<u64> {
        Ok(hash((path, (self.sequence(array, path)? == Sequence::Tuple).then_some(index))))
    }

    fn is_fallback(&mut self, string: &Tree<'_>, path: u64) -> Result<bool> {
        let unknown = Value::from(UNKNOWN_NAME).to_string();
        let has_fallback =
            self.cached(("enum", path), |probe| Ok(probe.read_with(string, &unknown)?.is_some()))?;
        Ok(has_fallback
            && self
                .cached(("variant", path, string.text), |it| it.reads_alike(string, &unknown))?)
    }
}

/// Returns an object or array with its contents twice.
fn repeated(part: &Tree<'_>) -> String {
    format!("{},{}", &part.text[..part.text.len() - 1], &part.text[1..])
}

/// Returns `object` with the field `name` under each of `names`. It keeps the order, because the last
/// of equal keys wins.
fn renamed(object: &Tree<'_>, name: &str, names: &[&str]) -> String {
    let others = object.fields.iter().map(|(key, it)| (&**key, it.text)).filter(|it| it.0 != name);
    let mut fields =
        Vec::from_iter(others.chain(names.iter().map(|key| (*key, object.fields[name].text))));
    fields.sort_by_key(|(_, json)| json.as_ptr());
    let fields = fields.iter().map(|&(key, json)| format!("{}:{json}", Value::from(key)));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}
