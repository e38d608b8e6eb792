//! Which subscribers share a run, and what a joiner gets.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use futures_util::StreamExt;
use hearth::{Code, Error, Key, Result, Transaction};
use serde_json::json;

use super::{AUTHORS, Query, app, exporting_stores, next, run_shared, store_of};
use crate::roles::{TOKENS, token};
use crate::{api, client, on_stale_follower, serving, start, within_timeout};

/// Returns a number that is different for each run.
async fn run_number(tx: &Transaction, author: u64) -> Result<u64> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    tx.get(AUTHORS.key(author)).await?;
    Ok(RUNS.fetch_add(1, Ordering::Relaxed))
}

async fn author(tx: &Transaction, author: u64) -> Result<u64> {
    let value = tx.get(AUTHORS.key(author)).await?.ok_or_else(Error::not_found)?;
    assert_ne!(value, 13, "a bug");
    Ok(value)
}

#[tokio::test]
async fn equal_functions_and_arguments_share_their_runs() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let (store, api) = (cluster.store(0), api(&cluster, 0));
    store.put(AUTHORS.key(1), &u64::MAX).await?;
    let mut first = store.live_shared(run_number, 1).await?;
    let run = *next(&mut first).await?.value();
    let unrelated = store.put(Key::<u64>::new("unrelated"), &1).await?;
    let mut second = store.live_shared(run_number, 1).await?;
    let joined = next(&mut second).await?;
    assert_eq!((*joined.value(), joined.revision()), (run, unrelated));
    assert_ne!(*next(&mut store.live_shared(run_number, 2).await?).await?.value(), run);
    assert_eq!(*next(&mut store.live_shared(author, 1).await?).await?.value(), u64::MAX);
    assert_eq!(api.metric("hearth_live_query_shared_subscribers").await.unwrap(), 2);

    store.put(AUTHORS.key(1), &1).await?;
    let rerun = *next(&mut first).await?.value();
    assert_eq!(*next(&mut second).await?.value(), rerun);
    assert_eq!(api.metric("hearth_live_query_reruns_total").await.unwrap(), 1);

    // The query outlives the subscriber that started it, but not the last one.
    drop(first);
    store.put(AUTHORS.key(1), &2).await?;
    let last = *next(&mut second).await?.value();
    drop(second);
    assert_ne!(*next(&mut store.live_shared(run_number, 1).await?).await?.value(), last);
    assert_eq!(api.metric("hearth_watch_streams").await.unwrap(), 0);
    Ok(())
}

#[tokio::test]
async fn only_clients_with_one_credential_share_a_run() -> Result<()> {
    let (router, mut stores) = exporting_stores(Router::new());
    let cluster = start(1, serving(router), &[TOKENS]).await;
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    let grant = |name, prefix| json!({"name": name, "role": "read", "prefixes": [prefix]});
    let ann = admin.create_token(grant("ann", "app/")).await;
    let bob = admin.create_token(grant("bob", "app/")).await;
    let eve = admin.create_token(grant("eve", "other/")).await;

    let mut own = cluster.store(0).live_shared(run_number, 1).await?;
    let mut runs = vec![*next(&mut own).await?.value()];
    let mut open = Vec::new();
    for user in [&ann, &ann, &bob] {
        let store = store_of(client(&cluster, 0).with_token(user.token()), &mut stores).await;
        let mut results = store.live_shared(run_number, 1).await?;
        runs.push(*next(&mut results).await?.value());
        open.push(results);
    }
    assert!(runs[0] != runs[1] && runs[1] == runs[2] && runs[2] != runs[3], "{runs:?}");
    let store = store_of(client(&cluster, 0).with_token(eve.token()), &mut stores).await;
    assert_eq!(store.live_shared(run_number, 1).await.err().unwrap().code(), Code::Forbidden);
    Ok(())
}

#[tokio::test]
async fn a_joiner_on_a_stale_node_gets_a_current_result() -> Result<()> {
    let cluster = start(3, app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let (writer, store) = (cluster.store(leader), cluster.store(follower));
    writer.put(AUTHORS.key(1), &1).await?;
    let _group = store.live_shared(author, 1).await?;
    let write = async { writer.put(AUTHORS.key(1), &2).await.unwrap() };
    let mut joiner =
        on_stale_follower(&cluster, follower, write, store.live_shared(author, 1)).await?;
    assert_eq!(*next(&mut joiner).await?.value(), 2);
    Ok(())
}

#[tokio::test]
async fn an_error_ends_every_subscriber_but_no_later_one() -> Result<()> {
    let mut cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    assert_eq!(store.live_shared(author, 1).await.err().unwrap().code(), Code::NotFound);
    let mut ended = Vec::new();
    for (value, code) in [(None, Code::NotFound), (Some(13), Code::Internal)] {
        store.put(AUTHORS.key(1), &1).await?;
        // The second subscriber keeps the failed group.
        let mut results = store.live_shared(author, 1).await?;
        ended.push((store.live_shared(author, 1).await?, code));
        assert_eq!(*next(&mut results).await?.value(), 1);
        match value {
            Some(value) => _ = store.put(AUTHORS.key(1), &value).await?,
            None => _ = store.delete(AUTHORS.key(1)).await?,
        }
        assert_eq!(next(&mut results).await.unwrap_err().code(), code);
        assert!(results.next().await.is_none());
    }
    store.put(AUTHORS.key(1), &1).await?;
    ended.push((store.live_shared(author, 1).await?, Code::NoLeader));
    cluster.kill(0);
    for (mut results, code) in ended {
        next(&mut results).await?;
        assert_eq!(next(&mut results).await.unwrap_err().code(), code);
    }
    Ok(())
}

#[tokio::test]
async fn a_joiner_is_served_after_the_history_was_compacted() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let _group = store.live_shared(run_shared, Query::Count).await?;
    store.put(AUTHORS.key(1), &1).await?;
    let revision = store.put(AUTHORS.key(1), &2).await?;
    let api = api(&cluster, 0);
    api.request_ok("POST /v1/compact", json!({"revision": revision}).to_string()).await.unwrap();
    // Only the joiner finds that the result can no longer be validated.
    let mut joiner = within_timeout(store.live_shared(run_shared, Query::Count)).await?;
    assert_eq!(next(&mut joiner).await?.revision(), revision);
    Ok(())
}

#[tokio::test]
async fn a_run_cannot_see_the_task_local_variables_of_a_subscriber() -> Result<()> {
    tokio::task_local!(static USER: u64);
    async fn user(_: &Transaction, (): ()) -> Result<Option<u64>> {
        Ok(USER.try_get().ok())
    }
    let cluster = start(1, app, &[]).await;
    let mut results = USER.scope(1, cluster.store(0).live_shared(user, ())).await?;
    assert_eq!(*next(&mut results).await?.value(), None);
    Ok(())
}
