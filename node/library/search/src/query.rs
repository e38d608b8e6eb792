//! The text of a visitor, such as `raft "log entry" -paxos or zab`. No text is a syntax error.
//!
//! A pasted text must find its row, even if it looks like syntax. An `or` only finds more rows. A sign could
//! exclude the row, so a row that has the sign too is never excluded: `rm -rf` finds `rm -rf`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use hearthdb_store::{Code, Error, Result};

use crate::definition::Prefixes;
use crate::language::Language;
use crate::words::{is_quote, strip_sign, words};

const BYTES_MAX: usize = 8192;
const WORDS_MAX: usize = 1024;
/// For each word of a search, FTS5 keeps all its occurrences in the current row in memory. This bounds how
/// often a word of the row counts. A term that is repeated as a whole counts once.
const REPETITIONS_MAX: usize = 100;
/// Maximum number of the phrases of an alternative that affect the rank. BM25 reads all rows of each.
const RANKED_PHRASES_MAX: usize = 16;
/// Maximum number of those with the same first word. BM25 keeps far more for an occurrence than a match does.
const RANKED_REPETITIONS_MAX: usize = 4;

/// A row matches if it satisfies every phrase of one alternative.
#[derive(Debug, Clone)]
pub(crate) struct Query {
    alternatives: Vec<Vec<Phrase>>,
    language: Option<Language>,
}

/// Words that must be adjacent. Without quotes, it ends at a space, so `e-mail` and `東京` are phrases.
///
/// It occurs where a text has its words, or its stems.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Phrase {
    words: Vec<String>,
    /// Empty without a language.
    stems: Vec<String>,
    /// Whether a row must either lack it, or have its first word with a sign. Without any other kind of phrase
    /// in its alternative, a row must have that sign.
    is_excluded: bool,
    /// Whether the last word may continue.
    is_prefix: bool,
    /// Whether it is a bare `or`.
    may_be_operator: bool,
}

/// The words of a text.
struct Tokens {
    words: Vec<String>,
    /// Empty without a language.
    stems: Vec<String>,
    /// The bytes of each word.
    ranges: Vec<Range<usize>>,
    are_signed: Vec<bool>,
}

impl Tokens {
    fn new(text: &str, language: Option<Language>) -> Self {
        let words = words(text);
        let stems = words.iter().filter_map(|word| Some(language?.stem(word, text))).collect();
        let are_signed = words.iter().map(|word| word.is_signed).collect();
        let (words, ranges) = words.into_iter().map(|word| (word.text, word.range)).unzip();
        Self { words, stems, ranges, are_signed }
    }
}

impl Query {
    pub(crate) fn parse(text: &str, as_you_type: bool, language: Option<Language>) -> Result<Self> {
        check_limit(text.len(), BYTES_MAX, "bytes")?;
        let phrases = phrases(text, as_you_type, language);
        check_limit(phrases.iter().map(|phrase| phrase.words.len()).sum(), WORDS_MAX, "words")?;
        let mut alternatives = Vec::new();
        let mut alternative = Vec::new();
        let mut phrases = phrases.into_iter().peekable();
        while let Some(phrase) = phrases.next() {
            if phrase.may_be_operator && !alternative.is_empty() && phrases.peek().is_some() {
                alternatives.push(std::mem::take(&mut alternative));
            } else if !alternative.contains(&phrase) {
                alternative.push(phrase);
            }
        }
        alternatives.push(alternative);
        alternatives.retain(|phrases| !phrases.is_empty());
        for phrases in &alternatives {
            let mut counts = BTreeMap::<&String, usize>::new();
            for token in phrases.iter().flat_map(Phrase::coarsest_tokens) {
                *counts.entry(token).or_default() += 1;
            }
            let repetitions = counts.into_values().max().unwrap_or(0);
            check_limit(repetitions, REPETITIONS_MAX, "occurrences of one word")?;
        }
        Ok(Self { alternatives, language })
    }

