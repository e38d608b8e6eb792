//! Transactions before and after the upgrade from feature level 9.

use std::process::Command;
use std::time::Duration;

use futures_util::future::try_join_all;
use hearth::{Code, Result, Store};
use hearth_client::options::{Options, Token};
use hearth_testing::http::Client;

use super::ROWS;
use crate::backends::assert_fails;
use crate::roles::{TOKENS, token};
use crate::{PATIENT, TIMEOUT, config, empty_app, wait_until};

const DATA: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../raft/tests/fixtures/0.4.0/data.tar.gz");
const HOUR: Duration = Duration::from_secs(3600);

async fn use_single_keys(store: &Store) -> Result<()> {
    store.put(ROWS.key(0), &0).ttl(HOUR).await?;
    store.put(ROWS.key(1), &0).ttl(HOUR).await?;
    let increments = (0..8).map(|_| {
        store.transact(async |tx| -> Result<_> {
            let next = tx.get(ROWS.key(0)).await?.unwrap() + 1;
            (0..3_u64).for_each(|row| _ = tx.put(ROWS.key(row), &next));
            Ok(())
        })
    });
    try_join_all(increments).await?;
    let entries = store.transact(async |tx| tx.list(ROWS).await).await?;
    let rows = entries.iter().map(|it| (it.value, it.expires_in.map(|ttl| ttl > HOUR / 2)));
    assert_eq!(Vec::from_iter(rows), [(8, Some(true)), (8, Some(true)), (8, None)]);
    Ok(())
}

async fn use_ranges(store: &Store) -> [Result<u64>; 2] {
    let counted = store.transact(async |tx| {
        tx.put(ROWS.key(3), &0);
        tx.list(ROWS).count().await
    });
    [counted.await, store.transact(async |tx| tx.delete_range(ROWS, 2..).await).await]
}

#[tokio::test]
async fn only_ranges_need_the_upgrade() {
    let (directory, any_port) = (tempfile::tempdir().unwrap(), ([127, 0, 0, 1], 0));
    let unpacked = Command::new("tar").args(["-xzof", DATA]).current_dir(&directory).status();
    assert!(unpacked.unwrap().success());
    let config = config(PATIENT.into_iter().chain([TOKENS])).name("n1").data_dir(&directory);
    let node = empty_app().start(config.http_listen(any_port).peer_listen(any_port)).await.unwrap();
    node.ready().await.unwrap();
    let admin = Client::new(node.http_address()).patient().with_token(Some(&token("3")));
    let token = admin.token().map(Token::new);
    let options = Options { request_timeout: TIMEOUT, token, ..Options::default() };
    let remote = hearth_client::client::Client::new(vec![node.http_address().into()], options);
    let stores = [node.store(), remote.unwrap().store()];

    for store in &stores {
        use_single_keys(store).await.unwrap();
        for result in use_ranges(store).await {
            assert_fails(result, Code::InvalidBody, "hearth cluster upgrade --commit");
        }
        assert_eq!(store.list(ROWS).names().await.unwrap(), [0, 1, 2]);
    }
    // The node may still be committing its new address.
    let upgrade =
        async || admin.status("POST /v1/cluster/upgrade?accept=no-downgrade").await == 200;
    wait_until("the level is raised", upgrade).await;
    for store in &stores {
        use_single_keys(store).await.unwrap();
        assert_eq!(use_ranges(store).await.map(Result::unwrap), [4, 2]);
    }
    node.shutdown().await.unwrap();
}
