#!/usr/bin/env bash
# Suspends the leader of three members for 2.5 s, resumes it, and writes through it 0.1 s later. It must have
# stopped discarding requests as stale by then. Run it on an idle machine; it fails if a write does.
#
# Usage: benches/resumed-leader.sh [ROUNDS [TRIPOD]]      default: 5 target/release/tripod
set -euo pipefail
cd "$(dirname "$0")/.."
rounds=${1:-5}
tripod=${2:-target/release/tripod}
client=http://127.0.0.1:1168
peer=http://127.0.0.1:1169
work=$(mktemp -d)
pids=()
trap 'kill -KILL "${pids[@]}"; wait 2>/dev/null; rm -rf "$work"' EXIT
for i in 0 1 2; do
  "$tripod" serve --name "m$i" --data-dir "$work/$i" --log-level error \
    --listen-client-urls "$client$i" --advertise-client-urls "$client$i" \
    --listen-peer-urls "$peer$i" --initial-advertise-peer-urls "$peer$i" \
    --initial-cluster "m0=${peer}0,m1=${peer}1,m2=${peer}2" &
  pids+=($!)
done

call() { curl --silent --show-error --fail --noproxy '*' --max-time 10 "$@"; }
for round in $(seq "$rounds"); do
  sleep 3
  leader=
  for i in 0 1 2; do
    [[ $(call "$client$i/metrics") != *$'\netcd_server_is_leader 1'* ]] || leader=$i
  done
  kill -STOP "${pids[${leader:?no member is the leader}]}"
  sleep 2.5
  kill -CONT "${pids[leader]}"
  sleep 0.1
  call "$client$leader/v3/kv/put" --data '{"key":"aw=="}' --output /dev/null \
    --write-out "round $round: status %{http_code} after %{time_total} s\n"
done
