//! Made-up articles for two users, so that the page has something to show.

use hearth::{Result, Store};

use crate::entries::{Article, ENTRIES};

const FEEDS: [&str; 3] = ["Daily Build", "Lab Notes", "Systems Weekly"];
const VERBS: [&str; 7] =
    ["Testing", "Debugging", "Rewriting", "Profiling", "Deploying", "Explaining", "Fuzzing"];
/// Each has its tag.
const SUBJECTS: [(&str, &str); 8] = [
    ("a compiler", "languages"),
    ("Python libraries", "languages"),
    ("the <select> element", "web"),
    ("Raft elections", "databases"),
    ("write-ahead logs", "databases"),
    ("a café's website", "web"),
    ("query planners", "databases"),
    ("two compilers at once", "languages"),
];

/// Fills the table if it is empty.
pub async fn insert(store: &Store) -> Result<()> {
    store
        .transact(async |tx| {
            if tx.list(ENTRIES).first().await?.is_none() {
                for number in 0..112 {
                    tx.put(ENTRIES.key(number as u64), &article(number));
                }
            }
            Ok(())
        })
        .await
}

fn article(number: usize) -> Article {
    let verb = VERBS[number % VERBS.len()];
    let (subject, tag) = SUBJECTS[number % SUBJECTS.len()];
    let long_read = number.is_multiple_of(5).then_some("long read");
    let escaped = subject.replace('<', "&lt;");
    Article {
        user: 1 + number as u64 / 56,
        feed: FEEDS[number % FEEDS.len()].to_owned(),
        title: format!("{verb} {subject}"),
        content: format!(
            "<p>What we learned from <b>{escaped}</b>.</p><p>With notes &amp; code.</p>"
        ),
        tags: [tag].into_iter().chain(long_read).map(str::to_owned).collect(),
        minutes: long_read.map_or(2, |_| 20) + (number % 9) as u32,
        read: number % 4 == 1,
        starred: number.is_multiple_of(11),
        published: format!("2026-{:02}-{:02}T09:00:00Z", 1 + number % 12, 1 + number % 28),
    }
}
