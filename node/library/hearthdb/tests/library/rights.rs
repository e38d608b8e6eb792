//! Behind a `Role`, every store has the rights of the request.

use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::middleware::map_request;
use axum::routing::{any, get};
use axum::{Extension, Router};
use futures_util::{StreamExt, TryStreamExt, stream};
use hearth::testing::Cluster;
use hearth::{App, Code, Context, Result, Role, Store, Table, Transaction};
use hearthdb_testkit::http::Client;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::http::{Connection, VERSIONS};
use crate::roles::{TOKENS, token};
use crate::{address, api, client, empty_app, start, within_timeout};

const ANN: Table<i64> = Table::new("ann/");
const BOB: Table<i64> = Table::new("bob/");

/// The store that a layer outside the `Role` has extracted.
#[derive(Clone)]
struct Outer(Arc<Store>);

#[derive(Clone)]
struct Site {
    store: Store,
    /// Extracting the state does not clone this store.
    shared: Arc<Store>,
    node: Context,
    cached: Arc<OnceLock<Store>>,
    /// Receives the stores that outlive their requests.
    exports: mpsc::UnboundedSender<Store>,
}

async fn count(tx: &Transaction, prefix: String) -> Result<u64> {
    tx.list(Table::<i64>::new("").within(prefix)).count().await
}

/// Returns the outcomes of all kinds of calls on `table`, which must be equal.
async fn outcome(store: &Store, table: Table<i64>) -> String {
    let key = || table.key("a");
    let prefix = key().as_str().replace("/a", "/");
    let outcomes = [
        store.get(key()).await.map(drop),
        store.current().get(key()).await.map(drop),
        store.put(key(), &1).await.map(drop),
        store.add(key(), 1).await.map(drop),
        store.update(key(), |_| Ok(1)).await.map(drop),
        store.transact(async |tx| tx.get(key()).await).await.map(drop),
        store.list(table.clone()).await.map(drop),
        store.list(table.clone()).stream().try_next().await.map(drop),
        store.list(table.clone()).delete().await.map(drop),
        store.watch(table.clone()).await.map(drop),
        store.live(async |tx| tx.get(key()).await).await.map(drop),
        store.live_shared(count, prefix).await.map(drop),
    ];
    let mut codes = Vec::from_iter(outcomes.map(|it| it.err().map(|error| error.code())));
    codes.dedup();
    match codes[..] {
        [None] => "ok".to_owned(),
        [Some(code)] => format!("{code:?}"),
        _ => format!("{codes:?}"),
    }
}

async fn probe(store: &Store) -> String {
    format!("{} {}", Box::pin(outcome(store, ANN)).await, Box::pin(outcome(store, BOB)).await)
}

async fn try_store(
    State(site): State<Site>,
    Extension(extension): Extension<Arc<Store>>,
    Extension(Outer(outer)): Extension<Outer>,
    extracted: Store,
    Path(way): Path<String>,
) -> Body {
    let Site { store, shared, node, cached, exports } = site;
    let spawn =
        async |store: Arc<Store>| tokio::spawn(async move { probe(&store).await }).await.unwrap();
    let block = async |store: Arc<Store>| {
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(probe(&store))).await.unwrap()
    };
    let store = match &*way {
        "state" => store.into(),
        "shared" => shared,
        "extension" => extension,
        "outer" => outer,
        "context" => node.store().into(),
        "cached" => cached.get_or_init(|| store).clone().into(),
        "named" => shared.as_application().into(),
        "named-extracted" => extracted.as_application().current().into(),
        "body" => {
            let text = stream::once(async move { probe(&shared).await });
            return Body::from_stream(text.map(Ok::<_, !>));
        }
        "spawned" => return spawn(store.into()).await.into(),
        "spawned-current" => return spawn(shared.current().into()).await.into(),
        "spawned-named" => return spawn(shared.as_application().into()).await.into(),
        "spawned-shared" => return spawn(shared).await.into(),
        "spawned-outer" => return spawn(outer).await.into(),
        "spawned-request" => {
            let read = tokio::spawn(shared.get(BOB.key("a")).into_future()).await.unwrap();
            return format!("{:?}", read.map_err(|error| error.code()).err()).into();
        }
        "blocking" => return block(store.into()).await.into(),
        "blocking-shared" => return block(shared).await.into(),
        _ => return exports.send(store).map(Body::from).unwrap(),
    };
    probe(&store).await.into()
}

/// Accepts an upgrade, and reports through the exports whether its task may read Bob's key.
async fn upgrade(State(site): State<Site>, request: Request) -> axum::response::Response {
    tokio::spawn(async move {
        assert_eq!(site.shared.get(BOB.key("a")).await.unwrap_err().code(), Code::Internal);
        site.exports.send(site.store).unwrap();
    });
    crate::handlers::tunnel(request).await
}

