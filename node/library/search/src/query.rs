//! The text of a visitor, such as `raft "log entry" -paxos or zab`. No text is a syntax error.

use std::ops::Range;

use hearthdb_store::{Code, Error, Result};

use crate::words::{Word, words};

const BYTES_MAX: usize = 256;
const WORDS_MAX: usize = 16;
/// To rank a row, FTS5 keeps every occurrence of every phrase in memory. This bounds how often a word of
/// the row counts.
const REPETITIONS_MAX: usize = 4;

/// A row matches if it satisfies every phrase of one alternative.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    alternatives: Vec<Vec<Phrase>>,
}

/// Words that must be adjacent. Without quotes, it ends at a space, so `e-mail` and `東京` are phrases.
#[derive(Debug, Clone)]
struct Phrase {
    words: Vec<String>,
    is_excluded: bool,
    is_prefix: bool,
    /// Whether it is a bare `or`.
    may_be_operator: bool,
}

impl Query {
    pub(crate) fn parse(text: &str, as_you_type: bool) -> Result<Self> {
        check_limit(text.len(), BYTES_MAX, "bytes")?;
        let mut alternatives = Vec::new();
        let mut alternative = Vec::new();
        let mut phrases = phrases(text, as_you_type).into_iter().peekable();
        while let Some(phrase) = phrases.next() {
            if phrase.may_be_operator && !alternative.is_empty() && phrases.peek().is_some() {
                alternatives.push(std::mem::take(&mut alternative));
            } else {
                alternative.push(phrase);
            }
        }
        alternatives.push(alternative);
        let words = alternatives.iter().flatten().map(|phrase| phrase.words.len()).sum();
        check_limit(words, WORDS_MAX, "words")?;
        let first_words = alternatives.iter().flatten().map(|phrase| phrase.words.first());
        for word in first_words.clone() {
            let count = first_words.clone().filter(|other| *other == word).count();
            check_limit(count, REPETITIONS_MAX, "terms that begin with the same word")?;
        }
        alternatives.retain(|phrases| phrases.iter().any(|phrase| !phrase.is_excluded));
        Ok(Self { alternatives })
    }

    /// Returns the expression for FTS5, with `prefix` before each word. It is `None` if no row can match.
    pub(crate) fn to_fts(&self, prefix: &str) -> Option<String> {
        let join = |phrases: &[Phrase], is_excluded, operator| {
            let selected = phrases.iter().filter(|phrase| phrase.is_excluded == is_excluded);
            Vec::from_iter(selected.map(|phrase| phrase.to_fts(prefix))).join(operator)
        };
        let alternatives = self.alternatives.iter().map(|phrases| {
            let required = join(phrases, false, " AND ");
            match &*join(phrases, true, " OR ") {
                "" => format!("({required})"),
                excluded => format!("(({required}) NOT ({excluded}))"),
            }
        });
        Some(Vec::from_iter(alternatives).join(" OR ")).filter(|it| !it.is_empty())
    }

    /// Returns the bytes of `text` that match a phrase which is not excluded, sorted and disjoint.
    pub(crate) fn matches(&self, text: &str) -> Vec<Range<usize>> {
        let words = words(text);
        let phrases = self.alternatives.iter().flatten().filter(|phrase| !phrase.is_excluded);
        let mut ranges = Vec::<Range<usize>>::new();
        for (position, word) in words.iter().enumerate() {
            let ends = phrases.clone().filter_map(|phrase| phrase.end_in(&words[position..]));
            let Some(end) = ends.max() else { continue };
            match ranges.last_mut() {
                Some(last) if last.end >= word.range.start => last.end = last.end.max(end),
                _ => ranges.push(word.range.start..end),
            }
        }
        ranges
    }
}

impl Phrase {
    /// A word has no quote, so none can end the string.
    fn to_fts(&self, prefix: &str) -> String {
        let words = Vec::from_iter(self.words.iter().map(|word| format!("{prefix}{word}")));
        format!("\"{}\"{}", words.join(" "), if self.is_prefix { "*" } else { "" })
    }

