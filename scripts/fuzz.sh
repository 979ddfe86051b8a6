#!/bin/bash
# Runs the fuzz targets with coverage feedback on a stable toolchain.
#
#   scripts/fuzz.sh SECONDS [TARGET...]     SECONDS for each target; default: all of them
#
# The regular test suite (tests/api/fuzz.rs) also runs the same harnesses briefly, without coverage feedback
# or the slow instrumented build.
#
# The corpus is stored in target/fuzz/corpus and crashing inputs in target/fuzz/crashes.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:?usage: scripts/fuzz.sh SECONDS [TARGET...]}; shift
targets=("$@")
if [ ${#targets[@]} -eq 0 ]; then
  for file in tests/fuzz/fuzz_targets/*.rs; do targets+=("$(basename "$file" .rs)"); done
fi
out=target/fuzz
bins=()
for target in "${targets[@]}"; do bins+=(--bin "$target"); done
host=$(rustc -vV | sed -n 's/^host: //p')
# The flags that `cargo fuzz` passes. With --target they do not apply to build scripts.
export RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions --cfg fuzzing"
echo "fuzz: building (the first build takes several minutes)"
cargo build --quiet --release --manifest-path tests/fuzz/Cargo.toml --target "$host" --target-dir $out/build \
  "${bins[@]}"
for target in "${targets[@]}"; do
  corpus=$out/corpus/$target crashes=$out/crashes/$target
  mkdir -p "$corpus" "$crashes"
  echo "fuzz: $target for $seconds s"
  log=$out/$target.log
  if ! "$out/build/$host/release/$target" "$corpus" -max_total_time="$seconds" -max_len=65536 \
    -timeout=10 -rss_limit_mb=2048 -artifact_prefix="$crashes/" -print_final_stats=1 >"$log" 2>&1; then
    tail -40 "$log"
    echo "fuzz: $target FAILED; the input is in $crashes"
    exit 1
  fi
  runs=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
  echo "fuzz: $target: $runs runs, $(find "$corpus" -type f | wc -l) corpus inputs, no crash"
done
