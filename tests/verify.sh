#!/bin/bash
# Installs the test dependencies and runs every check and test tier. CI runs this script.
#
# TRIPOD_TEST_SEED reproduces a randomized test, and TRIPOD_LIMITS=full runs the scale tier and the
# extreme-value test at full size.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PWD/target/tools/deny/bin:$PWD/target/tools/nextest/bin:$PATH"
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=true   # print failing seeds instead of writing them to the tree
export RUST_BACKTRACE=0

step() { printf '\nverify [%d s]: %s\n' $SECONDS "$*"; "$@"; }

targets=(--locked --workspace --lib --bins --test '*')
wrapped=(env "RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc-for-tests.sh")
build() {
  step scripts/lint.sh   # fmt, clippy and doc
  # The tests run the examples. Unit tests compile while the examples wait for the library.
  step "${wrapped[@]}" cargo build --locked --workspace --examples --tests
  step "${wrapped[@]}" cargo test "${targets[@]}" --no-run
  step scripts/build-previous.sh   # reuses the dependencies that were just built
}

# Downloads and the compilation of a large crate each leave a core idle, so the builds run beside the other
# steps. They have a process group of their own, which ends with this script.
step scripts/setup.sh --system-only
set -m; build </dev/null & builds=$!; set +m
trap 'kill -- -$builds 2>/dev/null || true' EXIT
step scripts/setup.sh
step cargo deny --log-level error check bans licenses sources
wait $builds || { echo "verify: a lint or build failed; its error is above" >&2; exit 1; }

# No test needs this check, so it gets the CPU time in which the tests wait.
set -m; step chrt --idle 0 tests/embed/run.sh --check </dev/null & builds=$!; set +m

if [ "$(id -u)" != 0 ]; then
  step sudo true
  export NEXTEST_PROFILE=sudo   # runs the system tier as root
fi
step "${wrapped[@]}" cargo nextest run "${targets[@]}"
step "${wrapped[@]}" cargo test --locked --workspace --doc
echo "verify [$SECONDS s]: waiting for tests/embed/run.sh --check, which runs only while a core is idle"
wait $builds || { echo "verify: tests/embed/run.sh --check failed; its error is above" >&2; exit 1; }
trap - EXIT
echo "verify [$SECONDS s]: passed"