fn app(exports: mpsc::UnboundedSender<Store>) -> App {
    empty_app().setup(async |app, (), node| {
        let site = Site {
            store: node.store(),
            shared: node.store().into(),
            node: node.clone(),
            cached: Arc::default(),
            exports,
        };
        let add_outer = async |store: Store, mut request: Request| {
            request.extensions_mut().insert(Outer(store.into()));
            request
        };
        let router = Router::new()
            .route("/nested/{way}", get(try_store).route_layer(Role::Write))
            .route("/role/{way}", get(try_store))
            .route("/tunnel", any(upgrade))
            .route_layer(Role::Read)
            .route("/public/{way}", get(try_store))
            .layer(Extension(Arc::new(node.store())))
            .layer(map_request(add_outer));
        Ok(app.serve(router.with_state::<()>(site)))
    })
}

async fn start_site() -> (Cluster, mpsc::UnboundedReceiver<Store>) {
    let (exports, stores) = mpsc::unbounded_channel();
    (start(1, move || app(exports.clone()), &[TOKENS]).await, stores)
}

fn admin(cluster: &Cluster) -> Client {
    api(cluster, 0).with_token(Some(&token("3")))
}

/// Returns a token that may write the keys of `name`.
async fn create_token(cluster: &Cluster, name: &str) -> String {
    let grant = json!({"name": name, "role": "write", "prefixes": [format!("{name}/")]});
    let created = admin(cluster).request_ok("POST /v1/tokens", grant.to_string()).await.unwrap();
    created.json().unwrap()["token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn every_store_has_the_rights_of_the_request_or_none() {
    let (cluster, _stores) = start_site().await;
    let public = client(&cluster, 0);
    let ann = public.with_token(Some(&create_token(&cluster, "ann").await));
    let bob = public.with_token(Some(&create_token(&cluster, "bob").await));
    let (own, all, none) = ("ok Forbidden", "ok ok", "Internal Internal");
    for (way, expected) in [
        ("state", own),
        ("shared", own),
        ("extension", own),
        ("outer", own),
        ("context", own),
        ("body", own),
        ("spawned", own),
        ("spawned-current", own),
        ("blocking", own),
        ("named", all),
        ("named-extracted", all),
        ("spawned-named", all),
        ("spawned-shared", none),
        ("spawned-outer", none),
        ("blocking-shared", none),
    ] {
        for route in ["role", "nested"] {
            let path = format!("{route}/{way}");
            assert_eq!(ann.get(&path).await.unwrap().text(), expected, "{path}");
        }
        assert_eq!(ann.get(&format!("public/{way}")).await.unwrap().text(), all, "{way}");
    }
    assert_eq!(ann.get("role/spawned-request").await.unwrap().text(), "Some(Forbidden)");
    assert_eq!(ann.get("role/cached").await.unwrap().text(), own);
    assert_eq!(bob.get("role/cached").await.unwrap().text(), "Forbidden ok");
    assert_eq!(probe(&cluster.store(0)).await, all);
}

#[tokio::test]
async fn a_clone_keeps_the_rights_of_its_client_until_the_revocation() {
    let (cluster, mut stores) = start_site().await;
    let token = create_token(&cluster, "ann").await;
    let header = [("authorization", &*format!("Bearer {token}"))];
    let mut connection = Connection::open(address(&cluster, 0), VERSIONS[0]).await;
    assert!(connection.tunnel(&header).await.echoes().await);
    let store = within_timeout(stores.recv()).await.unwrap();
    assert_eq!(probe(&store).await, "ok Forbidden");

    let mut events = store.watch(ANN).await.unwrap();
    let mut counts = store.live_shared(count, "ann/".to_owned()).await.unwrap().skip(1);
    admin(&cluster).request_ok("DELETE /v1/tokens/ann", "").await.unwrap();
    let event = within_timeout(events.next()).await.unwrap();
    let count = within_timeout(counts.next()).await.unwrap();
    assert_eq!([event.unwrap_err().code(), count.unwrap_err().code()], [Code::Unauthenticated; 2]);
    assert_eq!(probe(&store).await, "Unauthenticated Unauthenticated");
}

#[tokio::test]
async fn a_task_that_was_spawned_behind_a_role_ends_with_its_node() {
    let (alive, mut ended) = mpsc::channel::<()>(1);
    let alive = Arc::new(parking_lot::Mutex::new(Some(alive)));
    let spawn = async move || {
        let alive = alive.lock().take();
        drop(tokio::spawn(async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        }));
    };
    let router = Router::new().route("/", get(spawn).route_layer(Role::Read));
    let mut cluster = start(1, crate::serving(router), &[]).await;
    assert_eq!(client(&cluster, 0).get("").await.unwrap().status, 200);
    assert_eq!(ended.try_recv(), Err(mpsc::error::TryRecvError::Empty));
    cluster.kill(0);
    assert_eq!(within_timeout(ended.recv()).await, None);
}
