#!/bin/bash
# Builds and runs an application outside the workspace, with freshly resolved dependencies: first
# with the store alone, then with the `kubernetes` feature. That compiles most crates twice, so CI
# passes --check, which only type-checks the first.
set -euo pipefail
cd "$(dirname "$0")"
export CARGO_TARGET_DIR=$PWD/../../target/embed
data=$(mktemp -d)
trap 'rm -rf "$data" Cargo.lock' EXIT
rm -f Cargo.lock

crates=$(cargo tree --quiet --package tripod --edges normal,build --prefix none | cut -d' ' -f1,2 | sort -u)
if grep -E '^(clap|hdrhistogram|mimalloc|tonic|tripod-(agent|control-plane|kube-api)) ' <<<"$crates"; then
  echo "embed: the store alone must not depend on the crates above" >&2
  exit 1
fi
if [ "${1:-}" = --check ]; then
  cargo check --quiet
else
  cargo run --quiet -- "$data/store"
  cargo run --quiet --features kubernetes -- "$data/kubernetes"
fi
echo "embed: ok; the store alone builds $(wc -l <<<"$crates") crates"
