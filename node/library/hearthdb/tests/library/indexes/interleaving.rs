//! Transactions that read between their writes.

use super::{BY_CODE, TICKETS, coded, fill, on_both};

/// If each list read the earlier deletes again, this would exceed the limit of 64 MiB.
#[tokio::test]
async fn rows_are_taken_one_after_the_other() {
    on_both(async |store| {
        fill(store, 1001).await?;
        let taken = store.transact(async |tx| {
            for expected in 0..1000_u64 {
                assert_eq!(tx.list(TICKETS).limit(1).names().await?, [expected]);
                tx.delete(TICKETS.key(expected));
            }
            hearth::Result::<_>::Ok(())
        });
        taken.await?;
        assert_eq!(store.list(TICKETS).names().await?, [1000]);
        Ok(())
    })
    .await;
}

/// The write to another table gives the remote store's later queries a newer revision than its snapshot.
#[tokio::test]
async fn lookups_between_puts_outlast_writes_to_other_tables() {
    on_both(async |store| {
        let (writer, marker) = (store.clone(), hearth::Key::<u64>::new("marker"));
        let added = store.transact(async |tx| {
            for name in 0..100_u64 {
                if name == 50 {
                    let write = writer.put(&marker, &name).into_future();
                    tokio::spawn(write).await.unwrap()?;
                }
                let code = (name % 60).to_string();
                if tx.list(BY_CODE.equal(&code)).first().await?.is_none() {
                    tx.insert(TICKETS.key(name), &coded(code));
                }
            }
            hearth::Result::<_>::Ok(())
        });
        added.await?;
        assert_eq!(store.list(TICKETS).count().await?, 60);
        Ok(())
    })
    .await;
}
