#!/bin/bash
# Runs tiers of tests. docs/testing.md describes them.
#
#   tests/verify.sh              the quick tier, which needs only Rust and a C compiler
#   tests/verify.sh TIER...      lint, simulate, compat or system; each installs its tools on Debian
#   tests/verify.sh all
#
# TRIPOD_TEST_SEED reproduces a randomized test, and TRIPOD_LIMITS=full runs the scale tests and the
# extreme-value test at full size. With FAIL_FAST set, a longer tier ends at its first failure.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PWD/target/tools/deny/bin:$PWD/target/tools/nextest/bin:$PATH"
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=true   # print failing seeds instead of writing them to the tree
export RUST_BACKTRACE=0
# With the whole workspace, all commands give the dependencies the same features, and share one build.
workspace=(--locked --workspace)

step() { printf '\nverify [%d s]: %s\n' $SECONDS "$*"; "$@"; }
fail() { echo "verify: $*" >&2; exit 1; }

quick() {
  local sample sampled=(--test api --test cluster --test seeds) listed
  local run=(timeout --foreground --verbose 30m cargo test "${workspace[@]}" --no-fail-fast)
  mapfile -t sample < <(grep '^[a-z]' tests/quick.txt)
  if [ "$(uname -m)" != x86_64 ]; then
    echo "verify: the simulator exists only for x86-64, so the sample has no seeds"
    mapfile -t sample < <(grep '^[a-z].*::' tests/quick.txt)
  fi
  step cargo build "${workspace[@]}" --examples --tests
  listed=$(cargo test --quiet "${workspace[@]}" "${sampled[@]}" -- --list)
  for name in "${sample[@]}"; do
    grep -q "^$name" <<<"$listed" || fail "tests/quick.txt names $name, which is no test; correct that line"
  done
  # Most tests wait for elections and timeouts, so more of them run at once than there are cores.
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))}
  step "${run[@]}" --lib --bins --test membership --test replication --test batch_memory --test golden --test memory --test startup -- --quiet
  step "${run[@]}" "${sampled[@]}" -- "${sample[@]}"
  step "${run[@]}" --doc -- --quiet
}

lint() {
  step scripts/setup.sh lint
  step scripts/lint.sh
  step cargo deny --log-level error check bans licenses sources
  # With an example, the dependencies keep their features and are not checked again.
  step cargo clippy "${workspace[@]}" --no-default-features --features tripod/cli --lib --bins --example client -- -D warnings
  crates=$(cargo tree --locked --package tripod --no-default-features --features cli --edges normal,build --prefix none)
  ! grep -E '^(tripod-(agent|control-plane|kube-api)|k8s-openapi|kube[a-z-]*|cel) ' <<<"$crates" ||
    fail "the binary without Kubernetes depends on the crates above"
  # With the environment that `cargo clippy` sets, Cargo reuses the crates that were checked above.
  RUSTC_WORKSPACE_WRAPPER=$(rustc --print sysroot)/bin/clippy-driver \
    CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ RUSTDOCFLAGS="-D warnings" \
    step cargo doc "${workspace[@]}" --lib --example client --no-deps --quiet
  cargo run --locked --quiet --package tripod-kubernetes-schemas --features generate | cmp - src/orchestrator/api/schemas.json ||
    fail "src/orchestrator/api/schemas.json is outdated; docs/contributing.md has the command that writes it"
  step tests/embed/run.sh
}

# Runs the test targets in the arguments on an optimized build.
optimized() {
  local -x RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/rustc-for-tests.sh
  step cargo build "${workspace[@]}" --profile checked --examples "$@"
  step cargo nextest run "${workspace[@]}" --cargo-profile checked ${FAIL_FAST:+--max-fail=1:immediate} "$@"
}

simulate() {
  step scripts/setup.sh simulate
  optimized --test seeds --test model --test cluster --test api --test distance --test outdated --test power
}

compat() {
  step scripts/setup.sh compat
  optimized --test compat --test scale
}

system() {
  if [ "$(id -u)" != 0 ]; then
    step sudo true
    local -x NEXTEST_PROFILE=sudo
  fi
  step scripts/setup.sh system
  step scripts/build-commit.sh 7fea23ad   # the previous release
  optimized --test system
}

tiers=("${@:-quick}")
[ "${tiers[*]}" != all ] || tiers=(quick lint simulate compat system)
for tier in "${tiers[@]}"; do
  [[ $tier =~ ^(quick|lint|simulate|compat|system)$ ]] || fail "no tier $tier; choose quick, lint, simulate, compat, system or all"
done
for tier in "${tiers[@]}"; do
  "$tier"
  echo "verify [$SECONDS s]: the $tier tier passed"
done
