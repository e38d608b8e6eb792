//! A query needs the permission to read the whole table.

use axum::Router;
use axum::routing::get;
use hearth::{Code, Key, Result, Role, Store};
use serde_json::json;
use tokio::sync::mpsc;

use super::{BY_CODE, app, fill};
use crate::backends::remote_as;
use crate::roles::{TOKENS, token};
use crate::{api, client, start};

#[tokio::test]
async fn a_query_needs_access_to_the_whole_table() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    let router = Router::new().route("/", get(export).route_layer(Role::Read));
    let cluster = start(1, move || app().serve(router.clone()), &[TOKENS]).await;
    fill(&cluster.store(0), 1).await.unwrap();

    // The positions of strings begin with `s`.
    for (name, prefix) in [("table", "tickets/"), ("part", "tickets/0"), ("positions", "s")] {
        let expected = if name == "table" { Ok(1) } else { Err(Code::Forbidden) };
        let grant = json!({"name": name, "role": "write", "prefixes": [prefix, "own/"]});
        let user = api(&cluster, 0).with_token(Some(&token("3"))).create_token(grant).await;
        client(&cluster, 0).with_token(user.token()).request_ok("GET /", "").await.unwrap();
        for store in [stores.recv().await.unwrap(), remote_as(&cluster, 0, user.token())] {
            let list = || store.list(BY_CODE.equal("0000"));
            let committed = store.transact(async |tx| {
                tx.add(Key::new("own/queries"), 1);
                tx.list(BY_CODE).count().await
            });
            let results: [Result<u64>; 4] = [
                list().await.map(|it| it.len() as u64),
                list().names().await.map(|it| it.len() as u64),
                list().count().await,
                committed.await,
            ];
            assert_eq!(results.map(|it| it.map_err(|it| it.code())), [expected; 4], "{name}");
        }
    }
}
