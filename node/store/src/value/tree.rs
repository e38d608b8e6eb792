//! Parsed JSON that refers to its text, so that numbers stay exact and fields can be spliced in.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;

use serde_json::value::RawValue;

use super::DEPTH_MAX;

pub(super) struct Tree<'a> {
    /// A slice of the document, without surrounding whitespace.
    pub text: &'a str,
    /// Empty unless this is an object.
    pub fields: BTreeMap<String, Tree<'a>>,
    /// Empty unless this is an array.
    pub elements: Vec<Tree<'a>>,
}

impl<'a> Tree<'a> {
    pub fn parse(json: &'a [u8]) -> serde_json::Result<Self> {
        Ok(Self::new(serde_json::from_slice(json)?, 0))
    }

    /// Undecodable JSON is not parsed further: deep nesting, and names with unpaired surrogates.
    fn new(json: &'a RawValue, depth: usize) -> Self {
        let text = json.get();
        let mut tree = Self { text, fields: BTreeMap::new(), elements: Vec::new() };
        let child = |json| Self::new(json, depth + 1);
        if depth < DEPTH_MAX && tree.is_object() {
            let fields: BTreeMap<String, _> = serde_json::from_str(text).unwrap_or_default();
            tree.fields = fields.into_iter().map(|(name, json)| (name, child(json))).collect();
        } else if depth < DEPTH_MAX && tree.is_array() {
            let elements: Vec<_> = serde_json::from_str(text).unwrap_or_default();
            tree.elements = elements.into_iter().map(child).collect();
        }
        tree
    }

    pub fn is_object(&self) -> bool {
        self.text.starts_with('{')
    }

    pub fn is_array(&self) -> bool {
        self.text.starts_with('[')
    }

    pub fn is_scalar(&self) -> bool {
        !self.is_object() && !self.is_array()
    }

    /// Returns a hash of the contents. It ignores order, because that of a `HashSet` is random.
    pub fn digest(&self) -> u64 {
        self.partial_digest(0, &mut |_| true)
    }

    /// Like `digest`, but omits each field unless `includes` accepts the hash of its path.
    pub fn partial_digest(&self, path: u64, includes: &mut impl FnMut(u64) -> bool) -> u64 {
        if self.is_scalar() {
            return hash((path, self.text));
        }
        let mut sum = 0_u64;
        for (name, field) in &self.fields {
            let path = hash((path, name));
            if includes(path) {
                sum = sum.wrapping_add(field.partial_digest(path, includes));
            }
        }
        for element in &self.elements {
            sum = sum.wrapping_add(element.partial_digest(path, includes));
        }
        hash((path, self.is_object(), sum))
    }
}

pub(super) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns the position of `part`, which is a slice of `document`.
pub(super) fn span(document: &str, part: &str) -> Range<usize> {
    let start = part.as_ptr().addr() - document.as_ptr().addr();
    start..start + part.len()
}
