//! Permissions cover every key that a transaction reads or writes.

use axum::Router;
use axum::routing::get;
use hearth::{Code, Id, Result, Role, Store, Table, Transaction};
use serde_json::json;
use tokio::sync::mpsc;

use crate::backends::remote_as;
use crate::roles::{TOKENS, token};
use crate::{api, client, serving, start};

const READS: [&str; 4] = ["get", "list", "names", "count"];
const WRITES: [&str; 5] = ["insert", "put", "add", "delete", "delete_range"];

async fn call(tx: &Transaction, method: &str, prefix: &'static str) -> Result<()> {
    let table = Table::<i64>::new(prefix);
    match method {
        "get" => _ = tx.get(table.key("a")).await?,
        "list" => _ = tx.list(table).await?,
        "names" => _ = tx.list(table).names().await?,
        "count" => _ = tx.list(table).count().await?,
        "insert" => _ = tx.insert(table.key(Id::new()), &1),
        "put" => _ = tx.put(table.key("a"), &1),
        "add" => tx.add(table.key("a"), 1),
        "delete" => tx.delete(table.key("a")),
        _ => _ = tx.delete_range(table, ..).await?,
    }
    Ok(())
}

#[tokio::test]
async fn every_method_needs_its_permission() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    let router = Router::new().route("/", get(export).route_layer(Role::Read));
    let cluster = start(1, serving(router), &[TOKENS]).await;
    let grant = json!({"name": "writer", "role": "write", "prefixes": ["app/"]});
    let writer = api(&cluster, 0).with_token(Some(&token("3"))).create_token(grant).await;
    let (own, all) = (cluster.store(0), &Table::<i64>::new(""));

    for (token, permitted) in [(&*token("1"), "get"), (writer.token().unwrap(), "add")] {
        client(&cluster, 0).with_token(Some(token)).request_ok("GET /", "").await.unwrap();
        for store in [stores.recv().await.unwrap(), remote_as(&cluster, 0, Some(token))] {
            // The second table contains the permitted prefix, and more.
            for prefix in ["app/", "app", "other/"] {
                for method in READS.into_iter().chain(WRITES) {
                    own.put(all.within(prefix).key("a"), &0).await.unwrap();
                    let before = own.list(all).await.unwrap();
                    let result = store.transact(async |tx| {
                        call(tx, permitted, "app/first/").await?;
                        call(tx, method, prefix).await
                    });
                    let code = result.await.err().map(|error| error.code());
                    if prefix == "app/" && (permitted == "add" || READS.contains(&method)) {
                        assert_eq!(code, None, "{permitted}, {method} {prefix}");
                    } else {
                        assert_eq!(code, Some(Code::Forbidden), "{permitted}, {method} {prefix}");
                        assert_eq!(own.list(all).await.unwrap(), before);
                    }
                }
            }
        }
    }
}
