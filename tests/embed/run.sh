#!/bin/bash
# Packages the crates, and builds and runs an application with them and with freshly resolved dependencies: first
# with the store alone, then with the `kubernetes` feature. A warning is a failure.
set -euo pipefail
cd "$(dirname "$0")"
target=$PWD/../../target
data=$(mktemp -d)
trap 'rm -rf "$data" Cargo.lock' EXIT
rm -f Cargo.lock

../../scripts/package-crates.sh --no-verify
mkdir -p "$target/embed/crates"
cargo=(cargo --quiet)
for crate in "$target"/crates/package/*.crate; do
  name=$(basename "$crate" .crate)
  rm -rf "$target/embed/crates/$name"
  tar -xmzf "$crate" -C "$target/embed/crates"
  cargo+=(--config "patch.crates-io.${name%-*}.path='$target/embed/crates/$name'")
done
export CARGO_TARGET_DIR=$target/embed CARGO_INCREMENTAL=0 RUSTFLAGS="-D warnings"

crates=$("${cargo[@]}" tree --package tripod --edges normal,build --prefix none | cut -d' ' -f1,2 | sort -u)
if grep -E '^(clap|hdrhistogram|mimalloc|tonic|tripod-(agent|control-plane|kube-api)) ' <<<"$crates"; then
  echo "embed: the store alone must not depend on the crates above" >&2
  exit 1
fi
"${cargo[@]}" run -- "$data/store"
"${cargo[@]}" run --features kubernetes -- "$data/kubernetes"
echo "embed: ok; the store alone builds $(wc -l <<<"$crates") crates"
