//! An [`Op::Import`] can give a key another value with the same revision. A member that still runs
//! release 0.6.0 can propose one, but no API of this release does, so these tests write to the log.

use std::cell::Cell;

use futures_util::{FutureExt, StreamExt};
use hearth_client::client::Client;
use hearth_client::options::Options;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::query::KeyValue;
use tokio::time::timeout;

use super::{Cluster, TIMEOUT};
use crate::{App, Key, Result};

const KEY: Key<i64> = Key::new("key");

async fn start() -> Cluster {
    Cluster::start(1, || App::new("test", "0")).await.unwrap()
}

/// Returns the store's revision once it has applied `op`.
async fn propose(cluster: &Cluster, op: &Op) -> u64 {
    let node = cluster.members[0].node.as_ref().unwrap();
    let state = node.context.state().unwrap();
    let store = state.store.get().unwrap();
    let revision = store.write(op).await.unwrap().revision;
    store.wait_for_revision(revision).await.unwrap();
    revision
}

fn import(value: i64) -> Op {
    let put = KeyValue {
        key: KEY.to_string().as_bytes().into(),
        value: value.to_string().into(),
        revision: 2,
        created_revision: 2,
        version: 1,
        session: None,
    };
    Op::Import { revision_min: 0, revision_max: 1000, puts: vec![put], deletes: Vec::new() }
}

#[tokio::test]
async fn an_import_is_a_conflict_and_a_compaction_is_none() -> Result<()> {
    let cluster = start().await;
    let options = Options { request_timeout: TIMEOUT, ..Options::default() };
    let client = Client::new(vec![cluster.api_url(0).parse().unwrap()], options).unwrap();
    for store in [cluster.store(0), client.store()] {
        propose(&cluster, &import(10)).await;
        let runs = Cell::new(0);
        let imported_revision = Cell::new(0);
        let increment = store.transact(async |tx| -> Result<_> {
            let value = tx.get(KEY).await?.unwrap();
            if runs.replace(runs.get() + 1) == 0 {
                imported_revision.set(propose(&cluster, &import(20)).await);
            } else {
                propose(&cluster, &Op::compact(imported_revision.get())).await;
            }
            tx.put(KEY, &(value + 1));
            Ok(value)
        });
        assert_eq!((increment.await?, runs.get()), (20, 2));
    }
    Ok(())
}

#[tokio::test]
async fn an_import_yields_a_result_of_a_live_query() -> Result<()> {
    let cluster = start().await;
    let mut results = cluster.store(0).live(async |tx| tx.get(KEY).await).await?;
    for value in [None, Some(10), Some(20)] {
        if let Some(value) = value {
            assert!(results.next().now_or_never().is_none());
            propose(&cluster, &import(value)).await;
        }
        let result = timeout(TIMEOUT, results.next()).await.unwrap().unwrap()?;
        assert_eq!(result.value, value);
    }
    Ok(())
}
