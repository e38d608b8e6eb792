//! Writers that keep account of what they were told, and the check of that account.
//!
//! Each writer sends one write at a time to one node and never the same one twice: a key of its own,
//! or the next age of a name of its own. So a reader can tell a lost write (missing), a doubled one
//! (an age twice) and a reordered one (ages not ascending) from what is stored.
//!
//! The verdict comes from the checker of `hearth check`, [`hearth_cli::check`]. This module only translates a
//! [`Ledger`] and the values read back into histories for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_cli::check::{self, Answer, Key, Operation, Request, search};
use hearth_cli::load::Requester;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use crate::http::{Client, Outcome};
use crate::load::Load;
use crate::{seed, wait};

/// Pause after a write that was not applied, so that a node that is down is not asked in a tight loop.
const REFUSED_PAUSE: Duration = Duration::from_millis(20);
/// The largest age the API takes: a name's ages are numbered 0 to this, then comes a next name.
const AGE_MAX: u8 = 150;
/// The longest value of [`Writes::Small`], in bytes.
const VALUE_BYTES_MAX: usize = 300;
/// The longest key that the API takes, in bytes.
const KEY_BYTES_MAX: usize = 1024;
/// Reads in flight during a check.
const READERS: usize = 16;

/// What writers write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// Ages, and short keys with values of at most 300 bytes.
    Small,
    /// Ages and keys with all that makes storage hard: keys of 1 to 1,024 bytes with long common prefixes, values of 0
    /// bytes to 1 MiB, most of them small; deletes; and writes with idempotency keys, which are sent again
    /// until their outcome is known.
    Varied,
}

/// A key that was written once, and perhaps deleted.
#[derive(Clone, Debug)]
pub struct KeyWrite {
    /// The key.
    pub key: String,
    /// The value sent.
    pub value: String,
    /// What became of it.
    pub outcome: Outcome,
    /// What became of its deletion, if there was one.
    pub deletion: Option<Outcome>,
}

/// Everything that writers sent and were told.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// Each key, written once.
    pub keys: Vec<KeyWrite>,
    /// By name, the ages sent, in order: each one only once.
    pub ages: BTreeMap<String, Vec<(u8, Outcome)>>,
}

/// Writers at work, some on each node.
#[derive(Debug)]
pub struct Workload {
    /// Ends the retries of idempotent writes.
    stop: Arc<AtomicBool>,
    /// Acknowledged writes, by node.
    acknowledged: Vec<Arc<AtomicU64>>,
    writers: Load<Writer>,
}

impl Workload {
    /// Starts `writers` of them on each of `clients`, with [`Writes::Small`]. `round` begins every key and name,
    /// and must not be used twice on a cluster.
    #[must_use]
    pub fn start(clients: &[Client], writers: usize, round: &str) -> Self {
        Self::start_with(Writes::Small, clients, writers, round)
    }

    /// The same with other writes. `round` itself is a key, too, of [`Writes::Varied`].
    #[must_use]
    pub fn start_with(writes: Writes, clients: &[Client], writers: usize, round: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged: Vec<_> = clients.iter().map(|_| Arc::new(AtomicU64::new(0))).collect();
        let mut all = Vec::with_capacity(clients.len() * writers);
        for (client, acknowledged) in clients.iter().zip(&acknowledged) {
            for _ in 0..writers {
                let number = all.len();
                let writer = Writer {
                    client: client.clone(),
                    writes,
                    round: round.to_owned(),
                    number,
                    random: seed::random(number as u64),
                    acknowledged: acknowledged.clone(),
                    stop: stop.clone(),
                    ledger: Ledger::default(),
                    appended: 0,
                };
                all.push(writer);
            }
        }
        Self { stop, acknowledged, writers: Load::start_without_timeout(all) }
    }