    /// Returns the byte at which this phrase ends, if `words` begin with it.
    fn end_in(&self, words: &[Word]) -> Option<usize> {
        let (last, leading) = self.words.split_last()?;
        let found = words.get(leading.len())?;
        let is_last = found.text == *last || self.is_prefix && found.text.starts_with(last);
        let has_leading = leading.iter().zip(words).all(|(wanted, word)| *wanted == word.text);
        (is_last && has_leading).then_some(found.range.end)
    }
}

/// Phones replace the straight quote with those of their language.
fn is_quote(character: char) -> bool {
    matches!(character, '"' | '“' | '”' | '„' | '«' | '»')
}

fn phrases(mut rest: &str, as_you_type: bool) -> Vec<Phrase> {
    let mut phrases = Vec::new();
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return phrases;
        }
        let is_excluded = rest.starts_with('-');
        rest = rest.trim_prefix('-');
        let quoted = rest.strip_prefix(is_quote);
        let unread = quoted.unwrap_or(rest);
        let length = unread.find(|it: char| is_quote(it) || quoted.is_none() && it.is_whitespace());
        let (text, after) = unread.split_at(length.unwrap_or(unread.len()));
        rest = quoted.and(after.strip_prefix(is_quote)).unwrap_or(after);
        let words = words(text);
        let Some(last) = words.last() else { continue };
        let is_being_typed = last.range.end == unread.len();
        phrases.push(Phrase {
            words: words.into_iter().map(|word| word.text).collect(),
            is_excluded,
            is_prefix: as_you_type && is_being_typed && !is_excluded,
            may_be_operator: !is_excluded && quoted.is_none() && text.eq_ignore_ascii_case("or"),
        });
    }
}

fn check_limit(count: usize, limit: usize, unit: &str) -> Result<()> {
    if count <= limit {
        return Ok(());
    }
    let detail = format!("the search has {count} {unit}; the limit is {limit}. Shorten it");
    Err(Error::new(Code::InvalidParameter, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_any_text() {
        for (text, expected) in [
            (r#"raft "log entry" -paxos"#, r#"(("raft" AND "log entry") NOT ("paxos"))"#),
            ("a OR b c", r#"("a") OR ("b" AND "c"*)"#),
            ("or a or", r#"("or" AND "a" AND "or"*)"#),
            ("a or or b ", r#"("a") OR ("or" AND "b")"#),
            (r#"a "or" NOT b*"#, r#"("a" AND "or" AND "not" AND "b")"#),
            (r#"e-mail - 東京"a b"#, r#"("e mail" AND "東 京" AND "a b"*)"#),
            ("„a b“ -“c d”", r#"(("a b") NOT ("c d"))"#),
            ("-a or b.", r#"("b")"#),
            (r#"-a "" ()"#, ""),
        ] {
            let query = Query::parse(text, true).unwrap();
            assert_eq!(query.to_fts("").unwrap_or_default(), expected, "{text}");
        }
    }

    #[test]
    fn limits_are_errors() {
        for (text, error) in [
            ("a".repeat(257), "257 bytes"),
            ("a-".repeat(17), "17 words"),
            ("a ".repeat(5), "5 terms"),
        ] {
            assert!(Query::parse(&text, false).unwrap_err().detail().contains(error));
            Query::parse(&text[2..], false).unwrap();
        }
    }

    #[test]
    fn highlights_whole_words_of_the_original() {
        for (query, text, expected) in [
            ("cafe stra", "Café, Cafés, Straße", "Café|Straße"),
            (r#""a b" "b c" -d"#, "a, b c d a", "a, b c"),
            ("東京 都", "北京と東京都", "東京都"),
            ("1 2", "½", "½"),
        ] {
            let ranges = Query::parse(query, true).unwrap().matches(text);
            let found = Vec::from_iter(ranges.into_iter().map(|range| &text[range]));
            assert_eq!(found.join("|"), expected);
        }
    }
}
