//! Stores the defaults of indexed and searched fields, because an index sees only a row's JSON.
//!
//! The row's type says what a missing field means: the row is decoded and encoded again, and the value
//! that appears is added to the stored JSON. Everything else keeps its text.

use std::any::type_name;
use std::panic::catch_unwind;

use futures_util::future::BoxFuture;
use hearthdb_model::index::Field;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::backfill::{Backfill, FillOutcome};
use super::inference::{describe, field_paths, is_near_now, may_supply};
use super::row::{Fields, to_object};
use crate::index::probe::{ELEMENT, Kind, probe};
use crate::value::round_trip;
use crate::{Code, Error, Result, Table, Transaction};

/// The defaults in which a search finds nothing, so that they need not be stored.
const WORDLESS: [&str; 6] = ["null", r#""""#, "[]", "{}", "false", "true"];
/// The keys that `skip_serializing_if` usually omits.
const OMITTED_KEYS: [&str; 3] = ["false", "0", r#""""#];

/// The fields of an index or a search for which the type of the rows may supply a value.
#[derive(Debug, Clone)]
pub struct Defaults {
    /// The Rust type of the rows.
    pub type_name: &'static str,
    fields: Vec<SuppliedField>,
    /// A row in which this field is null is not in the index.
    first_key: Option<String>,
    round_trip: fn(&[u8]) -> Option<String>,
}

#[derive(Debug, Clone)]
struct SuppliedField {
    path: String,
    /// Whether it is searched for words.
    is_text: bool,
    /// Whether the type is known to have a value for it in every row.
    is_never_none: bool,
}

/// A value that the type supplies, and that the stored row lacks.
struct Gap<'a> {
    /// The path of the outermost missing member.
    path: &'a str,
    /// `None` if the type does not reveal it.
    json: Option<String>,
}

impl Defaults {
    /// `keys` are the paths of the indexed fields or the scope, and `texts` those of the searched fields.
    /// Returns `None` if `T` is known to supply none of them.
    pub fn of<T: Serialize + DeserializeOwned>(keys: &[&str], texts: &[&str]) -> Option<Self> {
        let field = |path: &str, is_text| {
            let shape = probe::<T>(&Vec::from_iter(path.split('.')));
            let is_opaque = matches!(shape.kind, Kind::Unknown);
            let is_never_none = shape.is_found && !shape.is_optional() && !is_opaque;
            SuppliedField { path: path.to_owned(), is_text, is_never_none }
        };
        let mut fields = Vec::from_iter(keys.iter().map(|key| field(key, false)));
        for text in texts {
            fields.push(field(text, true));
            let inner = catch_unwind(|| field_paths::<T>(&Vec::from_iter(text.split('.'))));
            let inner = inner.into_iter().flatten().filter(|path| !path.contains(&ELEMENT));
            fields.extend(inner.map(|path| field(&path.join("."), true)));
        }
        // The declaration of the table reports a type that panics on a sample.
        if let Ok(info) = catch_unwind(describe::<T>) {
            fields.retain(|field| {
                let path = Vec::from_iter(field.path.split('.'));
                catch_unwind(|| may_supply::<T>(&info, &path, field.ignored())).unwrap_or(true)
            });
        }
        (!fields.is_empty()).then(|| Self {
            type_name: type_name::<T>(),
            fields,
            first_key: keys.first().map(|key| (*key).to_owned()),
            round_trip: round_trip::<T>,
        })
    }

    /// Like [`Defaults::of`], for a search. Only a row without its `scope` is left out of that.
    pub fn of_search<T: Serialize + DeserializeOwned>(
        scope: Option<&str>,
        columns: &[&str],
        texts: &[&str],
    ) -> Option<Self> {
        let defaults = Self::of::<T>(&[scope.as_slice(), columns].concat(), texts)?;
        Some(Self { first_key: scope.map(str::to_owned), ..defaults })
    }

    /// Returns the row with its defaults. One that the type cannot read stays as it is.
    ///
    /// # Errors
    /// Returns the reason if the type supplies a value that cannot be stored.
    pub fn complete(&self, stored: &str) -> Result<String, String> {
        let mut row = stored.to_owned();
        for field in &self.fields {
            let Some(Gap { path, json }) = self.find_gap(&row, field) else { continue };
            let json = json.ok_or_else(|| {
                format!(
                    "its JSON lacks the field {path:?}, whose default the type does not write. Remove \
                     its skip_serializing_if"
                )
            })?;
            // The value of an omitted field is not written, so it cannot be compared.
            let known = (self.round_trip)(row.as_bytes());
            let again = known.as_ref().and_then(|known| value(known, path));
            if again.is_some_and(|again| again != json) || has_clock_reading(&json) {
                return Err(format!(
                    "its JSON lacks the field {path:?}, whose default is not constant. Store a value, \
                     as with a backfill on a Table<serde_json::Value>"
                ));
            }
            let filled = insert(&row, path, &json);
            let filled = filled.filter(|row| (self.round_trip)(row.as_bytes()).is_some());
            row = filled.ok_or_else(|| {
                format!(
                    "its JSON has the field {path:?} under another name, such as an alias. Store it \
                     under this name"
                )
            })?;
        }
        Ok(row)
    }

    fn find_gap<'a>(&self, row: &str, field: &'a SuppliedField) -> Option<Gap<'a>> {
        let path = field.path.as_str();
        let depth = Field { path, cast: None }.value(row.as_bytes()).err()?;
        let known = (self.round_trip)(row.as_bytes())?;
        if self.first_key.as_ref().is_some_and(|key| value(&known, key) == Some("null")) {
            return None;
        }
        match value(&known, path) {
            Some(json) if field.ignored().contains(&json) => None,
            Some(_) => {
                let end = path.match_indices('.').nth(depth).map_or(path.len(), |(end, _)| end);
                let path = &path[..end];
                Some(Gap { path, json: value(&known, path).map(str::to_owned) })
            }
            None if field.is_text => None,
            // `skip_serializing_if` omits the default, and a put refuses to omit any other value.
            None => {
                let is_omitted = |json: &&str| {
                    let known = insert(row, path, json);
                    let known = known.and_then(|row| (self.round_trip)(row.as_bytes()));
                    known.is_some_and(|known| value(&known, path).is_none())
                };
                match Vec::from_iter(OMITTED_KEYS.into_iter().filter(is_omitted))[..] {
                    [json] => Some(Gap { path, json: Some(json.to_owned()) }),
                    _ => field.is_never_none.then_some(Gap { path, json: None }),
                }
            }
        }
    }
}

