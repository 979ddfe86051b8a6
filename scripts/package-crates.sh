#!/bin/bash
# Packages the crates that are meant for crates.io, checks their contents, and builds each from its package. Publishes nothing.
#
#   scripts/package-crates.sh [--no-verify]     --no-verify skips the builds
set -euo pipefail
cd "$(dirname "$0")/.."
dir=target/crates
rm -f $dir/package/*.crate
mkdir -p $dir
cargo package --locked --allow-dirty --target-dir $dir "$@" 2>&1 | tee $dir/log
if grep ^warning $dir/log >&2; then exit 1; fi
for crate in "$dir"/package/*.crate; do
  files=$(tar -tzf "$crate" | cut -d/ -f2-)
  for file in README.md LICENSE-APACHE LICENSE-MIT; do
    grep --quiet --line-regexp $file <<<"$files" || { echo "package-crates: $crate lacks $file" >&2; exit 1; }
  done
done
du -k $dir/package/*.crate
