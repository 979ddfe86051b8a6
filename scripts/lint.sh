#!/bin/bash
# Checks formatting, lints and documentation. Run it before every commit; tests/verify.sh runs it first.
set -euo pipefail
cd "$(dirname "$0")/.."
warnings=(-D warnings)

step() { echo; echo "lint: $*"; "$@"; }

step cargo fmt --all --check
step cargo clippy --locked --workspace --all-targets -- "${warnings[@]}"
# --all-targets omits the test tiers that have `test = false`.
step cargo clippy --locked --workspace --test '*' --bench '*' -- "${warnings[@]}"
store_only=(--locked --package tripod --no-default-features --features cli)
# With the whole workspace and an example, the dependencies keep their features and are not rebuilt.
step cargo clippy --locked --workspace --no-default-features --features tripod/cli \
  --lib --bins --example client -- "${warnings[@]}"
crates=$(cargo tree "${store_only[@]}" --edges normal,build --prefix none)
if grep -E '^(tripod-(agent|control-plane|kube-api)|k8s-openapi|kube[a-z-]*|cel) ' <<<"$crates"; then
  echo "lint: the binary without Kubernetes depends on the crates above" >&2
  exit 1
fi
# With the environment that `cargo clippy` sets, Cargo reuses the crates that were checked above.
RUSTC_WORKSPACE_WRAPPER=$(rustc --print sysroot)/bin/clippy-driver \
  CLIPPY_ARGS=$(printf '%s__CLIPPY_HACKERY__' "${warnings[@]}") \
  RUSTDOCFLAGS="${warnings[*]}" step cargo doc --locked --workspace --lib --example client --no-deps --quiet
