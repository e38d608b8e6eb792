//! Transactions as an application uses them.

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use futures_util::StreamExt;
use hearth::{Code, Error, Id, Result, Store, Table};

use super::{GROUPS, ROWS, fill};
use crate::backends::{assert_fails, on_both, remote};
use crate::{api, client, empty_app, serving, start};

on_both!(own_error_type, cascading_delete, store_in_a_closure);

/// A read through the store would not be validated, so concurrent increments would be lost.
async fn store_in_a_closure(store: Store) -> Result<()> {
    let results = store.transact(async |_| -> Result<_> {
        Ok([
            store.get(ROWS.key(0)).await.map(drop),
            store.get(ROWS.key(0)).local().await.map(drop),
            store.list(ROWS).await.map(drop),
            store.list(ROWS).names().await.map(drop),
            store.list(ROWS).count().await.map(drop),
            store.list(ROWS).stream().next().await.transpose().map(drop),
            store.list(ROWS.index::<i64>(&["a"])).await.map(drop),
            store.watch(ROWS).await.map(drop),
            store.watch(ROWS).with_current().await.map(drop),
            store.put(ROWS.key(0), &1).await.map(drop),
            store.delete(ROWS.key(0)).await.map(drop),
            store.add(ROWS.key(0), 1).await.map(drop),
            store.update(ROWS.key(0), |_| Ok(1)).await.map(drop),
        ])
    });
    for result in results.await? {
        assert_fails(result, Code::Internal, "argument `tx`");
    }
    Ok(())
}

async fn own_error_type(store: Store) -> Result<()> {
    #[derive(Debug, PartialEq)]
    enum Refusal {
        SoldOut,
        Store(Code),
    }
    impl From<Error> for Refusal {
        fn from(error: Error) -> Self {
            Self::Store(error.code())
        }
    }
    let sell = |seats| {
        store.transact(async move |tx| {
            tx.add(ROWS.key(0), seats);
            tx.get(ROWS.key(0)).await?.filter(|sold| *sold <= 3).ok_or(Refusal::SoldOut)
        })
    };
    assert_eq!(sell(2).await, Ok(2));
    assert_eq!(sell(2).await, Err(Refusal::SoldOut));
    assert_eq!(sell(i64::MAX).await, Err(Refusal::Store(Code::IntegerOverflow)));
    assert_eq!(sell(1).await, Ok(3));
    Ok(())
}

async fn cascading_delete(store: Store) -> Result<()> {
    for (article, comments) in [(0_u64, 1), (1, 2000), (2, 1)] {
        store.put(ROWS.key(article), &0).await?;
        fill(&store, &GROUPS.within(article), 0..comments).await?;
    }
    let before = store.put(ROWS.key(0), &0).await?;
    let deleted = store.transact(async |tx| {
        tx.delete(ROWS.key(1));
        tx.delete_range(GROUPS.within(1_u64), ..).await
    });
    assert_eq!(deleted.await?, 2000);
    assert_eq!(store.list(ROWS).names().await?, [0, 2]);
    assert_eq!(store.list(GROUPS).names().await?, [(0, 0), (2, 0)]);
    assert_eq!(store.put(ROWS.key(0), &0).await?, before + 2, "the deletion has one revision");
    Ok(())
}

/// A handler's future must be `Send`, which the compiler cannot prove for every async closure.
#[tokio::test]
async fn handler_borrows_its_arguments() {
    const NOTES: Table<String, (String, Id)> = Table::new("notes/");

    /// Keeps the two newest notes of a user.
    async fn note(store: Store, Path(user): Path<String>, text: String) -> Result<String> {
        let (user, id) = (user.as_str(), Id::new());
        let notes = store.transact(async |tx| {
            tx.put(NOTES.key((user, id)), &text);
            for old in tx.list(NOTES.within(user)).reverse().offset(2).limit(1).names().await? {
                tx.delete_range(NOTES.within(user), ..=old).await?;
            }
            assert_eq!(tx.get(NOTES.key((user, id))).await?.as_ref(), Some(&text));
            assert!(tx.list(NOTES.within(user)).count().await? <= 2);
            tx.list(NOTES.within(user)).await
        });
        Ok(notes.await?.into_iter().map(|it| it.value).collect())
    }

    let cluster = start(1, serving(Router::new().route("/{user}", post(note))), &[]).await;
    for (text, notes) in [("a", "a"), ("b", "ab"), ("c", "bc")] {
        assert_eq!(client(&cluster, 0).request_ok("POST /ann", text).await.unwrap().text(), notes);
    }
}

#[tokio::test]
async fn reads_and_refusals_write_no_log_entry() {
    let cluster = start(1, empty_app, &[]).await;
    fill(&cluster.store(0), &ROWS, 0..3).await.unwrap();
    let log_index = async || api(&cluster, 0).metric("hearth_raft_last_log_index").await.unwrap();
    let before = log_index().await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for _ in 0..20 {
            let read = store.transact(async |tx| -> Result<_> {
                Ok((tx.get(ROWS.key(0)).await?, tx.list(ROWS).count().await?))
            });
            assert_eq!(read.await.unwrap(), (Some(0), 3));
            store.update(ROWS.key(0), |_| Err(Error::not_found())).await.unwrap_err();
        }
    }
    // A new leader writes a few entries of its own.
    assert!(log_index().await < before + 10);
}
