//! Phantoms, write skew and contention.

use std::cell::Cell;

use futures_util::future::{join_all, try_join_all};
use hearth::{Key, Result, Store, Transaction};

use super::{BY_BUYER, BY_CODE, TICKETS, Ticket, app, bought, coded, fill, on_both};
use crate::backends::{remote, write};
use crate::start;

const READS: [&str; 9] =
    ["list", "names", "count", "first", "last", "offset", "after", "equal", "starts_with"];

/// Depends on Ann's seat 5, or on the codes that begin with `ann`.
async fn read(tx: &Transaction, method: &str) -> Result<()> {
    let seats = tx.list(BY_BUYER.within("ann")).range(1..9);
    match method {
        "list" => _ = seats.await?,
        "names" => _ = seats.names().await?,
        "count" => _ = seats.count().await?,
        "first" => _ = seats.first().await?,
        "last" => _ = seats.reverse().first().await?,
        "offset" => _ = seats.offset(1).await?,
        "after" => _ = seats.after((4, 0)).await?,
        "equal" => _ = tx.list(BY_BUYER.equal(("ann", 5))).first().await?,
        _ => _ = tx.list(BY_CODE.starts_with("ann")).await?,
    }
    Ok(())
}

/// The buyers of the rows 0 and 1. A row without one does not exist.
type Buyers = [&'static str; 2];

async fn set(store: Store, buyers: Buyers) -> Result<()> {
    write(&store, |tx| {
        for (name, buyer) in (0_u64..).zip(buyers) {
            let ticket = Ticket { code: Some(buyer.to_owned()), ..bought(buyer, 5) };
            match buyer {
                "" => tx.delete(TICKETS.key(name)),
                _ => _ = tx.put(TICKETS.key(name), &ticket),
            }
        }
    })
    .await
}

#[tokio::test]
async fn only_a_change_in_the_range_is_a_conflict() {
    let cases: [(&str, Buyers, Buyers, u32); 7] = [
        ("a row outside", ["bob", ""], ["an", "ano"], 1),
        ("a phantom", ["", ""], ["ann", ""], 2),
        ("a delete", ["ann", ""], ["", ""], 2),
        ("an update", ["ann", ""], ["ann", ""], 2),
        ("a row that enters", ["bob", ""], ["ann", ""], 2),
        ("a row that leaves", ["ann", ""], ["bob", ""], 2),
        ("an exchange", ["ann", "bob"], ["bob", "ann"], 2),
    ];
    on_both(async |store| {
        for (name, before, after, expected) in cases {
            for method in READS {
                set(store.clone(), before).await?;
                let attempts = Cell::new(0);
                let skewed = store.transact(async |tx| -> Result<_> {
                    read(tx, method).await?;
                    if attempts.replace(attempts.get() + 1) == 0 {
                        tokio::spawn(set(store.clone(), after)).await.unwrap()?;
                    }
                    tx.add(Key::new("decisions"), 1);
                    Ok(())
                });
                skewed.await?;
                assert_eq!(attempts.get(), expected, "{name}, {method}");
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_range_of_positions_does_not_validate_a_key() {
    const OTHER: Key<i64> = Key::new("other");
    on_both(async |store| {
        store.delete(OTHER).await?;
        let seen = store.transact(async |tx| -> Result<_> {
            // The bounds of a whole index contain every key.
            tx.list(BY_CODE).count().await?;
            let seen = tx.get(OTHER).await?;
            if seen.is_none() {
                tokio::spawn(store.put(OTHER, &1).into_future()).await.unwrap()?;
            }
            tx.delete(OTHER);
            Ok(seen)
        });
        assert_eq!(seen.await?, Some(1));
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_list_of_several_pages_is_one_snapshot() {
    on_both(async |store| {
        fill(store, 1010).await?;
        let moves = async {
            for code in ["z", "!"].repeat(5) {
                store.put(TICKETS.key(0), &coded(code)).await?;
            }
            Ok(())
        };
        let (mut names, ()) = tokio::try_join!(store.list(BY_CODE).names(), moves)?;
        names.sort_unstable();
        assert_eq!(names, Vec::from_iter(0..1010));
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn racing_buyers_keep_their_limits() -> Result<()> {
    let cluster = start(2, app, &[]).await;
    let stores = [cluster.store(0), cluster.store(1), remote(&cluster, 0)];
    let racers = || (0..36_u64).zip(stores.iter().cycle());
    let purchases = racers().map(|(name, store)| {
        let buyer = if name % 2 == 0 { "ann" } else { "bob" };
        store.transact(async move |tx| -> Result<_> {
            let held = tx.list(BY_BUYER.within(buyer)).count().await?;
            if held < 8 {
                tx.put(TICKETS.key(name), &bought(buyer, held.cast_signed()));
            }
            Ok(())
        })
    });
    try_join_all(purchases).await?;

    let refunds = racers().map(|(_, store)| {
        store.transact(async |tx| -> Result<_> {
            let first = tx.list(BY_BUYER).first().await?;
            Ok(first.inspect(|it| tx.delete(TICKETS.key(it.name))).map(|it| it.value.seat))
        })
    });
    let mut seats = Vec::from_iter(try_join_all(refunds).await?.into_iter().flatten());
    seats.sort_unstable();
    assert_eq!(seats, Vec::from_iter((0..16).map(|it| it / 2)));

    let puts =
        racers().map(|(name, store)| store.put(TICKETS.key(name), &coded("A")).into_future());
    let errors = Vec::from_iter(join_all(puts).await.into_iter().filter_map(Result::err));
    assert!(errors.len() == 35 && errors.iter().all(|it| it.is_duplicate(BY_CODE)), "{errors:?}");
    Ok(())
}
