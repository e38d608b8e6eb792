//! Tells `skip_serializing_if` from `skip_serializing`, which decode alike.

use std::collections::HashMap;

use serde::Serialize;

use super::canonical::{STRUCT_MARK, encode_marked};
use super::tree::Tree;

/// The names that each struct writes or conditionally skips, by the address of its known JSON.
pub(super) type WritableNames = HashMap<*const u8, Vec<String>>;

/// `known` must be the JSON of this very `value`, because each `HashSet` has its own order.
pub(super) fn writable_names(value: &impl Serialize, known: &Tree<'_>) -> WritableNames {
    let mut names = HashMap::new();
    if let Ok(json) = encode_marked(value)
        && let Ok(marked) = Tree::parse(json.as_bytes())
    {
        collect(known, &marked, &mut names);
    }
    names
}

/// Returns whether the trees correspond. A type may reorder elements whenever it is encoded.
fn collect(known: &Tree<'_>, marked: &Tree<'_>, names: &mut WritableNames) -> bool {
    let mut is_same = !known.is_scalar() || known.text == marked.text;
    for (name, field) in &known.fields {
        is_same &= marked.fields.get(name).is_some_and(|it| collect(field, it, names));
    }
    for (element, marked) in known.elements.iter().zip(&marked.elements) {
        is_same &= collect(element, marked, names);
    }
    if is_same && marked.fields.contains_key(STRUCT_MARK) {
        let writable = marked.fields.keys().filter(|it| *it != STRUCT_MARK);
        names.insert(known.text.as_ptr(), writable.cloned().collect());
    }
    is_same
}
