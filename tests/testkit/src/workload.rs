//! Writers that record the outcome of every write, and verification of that record.
//!
//! Each writer sends one write at a time to one node, and every write is unique: either a new key
//! or the next age in one of the writer's own age lists. The stored data therefore reveals lost
//! writes (missing), duplicated writes (an age appears twice) and reordered writes (ages not
//! ascending).
//!
//! Verification uses the checker of `hearth check`, [`hearthdb_workload::check`]. This module only
//! translates a [`WriteHistory`] and the values read back into histories for the checker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearthdb_workload::check;
use hearthdb_workload::check::{Api, Key, Operation, Request, Response, search};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use crate::http::{Client, Outcome, Write};
use crate::load::clients::{Clients, Step};
use crate::{Cluster, seed, wait};

/// Delay after a write that was not applied, to avoid retrying in a tight loop while a node is
/// down.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum age accepted by the API. A writer appends the ages from 0 to this value, then moves on
/// to a new age list.
const AGE_MAX: u8 = 150;
/// Maximum value size for [`WriteMix::Small`], in bytes.
const SMALL_VALUE_BYTES_MAX: usize = 300;
/// Maximum value size accepted by the API, in bytes.
pub const VALUE_BYTES_MAX: usize = 3 << 19;
/// Maximum key size accepted by the API, in bytes.
const KEY_BYTES_MAX: usize = 16 * 1024;
/// Number of concurrent reads during verification.
const READERS: usize = 16;
const WRITES_TIMEOUT: Duration = Duration::from_secs(120);

/// The mix of writes in a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMix {
    /// Ages, and short keys with values of at most 300 bytes.
    Small,
    /// Ages and keys that stress the storage layer: keys of 1 to 16,384 bytes with long common
    /// prefixes, values of 0 bytes to 1.5 MiB (mostly small), deletes, and writes with idempotency
    /// keys that are retried until their outcome is known.
    Varied,
}

/// The record of a key that was written once and possibly deleted.
#[derive(Clone, Debug)]
pub struct KeyWrite {
    /// The key.
    pub key: String,
    /// The value sent.
    pub value: String,
    /// The outcome of the put.
    pub outcome: Outcome,
    /// The outcome of the delete, if one was sent.
    pub deletion: Option<Outcome>,
}

/// A record of all writes sent and their outcomes.
#[derive(Clone, Debug, Default)]
pub struct WriteHistory {
    /// The keys, each written once.
    pub keys: Vec<KeyWrite>,
    /// The ages sent for each name, in order. Each age is sent only once.
    pub ages: BTreeMap<String, Vec<(u8, Outcome)>>,
}

/// A set of running writers, spread across the nodes.
#[derive(Debug)]
pub struct Workload {
    /// Stops the retries of idempotent writes.
    stop: Arc<AtomicBool>,
    writers: Clients<Writer>,
}

impl Workload {
    /// Starts `writers` writers on each of `clients`, using [`WriteMix::Small`]. `prefix` is
    /// prepended to every key and age list name, and must be unique within a cluster.
    #[must_use]
    pub fn start(clients: &[Client], writers: usize, prefix: &str) -> Self {
        Self::start_with_mix(WriteMix::Small, clients, writers, prefix)
    }

    /// Like [`Workload::start`], but with the given write mix. [`WriteMix::Varied`] also uses
    /// `prefix` itself as a key.
    #[must_use]
    pub fn start_with_mix(mix: WriteMix, clients: &[Client], writers: usize, prefix: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let new_writer = |id: usize| Writer {
            client: clients[id / writers].clone(),
            node: id / writers,
            mix,
            prefix: prefix.to_owned(),
            id,
            random: seed::rng(id as u64),
            stop: stop.clone(),
            write_history: WriteHistory::default(),
            ages_sent: 0,
        };
        Self { writers: Clients::start((0..clients.len() * writers).map(new_writer)), stop }
    }

    /// Waits until each of `nodes` has acknowledged `count` more writes. `nodes` are indexes into
    /// the clients passed at the start.
    ///
    /// # Errors
    /// Two minutes elapse first.
    pub async fn wait_acknowledged(&self, nodes: &[usize], count: u64) -> Result<()> {
        self.writers.wait_served(nodes, count, WRITES_TIMEOUT).await
    }

