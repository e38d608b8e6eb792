//! The rule for a put: what an update stores, and what it keeps.

mod edits;
mod fuzz;
mod puts;
mod rollout;
mod types;

use hearth::{Result, Store, Table, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

/// The reason why a transaction was rolled back, which needs no sync.
enum Rollback {
    Stored(String),
    Failed(hearth::Error),
}

impl From<hearth::Error> for Rollback {
    fn from(error: hearth::Error) -> Self {
        Self::Failed(error)
    }
}

/// Returns the JSON of a row that was `stored` and read, after `put`.
async fn after_read(store: &Store, stored: &str, put: &dyn Fn(&Transaction)) -> Result<String> {
    let key = Table::<Box<RawValue>>::new("").key("row");
    let stored = RawValue::from_string(stored.to_owned()).unwrap();
    let transaction = store.transact(async |tx| -> Result<(), Rollback> {
        tx.put(&key, &stored);
        tx.get(&key).await?;
        put(tx);
        Err(Rollback::Stored(tx.get(&key).await?.unwrap().get().to_owned()))
    });
    match transaction.await.unwrap_err() {
        Rollback::Stored(json) => Ok(json),
        Rollback::Failed(error) => Err(error),
    }
}

/// Puts the row that [`after_read`] returns.
fn put<T: Serialize + DeserializeOwned>(tx: &Transaction, value: &T) {
    tx.put(Table::<T>::new("").key("row"), value);
}
