//! The rows and requests of the command `lists`: the entries of a feed reader.

use std::num::ParseIntError;

use serde::{Deserialize, Serialize};

pub const PAGE_ROWS: usize = 100;
/// The entries below this ID belong to the owner 2, and only they are written during a run. All others
/// belong to the owner 1. `measurement.py` repeats this.
const WRITTEN_ENTRIES: i64 = 2_000;

const FEEDS: f64 = 300.0;
const TAGS: f64 = 500.0;
const VOCABULARY: f64 = 50_000.0;
/// The most frequent words, in that order. `python` and `library` are each in about a tenth of the entries.
#[rustfmt::skip]
const COMMON_WORDS: &[&str] = &[
    "the", "of", "and", "to", "a", "in", "is", "that", "for", "it", "with", "as", "on", "this", "was",
    "be", "by", "are", "not", "from", "or", "at", "we", "you", "an", "have", "can", "but", "which",
    "new", "all", "has", "more", "will", "one", "their", "about", "when", "also", "if", "its",
    "time", "other", "use", "there", "some", "into", "than", "only", "first", "how", "data", "now",
    "code", "used", "two", "after", "most", "over", "release", "using", "people", "system", "work",
    "years", "version", "support", "because", "many", "between", "changes", "project", "running",
    "through", "files", "users", "server", "before", "while", "without", "features", "still",
    "performance", "building", "problem", "software", "memory", "security", "open", "network",
    "tests", "language", "released", "design", "example", "different", "source", "compiler",
    "database", "python", "update", "working", "developers", "requests", "better", "storage",
    "faster", "tools", "library", "kernel", "browser", "research", "company", "story", "café",
    "report", "market", "science", "libraries", "naïve",
];
/// The rarer words are made of these, and an ending.
const SYLLABLES: [&str; 24] = [
    "ba", "con", "de", "ex", "for", "gen", "hy", "in", "ker", "la", "men", "no", "op", "pro",
    "qui", "re", "sta", "ter", "un", "ver", "wor", "tra", "com", "mi",
];
const ENDINGS: [&str; 6] = ["t", "ts", "ted", "ting", "tion", "tly"];

#[derive(Serialize, Deserialize)]
pub struct Article {
    pub id: i64,
    pub owner: i64,
    pub feed: i64,
    /// `read` or `unread`.
    pub status: String,
    pub starred: bool,
    pub title: String,
    /// HTML.
    pub content: String,
    pub tags: Vec<String>,
    /// RFC 3339.
    pub published: String,
}

/// The query string of a page.
#[derive(Deserialize)]
pub struct Page {
    pub text: Option<String>,
    pub status: Option<String>,
    pub starred: Option<bool>,
    /// IDs with commas between them.
    pub feeds: Option<String>,
    pub tag: Option<String>,
    /// A column, with a `-` for the descending order.
    pub sort: String,
    #[serde(default)]
    pub offset: usize,
}

impl Page {
    pub fn feeds(&self) -> Result<Option<Vec<i64>>, ParseIntError> {
        self.feeds.as_ref().map(|feeds| feeds.split(',').map(str::parse).collect()).transpose()
    }
}

#[derive(Serialize)]
pub struct Listing {
    pub total: u64,
    pub entries: Vec<Article>,
}

impl Article {
    /// Returns an entry that depends only on its arguments. Words, feeds and tags follow Zipf's law.
    pub fn generate(id: i64, version: i64) -> Self {
        let mut random = Random((id as u64) << 32 ^ version as u64);
        // An entry arrives every ten minutes, and was published up to a week earlier.
        let minutes = 10 * id as u64 + random.below(7 * 24 * 60);
        let days = minutes / (24 * 60);
        let (year, month, day) = (2024 + days / (12 * 28), days / 28 % 12 + 1, days % 28 + 1);
        let (hour, minute) = (minutes / 60 % 24, minutes % 60);
        Self {
            id,
            owner: if id < WRITTEN_ENTRIES { 2 } else { 1 },
            feed: random.zipf(FEEDS) as i64,
            status: if random.below(100) < 30 { "unread" } else { "read" }.to_owned(),
            starred: random.below(100) == 0,
            title: random.sentence(),
            content: (0..=random.below(5)).map(|_| random.paragraph()).collect(),
            tags: (0..random.below(4)).map(|_| format!("topic{}", random.zipf(TAGS))).collect(),
            published: format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:00Z"),
        }
    }
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bits = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ bits >> 31) % end
    }

    /// Returns a rank from 1 to below `end`.
    fn zipf(&mut self, end: f64) -> usize {
        end.powf(self.below(1 << 32) as f64 / (1u64 << 32) as f64) as usize
    }

    fn word(&mut self) -> String {
        let rank = self.zipf(VOCABULARY);
        if let Some(word) = COMMON_WORDS.get(rank - 1) {
            return (*word).to_owned();
        }
        let mut word = String::new();
        let mut stem = rank / ENDINGS.len();
        while stem > 0 {
            word.push_str(SYLLABLES[stem % SYLLABLES.len()]);
            stem /= SYLLABLES.len();
        }
        word + ENDINGS[rank % ENDINGS.len()]
    }

    fn sentence(&mut self) -> String {
        let mut sentence = Vec::from_iter((0..5 + self.below(12)).map(|_| self.word())).join(" ");
        sentence[..1].make_ascii_uppercase();
        sentence
    }

    fn paragraph(&mut self) -> String {
        let sentences = (0..=self.below(5)).map(|_| {
            let sentence = self.sentence();
            match self.below(10) {
                0 => format!("<a href=\"https://example.com/{}\">{sentence}</a>.", self.word()),
                1 => format!("<em>{sentence}</em> &amp; {}.", self.word()),
                _ => format!("{sentence}."),
            }
        });
        format!("<p>{}</p>\n", Vec::from_iter(sentences).join(" "))
    }
}