    /// Waits until `count` more writes were acknowledged by each of the `nodes` (indexes of the
    /// clients given at the start).
    ///
    /// # Errors
    /// When that takes longer than `bound`.
    pub async fn wait_acknowledged(&self, nodes: &[usize], count: u64, bound: Duration) -> Result<()> {
        let now = |node: usize| self.acknowledged[node].load(Ordering::Relaxed);
        let before: Vec<u64> = nodes.iter().map(|node| now(*node)).collect();
        wait::until(bound, "writes acknowledged by each node", async || {
            let more: Vec<u64> =
                nodes.iter().zip(&before).map(|(node, before)| now(*node) - before).collect();
            if more.iter().all(|more| *more >= count) { Ok(()) } else { Err(format!("{more:?} of {count}")) }
        })
        .await
    }

    /// Ends the writers after the write each has in flight, and gives their accounts as one.
    ///
    /// # Errors
    /// When a writer panicked.
    pub async fn stop(mut self) -> Result<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Ledger::default();
        for Writer { ledger, .. } in self.writers.stop().await? {
            all.keys.extend(ledger.keys);
            all.ages.extend(ledger.ages);
        }
        Ok(all)
    }
}

/// A write that may be sent more than once.
#[derive(Clone, Copy)]
enum Write<'a> {
    Key { key: &'a str, value: &'a str },
    Age { name: &'a str, age: u8 },
}

/// One of them.
#[derive(Debug)]
struct Writer {
    client: Client,
    writes: Writes,
    round: String,
    number: usize,
    random: StdRng,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    ledger: Ledger,
    /// How many ages it has sent.
    appended: usize,
}

impl Requester for Writer {
    const FAILURE_PAUSE: Duration = REFUSED_PAUSE;

    async fn ask(&mut self, _: usize, _: u32) -> Result<(), String> {
        let outcome = match self.random.random_range(0..20) {
            0..10 => self.append_age().await,
            10..12 if self.writes == Writes::Varied => self.delete_key().await,
            _ => self.put_key().await,
        };
        match outcome {
            Outcome::Acknowledged => _ = self.acknowledged.fetch_add(1, Ordering::Relaxed),
            Outcome::NotApplied => return Err("write rejected".to_owned()),
            Outcome::Unknown => {}
        }
        Ok(())
    }
}

impl Writer {
    async fn put_key(&mut self) -> Outcome {
        let key = self.next_key();
        let bytes = match (self.writes, self.random.random_range(0..100)) {
            (Writes::Small, _) | (Writes::Varied, 10..) => self.random.random_range(0..VALUE_BYTES_MAX),
            (Writes::Varied, 0) => self.random.random_range(0..=1 << 20),
            (Writes::Varied, _) => self.random.random_range(0..16 << 10),
        };
        let value = match self.writes {
            Writes::Small => format!("{key}:{}", "v".repeat(bytes)),
            Writes::Varied => key.bytes().cycle().take(bytes).map(char::from).collect(),
        };
        let outcome = self.send(Write::Key { key: &key, value: &value }).await;
        self.ledger.keys.push(KeyWrite { key, value, outcome, deletion: None });
        outcome
    }

    /// Deletes a key that is there for certain. Without one, it puts one.
    async fn delete_key(&mut self) -> Outcome {
        let keys = &mut self.ledger.keys;
        let at = self.random.random_range(0..keys.len().max(1));
        match keys.get_mut(at) {
            Some(write) if write.outcome == Outcome::Acknowledged && write.deletion.is_none() => {
                let outcome = self.client.remove_key(&write.key).await;
                write.deletion = Some(outcome);
                outcome
            }
            _ => self.put_key().await,
        }
    }

    async fn append_age(&mut self) -> Outcome {
        let (batch, age) = (self.appended / (AGE_MAX as usize + 1), self.appended % (AGE_MAX as usize + 1));
        let age = u8::try_from(age).unwrap_or(AGE_MAX);
        let name = format!("{}-w{}-{batch}", self.round, self.number);
        let outcome = self.send(Write::Age { name: &name, age }).await;
        self.ledger.ages.entry(name).or_default().push((age, outcome));
        self.appended += 1;
        outcome
    }

