#!/bin/bash
# The RUSTC_WORKSPACE_WRAPPER of the longer test tiers. It optimizes two libraries but not their packages' tests and
# binaries, which a profile cannot tell apart. It also sets the level of the unpublished packages, because the published
# manifest would warn about them.
# See docs/design.md#build-profiles.
set -euo pipefail
case "${CARGO_PKG_NAME:-} $* " in
  # Every member and every seed runs these libraries.
  "tripod "*" --crate-type lib "* | "tripod-control-plane "*" --crate-type lib "*)
    # Cargo omits these checks' flags at level 0, where they are the default.
    exec "$@" -C opt-level=s -C codegen-units=1 -C debug-assertions=on -C overflow-checks=on ;;
  # These executables start thousands of times, and would be relocated each time.
  "tripod "*) exec "$@" -C relocation-model=static ;;
  "tripod-test-support "*) exec "$@" -C opt-level=0 ;;
  # The model checker is generic, so its inner loop is compiled in this crate.
  "tripod-model "*) exec "$@" -C opt-level=2 -C codegen-units=1 -C debug-assertions=off -C overflow-checks=on ;;
  *" opt-level="*) exec "$@" -C codegen-units=1 ;;
  *) exec "$@" ;;
esac
