#!/bin/bash
# Builds the binary of an earlier commit without optimization, unless it exists, and prints its path.
#
#   scripts/build-commit.sh COMMIT
set -euo pipefail
cd "$(dirname "$0")/.."
commit=$1
dir=$PWD/target/tools/commits
binary=$dir/$commit/tripod

if [ ! -x "$binary" ]; then
  if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "cannot build commit $commit: it is not in this repository; in a shallow clone, run 'git fetch --unshallow'" >&2
    exit 1
  fi
  source=$(mktemp -d)
  trap 'rm -rf "$source"' EXIT
  # New modification times keep Cargo from taking another commit's crates for these.
  git archive "$commit" | tar -xm -C "$source"
  sed -i '/^\[profile\./,/^\[\[/{/^\[\[/!d}' "$source/Cargo.toml"
  # With this version, `status` takes the build for an older one.
  export TRIPOD_BUILD_VERSION=0.0.0+$commit CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false
  (cd "$source" && cargo build --locked --bin tripod --target-dir "$dir/build")
  install -D "$dir/build/debug/tripod" "$binary"
fi
echo "$binary"