    /// Stops each writer after its in-flight write, and returns their merged histories.
    ///
    /// # Errors
    /// A writer panicked.
    pub async fn stop(self) -> Result<WriteHistory> {
        self.stop.store(true, Ordering::Relaxed);
        let mut merged = WriteHistory::default();
        for writer in self.writers.stop().await? {
            merged.merge(writer.write_history);
        }
        Ok(merged)
    }
}

/// A client that sends one write at a time and records the outcomes.
#[derive(Debug)]
struct Writer {
    client: Client,
    node: usize,
    mix: WriteMix,
    prefix: String,
    id: usize,
    random: StdRng,
    stop: Arc<AtomicBool>,
    write_history: WriteHistory,
    /// Number of ages sent so far.
    ages_sent: usize,
}

impl Step for Writer {
    async fn step(&mut self) -> Result<Option<usize>> {
        let outcome = match self.random.random_range(0..20) {
            0..10 => self.append_age().await,
            10..12 if self.mix == WriteMix::Varied => self.delete_key().await,
            _ => self.put_key().await,
        };
        if outcome == Outcome::NotApplied {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok((outcome == Outcome::Acknowledged).then_some(self.node))
    }
}

impl Writer {
    async fn put_key(&mut self) -> Outcome {
        let key = self.next_key();
        let value_bytes = match (self.mix, self.random.random_range(0..100)) {
            (WriteMix::Small, _) | (WriteMix::Varied, 10..) => {
                self.random.random_range(0..SMALL_VALUE_BYTES_MAX)
            }
            (WriteMix::Varied, 0) => self.random.random_range(0..=VALUE_BYTES_MAX),
            (WriteMix::Varied, _) => self.random.random_range(0..16 << 10),
        };
        let value = match self.mix {
            WriteMix::Small => format!("{key}:{}", "v".repeat(value_bytes)),
            WriteMix::Varied => key.bytes().cycle().take(value_bytes).map(char::from).collect(),
        };
        let outcome = self.send(Write::Put { key: &key, value: &value }).await;
        self.write_history.keys.push(KeyWrite { key, value, outcome, deletion: None });
        outcome
    }

    /// Deletes a random key if it is known to exist. Otherwise puts a new key.
    async fn delete_key(&mut self) -> Outcome {
        let keys = &mut self.write_history.keys;
        let index = self.random.random_range(0..keys.len().max(1));
        match keys.get_mut(index) {
            Some(write) if write.outcome == Outcome::Acknowledged && write.deletion.is_none() => {
                let outcome = self.client.write(Write::Delete { key: &write.key }, None).await;
                write.deletion = Some(outcome);
                outcome
            }
            _ => self.put_key().await,
        }
    }

    async fn append_age(&mut self) -> Outcome {
        let (list_number, age) =
            (self.ages_sent / (AGE_MAX as usize + 1), self.ages_sent % (AGE_MAX as usize + 1));
        let age = u8::try_from(age).unwrap_or(AGE_MAX);
        let name = format!("{}-w{}-{list_number}", self.prefix, self.id);
        let outcome = self.send(Write::Age { name: &name, age }).await;
        self.write_history.ages.entry(name).or_default().push((age, outcome));
        self.ages_sent += 1;
        outcome
    }

    /// Returns a key that no other writer uses.
    fn next_key(&mut self) -> String {
        let count = self.write_history.keys.len();
        let key = format!("{}-w{}/{count}", self.prefix, self.id);
        match self.mix {
            WriteMix::Small => key,
            WriteMix::Varied if self.id + count == 0 => self.prefix.clone(),
            WriteMix::Varied => {
                // Use few distinct prefix lengths, so that many keys share the longest prefix.
                let padding_bytes =
                    [0, 0, 0, 100, 500, KEY_BYTES_MAX][self.random.random_range(0..6)];
                format!("{}{key}", "p".repeat(padding_bytes.min(KEY_BYTES_MAX - key.len())))
            }
        }
    }

