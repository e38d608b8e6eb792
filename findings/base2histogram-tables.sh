#!/usr/bin/env bash
# base2histogram documents a small, fixed size per histogram: about 250 buckets of eight bytes. How
# much memory does a process use for its first histogram?
#
# Expected:     a few kilobytes.
# Actual:       26 MiB. The first histogram initialises tables for every supported precision, used
#               or not, and they are never freed. Later histograms have the documented size.
# Consequence:  openraft 0.10.0-alpha.37 records batch sizes in these histograms, so every Raft
#               process pays for the tables even if the histograms are never read. openraft
#               0.10.2 creates them only with its feature runtime-stats.
# Versions:     base2histogram 0.2.3 on Linux.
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
name = "first"
edition = "2024"
[dependencies]
base2histogram = "=0.2.3"
MANIFEST
cat >src/main.rs <<'MAIN'
use base2histogram::Histogram;

/// Returns the anonymous resident memory of this process, in KiB.
fn anonymous_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn main() {
    let before = anonymous_kib();
    let mut first: Histogram = Histogram::new();
    first.record(7);
    let after_first = anonymous_kib();
    let mut second: Histogram = Histogram::new();
    second.record(7);
    println!("{} {}", after_first - before, anonymous_kib() - after_first);
    drop((first, second));
}
MAIN
cargo build --quiet >log 2>&1 || { tail -3 log >&2; exit 2; }

read -r first second <<<"$(target/debug/first)"
echo "the first histogram takes $first KiB, the second $second KiB"
[ "$first" -gt 20000 ] && [ "$second" -lt 1000 ] ||
  { echo 'the behaviour has changed' >&2; exit 1; }
