#!/bin/bash
# Packages the crates that are meant for crates.io, checks their contents, and builds each from its package. Publishes nothing.
#
#   scripts/package-crates.sh [--no-verify]     --no-verify skips the builds
set -euo pipefail
cd "$(dirname "$0")/.."
mapfile -t crates < <(cargo metadata --locked --no-deps --format-version 1 |
  python3 -c 'import json, sys; print(*(p["name"] for p in json.load(sys.stdin)["packages"] if p["publish"] is None), sep="\n")')
dir=target/crates
rm -f $dir/package/*.crate
cargo package --locked --allow-dirty --target-dir $dir "${crates[@]/#/--package=}" "$@"
for crate in "${crates[@]}"; do
  files=$(tar -tzf $dir/package/"$crate"-[0-9]*.crate | cut -d/ -f2-)
  for file in README.md LICENSE-APACHE LICENSE-MIT; do
    grep --quiet --line-regexp $file <<<"$files" || { echo "package-crates: $crate lacks $file" >&2; exit 1; }
  done
done
du -k $dir/package/*.crate