    /// A key that nobody else writes.
    fn next_key(&mut self) -> String {
        let count = self.ledger.keys.len();
        let key = format!("{}-w{}/{count}", self.round, self.number);
        match self.writes {
            Writes::Small => key,
            Writes::Varied if self.number + count == 0 => self.round.clone(),
            Writes::Varied => {
                // Few lengths, so that many keys share the longest of them.
                let prefix = [0, 0, 0, 100, 500, KEY_BYTES_MAX][self.random.random_range(0..6)];
                format!("{}{key}", "p".repeat(prefix.min(KEY_BYTES_MAX - key.len())))
            }
        }
    }

    /// Sends a write once; or, as some of the varied ones, with an idempotency key until it is acknowledged or the
    /// writers are to stop.
    async fn send(&mut self, write: Write<'_>) -> Outcome {
        if self.writes == Writes::Small || self.random.random_range(0..4) != 0 {
            return match write {
                Write::Key { key, value } => self.client.put_key(key, value).await,
                Write::Age { name, age } => self.client.put_age(name, age).await,
            };
        }
        let number = self.ledger.keys.len() + self.appended;
        let once = format!("{}-w{}-{number}", self.round, self.number);
        let mut maybe_applied = false;
        loop {
            let outcome = match write {
                Write::Key { key, value } => self.client.put_key_once(key, value, &once).await,
                Write::Age { name, age } => self.client.put_age_once(name, age, &once).await,
            };
            maybe_applied |= outcome == Outcome::Unknown;
            match outcome {
                // A refusal now says nothing of the times before.
                Outcome::NotApplied | Outcome::Unknown if maybe_applied => {
                    if self.is_stopped() {
                        return Outcome::Unknown;
                    }
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
                known => return known,
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Puts a value under a key, and again until that is acknowledged: for tests that need much data, while one unplanned
/// election would fail one of hundreds of puts.
///
/// # Errors
/// When none is within `bound`.
pub async fn put_until_acknowledged(client: &Client, key: &str, value: &str, bound: Duration) -> Result<()> {
    let begun = Instant::now();
    loop {
        let outcome = client.put_key(key, value).await;
        if outcome == Outcome::Acknowledged {
            return Ok(());
        }
        ensure!(begun.elapsed() < bound, "put {key}: {outcome:?}, and not acknowledged within {bound:?}");
        tokio::time::sleep(REFUSED_PAUSE).await;
    }
}

impl Ledger {
    /// How many writes had this outcome.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> usize {
        let keys = self.keys.iter().flat_map(|write| [Some(write.outcome), write.deletion]);
        keys.flatten().filter(|of| *of == outcome).count()
            + self.ages.values().flatten().filter(|(_, of)| *of == outcome).count()
    }

    /// Reads everything back through one node, linearizable: each acknowledged write is there, in
    /// the order it was acknowledged within a name; none is there twice; none that was refused is
    /// there at all. One with an unknown outcome may be there.
    ///
    /// # Errors
    /// Names the first writes for which that does not hold, or the read that failed.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let mut readers = JoinSet::new();
        let (keys, ages) = (Arc::new(self.keys.clone()), Arc::new(self.ages.clone()));
        for part in 0..READERS {
            let (client, keys, ages) = (client.clone(), keys.clone(), ages.clone());
            readers.spawn(async move {
                let mut wrong = Vec::new();
                for write in keys.iter().skip(part).step_by(READERS) {
                    wrong.extend(write.violation(client.key(&write.key).await?.as_deref()));
                }
                for (name, sent) in ages.iter().skip(part).step_by(READERS) {
                    wrong.extend(
                        wrong_ages(sent, &client.ages(name).await?).map(|what| format!("{name}: {what}")),
                    );
                }
                Ok::<_, anyhow::Error>(wrong)
            });
        }
        let mut wrong = Vec::new();
        while let Some(part) = readers.join_next().await {
            wrong.extend(part.context("a reader")??);
        }
        ensure_no_violations(&wrong)
    }
}

/// Succeeds if `violations` is empty.
///
/// # Errors
/// Gives the number of violations and lists the first ten.
pub fn ensure_no_violations(violations: &[String]) -> Result<()> {
    let count = violations.len();
    ensure!(count == 0, "{count} consistency violations, starting with {:#?}", &violations[..count.min(10)]);
    Ok(())
}

impl KeyWrite {
    /// Describes the violation if a later read of the key must not have returned `found`.
    #[must_use]
    pub fn violation(&self, found: Option<&str>) -> Option<String> {
        const REGISTER: Key = Key::Register(0);
        let Self { key, value, outcome, deletion } = self;
        // The checker's values are numbers: 1 stands for the value sent and 0 for any other.
        let put = Request::Put { key: REGISTER, value: 1, only_if: None, ttl: None };
        let read = Answer::Found { at: 2, value: found.map(|found| (0, i64::from(found == value))) };
        let history = [
            Some(operation(0, put, *outcome)),
            deletion.map(|outcome| operation(1, Request::Delete(REGISTER), outcome)),
            Some(Operation { answer: read, ..operation(2, Request::Get(REGISTER), Outcome::Acknowledged) }),
        ];
        (search::judge(history.iter().flatten()) != search::Outcome::Explained).then(|| {
            let found = found.map(|value| format!("{} bytes: {value:.20}", value.len()));
            format!("{key}: {} bytes {outcome:?}, deletion {deletion:?}, found {found:?}", value.len())
        })
    }
}

fn wrong_ages(sent: &[(u8, Outcome)], found: &[u8]) -> Option<String> {
    let append = |(position, &(age, outcome))| operation(position, Request::Append { list: 0, age }, outcome);
    let history: Vec<_> = (0..).zip(sent).map(append).collect();
    let violations = check::ages::check(&history, &BTreeMap::from([(0, found.to_vec())]));
    violations.first().map(|violation| format!("{}; sent {sent:?}, found {found:?}", violation.what))
}

/// A writer sends one request at a time, so a request's position serves as both its time and its revision.
fn operation(position: u64, request: Request, outcome: Outcome) -> Operation {
    let answer = match outcome {
        Outcome::Acknowledged => Answer::Applied { at: position },
        Outcome::NotApplied => Answer::Refused,
        Outcome::Unknown => Answer::Unknown,
    };
    let time = Duration::from_secs(position);
    Operation { client: 0, request, answer, begin: time, end: time }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Acknowledged, NotApplied, Unknown};
    use super::*;

    #[test]
    fn ages_agree_only_with_what_was_told() {
        let sent = [(0, Acknowledged), (1, Unknown), (2, NotApplied), (3, Acknowledged)];
        for good in [&[0, 3][..], &[0, 1, 3]] {
            assert_eq!(wrong_ages(&sent, good), None, "{good:?}");
        }
        for bad in [&[0][..], &[3, 0], &[0, 3, 3], &[0, 1, 1, 3], &[0, 2, 3], &[0, 3, 4], &[]] {
            assert!(wrong_ages(&sent, bad).is_some(), "{bad:?}");
        }
    }

    #[test]
    fn keys_agree_only_with_what_was_told() {
        let put = |outcome| KeyWrite { key: "k".into(), value: "v".into(), outcome, deletion: None };
        for (outcome, found, right) in [
            (Acknowledged, Some("v"), true),
            (Acknowledged, Some("w"), false),
            (Acknowledged, None, false),
            (NotApplied, None, true),
            (NotApplied, Some("v"), false),
            (Unknown, None, true),
            (Unknown, Some("v"), true),
            (Unknown, Some("w"), false),
        ] {
            assert_eq!(put(outcome).violation(found).is_none(), right, "{outcome:?} {found:?}");
        }
        for (deletion, found, right) in [
            (Acknowledged, None, true),
            (Acknowledged, Some("v"), false),
            (NotApplied, None, false),
            (NotApplied, Some("v"), true),
            (Unknown, None, true),
            (Unknown, Some("v"), true),
            (Unknown, Some("w"), false),
        ] {
            let write = KeyWrite { deletion: Some(deletion), ..put(Acknowledged) };
            assert_eq!(write.violation(found).is_none(), right, "deleted {deletion:?} {found:?}");
        }
    }
}