    /// Returns an expression of FTS5 for each alternative. A row matches if it satisfies one.
    pub(crate) fn match_expressions(&self, prefixes: &Prefixes) -> impl Iterator<Item = String> {
        self.alternatives.iter().map(move |phrases| {
            let (excluded, required): (Vec<_>, Vec<_>) =
                phrases.iter().partition(|phrase| phrase.is_excluded);
            if required.is_empty() {
                return join(excluded.iter().map(|it| it.signed_to_fts(prefixes)), " AND ");
            }
            let required = join(required.iter().map(|it| it.to_fts(prefixes)), " AND ");
            let without_sign = |phrase: &Phrase| {
                format!("({} NOT {})", phrase.to_fts(prefixes), phrase.signed_to_fts(prefixes))
            };
            match &*join(excluded.into_iter().map(without_sign), " OR ") {
                "" => required,
                excluded => format!("({required}) NOT ({excluded})"),
            }
        })
    }

    /// Returns the expressions whose scores add up to the rank of a row. Each match satisfies at least one.
    /// An alternative has one for its required phrases, and one for its signs.
    ///
    /// They have no `NOT`. Together with `OR`, that makes BM25 depend on the IDs of the rows in SQLite 3.46 to
    /// 3.51, and so on the node.
    pub(crate) fn rank_expressions(&self, prefixes: &Prefixes) -> impl Iterator<Item = String> {
        let expressions = self.alternatives.iter().flat_map(move |phrases| {
            let mut counts = BTreeMap::<Option<&String>, usize>::new();
            let ranked = phrases.iter().filter(|phrase| !phrase.is_excluded).filter(|&phrase| {
                let count = counts.entry(phrase.coarsest_tokens().first()).or_default();
                *count += 1;
                *count <= RANKED_REPETITIONS_MAX
            });
            let ranked = ranked.map(|phrase| phrase.to_fts(prefixes));
            let excluded = phrases.iter().filter(|phrase| phrase.is_excluded);
            let signed = BTreeSet::from_iter(excluded.map(|it| it.signed_to_fts(prefixes)));
            [
                join(ranked.take(RANKED_PHRASES_MAX), " AND "),
                join(signed.into_iter().take(RANKED_PHRASES_MAX), " OR "),
            ]
        });
        expressions.filter(|expression| !expression.is_empty())
    }

    /// Returns the bytes of `text` that match a phrase, sorted and disjoint. An excluded one needs its sign.
    pub(crate) fn matches(&self, text: &str) -> Vec<Range<usize>> {
        let tokens = Tokens::new(text, self.language);
        let phrases = self.alternatives.iter().flatten();
        let mut ranges = Vec::<Range<usize>>::new();
        for (position, first) in tokens.ranges.iter().enumerate() {
            let found = phrases.clone().filter(|phrase| phrase.begins_at(&tokens, position));
            let Some(length) = found.map(|phrase| phrase.words.len()).max() else { continue };
            let end = tokens.ranges[position + length - 1].end;
            match ranges.last_mut() {
                Some(last) if last.end >= first.start => last.end = last.end.max(end),
                _ => ranges.push(first.start..end),
            }
        }
        ranges
    }
}

impl Phrase {
    /// Returns the stems if it has any, and otherwise the words.
    fn coarsest_tokens(&self) -> &[String] {
        if self.stems.is_empty() { &self.words } else { &self.stems }
    }

    /// A word has no quote, so none can end the string.
    fn to_fts(&self, prefixes: &Prefixes) -> String {
        let quote = |tokens: &[String], prefix: &str| {
            let tokens = Vec::from_iter(tokens.iter().map(|token| format!("{prefix}{token}")));
            format!("\"{}\"", tokens.join(" "))
        };
        let words = quote(&self.words, &prefixes.word) + if self.is_prefix { "*" } else { "" };
        match self.stems.is_empty() {
            true => words,
            false => format!("({words} OR {})", quote(&self.stems, &prefixes.stem)),
        }
    }

    /// Matches the first word where it has a sign.
    fn signed_to_fts(&self, prefixes: &Prefixes) -> String {
        format!("\"{}{}\"", prefixes.signed, self.words[0])
    }

    fn begins_at(&self, text: &Tokens, position: usize) -> bool {
        if self.is_excluded && !text.are_signed[position] {
            return false;
        }
        let span = position..position + self.words.len();
        let found = text.words.get(span.clone()).and_then(<[String]>::split_last);
        let Some(((found_last, found_leading), (last, leading))) =
            found.zip(self.words.split_last())
        else {
            return false;
        };
        let has_last = found_last == last || self.is_prefix && found_last.starts_with(last);
        has_last && found_leading == leading || text.stems.get(span) == Some(&self.stems[..])
    }
}

fn join(expressions: impl Iterator<Item = String>, operator: &str) -> String {
    Vec::from_iter(expressions).join(operator)
}

