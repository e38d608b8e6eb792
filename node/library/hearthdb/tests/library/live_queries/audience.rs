//! Many subscribers, and slow ones, leave the node to its other clients.

use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Path;
use axum::http::Version;
use axum::response::Response;
use axum::routing::get;
use futures_util::StreamExt;
use hearth::{App, Code, Key, Result, Role, Store, Transaction};
use hearthdb_testkit::http::Client;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};

use super::{EventStream, next};
use crate::http::{Connection, VERSIONS, request};
use crate::roles::{TOKENS, token};
use crate::{address, api, client, empty_app, start, wait_until, within_timeout};

const COUNT: Key<u64> = Key::new("count");

async fn padded_count(tx: &Transaction, bytes: usize) -> Result<(u64, String)> {
    Ok((tx.get(COUNT).await?.unwrap_or(0), "x".repeat(bytes)))
}

fn app() -> App {
    let own = async |store: Store, Path(bytes)| -> Result<Response> {
        Ok(hearth::sse(store.live(async move |tx| padded_count(tx, bytes).await).await?))
    };
    let shared = async |store: Store, Path(bytes)| -> Result<Response> {
        Ok(hearth::sse(store.live_shared(padded_count, bytes).await?))
    };
    let keep = async |store: Store, Path(bytes)| -> Result<()> {
        tokio::spawn(store.live_shared(padded_count, bytes).await?.count());
        Ok(())
    };
    let router = Router::new()
        .route("/keep/{bytes}", get(keep))
        .route("/", get("a page"))
        .route("/tunnel", get(crate::handlers::tunnel))
        .route("/own/{bytes}", get(own))
        .route("/shared/{bytes}", get(shared))
        .route("/private/{bytes}", get(own).route_layer(Role::Read));
    empty_app().serve(router)
}

/// Requests `path`, and reads only the status. The kernel takes little more for this client.
async fn subscribe_without_reading(url: &str, path: &str) -> (u16, BufReader<TcpStream>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 << 10).unwrap();
    let address = url.strip_prefix("http://").unwrap().parse().unwrap();
    let mut stream = BufReader::new(socket.connect(address).await.unwrap());
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut line = String::new();
    within_timeout(stream.read_line(&mut line)).await.unwrap();
    (line[9..12].parse().unwrap(), stream)
}

