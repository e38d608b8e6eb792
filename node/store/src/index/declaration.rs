//! Compares an index with its types, so that a mistake does not leave it silently empty.

use std::any::type_name;

use hearth_index::IndexDefinition;
use serde::de::DeserializeOwned;

use crate::Index;
use crate::index::probe::{Kind, Shape, probe};

/// An index that an application declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    /// Its table, fields and uniqueness.
    pub definition: IndexDefinition,
    /// Whether it is normal that no row is in the index: the first field is known to be optional.
    pub is_partial: bool,
}

impl<T: DeserializeOwned, K, V: DeserializeOwned> Index<T, K, V> {
    /// Fails if the index is invalid, or cannot match `T` and `V`.
    #[doc(hidden)]
    pub fn declaration(&self) -> Result<Declaration, String> {
        let definition = self.definition()?;
        let is_partial = self.check().map_err(|reason| format!("index {definition}: {reason}"))?;
        Ok(Declaration { definition, is_partial })
    }

    /// Returns [`Declaration::is_partial`].
    fn check(&self) -> Result<bool, String> {
        let (value, fields) = (probe::<V>(&[]), self.fields.len());
        let parts = match value.kind {
            Kind::Tuple(parts) if parts.len() > 1 => parts,
            Kind::Unknown => vec![value; fields],
            _ => vec![value],
        };
        if parts.len() != fields {
            let expected = match fields {
                1 => "the type of its one field".to_owned(),
                _ => format!("a tuple of its {fields} fields"),
            };
            return Err(format!("its value must be {expected}, not {}", type_name::<V>()));
        }
        let mut is_partial = false;
        for (place, (name, part)) in self.fields.iter().zip(parts).enumerate() {
            let mut field = probe::<T>(&Vec::from_iter(name.split('.')));
            // Rows without the first field are not in the index.
            if place == 0 {
                is_partial = std::mem::take(&mut field.is_optional) && field.is_found;
            }
            if let Some(reason) = mismatch(&field, &part) {
                return Err(format!("the field {name:?} of {} {reason}", type_name::<T>()));
            }
        }
        Ok(is_partial)
    }
}

/// Returns the reason why a row's `field` cannot be queried by a `part` of the index's value.
fn mismatch(field: &Shape, part: &Shape) -> Option<String> {
    const RULE: &str = "Only strings, integers and booleans can be indexed";
    if let Some(name) = field.alias_of {
        return Some(format!("uses an alias. Rows are written with the name {name:?}"));
    }
    Some(match (&field.kind, &part.kind) {
        (Kind::Missing(fields), _) => format!("does not exist. The fields are {fields:?}"),
        (Kind::Scalar(_) | Kind::Other(_) | Kind::Tuple(_), _) if !field.is_found => {
            format!("does not exist, because {} has no fields", field.kind)
        }
        (kind @ (Kind::Other(_) | Kind::Tuple(_)), _) => format!("is {kind}. {RULE}"),
        (_, kind @ (Kind::Other(_) | Kind::Tuple(_))) => format!("is queried by {kind}. {RULE}"),
        (Kind::Scalar(stored), Kind::Scalar(queried)) if stored != queried => {
            format!("is {stored}, but is queried by {queried}. Correct the type of the index")
        }
        // An enum is a string in JSON, so exchanging it with an ID would pass the check above.
        (Kind::Scalar(_), _) if part.enum_name.is_some() && part.enum_name != field.enum_name => {
            format!(
                "is not of the type {}. Give the index the types of its fields, in their order",
                part.enum_name?
            )
        }
        // A range would otherwise include the rows with `None` unexpectedly.
        (_, Kind::Scalar(_)) if field.is_optional && !part.is_optional => {
            "can be None. Use an Option for it in the type of the index".to_owned()
        }
        _ => return None,
    })
}
