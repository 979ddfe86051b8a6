#!/bin/bash
# Measures a promotion and a failback of the example deployment with a large store: the time from `promote` to the first
# write and what it reads, and the longest write pause during `failback`, its snapshots and the bytes that leave the remote site.
# All seven members share this machine.
#
#   benches/site-promotion.sh [MEGABYTES] [BINARY]      default: 1000 MB, target/release/tripod
#
# The data is in values of 100 kB, which do not compress. There are also 1,000 small keys per MB.
# Requires root, and about twelve times that much disk space.
set -euo pipefail
cd "$(dirname "$0")/.."
megabytes=${1:-1000} binary=$(realpath "${2:-target/release/tripod}")
if [ "${TRIPOD_BENCH_IN_NAMESPACE:-}" != 1 ]; then
  # Use a separate network namespace, because the members bind the addresses in the example manifest.
  TRIPOD_BENCH_IN_NAMESPACE=1 exec unshare --net "$0" "$megabytes" "$binary"
fi
ip link set lo up
dir=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill -INT $pid; wait $pid || true; }; rm -rf "$dir"' EXIT
{ grep -v '^tiebreaker:' examples/three-center/city.yaml; printf 'tls: false\ndurability: quorum\n'; } >"$dir/city.yaml"
cd "$dir"

# Runs a command until it succeeds, for at most five minutes.
retry() {
  local deadline=$((SECONDS + 300))
  until "$@" >retry.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { cat retry.log >&2; return 1; }
    sleep 0.5
  done
}

"$binary" center up city.yaml >up.log 2>&1 &
pid=$!
retry "$binary" center status
# Usage: load KEYS FLAG...
load() { "$binary" bench --endpoints http://10.81.1.1:2379 --warmup 0 --sequential --no-verify --key-space "$1" --total "$@" >/dev/null; }
echo "writing $((megabytes * 1000)) small values, and $((megabytes * 10)) of 100 kB"
load $((megabytes * 1000)) --clients 256 --value-size 32
load $((megabytes * 10)) --clients 8 --rate 200 --value-size 100000
retry "$binary" ctl --endpoints http://10.81.1.1:2379 put --durability site last value
retry "$binary" center status

"$binary" center fail shanghai
retry "$binary" center promote remote --dry-run
read_megabytes() { for member in $(pgrep --parent $pid); do cat /proc/$member/io; done | awk '/^rchar/ { sum += $2 } END { print int(sum / 1e6) }'; }
before=$(read_megabytes)
"$binary" center promote remote --confirm beijing | grep '^\['
echo "the members have read $(($(read_megabytes) - before)) MB"
"$binary" center heal
retry "$binary" center failback --dry-run

# Includes the traffic inside the remote site.
sent_megabytes() {
  for member in $(pgrep --parent $pid); do
    if grep -B1 'host LOCAL' /proc/$member/net/fib_trie | grep -F 10.81.3. >/dev/null; then cat /proc/$member/net/dev; fi
  done | awk '$1 == "wan:" { sum += $10 } END { print int(sum / 1e6) }'
}
before=$(sent_megabytes)

# One client writes through the remote voter until the failback has ended.
python3 - "$binary" <<'PYTHON'
import http.client, subprocess, sys, time
failback = subprocess.Popen([sys.argv[1], "center", "failback"])
connection = http.client.HTTPConnection("10.81.3.1", 2379, timeout=30)
last, longest = time.monotonic(), 0
while failback.poll() is None:
    connection.request("PUT", "/kv/probe", "value")
    response = connection.getresponse()
    response.read()
    if response.status < 300:
        last, longest = time.monotonic(), max(longest, time.monotonic() - last)
    time.sleep(0.01)
print(f"longest write pause during failback: {max(longest, time.monotonic() - last):.2f} s")
sys.exit(failback.returncode)
PYTHON
echo "the remote members have sent $(($(sent_megabytes) - before)) MB"
for message in 'sent database snapshot' 'fetched snapshot from a nearby member'; do
  echo "$message: $(cat tripod-centers/*/log | grep -c "$message") times"
done
