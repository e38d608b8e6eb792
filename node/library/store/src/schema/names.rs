//! The fields and variants that a release knows, which tell an earlier one what it must not drop.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::index::probe::{ELEMENT, probe};

/// Maximum number of lists and maps around an enum whose variants are found.
const CONTAINERS_MAX: usize = 3;

/// The [`Names`] of a release's declared tables, by their prefixes.
pub type TableNames = BTreeMap<String, Names>;

/// The names within a value, whatever lists and maps surround it. It is empty for a type that hides them, as do
/// `serde_json::Value` and `#[serde(flatten)]`. The format is frozen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Names {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, Self>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    variants: BTreeSet<String>,
}

impl Names {
    /// Describes `T`, which has these `field_paths`.
    pub(super) fn of<T: DeserializeOwned>(field_paths: &[Vec<&str>]) -> Self {
        let mut root = Self::default();
        for path in field_paths.iter().map(Vec::as_slice).chain([&[][..]]) {
            let mut names = &mut root;
            for field in path.iter().filter(|field| **field != ELEMENT) {
                names = names.fields.entry((*field).to_owned()).or_default();
            }
            names.variants.extend(variants::<T>(path).iter().map(|name| (*name).to_owned()));
        }
        root
    }

    /// Adds the names of another type for the same value.
    pub fn extend(&mut self, other: &Self) {
        self.variants.extend(other.variants.iter().cloned());
        for (field, names) in &other.fields {
            self.fields.entry(field.clone()).or_default().extend(names);
        }
    }

    /// Returns whether it is certain that there is no field at `path` or, if given, no such `variant` there.
    pub(crate) fn lacks(&self, path: &[String], variant: Option<&str>) -> bool {
        match path.split_first() {
            Some((field, rest)) => match self.fields.get(field) {
                Some(names) => names.lacks(rest, variant),
                None => !self.fields.is_empty(),
            },
            None => {
                variant.is_some_and(|it| !self.variants.is_empty() && !self.variants.contains(it))
            }
        }
    }
}

fn variants<T: DeserializeOwned>(path: &[&str]) -> &'static [&'static str] {
    let shapes =
        (0..=CONTAINERS_MAX).map(|depth| probe::<T>(&[path, &vec![ELEMENT; depth]].concat()));
    let mut variants = shapes.take_while(|shape| shape.is_found).map(|shape| shape.variants);
    variants.find(|variants| !variants.is_empty()).unwrap_or_default()
}
