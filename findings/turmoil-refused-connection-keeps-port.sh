#!/usr/bin/env bash
# A simulated client retries a connection to a port on which nothing listens, and then connects to one
# that is open. Which local port does it get, if the range of ephemeral ports has wrapped around?
#
# Expected:     the first of the range, because a failed `connect` releases its port, as a closed
#               connection does.
# Actual:       the ports of refused connections stay assigned, and are skipped.
# Output:       "after closed connections: 50000, after refused connections: 50003"
# Consequence:  a long simulation with retries needs a larger `Builder::ephemeral_ports`.
# Versions:     turmoil 0.7.2 with tokio 1.
#
# Needs cargo. Writes only to a temporary directory. Exit status: 0 if the behaviour is unchanged, 1
# if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

mkdir src
cat >Cargo.toml <<'MANIFEST'
[package]
name = "repro"
edition = "2024"
[dependencies]
tokio = "1"
turmoil = "=0.7.2"
MANIFEST
cat >src/main.rs <<'MAIN'
use std::time::Duration;

use turmoil::net::{TcpListener, TcpStream};

const OPEN: u16 = 1000;

fn main() -> turmoil::Result {
    let first: u16 = std::env::args().nth(1).unwrap().parse()?;
    let mut sim = turmoil::Builder::new().ephemeral_ports(50_000..=50_005).build();
    sim.host("server", || async {
        let listener = TcpListener::bind(("0.0.0.0", OPEN)).await?;
        loop {
            listener.accept().await?;
        }
    });
    sim.client("client", async move {
        for port in [first, first, first, OPEN, OPEN, OPEN] {
            assert_eq!(TcpStream::connect(("server", port)).await.is_ok(), port == OPEN);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        println!("{}", TcpStream::connect(("server", OPEN)).await?.local_addr()?.port());
        Ok(())
    });
    sim.run()
}
MAIN
cargo build --quiet >log 2>&1 || { tail -3 log >&2; exit 2; }

closed=$(target/debug/repro 1000)
refused=$(target/debug/repro 2000)
echo "after closed connections: $closed, after refused connections: $refused"
[ "$closed $refused" = '50000 50003' ] || { echo 'the behaviour has changed' >&2; exit 1; }