impl SuppliedField {
    /// Returns the defaults that need not be stored.
    fn ignored(&self) -> &'static [&'static str] {
        if self.is_text { &WORDLESS } else { &["null"] }
    }
}

impl Backfill for Defaults {
    /// A row whose value cannot be stored matches too, because an earlier backfill may supply it.
    fn matches(&self, _key: &str, json: &[u8]) -> Result<bool> {
        let Ok(row) = str::from_utf8(json) else { return Ok(false) };
        Ok(self.fields.iter().any(|field| self.find_gap(row, field).is_some()))
    }

    fn fill<'a>(&'a self, tx: &'a Transaction, key: &'a str) -> BoxFuture<'a, Result<FillOutcome>> {
        Box::pin(async move {
            let key = Table::<Box<RawValue>>::new("").key(key);
            let Some(stored) = tx.get(&key).await? else { return Ok(FillOutcome::NoMatch) };
            let row = self.complete(stored.get());
            let row = row.map_err(|reason| Error::new(Code::UnexpectedValue, reason))?;
            if row == stored.get() {
                return Ok(FillOutcome::NoMatch);
            }
            tx.replace(&key, &RawValue::from_string(row).map_err(Error::internal)?);
            Ok(FillOutcome::Changed)
        })
    }
}

fn value<'a>(row: &'a str, path: &str) -> Option<&'a str> {
    str::from_utf8(Field { path, cast: None }.value(row.as_bytes()).ok()?).ok()
}

