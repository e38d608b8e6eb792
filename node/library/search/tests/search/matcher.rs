//! Random rows and queries, and a plain matcher that shares no code with the index.

use std::time::Duration;

use hearth::Store;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::list_matcher::{check_lists, with_random_columns};
use crate::{NOTES, Note, Status, TEXT, USER_TEXT};

/// The spellings of each word. The first is what the others are equal to.
const WORDS: [&[&str]; 8] = [
    &["raft", "Raft", "RAFT"],
    &["rafter"],
    &["log"],
    &["1x2", "1X2"],
    &["cafe", "Café", "cafe\u{301}"],
    &["strasse", "Straße"],
    &["and", "AND"],
    &["東"],
];
const USERS: u64 = 3;
const ROWS: u64 = 120;
/// The TTL of some rows.
pub const TTL: Duration = Duration::from_secs(3600);

fn random_words(random: &mut StdRng, count_max: usize) -> Vec<&'static str> {
    let count = random.random_range(1..=count_max);
    (0..count).map(|_| *WORDS.choose(random).unwrap().choose(random).unwrap()).collect()
}

fn plain(word: &str) -> &'static str {
    WORDS.iter().find(|spellings| spellings.contains(&word)).unwrap()[0]
}

/// Puts and deletes random rows, in `transactions`.
pub async fn write_rows(store: &Store, random: &mut StdRng, transactions: usize) {
    for _ in 0..transactions {
        let changes = Vec::from_iter((0..random.random_range(1..12)).map(|_| {
            let tags = (0..random.random_range(0..3)).map(|_| random_words(random, 2).join(" "));
            let tags = tags.collect();
            let title = random_words(random, 5).join(", ");
            let note = Note { user: random.random_range(0..USERS), title, tags, ..Note::default() };
            let note = with_random_columns(note, random);
            (NOTES.key(random.random_range(0..ROWS)), note, random.random_range(0..4))
        }));
        let transaction = store.transact(async |tx| -> hearth::Result<()> {
            for (key, note, kind) in &changes {
                match kind {
                    0 => tx.delete(key),
                    1 => tx.put(key, note).ttl(TTL),
                    _ => _ = tx.put(key, note),
                }
            }
            Ok(())
        });
        transaction.await.unwrap();
    }
}

struct Phrase {
    words: Vec<&'static str>,
    is_excluded: bool,
    is_prefix: bool,
}

impl Phrase {
    fn random(random: &mut StdRng) -> Self {
        let words = random_words(random, 2);
        Self { words, is_excluded: random.random_bool(0.2), is_prefix: false }
    }

    fn text(&self) -> String {
        let sign = if self.is_excluded { "-" } else { "" };
        match self.words[..] {
            [word] => format!("{sign}{word}"),
            _ if self.is_prefix => format!("{sign}\"{}", self.words.join(" ")),
            _ => format!("{sign}\"{}\"", self.words.join(" ")),
        }
    }

    fn occurs_in(&self, note: &Note) -> bool {
        let spaced = |words: &mut dyn Iterator<Item = &str>| {
            String::from_iter(words.map(|word| format!(" {}", plain(word))))
        };
        let wanted =
            spaced(&mut self.words.iter().copied()) + if self.is_prefix { "" } else { " " };
        note.tags
            .iter()
            .chain([&note.title])
            .any(|text| (spaced(&mut text.replace(',', "").split(' ')) + " ").contains(&wanted))
    }
}

/// Checks that random searches find the rows that they must, and that the stores agree on the pages.
pub async fn check_searches(stores: &[Store], random: &mut StdRng) {
    check_lists(stores, random, 25).await;
    let rows = stores[0].list(NOTES).await.unwrap();
    for _ in 0..25 {
        let mut alternatives = Vec::new();
        for _ in 0..random.random_range(1..=2) {
            let count = random.random_range(1..=2);
            alternatives.push(Vec::from_iter((0..count).map(|_| Phrase::random(random))));
        }
        let as_you_type = random.random_bool(0.3);
        let last = alternatives.last_mut().unwrap().last_mut().unwrap();
        last.is_prefix = as_you_type && !last.is_excluded;
        let text =
            |phrases: &Vec<Phrase>| Vec::from_iter(phrases.iter().map(Phrase::text)).join(" ");
        let text = Vec::from_iter(alternatives.iter().map(text)).join(" or ");
        let user = Some(random.random_range(0..2 * USERS)).filter(|user| *user < USERS);
        let is_match = |note: &Note| {
            let holds = |phrase: &Phrase| phrase.occurs_in(note) != phrase.is_excluded;
            let mut valid = alternatives.iter().filter(|it| it.iter().any(|it| !it.is_excluded));
            user.is_none_or(|user| note.user == user) && valid.any(|it| it.iter().all(holds))
        };

        let find = |store| {
            let find = user.map_or(TEXT, |user| USER_TEXT.within(user)).find(store, &text);
            if as_you_type { find.as_you_type() } else { find }
        };
        let all = find(&stores[0]).limit(usize::MAX).await.unwrap();
        let mut pages = Vec::new();
        for (store, offset) in stores.iter().cycle().zip((0..=all.len()).step_by(20)) {
            pages.extend(find(store).offset(offset).await.unwrap());
        }
        let contents = |it: &hearth::Entry<Note, u64>| (it.name, it.revision, it.value.clone());
        let mut found = Vec::from_iter(all.iter().map(contents));
        assert_eq!(Vec::from_iter(pages.iter().map(contents)), found, "{text} for {user:?}");
        let on_last = find(&stores[stores.len() - 1]).limit(usize::MAX).await.unwrap();
        assert_eq!(Vec::from_iter(on_last.iter().map(contents)), found, "{text} for {user:?}");
        let open = all.iter().filter(|hit| hit.value.status == Status::Open).map(|hit| hit.name);
        let narrowed = find(&stores[0]).equal("status", Status::Open).limit(usize::MAX);
        assert!(narrowed.await.unwrap().iter().map(|hit| hit.name).eq(open), "{text} for {user:?}");
        found.sort_by_key(|(name, ..)| *name);
        let expected = rows.iter().filter(|row| is_match(&row.value)).map(contents);
        assert_eq!(found, Vec::from_iter(expected), "{text} for {user:?}");
    }
}
