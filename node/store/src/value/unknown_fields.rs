//! Keeps the fields of a stored value that its type does not know.
//!
//! This is a three-way merge of the *stored* JSON, the *known* JSON that results from decoding and
//! encoding it, and the *new* JSON. A field that only the first has is a candidate. It may also be
//! an alias, or a field that the type reads but omits, so it is kept only if a probe shows that the
//! type ignores it. Observing the deserializer, as `serde_ignored` does, would miss everything that
//! serde buffers: flattened structs, and internally tagged and untagged enums.

use std::any::type_name;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::tree::{Tree, hash};
use super::{canonical, elements, within_limit};
use crate::{Code, Error, Result};

/// Limits the time for one value. Unless the type knows a candidate, there is one probe.
const PROBED_BYTES_MAX: usize = 32 << 20;

/// Decodes JSON as the type, and encodes it again.
type RoundTrip = fn(&[u8]) -> Option<String>;

/// Returns `new` with the fields of `stored` that `T` ignores, or unchanged if `stored` is not a `T`.
pub(crate) fn keep_unknown_fields<T>(stored: &[u8], new: Bytes) -> Result<Bytes>
where
    T: DeserializeOwned + Serialize,
{
    let round_trip: RoundTrip =
        |json| Some(canonical::encode(&serde_json::from_slice::<T>(json).ok()?).ok()?.json);
    if !stored.contains(&b'{') {
        return Ok(new);
    }
    let Some(known) = round_trip(stored).filter(|known| known.as_bytes() != stored) else {
        return Ok(new);
    };
    let [Ok(stored), Ok(known), Ok(tree)] = [stored, known.as_bytes(), &new].map(Tree::parse)
    else {
        return Ok(new.clone());
    };
    let mut candidates = BTreeMap::new();
    find_candidates([&stored, &known, &tree], 0, false, &mut candidates);
    if candidates.is_empty() {
        return Ok(new.clone());
    }
    let groups: Vec<_> = candidates.into_values().collect();
    let (merged, kept) = add_ignored(tree.text, &groups, round_trip).ok_or_else(|| {
        let detail = format!(
            "value: finding the stored fields that {} does not know would decode more than \
            {PROBED_BYTES_MAX} bytes. Write it with Transaction::replace, which drops them",
            type_name::<T>()
        );
        Error::new(Code::BodyTooLarge, detail)
    })?;
    if let Some(Candidate { name, .. }) = kept.iter().find(|field| field.is_ambiguous) {
        let detail = format!(
            "value: an array element has the field {name:?}, which {} does not know, and it is \
            unclear whether the element was edited or replaced. Give the elements a field `id`, or \
            drop unknown fields with Transaction::replace",
            type_name::<T>()
        );
        return Err(Error::new(Code::UnexpectedValue, detail));
    }
    within_limit("value with its unknown fields", merged)
}

struct Candidate<'a> {
    /// The slice of the new JSON that would receive the field.
    object: &'a str,
    name: &'a str,
    value: &'a str,
    /// Whether `object` may be another than the one that had the field.
    is_ambiguous: bool,
}

/// Groups the candidates by their name and the shape of their object, which stands in for its type.
/// The number of probes then does not grow with the length of an array or map.
fn find_candidates<'a>(
    [stored, known, new]: [&'a Tree<'a>; 3],
    depth: usize,
    is_ambiguous: bool,
    groups: &mut BTreeMap<(&'a str, u64), Vec<Candidate<'a>>>,
) {
    if stored.text == known.text {
        return;
    }
    if known.is_object() && new.is_object() {
        let shape = hash((depth, Vec::from_iter(new.fields.keys())));
        for (name, field) in &stored.fields {
            match (known.fields.get(name), new.fields.get(name)) {
                (Some(known), Some(new)) => {
                    find_candidates([field, known, new], depth + 1, is_ambiguous, groups)
                }
                (None, None) => {
                    let candidate =
                        Candidate { object: new.text, name, value: field.text, is_ambiguous };
                    groups.entry((name, shape)).or_default().push(candidate);
                }
                _ => {}
            }
        }
    } else if stored.text.contains('{') {
        let in_stored = elements::before_decoding(&stored.elements, &known.elements);
        let in_known = elements::before_editing(&known.elements, &new.elements);
        let pairs = in_known.iter().enumerate().filter_map(|(new, known)| Some(((*known)?, new)));
        for (from, to) in pairs.chain(elements::ambiguous(&known.elements, &in_known)) {
            if let Some(index) = in_stored[from] {
                let versions = [&stored.elements[index], &known.elements[from], &new.elements[to]];
                find_candidates(
                    versions,
                    depth + 1,
                    is_ambiguous || in_known[to].is_none(),
                    groups,
                );
            }
        }
    }
}

/// Returns `new` with the groups that do not affect decoding, which it finds by bisection, and their
/// fields. Returns `None` after [`PROBED_BYTES_MAX`].
fn add_ignored<'a>(
    new: &str,
    groups: &'a [Vec<Candidate<'a>>],
    round_trip: RoundTrip,
) -> Option<(String, Vec<&'a Candidate<'a>>)> {
    let read =
        |json: &str| Some(Tree::parse(round_trip(json.as_bytes())?.as_bytes()).ok()?.digest());
    let expected = read(new);
    let (mut result, mut kept) = (new.to_owned(), Vec::new());
    let (mut pending, mut bytes_left) = (vec![groups], PROBED_BYTES_MAX);
    while let Some(groups) = pending.pop() {
        let mut fields: Vec<_> = kept.iter().copied().chain(groups.iter().flatten()).collect();
        fields.sort_by_key(|field| field.object.as_bytes().as_ptr_range().end);
        // A struct refuses a known field that occurs twice. A map refuses the value, or changes.
        let probe = splice(new, &fields, |name, _| format!("{name}:[[]],{name}:[[]]"));
        let merged = splice(new, &fields, |name, value| format!("{name}:{value}"));
        bytes_left = bytes_left.checked_sub(probe.len() + merged.len())?;
        if expected.is_some() && read(&probe) == expected && read(&merged) == expected {
            (result, kept) = (merged, fields);
        } else if groups.len() > 1 {
            pending.extend(groups.chunks(groups.len().div_ceil(2)).rev());
        }
    }
    Some((result, kept))
}

/// Appends each field to its object. `fields` are in the order in which their objects end.
fn splice(new: &str, fields: &[&Candidate<'_>], format: fn(Value, &str) -> String) -> String {
    let (mut json, mut copied) = (String::new(), 0);
    for Candidate { object, name, value, .. } in fields {
        let closing_brace = object.as_ptr().addr() - new.as_ptr().addr() + object.len() - 1;
        json += &new[copied..closing_brace];
        copied = closing_brace;
        if !json.ends_with('{') {
            json.push(',');
        }
        json += &format(Value::from(*name), value);
    }
    json + &new[copied..]
}
