#!/usr/bin/env bash
# porcupine-rs is a small linearizability checker, and its benchmarks use criterion. Does a program
# that depends on it also compile criterion?
#
# Expected:     no, because Cargo ignores the dev-dependencies of a dependency.
# Actual:       yes. criterion is declared as a normal dependency, although only files in benches/
#               mention it. It brings clap and plotters with it.
# Consequence:  every user builds a benchmark framework, and has to audit its dependencies.
# Versions:     porcupine-rs 0.3.0.
#
# Needs cargo. Writes only to a temporary directory. Exit status: 0 if the behaviour is unchanged, 1
# if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

mkdir src
touch src/lib.rs
cat >Cargo.toml <<'MANIFEST'
[package]
name = "checker"
edition = "2024"
[dependencies]
porcupine-rs = "=0.3.0"
MANIFEST
cargo tree --edges normal --prefix none >tree 2>log || { tail -3 log >&2; exit 2; }

found=$(cut -d ' ' -f 1 tree | sort -u | grep -xE 'clap|criterion|plotters' | xargs) || true
echo "normal dependencies include: $found"
[ "$found" = 'clap criterion plotters' ] || { echo 'the behaviour has changed' >&2; exit 1; }
