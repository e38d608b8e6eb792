#!/usr/bin/env bash
# In a simulated network, a server sends one byte every 100 ms over TCP. Its packets are dropped for
# a third of a second (`partition_oneway`), and then the link is restored (`repair_oneway`). What
# does the client read afterwards?
#
# Expected:     all the data, slightly delayed, because TCP retransmits. Alternatively an error,
#               because the documentation says that packet loss breaks connections.
# Actual:       the client never receives more data, and neither side gets an error. Lost segments
#               are not retransmitted, later segments queue behind them, and the server keeps
#               writing. A new connection works.
# Consequence:  a program that relies on TCP to recover or fail hangs in such a test, although it
#               would not on a real network. `hold` and `release` model a temporary partition
#               better. Otherwise, both ends need an idle timeout.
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

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};

async fn serve() -> turmoil::Result {
    let listener = TcpListener::bind("0.0.0.0:1000").await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        tokio::spawn(async move {
            while stream.write_all(b"x").await.is_ok() {
                sleep(Duration::from_millis(100)).await;
            }
        });
    }
}

/// Reads for one simulated minute. Returns the byte count and the final connection state.
async fn read_for_a_minute(stream: &mut TcpStream) -> (usize, &'static str) {
    let (mut bytes, mut byte) = (0, [0]);
    let outcome = timeout(Duration::from_secs(60), async {
        while let Ok(1) = stream.read(&mut byte).await {
            bytes += 1;
        }
    });
    let outcome = if outcome.await.is_ok() { "closed" } else { "open" };
    (bytes, outcome)
}

fn main() -> turmoil::Result {
    let mut sim = turmoil::Builder::new().simulation_duration(Duration::from_secs(200)).build();
    sim.host("server", serve);
    sim.client("client", async {
        let mut old = TcpStream::connect("server:1000").await?;
        sleep(Duration::from_secs(1)).await;
        turmoil::partition_oneway("server", "client");
        sleep(Duration::from_millis(350)).await;
        turmoil::repair_oneway("server", "client");
        sleep(Duration::from_secs(1)).await;
        let mut new = TcpStream::connect("server:1000").await?;
        let (old, new) = tokio::join!(read_for_a_minute(&mut old), read_for_a_minute(&mut new));
        println!("{} {} {} {}", old.0, old.1, new.0, new.1);
        Ok(())
    });
    sim.run()
}
MAIN
cargo build --quiet >log 2>&1 || { tail -3 log >&2; exit 2; }

read -r old old_state new new_state <<<"$(target/debug/repro)"
echo "bytes read after the partition: old connection $old ($old_state)," \
  "new connection $new ($new_state)"
# The old connection still delivers the bytes that were buffered before the partition.
[ "$old" -lt 20 ] && [ "$old_state" = open ] && [ "$new" -gt 500 ] ||
  { echo 'the behaviour has changed' >&2; exit 1; }
