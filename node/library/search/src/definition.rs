//! The fields and columns of an index, and the words that a row has in them.

use std::fmt;

use hearthdb_model::index::Field;
use serde_json::Value;
use xxhash_rust::xxh3::Xxh3;

use crate::column::Column;
use crate::html::visible_text;
use crate::language::Language;
use crate::words::{Word, for_each_word};

/// The name of a row is stored like a column, at this position.
pub(crate) const NAME_POSITION: u8 = 0;
/// Stands between the items of an array, so that no phrase spans two. It is not a word of any text.
const ITEM_SEPARATOR: &str = "¶ ";
const HTML_SUFFIX: &str = "::html";

#[derive(Debug, Clone, Default)]
pub(crate) struct Definition {
    /// The prefix of the table.
    pub(crate) table: String,
    /// The fields with text, as they are declared.
    pub(crate) fields: &'static [&'static str],
    pub(crate) scope_field: Option<&'static str>,
    pub(crate) language: Option<&'static str>,
    pub(crate) columns: &'static [&'static str],
}

/// The prefixes of one scope's tokens in FTS5. Each scope then has its own lists of rows, so a search in
/// a small one is fast.
///
/// With a language, a text is indexed twice. Stems find other inflections. Words find prefixes, and
/// spellings without accents, which can have another stem.
#[derive(Debug, Default)]
pub(crate) struct Prefixes {
    pub(crate) word: String,
    pub(crate) stem: String,
    /// The words that have a [sign](Word::is_signed) are indexed once more, with this prefix.
    pub(crate) signed: String,
}

impl Definition {
    /// Returns the columns with their positions, which follow [`NAME_POSITION`].
    pub(crate) fn columns(&self) -> impl Iterator<Item = (u8, Column)> + use<> {
        (NAME_POSITION + 1..u8::MAX).zip(self.columns.iter().copied().map(Column::new))
    }

    /// Returns `None` for [`NAME_POSITION`].
    pub(crate) fn column(&self, position: u8) -> Option<Column> {
        let index = position.checked_sub(NAME_POSITION + 1)?;
        self.columns.get(usize::from(index)).copied().map(Column::new)
    }

    /// Returns the paths of the fields with text.
    pub(crate) fn text_paths(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.fields.iter().copied().map(|field| field.trim_suffix(HTML_SUFFIX))
    }

    /// A search with an unknown language cannot be declared.
    pub(crate) fn language(&self) -> Option<Language> {
        Language::named(self.language?).ok()
    }

    /// Returns the scope of a row as JSON, or `""` if the index has no scopes. Returns `None` if the row
    /// has none.
    pub(crate) fn scope(&self, row: &[u8]) -> Option<String> {
        let Some(path) = self.scope_field else { return Some(String::new()) };
        let json = Field { path, cast: None }.value(row).ok()?;
        scope_text(&serde_json::from_slice(json).ok()?)
    }

    /// Returns a hash that changes with the [tokens](Definition::tokens) of a row, and is much faster.
    pub(crate) fn text_hash(&self, row: &[u8]) -> [u8; 16] {
        let mut hasher = Xxh3::new();
        for path in self.text_paths() {
            hasher.update(Field { path, cast: None }.value(row).unwrap_or_default());
            hasher.update(b",");
        }
        hasher.digest128().to_le_bytes()
    }

    /// Returns the words, the stems and then the signed words of each field, with a prefix before each and a
    /// space after it.
    pub(crate) fn tokens(&self, row: &Value, prefixes: &Prefixes) -> Vec<String> {
        let language = self.language();
        let tokens = |(declared, path): (&&str, &str)| {
            let [mut words, mut stems, mut signed] = [const { String::new() }; 3];
            // A missing field is null.
            let value = path.split('.').fold(row, |value, name| &value[name]);
            for_each_text(value, &mut |text| {
                let visible = declared.ends_with(HTML_SUFFIX).then(|| visible_text(text));
                let text = visible.as_deref().unwrap_or(text);
                if !words.is_empty() {
                    words.push_str(ITEM_SEPARATOR);
                    stems.extend(language.map(|_| ITEM_SEPARATOR));
                }
                for_each_word(text, |word: Word| {
                    words.extend([prefixes.word.as_str(), &word.text, " "]);
                    if word.is_signed {
                        signed.extend([prefixes.signed.as_str(), &word.text, " "]);
                    }
                    if let Some(language) = language {
                        stems.extend([prefixes.stem.as_str(), &language.stem(&word, text), " "]);
                    }
                });
            });
            words + &stems + &signed
        };
        self.fields.iter().zip(self.text_paths()).map(tokens).collect()
    }

    pub(crate) fn prefixes(&self, scope_id: i64) -> Prefixes {
        let [word, stem, signed] = match self.scope_field {
            Some(_) => ['x', 's', 'm'].map(|kind| format!("{scope_id}{kind}")),
            // No word has these characters.
            None => ["", "§", "¬"].map(str::to_owned),
        };
        Prefixes { word, stem, signed }
    }
}

/// Writes the name of the index, such as `notes/:search:title,body:by:user:in:english:columns:tags[]`.
impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:search", self.table)?;
        for (label, values) in [
            ("", self.fields),
            (":by", self.scope_field.as_slice()),
            (":in", self.language.as_slice()),
            (":columns", self.columns),
        ] {
            if !values.is_empty() {
                write!(f, "{label}:{}", values.join(","))?;
            }
        }
        Ok(())
    }
}

/// Returns the JSON of a string, an integer or a boolean. Equal values of other types may differ in theirs.
pub(crate) fn scope_text(value: &Value) -> Option<String> {
    let is_exact = value.is_string() || value.is_boolean() || value.is_u64() || value.is_i64();
    is_exact.then(|| value.to_string())
}

/// Visits each string and number within `value`.
fn for_each_text(value: &Value, visit: &mut impl FnMut(&str)) {
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::Array(items) => items.iter().for_each(|item| for_each_text(item, visit)),
        Value::Object(fields) => fields.values().for_each(|field| for_each_text(field, visit)),
        Value::Number(number) => visit(&number.to_string()),
        Value::String(text) => visit(text),
    }
}