fn phrases(mut rest: &str, as_you_type: bool, language: Option<Language>) -> Vec<Phrase> {
    let mut phrases = Vec::new();
    let mut is_first = true;
    loop {
        let follows_space = is_first || rest.starts_with(char::is_whitespace);
        is_first = false;
        rest = rest.trim_start();
        if rest.is_empty() {
            return phrases;
        }
        // The hyphen in `"smart"-phone` is no sign.
        let is_excluded = follows_space && strip_sign(rest).is_some();
        rest = rest.trim_prefix('-');
        let quoted = rest.strip_prefix(is_quote);
        let unread = quoted.unwrap_or(rest);
        let length = unread.find(|it: char| is_quote(it) || quoted.is_none() && it.is_whitespace());
        let (text, after) = unread.split_at(length.unwrap_or(unread.len()));
        rest = quoted.and(after.strip_prefix(is_quote)).unwrap_or(after);
        let Tokens { words, stems, ranges, .. } = Tokens::new(text, language);
        let Some(last) = ranges.last() else { continue };
        let is_being_typed = last.end == unread.len();
        phrases.push(Phrase {
            words,
            stems,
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

    fn english() -> Option<Language> {
        Some(Language::named("english").unwrap())
    }

    fn prefixes() -> Prefixes {
        Prefixes { signed: "¬".to_owned(), ..Prefixes::default() }
    }

    #[test]
    fn parses_any_text() {
        for (text, expected) in [
            (
                r#"raft "log entry" -paxos"#,
                r#"("raft" AND "log entry") NOT (("paxos" NOT "¬paxos"))"#,
            ),
            ("a OR b c", r#""a" | "b" AND "c"*"#),
            ("or a or", r#""or" AND "a" AND "or"*"#),
            ("a or or b ", r#""a" | "or" AND "b""#),
            (r#"a "or" NOT b*"#, r#""a" AND "or" AND "not" AND "b""#),
            (r#"e-mail - 東京"a b"#, r#""e mail" AND "東 京" AND "a b"*"#),
            ("„a b“ -“c d”", r#"("a b") NOT (("c d" NOT "¬c"))"#),
            ("-a -c or b.", r#""¬a" AND "¬c" | "b""#),
            (r#"the "smart"-phone, the --force "#, r#""the" AND "smart" AND "phone" AND "force""#),
            (r#"- "" ()"#, ""),
        ] {
            let query = Query::parse(text, true, None).unwrap();
            let expressions = Vec::from_iter(query.match_expressions(&prefixes()));
            assert_eq!(expressions.join(" | "), expected, "{text}");
        }
    }

    #[test]
    fn ranks_by_few_required_phrases() {
        let query = Query::parse("a -b a-1 a-2 a-3 a-4 c or d", false, None).unwrap();
        let expressions = Vec::from_iter(query.rank_expressions(&prefixes()));
        assert_eq!(
            expressions,
            [r#""a" AND "a 1" AND "a 2" AND "a 3" AND "c""#, r#""¬b""#, r#""d""#]
        );
    }

    #[test]
    fn limits_are_errors() {
        for (text, error) in [
            ("a".repeat(8193), "8193 bytes"),
            ("a ".repeat(1025), "1025 words"),
            ("a-".repeat(101), "101 occurrences"),
        ] {
            assert!(Query::parse(&text, false, None).unwrap_err().detail().contains(error));
            Query::parse(&text[2..], false, None).unwrap();
        }
    }

    #[test]
    fn highlights_whole_words_of_the_original() {
        for (query, language, text, expected) in [
            ("cafe stra", None, "Café, Cafés, Straße", "Café|Straße"),
            (r#""a b" "b c" -d"#, None, "a, b c d a", "a, b c"),
            ("東京 都", None, "北京と東京都", "東京都"),
            ("rm -rf", None, "rm -rf, RF", "rm|rf"),
            ("서울 ", english(), "서운 서울에서", "서울"),
            ("1 2", None, "½", "½"),
            ("compilers runni", english(), "Running, run, compiled", "Running|compiled"),
            (r#""logs entries" "#, english(), "log entry, entry log", "log entry"),
        ] {
            let ranges = Query::parse(query, true, language).unwrap().matches(text);
            let found = Vec::from_iter(ranges.into_iter().map(|range| &text[range]));
            assert_eq!(found.join("|"), expected);
        }
    }
}
