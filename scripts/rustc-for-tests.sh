#!/bin/bash
# The RUSTC_WORKSPACE_WRAPPER of the longer test tiers. It optimizes two libraries but not their packages' tests and
# binaries, which a profile cannot tell apart.
# See docs/design.md#build-profiles.
set -euo pipefail
case "${CARGO_PKG_NAME:-} $* " in
  # Every member and every seed runs these libraries.
  "tripod "*" --crate-type lib "* | "tripod-control-plane "*" --crate-type lib "*)
    # Cargo omits these checks' flags at level 0, where they are the default.
    exec "$@" -C opt-level=s -C codegen-units=1 -C debug-assertions=on -C overflow-checks=on ;;
  # These executables start thousands of times, and would be relocated each time.
  "tripod "*) exec "$@" -C relocation-model=static ;;
  *" opt-level="*) exec "$@" -C codegen-units=1 ;;
  *) exec "$@" ;;
esac
