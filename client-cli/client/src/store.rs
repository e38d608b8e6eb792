//! The typed [`Store`] of the `hearth` crate, over HTTP. Code that takes a `Store` runs unchanged
//! within a node and in another process.
//!
//! ```no_run
//! # async fn example(client: hearth_client::client::Client) -> hearth_client::store::Result<()> {
//! use hearth_client::store::Table;
//!
//! const LINKS: Table<String> = Table::new("links/");
//!
//! let store = client.store();
//! store.put(LINKS.key("home"), "https://example.com").if_absent().await?;
//! let link = store.get(LINKS.key("home")).await?;
//! # Ok(())
//! # }
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use hearth_store::backend::{
    self, Backend, CONTENT_TYPE, Changes, Condition, Expiry, Operation, Page, PageRequest, Write,
    Written,
};
pub use hearth_store::{
    Add, Code, Delete, Entry, Error, Event, Events, Get, Key, List, Outcome, Put, Result, Store,
    Table, Txn, Watch,
};

use crate::client::Client;
use crate::idempotency::IdempotencyKey;
use crate::kv::{Consistency, DeleteOptions, PutOptions};
use crate::list::ListOptions;
use crate::txn::{self, TxnOpResult};
use crate::watch::{self, Change, WatchOptions};
use crate::wire::format_ms;

impl Client {
    /// Returns the typed store. It has this client's credentials and fences.
    ///
    /// Every write has an idempotency key, so it is retried on other nodes until the request
    /// timeout, and applied only once.
    pub fn store(&self) -> Store {
        Store::new(Arc::new(RemoteStore(self.clone())))
    }
}

struct RemoteStore(Client);

impl Backend for RemoteStore {
    fn get(&self, name: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move {
            let value = self.0.kv_get(&name, consistency(is_local)).await?;
            Ok(value.map(|it| backend::entry(name, it.bytes, it.revision, it.expires_in)))
        })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move {
            let options = ListOptions {
                prefix: request.prefix,
                after: request.after,
                revision: request.revision,
                page_keys_max: Some(request.limit),
                reverse: request.is_reverse,
                count: request.is_count,
                values: !request.is_count,
                consistency: consistency(request.is_local),
                ..ListOptions::default()
            };
            let page = self.0.kv_list(&options).await?;
            let entries = page.items.into_iter().filter(|_| !request.is_count).map(|item| {
                let (name, value) =
                    (key_text(item.key, item.binary_key)?, item.value.unwrap_or_default());
                Ok(backend::entry(name, value, item.revision, item.expires_in))
            });
            Ok(Page {
                revision: page.revision,
                entries: entries.collect::<Result<_>>()?,
                has_more: page.next.is_some(),
                count: page.count.unwrap_or_default(),
            })
        })
    }

    fn write(&self, write: Write, once: Option<String>) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move {
            let key = once.map_or_else(|| Ok(IdempotencyKey::random()), |key| key.parse());
            let key = key.map_err(|error| Error::new(Code::InvalidRequest, error.to_string()))?;
            match self.send(write, key).await {
                Err(error) if error.has_code(Code::PreconditionFailed) => {
                    Ok(Written { is_conflict: true, ..Written::default() })
                }
                written => Ok(written?),
            }
        })
    }

    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>> {
        Box::pin(async move {
            let after = after.map(|revision| revision.to_string());
            let mut watch = self.0.watch(WatchOptions { prefix, after, ..WatchOptions::default() });
            // The first update is the opening of the stream.
            watch.next().await?;
            let next = async |mut watch: watch::Watch| {
                Ok(Some((to_event(watch.next_event().await?)?, watch)))
            };
            Ok(stream::try_unfold(watch, next).boxed())
        })
    }
}

