//! Compares random queries within transactions that also write with a `BTreeMap`.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use hearth::{Result, Transaction};
use hearthdb_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{BY_BUYER, TICKETS, Ticket, bought, on_both};

type Model = BTreeMap<u64, Ticket>;
/// The buyer, the seat and the name.
type Position = (&'static str, i64, u64);

fn position(rng: &mut StdRng) -> Position {
    let buyer = ["", "a", "a\0é"][rng.random_range(0..3)];
    (buyer, [-10, 9, 10][rng.random_range(0..3)], rng.random_range(0..24))
}

fn bound(rng: &mut StdRng) -> Bound<Position> {
    match rng.random_range(0..6) {
        0 => Bound::Included(position(rng)),
        1 => Bound::Excluded(position(rng)),
        _ => Bound::Unbounded,
    }
}

async fn check_query(tx: &Transaction, model: &Model, rng: &mut StdRng) -> Result<()> {
    let ((buyer, seat, _), start, end) = (position(rng), bound(rng), bound(rng));
    let (after, is_reverse) = (rng.random_bool(0.3).then(|| position(rng)), rng.random_bool(0.5));
    let (offset, limit) = (rng.random_range(0..5) / 2, [0, 1, 3, 99, 99][rng.random_range(0..5)]);
    let rows = model.iter().filter_map(|(name, it)| Some((it.buyer.as_deref()?, it.seat, *name)));
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|a, b| if is_reverse { b.cmp(a) } else { a.cmp(b) });

    // The three kinds of selection have different types.
    macro_rules! check {
        ($selection:expr, |$it:ident| $is_selected:expr, $value:expr, $cursor:expr) => {{
            let range = (start.map(|$it| $value), end.map(|$it| $value));
            let after = after.map(|$it| $cursor);
            rows.retain(|$it| $is_selected && range.contains(&$value));
            rows.retain(|$it| after.is_none_or(|at| $cursor != at && ($cursor < at) == is_reverse));
            let names = Vec::from_iter(rows.iter().map(|it| it.2).skip(offset).take(limit));
            let list = || {
                let list = tx.list($selection).range(range).offset(offset).limit(limit);
                let list = after.into_iter().fold(list, |list, cursor| list.after(cursor));
                if is_reverse { list.reverse() } else { list }
            };
            let case = (stringify!($selection), range, after, is_reverse, offset, limit, model);
            let entries = list().await?;
            assert!(entries.iter().all(|it| model.get(&it.name) == Some(&it.value)), "{case:?}");
            assert_eq!(Vec::from_iter(entries.iter().map(|it| it.name)), names, "{case:?}");
            assert_eq!(list().names().await?, names, "{case:?}");
            assert_eq!(list().count().await?, names.len() as u64, "{case:?}");
            assert_eq!(list().first().await?.as_ref(), entries.first(), "{case:?}");
        }};
    }
    match rng.random_range(0..3) {
        0 => check!(BY_BUYER, |it| true, (it.0, it.1), ((it.0, it.1), it.2)),
        1 => check!(BY_BUYER.within(buyer), |it| it.0 == buyer, it.1, (it.1, it.2)),
        _ => check!(BY_BUYER.equal((buyer, seat)), |it| (it.0, it.1) == (buyer, seat), it.2, it.2),
    }
    Ok(())
}

async fn step(tx: &Transaction, model: &mut Model, rng: &mut StdRng) -> Result<()> {
    let (buyer, seat, name) = position(rng);
    match rng.random_range(0..20) {
        0 => {
            tx.delete_range(TICKETS, name..name + 4).await?;
            model.retain(|other, _| !(name..name + 4).contains(other));
        }
        1 => {
            tx.delete(TICKETS.key(name));
            model.remove(&name);
        }
        kind @ 2..13 => {
            let mut ticket = bought(buyer, seat);
            ticket.buyer.take_if(|_| kind == 2);
            tx.put(TICKETS.key(name), &ticket);
            model.insert(name, ticket);
        }
        _ => check_query(tx, model, rng).await?,
    }
    Ok(())
}

#[tokio::test]
async fn queries_see_the_writes_of_their_transaction() {
    on_both(async |store| {
        let mut model = Model::new();
        for round in 0..30 {
            let attempts = std::cell::Cell::new(0);
            let next = store.transact(async |tx| -> Result<_> {
                assert_eq!(attempts.replace(1), 0, "a conflict without another writer");
                let (mut model, mut rng) = (model.clone(), seed::rng(round));
                for _ in 0..12 {
                    step(tx, &mut model, &mut rng).await?;
                }
                Ok(model)
            });
            model = next.await?;
        }
        Ok(())
    })
    .await;
}
