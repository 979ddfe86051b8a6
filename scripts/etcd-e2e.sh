#!/bin/bash
# Runs etcd's end-to-end tests with Tripod as `bin/etcd` and compares the results with etcd 3.4.23.
#
#   scripts/etcd-e2e.sh [REGEX]      default: all 243 tests
#
# Installs the tests and Go from Debian (golang-etcd-server-dev, golang-go) if missing, which requires root or sudo.
# Each test runs in its own network namespace and directory, so ports cannot conflict. etcd-e2e.tsv lists the tests that
# do not apply to Tripod, with reasons. The script fails if Tripod fails any other test that etcd passes. The etcd run
# took 13 minutes on two busy cores, so its results are cached in target/etcd-e2e/results.
#
# Environment: TRIPOD_SERVER_BIN (default: the release build), JOBS (default: one per core).
set -euo pipefail
cd "$(dirname "$0")/.."
pattern=${1:-.}
exceptions=$PWD/scripts/etcd-e2e.tsv
target=${CARGO_TARGET_DIR:-$PWD/target}
server=$(realpath "${TRIPOD_SERVER_BIN:-$target/release/tripod}")
reference=$PWD/target/etcd-older/usr/bin/etcd
sources=/usr/share/gocode/src/go.etcd.io/etcd
tools=$target/etcd-e2e
seconds_max=150   # per test; the slowest takes a third of this
attempts_max=3       # many tests have internal timeouts that expire on a busy machine

[ -x "$server" ] || { echo "etcd-e2e: $server is missing, run cargo build --release"; exit 1; }
[ -x "$reference" ] || { echo "etcd-e2e: $reference is missing, run scripts/setup.sh"; exit 1; }
have() { command -v "$1" >/dev/null; }
if [ ! -d "$sources/tests/e2e" ] || ! have go || ! have ip || ! have unshare; then
  root=()
  [ "$(id -u)" = 0 ] || root=(sudo)
  "${root[@]}" apt-get -qq update
  DEBIAN_FRONTEND=noninteractive "${root[@]}" apt-get -qq install -y --no-install-recommends \
    golang-etcd-server-dev golang-go iproute2 util-linux >/dev/null
fi
mkdir -p "$tools"/{etcd,tripod,results}
export GOPATH=/usr/share/gocode GO111MODULE=off GOCACHE=$tools/cache
[ -x "$tools/e2e.test" ] || go test -c -o "$tools/e2e.test" go.etcd.io/etcd/tests/e2e
[ -x "$tools/etcdctl" ] || go build -o "$tools/etcdctl" go.etcd.io/etcd/etcdctl
ln -sf "$tools/etcdctl" "$tools/etcd/etcdctl"
ln -sf "$tools/etcdctl" "$tools/tripod/etcdctl"
ln -sf "$reference" "$tools/etcd/etcd"
ln -sf "$server" "$tools/tripod/etcd"

# Runs one test against one server and records its outcome and output.
run_test() { # SERVER TEST
  local log=$tools/results/$1.$2 work attempt outcome=failed
  [ "$1" = tripod ] || [ ! -f "$log" ] || return 0
  for attempt in $(seq "$attempts_max"); do
    # The tests use paths relative to the source directory.
    work=$(mktemp -d)
    mkdir -p "$work/tests/e2e"
    ln -s "$sources/integration" "$work/integration"
    # The PID namespace keeps a failed test from leaking processes.
    if (cd "$work/tests/e2e" && TMPDIR=$work unshare --map-root-user --net --pid --fork --kill-child sh -c \
      'ip link set lo up && exec "$@"' sh timeout "$seconds_max" \
      "$tools/e2e.test" -test.v -test.run "^$2\$" -bin-dir "$tools/$1" \
      -cert-dir "$sources/integration/fixtures") >"$log.log" 2>&1; then
      outcome=passed
      ! grep -q '^--- SKIP' "$log.log" || outcome=skipped
    fi
    rm -rf "$work"
    [ "$outcome" = failed ] || break
  done
  echo "$outcome" >"$log"
}
export -f run_test
export tools sources seconds_max attempts_max

tests=$("$tools/e2e.test" -test.list "$pattern" | grep '^Test')
for test in $tests; do printf '%s\n' "etcd $test" "tripod $test"; done |
  xargs -P "${JOBS:-$(nproc)}" -L 1 bash -c 'run_test "$@"' run_test

outcome() { cat "$tools/results/$1.$2"; }
count() { grep -lx "$2" $(printf "$tools/results/$1.%s\n" $tests) | wc -l || true; }
exempt=0 failures=0
for test in $tests; do
  reason=$(grep -P "^$test\t" "$exceptions" | cut -f2 || true)
  case "$(outcome etcd "$test") $(outcome tripod "$test")" in
    'passed failed')
      if [ -n "$reason" ]; then
        exempt=$((exempt + 1))
        echo "not applicable: $test: $reason"
      else
        failures=$((failures + 1))
        echo "FAILED: $test (see $tools/results/tripod.$test.log)"
      fi ;;
    *passed) [ -z "$reason" ] || echo "passed but is listed as not applicable: $test" ;;
  esac
done
for side in etcd tripod; do
  echo "$side: $(count $side passed) passed, $(count $side failed) failed, $(count $side skipped) skipped"
done
echo "of the tests that etcd passes, Tripod fails $((exempt + failures)): $exempt not applicable, $failures unexpected"
[ "$failures" = 0 ]
