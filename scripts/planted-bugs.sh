#!/bin/bash
# Shows that the simulator finds each bug in tests/simulator/planted.patch, and after how many seeds.
# Fails if it misses one. See docs/reliability.md.
#
# Usage: [SEEDS=1000] scripts/planted-bugs.sh [NAME...]
set -euo pipefail
cd "$(dirname "$0")/.."
patch=$PWD/tests/simulator/planted.patch
dir=$PWD/target/planted
seeds_max=${SEEDS:-1000}
[ $# -gt 0 ] || mapfile -t bugs < <(sed -n 's/^bug \([^:]*\):.*/\1/p' "$patch")
[ $# -eq 0 ] || bugs=("$@")
for bug in "${bugs[@]}"; do
  grep --quiet "^bug $bug:" "$patch" || { echo "there is no bug '$bug' in $patch" >&2; exit 2; }
done

# The copy has its own build directory, so that no planted bug can end up in another binary.
rm -rf "$dir/tree"
mkdir -p "$dir/tree"
git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents --preserve=timestamps --target-directory="$dir/tree"
patch --quiet --strip=1 --directory="$dir/tree" <"$patch"
# Cargo rebuilds by modification time, so a patched file is as old as the newer of its two sources.
sed -n 's|^+++ b/||p' "$patch" | while read -r file; do
  [ "$file" -nt "$patch" ] && newer=$file || newer=$patch
  touch --reference="$newer" "$dir/tree/$file"
done
cd "$dir/tree"
cargo build --locked --profile simulation --package tripod-simulator --target-dir "$dir"

missed=0
for bug in "${bugs[@]}"; do
  PLANTED_BUG=$bug "$dir/simulation/tripod-simulator" 1 "$seeds_max" --stop >"$dir/$bug.log" || true
  if read -r _ seed _ finding < <(grep --max-count=1 '^seed [0-9]* violation:' "$dir/$bug.log"); then
    "$dir/simulation/tripod-simulator" "$seed" 1 >/dev/null || { echo "seed $seed also fails without a planted bug" >&2; exit 1; }
    printf '%-24s seed %4d  %.100s\n' "$bug" "$seed" "$finding"
  else
    printf '%-24s not found in %d seeds\n' "$bug" "$seeds_max"
    missed=$((missed + 1))
  fi
done
echo "${#bugs[@]} planted bugs, $missed not found"
[ $missed = 0 ]
