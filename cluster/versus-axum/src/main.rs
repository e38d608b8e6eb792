//! An empty route: under `axum::serve` if `AXUM_LISTEN` is set, and otherwise under Hearth.

use std::process::ExitCode;

use axum::{Router, routing::get};
use tokio::{net::TcpListener, runtime::Runtime};

fn main() -> std::io::Result<ExitCode> {
    let router = Router::new().route("/", get(async || ()));
    let Ok(address) = std::env::var("AXUM_LISTEN") else {
        return Ok(hearth::App::new("empty", "0").serve(router).main());
    };
    let serve = async { axum::serve(TcpListener::bind(address).await?, router).await };
    Runtime::new()?.block_on(serve).map(|()| ExitCode::SUCCESS)
}
