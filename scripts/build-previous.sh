#!/bin/bash
# Builds the previous release as target/tools/previous/tripod, for the upgrade test. Does nothing if it is up to date.
# Run it after a debug build of the tests, whose compiled dependencies it reuses.
set -euo pipefail
cd "$(dirname "$0")/.."
# The previous release: format version 2.
commit=85140e3ea909305342b02fdedb5634a050089d61
out=target/tools/previous

if [ -x $out/tripod ] && [ "$(cat $out/commit 2>/dev/null)" = $commit ]; then exit 0; fi
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
  echo "cannot build the previous release: commit $commit is not in this repository;" \
    "in a shallow clone, run 'git fetch --unshallow'" >&2
  exit 1
fi

mkdir -p $out
work=$(mktemp -d "$PWD/$out/build.XXXXXX")
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/source" "$work/target/debug/deps"
git archive $commit | tar -x -C "$work/source"
# A dependency can be reused only with the same profile. The profiles are at the end of Cargo.toml.
sed -i '/^\[profile\./,$d' "$work/source/Cargo.toml"
sed -n '/^\[profile\./,$p' Cargo.toml >>"$work/source/Cargo.toml"

# Cargo gives both builds' crates the same file names, so sharing the target directory would invalidate the current
# build. Start from a copy of the dependencies instead.
if [ -d target/debug/deps ]; then
  copy() { find "target/debug/$1" -mindepth 1 -maxdepth 1 ! -name '*tripod*' "${@:2}" -exec cp -a --reflink=auto -t "$work/target/debug/$1" {} +; }
  mkdir "$work"/target/debug/{.fingerprint,build}
  copy .fingerprint
  copy build
  copy deps -name '*.*' ! -name '*.o'
  # Cargo would judge this local dependency by its modification time.
  git diff --quiet $commit -- raft/base2histogram || rm -rf "$work"/target/debug/.fingerprint/base2histogram-*
fi

# Building an example enables the features of the dev-dependencies, with which the copies were compiled.
# One test runs the result, so optimizing it would cost more than it saves.
unoptimized=(--config=profile.dev.package.tripod-{raft,storage,kube-api}.opt-level=0)
(cd "$work/source" && CARGO_INCREMENTAL=0 cargo build --locked --workspace --bin tripod --example client \
  --target-dir "$work/target" "${unoptimized[@]}")
rm -f $out/commit
mv "$work/target/debug/tripod" $out/tripod
echo $commit > $out/commit
