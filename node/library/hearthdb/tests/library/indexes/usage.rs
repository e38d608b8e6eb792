//! Duplicates, expiry, unknown fields and mistakes.

use std::time::Duration;

use hearth::{Code, Result, Store, Table};
use serde_json::{Value, json};

use super::{BY_BUYER, BY_CODE, TICKETS, bought, coded, fill, on_both};
use crate::backends::{assert_fails, write};
use crate::wait_until;

const JSON: Table<Value, u64> = Table::new("tickets/");

#[tokio::test]
async fn a_refused_write_changes_nothing() {
    on_both(async |store| {
        let set = async |codes: [&str; 2]| {
            let rows = || (0_u64..).zip(codes.map(coded));
            write(store, |tx| rows().for_each(|it| _ = tx.put(TICKETS.key(it.0), &it.1))).await
        };
        set(["A", "B"]).await?;
        set(["B", "A"]).await?;
        let put = store.put(TICKETS.key(2), &coded("A")).await.map(drop);
        for result in [put, set(["C", "C"]).await] {
            let error = result.as_ref().unwrap_err();
            assert!(error.is_duplicate(BY_CODE) && !error.is_duplicate(BY_BUYER), "{error}");
            assert_fails(result, Code::Duplicate, "tickets/:unique:code");
        }
        assert_fails(set(["C", &"x".repeat(2700)]).await, Code::InvalidBody, "2700");
        let float = store.put(JSON.key(2), &json!({"code": 1.5})).await;
        assert_fails(float, Code::InvalidBody, "tickets/:unique:code");
        assert_eq!(store.list(BY_CODE).range("A"..="B").names().await?, [1, 0]);
        assert_eq!(store.list(BY_CODE.equal("x".repeat(2700))).first().await?, None);

        let undeclared = store.list(TICKETS.index::<i64>(&["seat"])).await;
        assert_fails(undeclared, Code::IndexUnavailable, "App::index");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_expired_row_frees_its_value() {
    on_both(async |store| {
        store.put(TICKETS.key(0), &coded("A")).ttl(Duration::from_millis(1)).await?;
        wait_until("the row expires", async || store.list(BY_CODE).count().await.unwrap() == 0)
            .await;
        store.put(TICKETS.key(1), &coded("A")).await.map(drop)
    })
    .await;
}

#[tokio::test]
async fn a_row_keeps_its_unknown_fields_and_its_ttl() {
    on_both(async |store| {
        let row = json!({"seat": 1, "code": "A", "note": "aisle"});
        store.put(JSON.key(7), &row).ttl(Duration::from_secs(3600)).await?;
        let moved = store.transact(async |tx| {
            let found = tx.list(BY_CODE.equal("A")).first().await?.unwrap();
            tx.put(TICKETS.key(found.name), &coded("B"));
            tx.list(BY_CODE.equal("B")).first().await
        });
        assert!(moved.await?.unwrap().expires_in.is_some());
        assert_eq!(store.get(JSON.key(7)).await?.unwrap().value["note"], "aisle");
        Ok(())
    })
    .await;
}

/// Borrows in a closure, as a handler does. Its future must be `Send`.
async fn search(store: Store, text: String) -> Result<[Vec<u64>; 3]> {
    let text = text.as_str();
    let found = store.transact(async |tx| {
        tx.delete_range(Table::<u8, (String, u8)>::new("other/"), (text, 1)..).await?;
        tx.put(TICKETS.key(15), &bought(text, 1));
        Ok([
            tx.list(BY_CODE.starts_with(text)).range("0014"..).names().await?,
            tx.list(BY_CODE.starts_with(text)).reverse().after(("0012", 12)).names().await?,
            Vec::from_iter(tx.list(BY_BUYER.within(text).equal(1)).await?.pop().map(|it| it.name)),
        ])
    });
    found.await
}

#[tokio::test]
async fn a_prefix_combines_with_other_options() {
    on_both(async |store| {
        fill(store, 30).await?;
        let found = tokio::spawn(search(store.clone(), "001".to_owned())).await.unwrap()?;
        assert_eq!(found, [vec![14, 16, 17, 18, 19], vec![11, 10], vec![15]]);
        Ok(())
    })
    .await;
}
