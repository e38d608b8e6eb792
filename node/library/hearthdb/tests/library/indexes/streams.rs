//! `List::stream` returns what the list would have returned at its start.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use hearth::{Code, Entry, Result, Table};

use super::{BY_CODE, TICKETS, Ticket, app, coded, fill, on_both};
use crate::backends::remote;
use crate::start;

fn rows(entries: Vec<Entry<Ticket, u64>>) -> Vec<(u64, Ticket)> {
    entries.into_iter().map(|entry| (entry.name, entry.value)).collect()
}

/// Compares the stream of a list with its entries, with each combination of options.
macro_rules! assert_streams {
    ($list:expr) => {
        for (offset, limit) in [(0, usize::MAX), (0, 0), (7, 32), (3, 1000), (5, 1001), (9000, 1)] {
            for is_reverse in [false, true] {
                let list = || $list.offset(offset).limit(limit);
                let list = || if is_reverse { list().reverse() } else { list() };
                let streamed = rows(list().stream().try_collect().await?);
                assert!(streamed == rows(list().await?), "{offset} {limit} {is_reverse}");
            }
        }
    };
}

#[tokio::test]
async fn a_stream_has_the_entries_of_its_list() {
    on_both(async |store| {
        fill(store, 1100).await?;
        assert_streams!(store.list(BY_CODE));
        store
            .transact(async |tx| {
                tx.delete_range(TICKETS, 20..1000).await?;
                tx.delete(TICKETS.key(1031));
                tx.put(TICKETS.key(3), &coded("1050a"));
                tx.put(TICKETS.key(500), &coded("0001a"));
                assert_streams!(tx.list(TICKETS).after(1050));
                assert_streams!(tx.list(BY_CODE).range("0990"..));
                Ok(())
            })
            .await
    })
    .await;
}

#[tokio::test]
async fn a_stream_does_not_show_later_writes() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    fill(&store, 2100).await?;
    let expected = rows(store.list(BY_CODE).await?);
    let mut local = store.list(BY_CODE).stream();
    let mut remote = remote(&cluster, 0).list(BY_CODE).stream();
    local.try_next().await?;
    remote.try_next().await?;
    store.put(TICKETS.key(0), &coded("moved")).await?;
    assert!(rows(local.try_collect().await?) == expected[1..]);
    let error = remote.try_collect::<Vec<_>>().await.unwrap_err();
    assert_eq!(error.code(), Code::PreconditionFailed, "{error}");

    // Each row moves ahead of the stream, and each put is an update.
    let json = Table::<serde_json::Value, u64>::new("tickets/").key(99);
    store.put(&json, &serde_json::json!({"code": "0099", "seat": 0, "newer": 1})).await?;
    let moved = store.transact(async |tx| -> Result<_> {
        let mut tickets = tx.list(BY_CODE).range("0000".."0200").stream();
        let mut moved = 0;
        while let Some(ticket) = tickets.try_next().await? {
            tx.put(TICKETS.key(ticket.name), &coded(format!("0199-{}", ticket.name)));
            moved += 1;
        }
        Ok(moved)
    });
    assert_eq!(moved.await?, 199);
    assert_eq!(store.get(json).await?.unwrap().value["newer"], 1);
    Ok(())
}

#[tokio::test]
async fn a_slow_stream_ends_when_its_old_rows_do_not_fit_in_memory() -> Result<()> {
    let cluster = start(1, app, &["--storage-memory-bytes-max=8MiB"]).await;
    let store = cluster.store(0);
    let write_rows = async |letter: &str| {
        for first in (0..7500).step_by(500) {
            let page = store.transact(async |tx| -> Result<()> {
                for id in first..first + 500 {
                    tx.put(TICKETS.key(id), &coded(format!("{id:04}{}", letter.repeat(400))));
                }
                Ok(())
            });
            page.await?;
        }
        Result::<()>::Ok(())
    };
    write_rows("a").await?;
    let mut stream = store.list(BY_CODE).stream();
    stream.try_next().await?;
    write_rows("b").await?;
    let read_slowly = stream.try_chunks(20).map_err(|error| error.1).try_for_each(async |_| {
        tokio::time::sleep(Duration::from_millis(30)).await;
        Ok(())
    });
    let error = read_slowly.await.unwrap_err();
    assert_eq!(error.code(), Code::Overloaded, "{error}");
    assert_eq!(store.list(BY_CODE).stream().try_collect::<Vec<_>>().await?.len(), 7500);
    Ok(())
}

#[tokio::test]
async fn a_transaction_depends_only_on_the_pages_that_it_has_read() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    fill(&store, 100).await?;
    for (changed, expected_runs) in [(99, 1), (1, 2)] {
        let runs = std::sync::Mutex::new(0);
        store
            .current()
            .transact(async |tx| -> Result<_> {
                tx.list(BY_CODE).stream().take(2).count().await;
                *runs.lock().unwrap() += 1;
                if *runs.lock().unwrap() == 1 {
                    let other = store.clone();
                    let put = async move { other.put(TICKETS.key(changed), &coded(changed)).await };
                    tokio::spawn(put).await.unwrap()?;
                }
                tx.put(TICKETS.key(1000), &coded("z"));
                Ok(())
            })
            .await?;
        assert_eq!(runs.into_inner().unwrap(), expected_runs);
    }
    Ok(())
}