    /// Sends a write once. Some `Varied` writes instead carry an idempotency key, and are retried
    /// until they are acknowledged or the workload stops.
    async fn send(&mut self, write: Write<'_>) -> Outcome {
        if self.mix == WriteMix::Small || self.random.random_range(0..4) != 0 {
            return self.client.write(write, None).await;
        }
        let number = self.write_history.keys.len() + self.ages_sent;
        let idempotency_key = format!("{}-w{}-{number}", self.prefix, self.id);
        let mut maybe_applied = false;
        loop {
            let outcome = self.client.write(write, Some(&idempotency_key)).await;
            maybe_applied |= outcome == Outcome::Unknown;
            match outcome {
                // A rejection of this attempt does not rule out that an earlier attempt was
                // applied.
                Outcome::NotApplied | Outcome::Unknown if maybe_applied => {
                    if self.stop.load(Ordering::Relaxed) {
                        return Outcome::Unknown;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                known => return known,
            }
        }
    }
}

/// Puts a key, retrying until the write is acknowledged. Use this to load data, where an unplanned
/// election could otherwise fail one of hundreds of puts.
///
/// # Errors
/// No attempt is acknowledged within `timeout`.
pub async fn put_until_acknowledged(
    client: &Client,
    key: &str,
    value: &str,
    timeout: Duration,
) -> Result<()> {
    wait::until(timeout, &format!("put {key} is acknowledged"), async || {
        let outcome = client.put_key(key, value).await;
        ensure!(outcome == Outcome::Acknowledged, "{outcome:?}");
        Ok(())
    })
    .await
}

impl WriteHistory {
    /// Returns the number of writes with the given outcome.
    pub fn count(&self, outcome: Outcome) -> usize {
        let keys = self.keys.iter().flat_map(|write| [Some(write.outcome), write.deletion]);
        keys.flatten().filter(|recorded| *recorded == outcome).count()
            + self.ages.values().flatten().filter(|(_, recorded)| *recorded == outcome).count()
    }

    /// Waits until all members have the same state, and verifies the history through each.
    ///
    /// # Errors
    /// The states differ, or see [`WriteHistory::verify`].
    pub async fn verify_on_all(&self, cluster: &mut Cluster) -> Result<()> {
        cluster.wait_replicas_equal().await?;
        for node in cluster.active_indexes().into_iter().map(|i| cluster.node(i)) {
            self.verify(&node.client).await.with_context(|| format!("read from {}", node.name))?;
        }
        Ok(())
    }

    /// Adds the writes of a workload with another prefix.
    pub fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.ages.extend(other.ages);
    }

    /// Verifies the history with linearizable reads through one node. Every acknowledged write must
    /// be present, and ages must be in the order of their acknowledgement. No write may appear
    /// twice, and no rejected write may appear. A write with an unknown outcome may or may not be
    /// present.
    ///
    /// # Errors
    /// A read fails, or there are violations. The error lists the first few.
    pub async fn verify(&self, client: &Client) -> Result<()> {
        let mut readers = JoinSet::new();
        let (keys, ages) = (Arc::new(self.keys.clone()), Arc::new(self.ages.clone()));
        for reader in 0..READERS {
            let (client, keys, ages) = (client.clone(), keys.clone(), ages.clone());
            readers.spawn(async move {
                let mut violations = Vec::new();
                for write in keys.iter().skip(reader).step_by(READERS) {
                    violations
                        .extend(write.violation(client.get_key(&write.key).await?.as_deref()));
                }
                for (name, sent) in ages.iter().skip(reader).step_by(READERS) {
                    violations.extend(
                        age_list_violation(sent, &client.get_ages(name).await?)
                            .map(|violation| format!("{name}: {violation}")),
                    );
                }
                Ok::<_, anyhow::Error>(violations)
            });
        }
        let mut violations = Vec::new();
        while let Some(reader) = readers.join_next().await {
            violations.extend(reader.context("a reader task panicked")??);
        }
        ensure_no_violations(&violations)
    }
}

/// Succeeds if `violations` is empty.
///
/// # Errors
/// The error reports the number of violations and lists the first ten.
pub(crate) fn ensure_no_violations(violations: &[String]) -> Result<()> {
    let count = violations.len();
    ensure!(
        count == 0,
        "{count} consistency violations, starting with {:#?}",
        &violations[..count.min(10)]
    );
    Ok(())
}

impl KeyWrite {
    /// Returns a description of the violation if `found` is not a valid result for a later read of
    /// the key.
    fn violation(&self, found: Option<&str>) -> Option<String> {
        const REGISTER: Key = Key::Register(0);
        let Self { key, value, outcome, deletion } = self;
        // The checker's values are numbers: 1 stands for the value sent and 0 for any other.
        let put = Request::Put { key: REGISTER, value: 1, only_if: None, ttl: None };
        let read = Response::Found {
            revision: 2,
            value: found.map(|found| (0, i64::from(found == value))),
        };
        let history = [
            Some(operation(0, put, *outcome)),
            deletion.map(|outcome| operation(1, Request::Delete(REGISTER), outcome)),
            Some(Operation {
                response: read,
                ..operation(2, Request::Get(REGISTER), Outcome::Acknowledged)
            }),
        ];
        (search::check(history.iter().flatten()) != search::Outcome::Linearizable).then(|| {
            let found = found.map(|value| format!("{} bytes: {value:.20}", value.len()));
            format!(
                "{key}: {} bytes {outcome:?}, deletion {deletion:?}, found {found:?}",
                value.len()
            )
        })
    }
}

fn age_list_violation(sent: &[(u8, Outcome)], found: &[u8]) -> Option<String> {
    let append = |(position, &(age, outcome))| {
        operation(position, Request::Append { list: 0, age }, outcome)
    };
    let history: Vec<_> = (0..).zip(sent).map(append).collect();
    let violations = check::ages::check(&history, &BTreeMap::from([(0, found.to_vec())]));
    violations
        .first()
        .map(|violation| format!("{}; sent {sent:?}, found {found:?}", violation.description))
}

/// Builds an operation for the checker. A writer sends one request at a time, so a request's
/// position serves as both its time and its revision.
fn operation(position: u64, request: Request, outcome: Outcome) -> Operation {
    let response = match outcome {
        Outcome::Acknowledged => Response::Applied { revision: position },
        Outcome::NotApplied => Response::Rejected,
        Outcome::Unknown => Response::Unknown,
    };
    let time = Duration::from_secs(position);
    Operation { client: 0, api: Api::Http, request, response, begin: time, end: time }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Acknowledged, NotApplied, Unknown};
    use super::*;

