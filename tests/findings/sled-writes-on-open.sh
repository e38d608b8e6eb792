#!/usr/bin/env bash
# Are the files of a sled database unchanged after it is opened, read and closed?
#
# Expected:     yes, if it was flushed and closed before and nothing is inserted.
# Actual:       the files change. Opening writes a page table snapshot and overwrites unused parts
#               of the log. Reading completes work that random inserts left unfinished.
# Consequence:  a copy or hash taken before a read does not match afterwards, the database cannot be
#               on a read-only file system, and a power loss during a read can interrupt writes.
# Versions:     sled 0.34.7, Linux.
#
# Needs cargo. Writes only to a temporary directory. Exit status: 0 if the behaviour is unchanged, 1
# if it has changed, 2 if it cannot be tested.
set -euo pipefail
command -v cargo >/dev/null || { echo 'cargo is not installed' >&2; exit 2; }
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --name repro
cat >>Cargo.toml <<<'sled = "=0.34.7"'
cat >src/main.rs <<'PROGRAM'
fn main() {
    let db = sled::open("db").unwrap();
    if std::env::args().any(|argument| argument == "fill") {
        for number in 0..20_000_u32 {
            // Spread the inserts over the key space, as in a typical workload.
            db.insert(number.wrapping_mul(2_654_435_761).to_be_bytes(), vec![7; 100]).unwrap();
        }
        db.flush().unwrap();
    } else {
        assert_eq!(db.iter().count(), 20_000);
    }
}
PROGRAM
cargo build --quiet || exit 2

target/debug/repro fill
checksums() { find db -type f -exec sha256sum {} + | sort -k 2; }
checksums >before
target/debug/repro read
checksums >after
echo "files changed by a read: $(diff before after | grep -c '^>' || true) of $(wc -l <before)"
! cmp -s before after
