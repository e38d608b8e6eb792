#!/usr/bin/env bash
# A process is paused for three seconds (SIGSTOP, as with a debugger or a suspended machine). Data
# arrives on its socket after one second, and a timer expires after two. After the process resumes,
# a task polls the socket and then the timer. Which is ready?
#
# Expected:     the socket. The data arrived a second before the deadline and is polled first.
# Actual:       only the timer. On Linux, epoll_wait fails with EINTR when a process resumes, even
#               without a signal handler (signal(7)). tokio then fires its timers before it polls
#               the kernel again. Until then it treats the socket as not ready, and a read makes no
#               system call.
# Consequence:  after a pause, a timeout does not prove that the peer is silent, and a pending read
#               does not prove that the socket is empty. To be sure, use poll(2), or recv(2) with
#               MSG_PEEK.
# Versions:     tokio 1.54.1 on Linux 6, with a single-threaded runtime.
#
# Needs cargo and a C compiler. Writes only to a temporary directory. Exit status: 0 if the
# behaviour is unchanged, 1 if it has changed, 2 if it cannot be tested.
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
tokio = { version = "=1.54.1", features = ["rt", "net", "time", "io-util", "macros"] }
MANIFEST
cat >src/main.rs <<'MAIN'
use std::time::Duration;
use tokio::io::AsyncReadExt;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("{}", listener.local_addr().unwrap().port());
    let (mut stream, _) = listener.accept().await.unwrap();
    println!("connected");
    let mut byte = [0];
    tokio::select! {
        biased;
        _ = stream.read(&mut byte) => println!("data"),
        () = tokio::time::sleep(Duration::from_secs(2)) => println!("timeout"),
    }
}
MAIN
cargo build --quiet >log 2>&1 || { tail -3 log >&2; exit 2; }

target/debug/repro >output &
pid=$!
line() { until [ "$(wc -l <output)" -ge "$1" ]; do sleep 0.1; done; sed -n "$1p" output; }
exec 3<>"/dev/tcp/127.0.0.1/$(line 1)"
line 2 >/dev/null
kill -STOP "$pid"
sleep 1
printf x >&3
sleep 2
kill -CONT "$pid"
result=$(line 3)
echo "result: $result"
[ "$result" = 'timeout' ] || { echo 'the behaviour has changed' >&2; exit 1; }