    #[test]
    fn age_list_must_match_recorded_outcomes() {
        let sent = [(0, Acknowledged), (1, Unknown), (2, NotApplied), (3, Acknowledged)];
        for good in [&[0, 3][..], &[0, 1, 3]] {
            assert_eq!(age_list_violation(&sent, good), None, "{good:?}");
        }
        for bad in [&[0][..], &[3, 0], &[0, 3, 3], &[0, 1, 1, 3], &[0, 2, 3], &[0, 3, 4], &[]] {
            assert!(age_list_violation(&sent, bad).is_some(), "{bad:?}");
        }
    }

    #[test]
    fn key_value_must_match_recorded_outcomes() {
        let put =
            |outcome| KeyWrite { key: "k".into(), value: "v".into(), outcome, deletion: None };
        for (outcome, found, is_valid) in [
            (Acknowledged, Some("v"), true),
            (Acknowledged, Some("w"), false),
            (Acknowledged, None, false),
            (NotApplied, None, true),
            (NotApplied, Some("v"), false),
            (Unknown, None, true),
            (Unknown, Some("v"), true),
            (Unknown, Some("w"), false),
        ] {
            assert_eq!(put(outcome).violation(found).is_none(), is_valid, "{outcome:?} {found:?}");
        }
        for (deletion, found, is_valid) in [
            (Acknowledged, None, true),
            (Acknowledged, Some("v"), false),
            (NotApplied, None, false),
            (NotApplied, Some("v"), true),
            (Unknown, None, true),
            (Unknown, Some("v"), true),
            (Unknown, Some("w"), false),
        ] {
            let write = KeyWrite { deletion: Some(deletion), ..put(Acknowledged) };
            assert_eq!(
                write.violation(found).is_none(),
                is_valid,
                "deleted {deletion:?} {found:?}"
            );
        }
    }
}
