//! `hearthd` with a router on `app.listen`, for the tests of proxies, access, transactions, traces and
//! bad releases.

#[path = "../tests/common/checkout.rs"]
mod checkout;
#[path = "../tests/common/lists.rs"]
mod lists;

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{ConnectInfo, Path, Request};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, UPGRADE};
use axum::response::IntoResponse;
use axum::routing::{any, get, post};
use axum::{Json, Router};
use futures_util::{StreamExt, stream};
use hearth::{App, BoxError, Error, Key, Principal, Result, Role, Store, Table};
use hearthd::ComputeSettings;
use hyper_util::rt::TokioIo;
use socketioxide::SocketIo;
use socketioxide::extract::{AckSender, Data, SocketRef};
use tokio::time::sleep;

const COUNTS: Table<i64> = Table::new("counts/");

fn main() -> ExitCode {
    if std::env::var_os("OWN_SUBSCRIBER").is_some() {
        tracing_subscriber::fmt().init();
    }
    let (_reporter, health) = tonic_health::server::health_reporter();
    let (socket_io, namespaces) = SocketIo::new_layer();
    namespaces.ns("/", async |socket: SocketRef| {
        socket.on("echo", async |Data(text): Data<String>, ack: AckSender| drop(ack.send(&text)));
    });
    let name = async |client: Principal| client.name().unwrap_or_default().to_owned();
    let router = Router::new()
        .route("/roles/read", get(name).route_layer(Role::Read))
        .route("/roles/write", get(name).route_layer(Role::Write))
        .route("/roles/admin", get(name).route_layer(Role::Admin))
        .route("/client", get(async |client: ConnectInfo<SocketAddr>| client.ip().to_string()))
        .route("/echo", post(async |body: Body| body))
        .route("/quiet/{seconds}", get(quiet))
        .route("/count/{name}/{status}/{delay_ms}", any(count))
        .route("/lists", post(transact))
        .route("/checkout", post(checkout::checkout))
        .route("/log", get(async || tracing::info!("a line of a handler")))
        .route("/download", get(download))
        .route("/tunnel", get(tunnel))
        .route_service("/grpc.health.v1.Health/{method}", health)
        .layer(socket_io);
    with_bug(router, &std::env::var("BUG").unwrap_or_default()).main()
}

/// Returns a release that has this kind of bug, or none.
#[allow(clippy::panic, reason = "it is one of the bugs")]
fn with_bug(router: Router, bug: &str) -> App {
    let app = hearthd::app();
    match bug {
        "main" => panic!("a bug in main"),
        "setup" => app.setup(async |app, _: ComputeSettings, node| {
            node.store().get(Key::<u32>::new("limit")).await?;
            Ok(app.serve(router))
        }),
        "deadlock" => app.serve(router.route("/deadlock", get(deadlock))),
        "job" => app.serve(router).singleton("abort", async |store| {
            while !matches!(store.get(Key::<u8>::new("poison")).await, Ok(Some(_))) {
                sleep(Duration::from_millis(100)).await;
            }
            // An abort would leave core files.
            std::process::exit(134)
        }),
        _ => app.serve(router),
    }
}

async fn deadlock() {
    static LOCK: Mutex<()> = Mutex::new(());
    let _first = LOCK.lock();
    let _second = LOCK.lock();
}

async fn quiet(Path(seconds): Path<u64>) -> Body {
    let lines = stream::iter([(0, "start\n"), (seconds, "end\n")]);
    Body::from_stream(lines.then(|(seconds, line)| async move {
        sleep(Duration::from_secs(seconds)).await;
        Ok::<_, !>(line)
    }))
}

/// Keeps a file open for as long as its endless response, as `ServeDir` does for a large one.
async fn download() -> Result<Body> {
    let mut file = File::open("/dev/zero").map_err(Error::internal)?;
    Ok(Body::from_stream(stream::repeat_with(move || {
        let mut chunk = vec![0; 1 << 16];
        file.read_exact(&mut chunk).map(|()| chunk)
    })))
}

/// Counts each time that a handler sees the request.
async fn count(
    store: Store,
    Path((name, status, delay_ms)): Path<(String, u16, u64)>,
) -> Result<StatusCode> {
    store.add(COUNTS.key(name), 1).await?;
    sleep(Duration::from_millis(delay_ms)).await;
    StatusCode::from_u16(status).map_err(Error::internal)
}

async fn transact(store: Store, Json(steps): Json<Vec<lists::Step>>) -> impl IntoResponse {
    Json(lists::run(&store, &steps).await)
}

/// Accepts any upgrade, and echoes the bytes.
async fn tunnel(request: Request) -> impl IntoResponse {
    let protocol = request.headers().get(UPGRADE).map(|it| [(UPGRADE, it.clone())]);
    tokio::spawn(async {
        let (mut reader, mut writer) =
            tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await?));
        Ok::<_, BoxError>(tokio::io::copy(&mut reader, &mut writer).await?)
    });
    (StatusCode::SWITCHING_PROTOCOLS, protocol, [(CONNECTION, "upgrade")])
}
