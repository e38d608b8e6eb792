//! The transactions of the list-append workload, for the example `hosted` and the remote store.

use std::collections::BTreeMap;
use std::ops::Range;

use hearth::{Error, Outcome, Store, Table};
use serde::{Deserialize, Serialize};

const LISTS: Table<Vec<u64>> = Table::new("lists/");

/// The lists that each step has read, by name.
pub type Reads = Vec<BTreeMap<String, Vec<u64>>>;

#[derive(Debug, Serialize, Deserialize)]
pub enum Step {
    Append(String, u64),
    Read(String),
    ReadRange(Range<String>),
    /// Overwrites a list, and then returns an error.
    Refuse(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Failure {
    Refused(Reads),
    NotApplied(String),
    Unknown(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error.outcome() {
            Outcome::NotApplied => Self::NotApplied(error.to_string()),
            _ => Self::Unknown(error.to_string()),
        }
    }
}

pub async fn run(store: &Store, steps: &[Step]) -> Result<Reads, Failure> {
    let transaction = store.transact(async |tx| {
        let mut reads = Reads::new();
        for step in steps {
            match step {
                Step::Append(name, _) | Step::Read(name) => {
                    let list = tx.get(LISTS.key(name)).await?.unwrap_or_default();
                    if let Step::Append(_, element) = step {
                        tx.put(LISTS.key(name), &[&list[..], &[*element]].concat());
                    }
                    reads.push([(name.clone(), list)].into());
                }
                Step::ReadRange(range) => {
                    let entries = tx.list(LISTS).range(range.clone()).await?;
                    reads.push(entries.into_iter().map(|it| (it.name, it.value)).collect());
                }
                Step::Refuse(name) => {
                    tx.put(LISTS.key(name), &vec![u64::MAX]);
                    return Err(Failure::Refused(reads));
                }
            }
        }
        Ok(reads)
    });
    transaction.await
}
