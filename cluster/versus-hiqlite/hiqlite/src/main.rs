//! Usage: `links-on-hiqlite NODE DATA_DIR`, where NODE is 1, 2 or 3.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::get};
use hiqlite::{Client, LogSync, Node, NodeConfig};

const FAILED: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Vec::from_iter(std::env::args());
    let node_id: u64 = args[1].parse()?;
    let node = |id| Node {
        id,
        addr_raft: format!("127.0.0.1:1728{id}"),
        addr_api: format!("127.0.0.1:1738{id}"),
    };
    let client = hiqlite::start_node(NodeConfig {
        node_id,
        nodes: (1..=3).map(node).collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: args[2].clone().into(),
        // By default, hiqlite acknowledges a write before it is synced.
        wal_sync: LogSync::Immediate,
        secret_raft: "only for this benchmark".into(),
        secret_api: "only for this benchmark".into(),
        ..NodeConfig::default()
    })
    .await?;
    client.wait_until_healthy_db().await;
    client
        .execute("CREATE TABLE IF NOT EXISTS links (name TEXT PRIMARY KEY, url TEXT)", vec![])
        .await?;
    let routes =
        Router::new().route("/links/{name}", get(read).put(write)).route("/leader", get(leader));
    let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:1828{node_id}")).await?;
    Ok(axum::serve(listener, routes.with_state(client)).await?)
}

async fn write(State(db): State<Client>, Path(name): Path<String>, url: String) -> StatusCode {
    let sql = "INSERT OR REPLACE INTO links VALUES ($1, $2)";
    db.execute(sql, vec![name.into(), url.into()]).await.map_or(FAILED, |_| StatusCode::OK)
}

async fn read(State(db): State<Client>, Path(name): Path<String>) -> Result<String, StatusCode> {
    let rows =
        db.query_consistent("SELECT url FROM links WHERE name = $1", vec![name.into()]).await;
    Ok(rows.map_err(|_| FAILED)?.first_mut().ok_or(StatusCode::NOT_FOUND)?.get("url"))
}

async fn leader(State(db): State<Client>) -> StatusCode {
    if db.is_leader_db().await { StatusCode::OK } else { FAILED }
}
