//! Splits text into words. Rows, queries and highlights all use this, so they always agree.

use std::ops::Range;

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// Raise this whenever a text gets other words or stems, as by another release of the stemmers. Every index
/// is then rebuilt.
const VERSION: u32 = 4;

#[derive(Debug)]
pub(crate) struct Word {
    /// Lower-case letters, digits and marks.
    pub(crate) text: String,
    /// The bytes of the original.
    pub(crate) range: Range<usize>,
    /// Whether it is the first word after a [sign](strip_sign), as are `rf` and `a` in `rm -rf -"a b"`.
    pub(crate) is_signed: bool,
}

/// Returns everything that the words of a text depend on.
pub(crate) fn version() -> String {
    format!("{VERSION} {:?} {:?}", char::UNICODE_VERSION, unicode_normalization::UNICODE_VERSION)
}

/// Returns the words of `text`: `Straße, café` has `strasse` and `cafe`.
pub(crate) fn words(text: &str) -> Vec<Word> {
    let mut words = Vec::new();
    for_each_word(text, |word| words.push(word));
    words
}

/// Like [`words`], without the memory for all of them.
pub(crate) fn for_each_word(text: &str, mut visit: impl FnMut(Word)) {
    let mut previous_end = 0;
    let mut finish = |word: Option<Word>| {
        let Some(mut word) = word else { return };
        word.is_signed = ends_with_sign(&text[..word.range.start], previous_end);
        previous_end = word.range.end;
        if !word.text.is_ascii() {
            // This sorts the marks of each letter.
            word.text = word.text.nfkd().collect();
        }
        visit(word);
    };
    let mut current = None::<Word>;
    // Whether the current word is a character of a script without spaces.
    let mut is_complete = false;
    for (start, original) in text.char_indices() {
        let end = start + original.len_utf8();
        let mut append = |character: char| {
            let is_attached = !character.is_ascii()
                && (is_combining_mark(character) || is_complete && ends_syllable(character));
            if !is_attached {
                if is_complete || is_unspaced(character) || !character.is_alphanumeric() {
                    finish(current.take());
                }
                is_complete = is_unspaced(character);
                if character.is_alphanumeric() {
                    let range = start..end;
                    current.get_or_insert(Word { text: String::new(), range, is_signed: false });
                }
            }
            if let Some(word) = &mut current {
                word.text.extend(Some(character).filter(|it| !is_ignored(*it)));
                word.range.end = end;
            }
        };
        if original.is_ascii() {
            append(original.to_ascii_lowercase());
        } else if matches!(original, '™' | '℠') {
            // Their letters would become a part of the name before them.
            append(' ');
        } else if !is_layout(original) {
            original.nfkd().flat_map(fold_case).nfkd().for_each(append);
        }
    }
    finish(current);
}

/// Returns the rest of a text that begins with a minus sign. The hyphens in `--force` are none.
pub(crate) fn strip_sign(text: &str) -> Option<&str> {
    text.strip_prefix('-').filter(|rest| !rest.starts_with('-'))
}

/// Phones replace the straight quote with those of their language.
pub(crate) fn is_quote(character: char) -> bool {
    matches!(character, '"' | '“' | '”' | '„' | '«' | '»')
}

/// Returns whether the word that follows `text` has a sign. There is no word from `gap_start` on.
fn ends_with_sign(text: &str, gap_start: usize) -> bool {
    // The two words of `½` have no gap.
    let Some(gap) = text.get(gap_start..) else { return false };
    let mut pieces = gap.split(char::is_whitespace).peekable();
    if gap_start > 0 {
        // This belongs to the previous word, as in `e-mail`.
        pieces.next();
    }
    while let Some(piece) = pieces.next() {
        let is_last = pieces.peek().is_none();
        if strip_sign(piece).is_some_and(|rest| is_last || rest.starts_with(is_quote)) {
            return true;
        }
    }
    false
}

/// Returns whether a character only affects how its word is drawn: the soft hyphen, the Arabic tatweel, and the
/// joiners.
pub(crate) fn is_layout(character: char) -> bool {
    matches!(character, '\u{ad}' | '\u{640}' | '\u{200d}' | '\u{2060}')
}

/// Only the detour through upper case turns `ß` into `ss`, and `ς` into `σ`.
fn fold_case(character: char) -> impl Iterator<Item = char> {
    let kept = Some(character).filter(|it| !is_ignored(*it));
    let upper = kept.into_iter().flat_map(char::to_lowercase).flat_map(char::to_uppercase);
    upper.flat_map(char::to_lowercase).chain(kept.xor(Some(character)))
}

/// Returns whether visitors leave a mark out. The others are a part of the spelling, as the vowels of Hindi are.
fn is_ignored(mark: char) -> bool {
    matches!(
        mark,
        // Accents, and the selectors of glyphs
        '\u{300}'..='\u{36f}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}'
        // Hebrew
        | '\u{591}'..='\u{5bd}' | '\u{5bf}' | '\u{5c1}' | '\u{5c2}' | '\u{5c7}'
        // Arabic
        | '\u{64b}'..='\u{65f}' | '\u{670}'
    )
}

/// Returns whether a character is the vowel or the final consonant of a decomposed Korean syllable.
fn ends_syllable(character: char) -> bool {
    matches!(character, '\u{1160}'..='\u{11ff}')
}

/// Returns whether the script has no spaces, so that each character counts as a word. Korean has none before
/// its particles.
fn is_unspaced(character: char) -> bool {
    matches!(
        character,
        // Thai and Lao, Myanmar, Khmer
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}'
        // The first letter of a Korean syllable
        | '\u{1100}'..='\u{115f}'
        // Kana, and Chinese characters
        | '\u{3005}'..='\u{30ff}' | '\u{31f0}'..='\u{31ff}'
        | '\u{3400}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{20000}'..='\u{3ffff}'
    )
}

#[test]
fn a_sign_follows_a_space_and_precedes_a_word_or_a_quote() {
    let text = "-a b-c - d --e -(f g) -« h i » \"j\"-k -½";
    let signed = words(text).into_iter().filter(|word| word.is_signed);
    assert!(signed.map(|word| word.text).eq(["a", "f", "h", "1"]));
}

#[test]
fn splits_and_folds() {
    for (text, expected) in [
        ("Raft's log_entry, v1.2", "raft s log entry v1 2"),
        ("Straße STRAẞE ΟΔΌΣ οδός İstanbul", "strasse strasse οδοσ οδοσ istanbul"),
        ("café cafe\u{301} ﬁn Ｒａｆｔ hy\u{ad}phen", "cafe cafe fin raft hyphen"),
        ("ᾳ α\u{345}", "α α"),
        ("東京タワーto京", "東 京 タ ワ ー to 京"),
        ("서울a", "\u{1109}\u{1165} \u{110b}\u{116e}\u{11af} a"),
        ("が か", "か\u{3099} か"),
        ("काम कम", "काम कम"),
        ("น้ำ", "น้\u{e4d} า"),
        ("क\u{94d}\u{93c} क\u{93c}\u{94d}", "क\u{93c}\u{94d} क\u{93c}\u{94d}"),
        ("مُحَمَّد أحمد مـــرحبا", "محمد احمد مرحبا"),
        ("שָׁלוֹם", "שלום"),
        ("Windows™11 Java® co\u{2060}op क्\u{200d}ष", "windows 11 java coop क्ष"),
        ("\u{301} ❤\u{fe0f} \0 ¶", ""),
    ] {
        let found = Vec::from_iter(words(text).into_iter().map(|word| word.text));
        assert_eq!(found.join(" "), expected);
    }
}
