#!/usr/bin/env bash
# Compares the JSON gateway put throughput of etcd and Tripod using wrk, which has less overhead than `tripod bench`.
# Each round runs a fresh single-member cluster of each with 256 connections. Reports the median ratio.
#
# Usage: benches/json-put.sh [ROUNDS [SECONDS [TRIPOD]]]      default: 7 3 target/release/tripod
set -euo pipefail
cd "$(dirname "$0")/.."
rounds=${1:-7}
seconds=${2:-3}
tripod=${3:-target/release/tripod}
etcd=$(scripts/install-etcd.sh)
port=${PORT:-11579}
connections=256
mkdir -p target/bench-data
work=$(mktemp -d -p target/bench-data)
server=
trap '[ -n "$server" ] && kill "$server" 2>/dev/null; rm -rf "$work"' EXIT

# measure COMMAND...: starts a server with etcd flags and sets `rate` to its puts per second.
measure() {
  rm -rf "$work/data"
  "$@" --name a --data-dir "$work/data" --log-level error \
    --listen-client-urls "http://127.0.0.1:$port" --advertise-client-urls "http://127.0.0.1:$port" \
    --listen-peer-urls "http://127.0.0.1:$((port + 1))" \
    --initial-advertise-peer-urls "http://127.0.0.1:$((port + 1))" \
    --initial-cluster "a=http://127.0.0.1:$((port + 1))" >"$work/server.log" 2>&1 &
  server=$!
  for _ in $(seq 100); do
    curl -fs "http://127.0.0.1:$port/health" >/dev/null && break
    sleep 0.1
  done
  # Make sure that the health check was not served by another process on this port.
  kill -0 "$server" || { tail -3 "$work/server.log" >&2; exit 1; }
  wrk --timeout 10s -t1 -c$connections -d1s -s benches/json-put.lua "http://127.0.0.1:$port" >/dev/null # warm-up
  local result failed
  result=$(wrk --timeout 10s -t1 -c$connections -d"${seconds}s" -s benches/json-put.lua "http://127.0.0.1:$port" |
    grep ^result)
  kill "$server"
  wait "$server" 2>/dev/null || true
  server=
  read -r _ rate failed _ <<<"$result"
  if [ "$failed" != 0 ] || [ "$rate" = 0 ]; then
    echo "$1: $failed puts failed at $rate requests/s" >&2
    exit 1
  fi
}

median() { sort -g | awk '{ all[NR] = $1 } END { print (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'; }

ratios=()
for round in $(seq "$rounds"); do
  # Alternate the order between rounds.
  if [ $((round % 2)) = 1 ]; then
    measure "$etcd"; etcd_rate=$rate
    measure "$tripod" serve; tripod_rate=$rate
  else
    measure "$tripod" serve; tripod_rate=$rate
    measure "$etcd"; etcd_rate=$rate
  fi
  ratios+=("$(awk "BEGIN { printf \"%.2f\", $tripod_rate / $etcd_rate }")")
  echo "round $round: etcd $etcd_rate/s, tripod $tripod_rate/s, ratio ${ratios[-1]}"
done
echo "median ratio $(printf '%s\n' "${ratios[@]}" | median), \
min $(printf '%s\n' "${ratios[@]}" | sort -g | head -1), max $(printf '%s\n' "${ratios[@]}" | sort -g | tail -1)"
