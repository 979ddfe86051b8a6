#!/bin/bash
# Measures the impact of a remote center on writes that do not wait for it. 256 clients write to the four members of the
# primary site, with an inter-site RTT of 1 ms and of 30 ms. Only one cluster runs at a time.
#
#   benches/remote-center.sh [ROUNDS] [SECONDS] [BINARY]      default: 5 rounds of 5 s, target/release/tripod
#
# Requires root. Fails if the median throughput at 30 ms is below 80% of the median at 1 ms.
set -euo pipefail
cd "$(dirname "$0")/.."
rounds=${1:-5} seconds=${2:-5} binary=$(realpath "${3:-target/release/tripod}")
if [ "${TRIPOD_BENCH_IN_NAMESPACE:-}" != 1 ]; then
  # Use a separate network namespace, because the members bind the addresses in the example manifest.
  TRIPOD_BENCH_IN_NAMESPACE=1 exec unshare --net "$0" "$rounds" "$seconds" "$binary"
fi
ip link set lo up
dir=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill -INT $pid; wait $pid || true; }; rm -rf "$dir"' EXIT

# Prints requests per second for the given inter-site RTT in milliseconds.
measure() {
  { sed "s/between-sites: 30/between-sites: $1/; /^tiebreaker:/d" examples/three-center/city.yaml; printf 'tls: false\ndurability: quorum\n'; } >"$dir/$1.yaml"
  rm -rf "$dir/members"
  "$binary" center up "$dir/$1.yaml" --dir "$dir/members" >"$dir/output" 2>&1 &
  pid=$!
  for _ in $(seq 200); do
    grep -q 'All members are ready' "$dir/output" && break
    kill -0 $pid || { cat "$dir/output" >&2; return 1; }
    sleep 0.2
  done
  sleep 6   # wait for leadership to move to the preferred center
  "$binary" bench --json --clients 256 --duration "$seconds" --warmup 1 \
    --endpoints http://10.81.1.1:2379,http://10.81.1.2:2379,http://10.81.2.1:2379,http://10.81.2.2:2379 2>/dev/null \
    | python3 -c 'import json, sys; print(round(json.load(sys.stdin)["per_second"]))'
  kill -INT $pid
  wait $pid
  pid=
}

for round in $(seq "$rounds"); do
  for ms in 1 30; do
    measure $ms >"$dir/rate"
    cat "$dir/rate" >>"$dir/$ms.rates"
    echo "round $round, $ms ms between sites: $(cat "$dir/rate") writes/s"
  done
done
median() { sort -n "$dir/$1.rates" | sed -n "$(((rounds + 1) / 2))p"; }
near=$(median 1) far=$(median 30)
echo "median of $rounds: $far writes/s at 30 ms RTT, $near at 1 ms RTT: $((far * 100 / near)) %"
[ $((far * 100)) -ge $((near * 80)) ]
