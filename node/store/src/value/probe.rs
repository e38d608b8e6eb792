//! Finds out how a type treats a part of its JSON, by decoding variations of it.

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::canonical;
use super::tree::{Tree, span};
use crate::{Code, Error, Result};

/// Limits the time for one value.
const PROBED_BYTES_MAX: usize = 64 << 20;
/// A name that no field or variant has.
pub(super) const UNKNOWN_NAME: &str = "\0?";

/// The reason why a type writes a stored field under another name.
#[derive(Clone, Copy)]
pub(super) enum Renaming<'a> {
    /// The stored name is an alias of this one.
    Alias(&'a str),
    /// It is the key of a map, and an unknown variant.
    Fallback,
}

pub(super) struct Probe {
    /// Decodes JSON as the type, and encodes it again.
    pub round_trip: fn(&[u8]) -> Option<String>,
    type_name: &'static str,
    probed_bytes: usize,
}

impl Probe {
    pub fn new<T: DeserializeOwned + Serialize>() -> Self {
        let round_trip = |json: &[u8]| {
            Some(canonical::encode(&serde_json::from_slice::<T>(json).ok()?).ok()?.json)
        };
        Self { round_trip, type_name: type_name::<T>(), probed_bytes: 0 }
    }

    /// Returns the digest of what the type reads, or `None` if it refuses `json`.
    pub fn read(&mut self, json: &str) -> Result<Option<u64>> {
        self.probed_bytes += json.len();
        if self.probed_bytes > PROBED_BYTES_MAX {
            let detail = format!(
                "value: finding the stored fields that {} does not know would decode more than \
                {PROBED_BYTES_MAX} bytes. Write it with Transaction::replace, which drops them",
                self.type_name
            );
            return Err(Error::new(Code::BodyTooLarge, detail));
        }
        let known = (self.round_trip)(json.as_bytes());
        Ok(known.and_then(|known| Some(Tree::parse(known.as_bytes()).ok()?.digest())))
    }

    /// Finds out whether the type has written the `stored` name and value under one of the `added`
    /// names of `object`, which is a part of the `known` JSON.
    pub fn renaming<'a>(
        &mut self,
        known: &str,
        object: &Tree<'_>,
        stored: (&str, &str),
        added: &[&'a str],
    ) -> Result<Option<Renaming<'a>>> {
        let mut read = |fields: Vec<(&str, &str)>| {
            let fields = fields.iter().map(|&(name, json)| format!("{}:{json}", Value::from(name)));
            let (mut json, fields) = (known.to_owned(), Vec::from_iter(fields).join(","));
            json.replace_range(span(known, object.text), &format!("{{{fields}}}"));
            self.read(&json)
        };
        let fields = object.fields.iter().map(|(name, it)| (&**name, it.text)).chain([stored]);
        // A struct refuses an alias until the field that it stands for is removed.
        if read(fields.clone().collect())?.is_none() {
            for name in added {
                if read(fields.clone().filter(|field| field.0 != *name).collect())?.is_some() {
                    return Ok(Some(Renaming::Alias(name)));
                }
            }
        }
        let unknown = read(vec![(UNKNOWN_NAME, stored.1)])?;
        let is_fallback =
            unknown.is_some() && unknown != read(Vec::new())? && unknown == read(vec![stored])?;
        Ok(is_fallback.then_some(Renaming::Fallback))
    }
}
