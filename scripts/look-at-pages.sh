#!/bin/bash
# Renders the cluster status page (/ui) and the output of 'tripod center plan --html' in Chromium at desktop and phone
# sizes. Checks their content and saves screenshots to target/pages.
#
#   scripts/look-at-pages.sh [BINARY]      BINARY: target/debug/tripod
#
# Installs Chromium from Debian if it is missing (requires root or sudo).
set -euo pipefail
cd "$(dirname "$0")/.."
tripod=$(realpath "${1:-target/debug/tripod}")
port=23790
pages=$PWD/target/pages
mkdir -p "$pages"

if ! command -v chromium >/dev/null; then
  root=()
  [ "$(id -u)" = 0 ] || root=(sudo)
  "${root[@]}" apt-get -qq update
  DEBIAN_FRONTEND=noninteractive "${root[@]}" apt-get -qq install -y --no-install-recommends chromium >/dev/null
fi
data=$(mktemp -d)
"$tripod" serve --name a --data-dir "$data/a" --center production --site oslo \
  --listen-client-urls "http://127.0.0.1:$port" --advertise-client-urls "http://127.0.0.1:$port" \
  --listen-peer-urls "http://127.0.0.1:$((port + 1))" --initial-advertise-peer-urls "http://127.0.0.1:$((port + 1))" \
  --initial-cluster "a=http://127.0.0.1:$((port + 1))" --log-outputs "$data/log" &
member=$!
trap 'kill $member 2>/dev/null || true; wait $member 2>/dev/null || true; rm -rf "$data"' EXIT
for _ in $(seq 100); do
  curl -fsS "http://127.0.0.1:$port/health" >/dev/null 2>&1 && break
  sleep 0.1
done
"$tripod" center plan examples/three-center/city.yaml --html "$pages/plan.html"

browser() { timeout 60 chromium --headless --no-sandbox --disable-gpu --hide-scrollbars "$@" 2>/dev/null; }
# Checks that the rendered page contains the expected text, then takes screenshots.
check_page() {
  local name=$1 url=$2 expected=$3 dom
  dom=$(browser --virtual-time-budget=3000 --dump-dom "$url")
  if ! grep -q "$expected" <<<"$dom"; then
    echo "$name does not show: $expected"
    exit 1
  fi
  browser --window-size=1100,640 --virtual-time-budget=3000 --screenshot="$pages/$name.png" "$url" >/dev/null
  browser --window-size=390,1000 --virtual-time-budget=3000 --screenshot="$pages/$name-phone.png" "$url" >/dev/null
  echo "$name: shows '$expected'; screenshots in $pages"
}
check_page live "http://127.0.0.1:$port/ui" 'Leader: a (production)'
check_page plan "file://$pages/plan.html" 'p1 (production)'
