#!/bin/bash
# The RUSTC_WORKSPACE_WRAPPER of tests/verify.sh. It minimizes the CPU time of one build plus one full test run,
# whereas the `dev` profile favors rebuilds. A profile cannot tell a library from its package's tests and binaries.
# See docs/decisions/0027-build-profiles.md.
set -euo pipefail
case "${CARGO_PKG_NAME:-} $* " in
  # Every member and every seed runs these libraries.
  "tripod "*" --crate-type lib "* | "tripod-control-plane "*" --crate-type lib "*)
    # Cargo omits these checks' flags at level 0, where they are the default.
    exec "$@" -C opt-level=s -C codegen-units=1 -C debug-assertions=on -C overflow-checks=on ;;
  # These executables start thousands of times, and would be relocated each time.
  "tripod "*) exec "$@" -C relocation-model=static ;;
  # Optimizing these tests takes longer than running them.
  "tripod-raft "*" --test "* | "tripod-storage "*" --test "* | "tripod-kube-api "*" --test "*)
    exec "$@" -C opt-level=0 ;;
  *" opt-level="*) exec "$@" -C codegen-units=1 ;;
  *) exec "$@" ;;
esac
