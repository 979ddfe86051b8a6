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
RUSTDOCFLAGS="${warnings[*]}" step cargo doc --locked --workspace --no-deps --quiet