async fn refusals(api: Client, key: &str) -> u64 {
    let metrics = api.metrics().await.unwrap();
    let series = format!("hearth_http_rejected_total{{key=\"{key}\"");
    let line = metrics.lines().find(|line| line.starts_with(&series)).unwrap();
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

#[tokio::test]
async fn streams_leave_connections_to_other_clients() {
    let cluster = start(1, app, &["--app-connections-max=16", "--http-connections-max=16"]).await;
    // Streams get 7/8 of the connections, and public routes 3/4 of those.
    for (url, path, key, streams_max) in [
        (cluster.url(0), "/own/0", "app.connections_max", 10),
        (cluster.api_url(0), "/v1/watch?prefix=a", "http.connections_max", 14),
    ] {
        let mut open = Vec::new();
        for _ in 0..streams_max {
            let (status, stream) = subscribe_without_reading(&url, path).await;
            assert_eq!(status, 200, "{path}");
            open.push(stream);
        }
        assert_eq!(subscribe_without_reading(&url, path).await.0, 429, "{path}");
        client(&cluster, 0).request_ok("GET /", "").await.unwrap();
        assert_eq!(refusals(api(&cluster, 0), key).await, 1);

        open.pop();
        wait_until("a subscriber is admitted", async || {
            subscribe_without_reading(&url, path).await.0 == 200
        })
        .await;
    }
}

#[tokio::test]
async fn queries_of_the_application_are_refused_only_while_websockets_have_their_share() {
    let cluster = start(1, app, &["--app-connections-max=16"]).await;
    let store = cluster.store(0);
    let mut queries = Vec::new();
    let mut tunnels = Vec::new();
    for _ in 0..11 {
        for _ in 0..2 {
            queries.push(store.live_shared(padded_count, 0).await.unwrap());
        }
        let mut connection = Connection::open(address(&cluster, 0), Version::HTTP_11).await;
        tunnels.push(connection.tunnel(&[]).await);
    }
    assert_eq!(store.live_shared(padded_count, 0).await.err().unwrap().code(), Code::Overloaded);
    tunnels.pop();
    wait_until("a query is admitted", async || store.live_shared(padded_count, 0).await.is_ok())
        .await;
}

#[tokio::test]
async fn unread_results_are_bounded_and_a_shared_one_counts_once() {
    // The public share of half of it holds three results.
    let cluster = start(1, app, &["--http-buffer-bytes-max=11MiB", TOKENS]).await;
    let url = cluster.url(0);
    // The subscriber that `/keep` leaves open is not affected when an encoding is refused.
    client(&cluster, 0).request_ok("GET /keep/1300001", "").await.unwrap();
    let mut open = Vec::new();
    for path in [["/shared/1300000"; 5].as_slice(), &["/own/1300000"; 2]].concat() {
        let (status, stream) = subscribe_without_reading(&url, path).await;
        assert_eq!(status, 200, "{path}");
        open.push(stream);
    }
    assert_eq!(subscribe_without_reading(&url, "/own/1300000").await.0, 429);
    assert_eq!(subscribe_without_reading(&url, "/shared/1300001").await.0, 429);
    assert_eq!(subscribe_without_reading(&url, "/own/100").await.0, 200);
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    assert_eq!(refusals(admin, "http.buffer_bytes_max").await, 2);
    let mut connection = Connection::open(address(&cluster, 0), Version::HTTP_11).await;
    let bearer = format!("Bearer {}", token("3"));
    let private = request("GET /private/1300000", &[("authorization", &bearer)], ());
    assert_eq!(connection.send(private).await.unwrap().status(), 200);

    open.pop();
    wait_until("a large result is sent", async || {
        subscribe_without_reading(&url, "/shared/1300001").await.0 == 200
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_gets_no_backlog() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let (_, stream) = subscribe_without_reading(&cluster.url(0), "/own/20000").await;
    let mut reader = store.live(async |tx| tx.get(COUNT).await).await?;
    for count in 1..=20 {
        store.put(COUNT, &count).await?;
        // The other query has had the time to run.
        while next(&mut reader).await?.value != Some(count) {}
    }
    let mut lines = stream.lines();
    let mut results = 0;
    while let Some(line) = within_timeout(lines.next_line()).await.unwrap()
        && !line.starts_with("data: [20,")
    {
        results += usize::from(line.starts_with("data: ["));
    }
    // The client's kernel has 32 KiB, and the node's 16 KiB and one segment. The node has two events.
    assert!(results <= 7, "{results} old results");
    Ok(())
}

#[tokio::test]
async fn subscribers_that_do_not_read_do_not_delay_a_shutdown() {
    let single_address = || app().single_address();
    for app in [app as fn() -> App, single_address] {
        let flags = ["--shutdown-timeout=10m", "--http-write-timeout=10m"];
        let mut cluster = start(1, app, &flags).await;
        let _stalled = subscribe_without_reading(&cluster.url(0), "/own/1000000").await;
        let mut http2 = Connection::open(address(&cluster, 0), Version::HTTP_2).await;
        // This exceeds the client's flow-control window.
        let _unread = http2.send(request("GET /own/5000000", &[], ())).await.unwrap();
        let mut healthy = Vec::new();
        for version in VERSIONS {
            let mut connection = Connection::open(address(&cluster, 0), version).await;
            let response = connection.send(request("GET /shared/0", &[], ())).await.unwrap();
            let mut events = EventStream::new(response);
            events.next_result().await;
            healthy.push((connection, events));
        }
        within_timeout(cluster.stop(0)).await.unwrap();
        for (_, mut events) in healthy {
            let last = events.next_without_heartbeats().await.unwrap();
            assert!(last.contains(r#""code":"no_leader""#), "{last}");
        }
    }
}

#[tokio::test]
async fn a_query_runs_at_most_twenty_times_a_second() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let started = Instant::now();
    let mut results = store.live(async |tx| tx.get(COUNT).await).await?;
    next(&mut results).await?;
    for count in 1..=10 {
        store.put(COUNT, &count).await?;
        assert_eq!(next(&mut results).await?.value, Some(count));
    }
    assert!(started.elapsed() >= Duration::from_millis(500));
    assert_eq!(api(&cluster, 0).metric("hearth_live_query_reruns_total").await.unwrap(), 10);
    Ok(())
}
