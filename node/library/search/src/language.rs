//! The stems of words, from Snowball.

use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use snowball_stemmers_rs::{Algorithm, Stemmer};
use unicode_normalization::UnicodeNormalization;

use crate::words::{Word, is_layout, words};

/// A longer word is its own stem. Some stemmers take quadratic time.
const WORD_BYTES_MAX: usize = 128;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Language(Algorithm);

impl Language {
    /// Finds a language by its English name, such as `german`.
    pub(crate) fn named(name: &str) -> Result<Self, String> {
        let mut variant = name.to_owned();
        if let Some(first) = variant.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        let algorithm = Algorithm::deserialize(StrDeserializer::<Error>::new(&variant));
        algorithm.map(Self).map_err(|_| {
            format!("the language {name:?} is unknown. Write its English name, such as \"german\"")
        })
    }

    /// Returns the stem of a `word` of `text`, with the same folding as words have.
    pub(crate) fn stem(self, word: &Word, text: &str) -> String {
        let original = &text[word.range.clone()];
        if original.len() > WORD_BYTES_MAX {
            return word.text.clone();
        }
        let stemmer = Stemmer::create(self.0);
        let stem = if original.is_ascii() {
            stemmer.stem(&word.text).into_owned()
        } else {
            // A stemmer recognizes endings by their accents, so it needs the original.
            let letters = original.nfkc().filter(|it| !is_layout(*it));
            stemmer.stem(&String::from_iter(letters).to_lowercase()).into_owned()
        };
        if stem == word.text {
            return stem;
        }
        // One character can be several words, as is `½`.
        match <[Word; 1]>::try_from(words(&stem)) {
            Ok([stem]) => stem.text,
            Err(_) => word.text.clone(),
        }
    }
}

#[test]
fn inflections_have_one_stem() {
    for (language, text, expected) in [
        ("english", "Compilers compiler COMPILING", "compil"),
        ("French", "développées DÉVELOPPER de\u{301}veloppe\u{301}", "developp"),
        ("german", "Häuser Haus Häu\u{ad}sern", "haus"),
        ("russian", "новый новая Новые", "нов"),
    ] {
        let language = Language::named(language).unwrap();
        words(text).iter().for_each(|word| assert_eq!(language.stem(word, text), expected));
    }
    let english = Language::named("english").unwrap();
    assert!(words("½").iter().map(|word| english.stem(word, "½")).eq(["1", "2"]));
}