/// Adds a member at `path`. Returns `None` unless its parent is an object.
fn insert(object: &str, path: &str, json: &str) -> Option<String> {
    let Fields(fields) = serde_json::from_str(object).ok()?;
    let mut members =
        Vec::from_iter(fields.iter().map(|(name, it)| (&**name, it.get().to_owned())));
    match path.split_once('.') {
        None => members.push((path, json.to_owned())),
        Some((name, rest)) => {
            let (_, parent) = members.iter_mut().find(|(other, _)| *other == name)?;
            *parent = insert(parent, rest, json)?;
        }
    }
    Some(to_object(members))
}

fn has_clock_reading(json: &str) -> bool {
    fn is_within(value: &Value) -> bool {
        match value {
            Value::Object(members) => members.values().any(is_within),
            other => is_near_now(&other.to_string()),
        }
    }
    serde_json::from_str(json).is_ok_and(|value| is_within(&value))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::Id;

    #[derive(Serialize, Deserialize)]
    struct Address {
        #[serde(default = "oslo")]
        city: String,
        floor: u8,
    }

    #[derive(Serialize, Deserialize)]
    struct Row {
        #[serde(default)]
        is_done: bool,
        #[serde(default = "home")]
        home: Address,
        work: Option<Address>,
        due: Option<u64>,
        #[serde(default)]
        tags: Vec<String>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_hidden: bool,
        #[serde(default = "oslo", skip_serializing_if = "is_oslo")]
        office: String,
        #[serde(default = "Id::new")]
        token: Id,
        #[serde(default = "now")]
        created: u64,
        #[serde(default, alias = "nick")]
        handle: String,
    }

    fn oslo() -> String {
        "Oslo".to_owned()
    }

    fn home() -> Address {
        Address { city: "Bergen".to_owned(), floor: 2 }
    }

    fn is_oslo(city: &str) -> bool {
        city == "Oslo"
    }

    fn now() -> u64 {
        std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
    }

    #[test]
    fn only_a_constant_default_is_added() {
        for (keys, texts, stored, expected) in [
            ("is_done", "", r#"{"n":1.10}"#, r#"{"n":1.10,"is_done":false}"#),
            ("is_done", "", r#"{"is_done":true}"#, r#"{"is_done":true}"#),
            ("is_done", "", r#"{"due":"unreadable"}"#, r#"{"due":"unreadable"}"#),
            ("due is_done", "", "{}", "{}"),
            ("due is_done", "", r#"{"due":1}"#, r#"{"due":1,"is_done":false}"#),
            ("home.city", "", "{}", r#"{"home":{"city":"Bergen","floor":2}}"#),
            ("work.city", "", "{}", "{}"),
            ("work.city", "", r#"{"work":{"floor":1}}"#, r#"{"work":{"floor":1,"city":"Oslo"}}"#),
            ("", "work tags", r#"{"work":{"floor":1}}"#, r#"{"work":{"floor":1,"city":"Oslo"}}"#),
            ("is_hidden", "", "{}", r#"{"is_hidden":false}"#),
            ("office", "", "{}", "skip_serializing_if"),
            ("token", "", "{}", "not constant"),
            ("created", "", "{}", "not constant"),
            ("handle", "", r#"{"nick":"ann"}"#, "an alias"),
        ] {
            let paths = |text: &'static str| Vec::from_iter(text.split_whitespace());
            let defaults = Defaults::of::<Row>(&paths(keys), &paths(texts)).unwrap();
            match defaults.complete(stored) {
                Ok(row) => assert_eq!(row, expected, "{keys}"),
                Err(reason) => assert!(reason.contains(expected), "{keys}: {reason}"),
            }
            assert_eq!(defaults.matches("", stored.as_bytes()).unwrap(), stored != expected);
        }
    }

    #[test]
    fn a_table_without_defaults_is_not_watched() {
        assert!(Defaults::of::<Row>(&["due", "work.floor"], &["tags"]).is_none());
        assert!(Defaults::of::<Address>(&["floor"], &[]).is_none());
        assert!(Defaults::of::<Value>(&["any.field"], &[]).is_none());
    }
}
