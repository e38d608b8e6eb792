#!/usr/bin/env bash
# Is a value durable once sled's `flush` has returned?
#
# Expected:     yes. The documentation says: "Synchronously flushes all dirty IO buffers and calls
#               fsync. If this succeeds, it is guaranteed that all previous writes will be recovered
#               if the system crashes."
# Actual:       a value larger than a quarter of a segment (128 KiB by default) is written to a
#               separate file in `blobs/`. Neither that file nor its directory is ever synced.
# Consequence:  a power loss after `flush` can lose the value. The database then fails to open,
#               because its log refers to an empty or missing file. Keep pages small, or sync that
#               directory.
# Source:       https://docs.rs/sled/0.34.7/sled/struct.Tree.html#method.flush
# Versions:     sled 0.34.7, Linux.
#
# Needs cargo and strace. Writes only to a temporary directory. Exit status: 0 if the behaviour is
# unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
for command in cargo strace; do
  command -v $command >/dev/null || { echo "$command is not installed" >&2; exit 2; }
done
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --name repro
cat >>Cargo.toml <<<'sled = "=0.34.7"'
cat >src/main.rs <<'PROGRAM'
fn main() {
    let db = sled::open("db").unwrap();
    db.insert("key", vec![7; 1 << 20]).unwrap();
    db.flush().unwrap();
}
PROGRAM
cargo build --quiet || exit 2

# -y shows the path of each file descriptor.
strace --follow-forks -y -e trace=openat,write,pwrite64,fsync,fdatasync,sync_file_range \
  -o calls target/debug/repro
blob_files=$(find db/blobs -type f | wc -l)
syncs=$(grep -E '(fsync|fdatasync|sync_file_range)\(' calls || true)
log_syncs=$(grep -c '/db/db>' <<<"$syncs" || true)
blob_syncs=$(grep -c '/db/blobs' <<<"$syncs" || true)
echo "a value of 1 MiB created $blob_files blob file(s)"
echo "log syncs: $log_syncs; syncs of blob files and their directory: $blob_syncs"
[ "$blob_files" -gt 0 ] && [ "$log_syncs" -gt 0 ] && [ "$blob_syncs" -eq 0 ]
