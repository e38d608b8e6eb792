#!/usr/bin/env bash
# What does sled do if one read fails while it opens an intact database?
#
# Expected:     `sled::open` returns the I/O error and changes nothing, so a second attempt succeeds.
# Actual:       for some reads, sled takes the error for the end of its log. The open succeeds with
#               fewer keys, and the keys are still missing when the database is opened again without
#               any fault.
# Output:       after one failed read, sled opened with 0 of 100 keys, and then with 0
# Consequence:  one transient EIO destroys flushed data. Open a copy, and verify it afterwards.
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
fn main() -> sled::Result<()> {
    let db = sled::open("db")?;
    if std::env::args().nth(1).is_some() {
        for key in 0..100_u8 {
            db.insert([key], vec![key; 100])?;
        }
        db.flush()?;
    }
    println!("{}", db.len());
    Ok(())
}
PROGRAM
cargo build --quiet || exit 2
[ "$(target/debug/repro fill)" = 100 ] || exit 2
mv db intact

for read in $(seq 40); do
  rm -rf db && cp -r intact db
  during=$(strace --follow-forks -o /dev/null -P "$PWD/db/db" -e trace=pread64 \
    -e "inject=pread64:error=EIO:when=$read" target/debug/repro 2>/dev/null) || continue
  after=$(target/debug/repro 2>/dev/null) || continue
  if [ "$after" -lt 100 ]; then
    echo "after one failed read, sled opened with $during of 100 keys, and then with $after"
    exit 0
  fi
done
echo "no failed read lost a key"
exit 1