impl RemoteStore {
    async fn send(
        &self,
        write: Write,
        key: IdempotencyKey,
    ) -> Result<Written, crate::error::Error> {
        let (written, idempotency_key) = (Written::default(), Some(key));
        Ok(match write {
            Write::Put { key, value, expiry, only_if } => {
                let options = PutOptions {
                    content_type: Some(CONTENT_TYPE.to_owned()),
                    ttl: if let Expiry::TtlMs(ms) = expiry {
                        Some(Duration::from_millis(ms))
                    } else {
                        None
                    },
                    keep_expiry: expiry == Expiry::Keep,
                    only_if,
                    idempotency_key,
                };
                Written {
                    revision: self.0.kv_put(&key, value, &options).await?.revision,
                    ..written
                }
            }
            Write::Delete { key, only_if } => {
                let revision =
                    self.0.kv_delete(&key, &DeleteOptions { only_if, idempotency_key }).await?;
                Written { is_deleted: revision.is_some(), ..written }
            }
            Write::Txn { conditions, operations } => {
                let txn = txn::Txn {
                    conditions: conditions.into_iter().map(to_condition).collect(),
                    then: operations.into_iter().map(to_op).collect(),
                    or_else: Vec::new(),
                };
                let response = self.0.txn(&txn, idempotency_key.as_ref()).await?;
                let sum = match response.results.last() {
                    Some(TxnOpResult::Add { result, .. }) => Some(*result),
                    _ => None,
                };
                Written {
                    revision: response.revision,
                    is_conflict: !response.succeeded,
                    sum,
                    ..written
                }
            }
        })
    }
}

fn consistency(is_local: bool) -> Consistency {
    if is_local { Consistency::Local } else { Consistency::Linearizable }
}

fn key_text(key: String, binary_key: Option<Bytes>) -> Result<String> {
    match binary_key {
        None => Ok(key),
        Some(_) => Err(Error::new(
            Code::UnexpectedValue,
            format!("the key {key:?} is not UTF-8. Delete it"),
        )),
    }
}

fn to_condition((key, condition): (String, Condition)) -> txn::Condition {
    let (exists, revision) = match condition {
        Condition::Absent => (Some(false), None),
        Condition::Exists => (Some(true), None),
        // No key has this revision, but in the HTTP API it stands for a missing key.
        Condition::Revision(0) => (None, Some(u64::MAX)),
        Condition::Revision(revision) => (None, Some(revision)),
    };
    txn::Condition { key, exists, revision, ..txn::Condition::default() }
}

fn to_op(operation: Operation) -> txn::Op {
    match operation {
        Operation::Put { key, value, ttl } => {
            txn::Op::put(key, value, Some(CONTENT_TYPE.to_owned()), ttl, None)
        }
        Operation::Delete { key } => txn::Op::Delete { key },
        Operation::Add { key, by, ttl, max } => {
            txn::Op::Add { key, by, ttl: ttl.map(format_ms), min: None, max }
        }
    }
}

fn to_event(event: watch::Event) -> Result<Event<Bytes>> {
    let (name, revision) = (key_text(event.key, event.binary_key)?, event.revision);
    Ok(match event.change {
        Change::Put(put) => {
            let value = put.value.unwrap_or_default();
            Event::Put(backend::entry(name, value, revision, put.expires_in))
        }
        change => backend::deletion(name, revision, change == Change::Expire),
    })
}

impl From<crate::error::Error> for Error {
    fn from(error: crate::error::Error) -> Self {
        use crate::error::Error as ClientError;

        let code = match &error {
            ClientError::Api(problem) => {
                let code = Code::ALL.iter().copied().find(|code| problem.has_code(*code));
                let error = Self::new(code.unwrap_or(Code::Internal), &problem.detail)
                    .with_outcome(
                        problem.outcome,
                        problem.retryable && problem.outcome == Outcome::NotApplied,
                    );
                return problem.retry_after.into_iter().fold(error, Self::with_retry_after);
            }
            ClientError::Unreachable { .. } => Code::NoLeader,
            ClientError::OutcomeUnknown { .. } => Code::OutcomeUnknown,
            ClientError::Compacted { .. } => Code::Compacted,
            ClientError::Protocol { .. } => Code::Internal,
            ClientError::Usage(_) | ClientError::Tls { .. } => Code::InvalidRequest,
        };
        Self::new(code, error.to_string())
            .with_outcome(error.outcome(), code.retryable())
            .with_cause(error)
    }
}
