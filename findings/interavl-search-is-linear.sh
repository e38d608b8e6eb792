#!/usr/bin/env bash
# interavl is an interval tree, whose nodes store the greatest end of their subtree. How many
# comparisons does iter_overlaps need for a point among 10,000 disjoint ranges?
#
# Expected:     a few dozen, wherever the point is.
# Actual:       about three for each range that starts before the point: 16 for a point after the first
#               range, and 30,000 for one after the last. The results are correct. The search skips the
#               ranges that start too late, but not the subtrees that end too early.
# Consequence:  a store that searched its watched ranges for each written key would slow down in
#               proportion to the number of watches.
# Versions:     interavl 0.6.0.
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
name = "search"
edition = "2024"
[dependencies]
interavl = "=0.6.0"
MANIFEST
cat >src/main.rs <<'MAIN'
use std::cmp::Ordering;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static COMPARISONS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Point(u32);

impl Ord for Point {
    fn cmp(&self, other: &Self) -> Ordering {
        COMPARISONS.fetch_add(1, Relaxed);
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for Point {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

fn main() {
    let mut tree = interavl::IntervalTree::default();
    for start in (0..100_000).step_by(10) {
        tree.insert(Point(start)..Point(start + 5), ());
    }
    for point in [7, 99_997] {
        COMPARISONS.store(0, Relaxed);
        assert_eq!(tree.iter_overlaps(&(Point(point)..Point(point + 1))).count(), 0);
        print!("{} ", COMPARISONS.load(Relaxed));
    }
}
MAIN
cargo build --quiet >log 2>&1 || { tail -3 log >&2; exit 2; }

read -r first last <<<"$(target/debug/search)"
echo "a search takes $first comparisons after the first range, and $last after the last"
[ "$first" -lt 100 ] && [ "$last" -gt 10000 ] ||
  { echo 'the behaviour has changed' >&2; exit 1; }
