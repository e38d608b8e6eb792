#!/usr/bin/env bash
# PostgreSQL and serde_json both write a float with the fewest digits that read back as the same float.
# Do they write the same number?
#
# Expected:     yes, apart from the notation.
# Actual:       not if the shortest decimal lies exactly between two floats. For 1e23, serde_json writes
#               1e+23, and PostgreSQL's to_jsonb 99999999999999990000000. Both read back as that float.
# Consequence:  JSON numbers that are compared by their digits, as in jsonb or an index on decimals, can
#               differ for one float. Query imported floats by range.
# Versions:     PostgreSQL 18.6, serde_json 1.0.154.
#
# Needs cargo and micromamba. Writes only to a temporary directory. Exit status: 0 if the behaviour is
# unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --name repro || exit 2
echo 'serde_json = "=1.0.154"' >>Cargo.toml
echo 'fn main() { println!("{}", serde_json::json!(1e23)); }' >src/main.rs
rust=$(cargo run --quiet) || exit 2

micromamba create --quiet --yes --root-prefix "$dir/mamba" --prefix "$dir/env" --override-channels \
  --channel conda-forge postgresql=18.6 >log 2>&1 || { tail -3 log >&2; exit 2; }
# PostgreSQL refuses to run as root.
as_user=()
[ "$(id -u)" != 0 ] || { chown -R nobody . && as_user=(setpriv --reuid nobody); }
"${as_user[@]}" env/bin/initdb --no-sync data >log 2>&1 || { tail -3 log >&2; exit 2; }
query="SELECT to_jsonb(x) AS json, to_jsonb(x) = '$rust' AS equal, to_jsonb(x)::float8 = x AS exact"
output=$("${as_user[@]}" env/bin/postgres --single -D data postgres 2>log \
  <<<"$query FROM (VALUES (1e23::float8)) AS row (x)")

echo "serde_json: $rust"
grep -oE '(json|equal|exact) = "[^"]*"' <<<"$output"
[[ $output == *'equal = "f"'* && $output == *'exact = "t"'* ]]
