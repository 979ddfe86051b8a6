#!/bin/bash
# Shows that the simulator finds each bug in tests/simulator/planted.patch, and after how many seeds.
# Fails if it misses one. See docs/testing.md.
#
# Usage: [SEEDS=800] scripts/planted-bugs.sh [NAME...]
set -euo pipefail
cd "$(dirname "$0")/.."
patch=$PWD/tests/simulator/planted.patch
dir=$PWD/target/planted
seeds_max=${SEEDS:-800}
first_seeds=$((seeds_max < 150 ? seeds_max : 150))
[ $# -gt 0 ] || mapfile -t bugs < <(sed -n 's/^bug \([^:]*\):.*/\1/p' "$patch")
[ $# -eq 0 ] || bugs=("$@")
for bug in "${bugs[@]}"; do
  grep --quiet "^bug $bug:" "$patch" || { echo "there is no bug '$bug' in $patch" >&2; exit 2; }
done

# The copy has its own build directory, so that no planted bug can end up in another binary.
rm -rf "$dir/tree"
mkdir -p "$dir/tree"
git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents --preserve=timestamps --target-directory="$dir/tree"
patch --quiet --fuzz=0 --strip=1 --directory="$dir/tree" <"$patch"
# Cargo rebuilds by modification time, so a patched file is as old as the newer of its two sources.
sed -n 's|^+++ b/||p' "$patch" | while read -r file; do
  [ "$file" -nt "$patch" ] && newer=$file || newer=$patch
  touch --reference="$newer" "$dir/tree/$file"
done
cd "$dir/tree"
cargo build --locked --profile simulation --package tripod-simulator --target-dir "$dir"

simulator=$dir/simulation/tripod-simulator
rm -f "$dir"/*.log

# Usage: simulate FIRST COUNT BUG...
simulate() { PLANTED_BUG=$(IFS=,; echo "${*:3}") "$simulator" "$1" "$2" --stop; }

# Reports each of the bugs that makes the seed fail by itself. Usage: bisect SEED BUG...
bisect() {
  local seed=$1 output
  shift
  if [ $# = 0 ] || output=$(simulate "$seed" 1 "$@"); then return; fi
  [ $# = 1 ] || { bisect_halves "$seed" "$@"; return; }
  echo "$output" >"$dir/$1.log"
  printf '%-26s seed %4d  %.100s\n' "$1" "$seed" "$(sed -n 's/^seed [0-9]* violation: //p' <<<"$output")"
}
bisect_halves() {
  local half=$(($# / 2))
  bisect "$1" "${@:2:half}" &
  bisect "$1" "${@:2+half}"
  wait
}

# Most seeds reach none of the bugs that are left, so one search runs with all of them.
# Usage: search FIRST COUNT
search() {
  local seed=$(($1 - 1)) last=$(($1 + $2 - 1))
  while [ ${#bugs[@]} -gt 0 ] && [ "$seed" -lt "$last" ]; do
    output=$(simulate $((seed + 1)) $((last - seed)) "${bugs[@]}") || true
    read -r _ seed _ < <(grep --max-count=1 '^seed [0-9]* violation:' <<<"$output") || break
    simulate "$seed" 1 >/dev/null || { echo "seed $seed also fails without a planted bug" >&2; exit 1; }
    bisect_halves "$seed" "${bugs[@]}"
    mapfile -t bugs < <(for bug in "${bugs[@]}"; do [ -e "$dir/$bug.log" ] || echo "$bug"; done)
  done
}

total=${#bugs[@]}
search 1 "$first_seeds"
# These ranges are quicker, and search failovers, recovery, handovers and self-repair more densely.
search 1015000001 100
search 1000000001 100
search 1010000001 100
search 1012000001 150
search $((first_seeds + 1)) $((seeds_max - first_seeds))
for bug in "${bugs[@]}"; do printf '%-26s not found in %d seeds\n' "$bug" $((seeds_max + 450)); done
echo "$total planted bugs, ${#bugs[@]} not found"
[ ${#bugs[@]} = 0 ]
