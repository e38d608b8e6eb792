//! An import is a conflict, even if it reuses the revision of a key. A compaction is none.

use std::cell::Cell;

use hearth::{Key, Result};
use hearthdb_etcd_api::Client;
use hearthdb_etcd_api::proto::{ImportRequest, KeyValue};
use hearthdb_testkit::address::free_address;

use crate::backends::remote;
use crate::{api, empty_app, start};

const KEY: Key<i64> = Key::new("key");

#[tokio::test]
async fn only_the_import_causes_a_retry() -> Result<()> {
    let address = free_address().unwrap().to_string();
    let cluster = start(1, empty_app, &[&format!("--etcd-listen={address}")]).await;
    let etcd = Client::connect(&address, None).await.unwrap();
    let import = async |value: &'static str| {
        let put = KeyValue {
            key: KEY.to_string().into(),
            value: value.into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            ..KeyValue::default()
        };
        let request = ImportRequest { revision_max: 1000, puts: vec![put], ..<_>::default() };
        etcd.import(request).await.unwrap();
    };
    for store in [cluster.store(0), remote(&cluster, 0)] {
        import("10").await;
        let runs = Cell::new(0);
        let increment = store.transact(async |tx| -> Result<_> {
            let value = tx.get(KEY).await?.unwrap();
            if runs.replace(runs.get() + 1) == 0 {
                import("20").await;
            } else {
                api(&cluster, 0).compact().await.unwrap();
            }
            tx.put(KEY, &(value + 1));
            Ok(value)
        });
        assert_eq!((increment.await?, runs.get()), (20, 2));
    }
    Ok(())
}
