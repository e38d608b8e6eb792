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
//! store.insert(LINKS.key("home"), "https://example.com").await?;
//! let link = store.get(LINKS.key("home")).await?;
//! # Ok(())
//! # }
//! ```

mod attempt;
pub(crate) mod catalog;
mod error;
mod read_set;
mod snapshot;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use hearthdb_store::backend::{
    self, Attempt, Backend, CONTENT_TYPE, Catalog, Changes, Expiry, KeyRange, Operation, Page,
    PageRequest, Progress, Projection, SequencedKey, Write, Written,
};
pub use hearthdb_store::{
    Add, Among, Argument, Blob, Bounds, ByName, ByValue, Code, Composite, Delete, Enqueue, Entry,
    Error, Event, Events, Get, Id, Index, Insert, JobStep, Key, List, Name, NamePart, NamePrefix,
    Outcome, Put, QueryResult, Queue, Result, Selection, Store, Table, ToName, Transaction,
    TransactionPut, Watch,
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
    ///
    /// Each read of a transaction is a request, and all read the revision of the first. A fence
    /// costs one more request, so that a transaction that only reads also fails with
    /// [`Code::LockLost`]. Transactions that conflict on a key take turns, so a busy key commits
    /// once per two round trips.
    ///
    /// The first put of a struct also reads the catalog. If the credentials may not, every such put reads its row.
    ///
    /// An index can be read only at the current revision. Its query therefore restarts the closure
    /// if an earlier read has changed, even if the closure writes nothing. After 1,000 reads of
    /// pages and missing keys, any write to the index's table restarts it instead. While others
    /// write that table, each query sends the earlier reads again, so prefer one range to many queries.
    pub fn store(&self) -> Store {
        Store::new(Arc::new(RemoteStore(self.clone())))
    }
}

struct RemoteStore(Client);

impl Backend for RemoteStore {
    fn current(self: Arc<Self>) -> Arc<dyn Backend> {
        self
    }

    fn get(&self, name: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move {
            let value = self.0.kv_get(&name, consistency(is_local)).await?;
            Ok(value.map(|it| backend::entry(name, it.bytes, it.revision, it.expires_in)))
        })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(self.page(request, &[]))
    }

    fn write(&self, write: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move {
            let sequenced = SequencedKey::acquire();
            let key = parse_key(sequenced.as_str())?;
            match self.send(write, key).await {
                Err(error) if error.has_code(Code::PreconditionFailed) => {
                    Ok(Written { is_conflict: true, ..Written::default() })
                }
                written => Ok(written?),
            }
        })
    }

    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>> {
        Box::pin(self.load_catalog())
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

    fn begin(self: Arc<Self>, progress: Progress) -> BoxFuture<'static, Result<Box<dyn Attempt>>> {
        Box::pin(async move { Ok(attempt::begin(self, progress).await) })
    }
}

impl RemoteStore {
    /// Reads a page, which also has a count if it has an offset. Only an index takes `conditions`.
    async fn page(&self, request: PageRequest, conditions: &[txn::Condition]) -> Result<Page> {
        let index = request.range.index.clone();
        let txn::Range { prefix, start, end } = to_range(request.range);
        let is_count = request.projection == Projection::Count;
        let options = ListOptions {
            prefix: prefix.unwrap_or_default(),
            start,
            end,
            offset: request.offset,
            after: request.after,
            revision: request.revision,
            page_keys_max: Some(if is_count { 1 } else { request.limit }),
            reverse: request.is_reverse,
            count: is_count || request.offset > 0,
            values: request.projection == Projection::Entries,
            consistency: consistency(request.is_local),
            ..ListOptions::default()
        };
        let page = match index {
            Some(index) => self.0.query_index(&index, &options, conditions).await?,
            None => self.0.kv_list(&options).await?,
        };
        let entries = page.items.into_iter().filter(|_| !is_count).map(|item| {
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
    }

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
            Write::Overwrite { key, value, expiry, must_exist, catalog } => {
                let mut conditions = vec![catalog::condition(&catalog)];
                conditions.extend(must_exist.then(|| txn::Condition {
                    key: key.clone(),
                    exists: Some(true),
                    ..txn::Condition::default()
                }));
                let then = vec![attempt::to_op(Operation::Put { key, value, expiry })];
                let txn = txn::Txn { conditions, then, or_else: Vec::new() };
                match self.0.txn(&txn, idempotency_key.as_ref()).await {
                    Ok(response) if response.succeeded => {
                        Written { revision: response.revision, ..written }
                    }
                    Err(error) if !error.has_code(Code::Forbidden) => return Err(error),
                    // The principal may have lost only the right to read the catalog.
                    _ => {
                        self.0.catalog.clear();
                        Written { is_conflict: true, ..written }
                    }
                }
            }
            Write::Delete { key, only_if } => {
                let revision =
                    self.0.kv_delete(&key, &DeleteOptions { only_if, idempotency_key }).await?;
                Written { is_deleted: revision.is_some(), ..written }
            }
            Write::Add { key, by, ttl_ms, max } => {
                let ttl = ttl_ms.map(Duration::from_millis).map(format_ms);
                let txn = txn::Txn::unconditional([txn::Op::Add { key, by, ttl, min: None, max }]);
                let response = self.0.txn(&txn, idempotency_key.as_ref()).await?;
                let sum = match response.results.last() {
                    Some(TxnOpResult::Add { result, .. }) => Some(*result),
                    _ => None,
                };
                Written { revision: response.revision, sum, ..written }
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
        )
        .private()),
    }
}

fn parse_key(key: &str) -> Result<IdempotencyKey> {
    key.parse::<IdempotencyKey>()
        .map_err(|error| Error::new(Code::InvalidRequest, error.to_string()))
}

/// Uses either a prefix or bounds where possible, which shortens the request.
fn to_range(KeyRange { prefix, start, end, .. }: KeyRange) -> txn::Range {
    if start == prefix && end.is_none() && !prefix.is_empty() {
        return txn::Range { prefix: Some(prefix), ..txn::Range::default() };
    }
    let mut successor = prefix.clone().into_bytes();
    // UTF-8 has no byte 0xff.
    successor.last_mut().into_iter().for_each(|last| *last += 1);
    let successor = String::from_utf8(successor).ok().filter(|it| !it.is_empty());
    let prefix = successor.is_none().then_some(prefix);
    let end = end.into_iter().chain(successor).min();
    txn::Range { prefix, start: end.iter().cloned().chain([start]).min(), end }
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
