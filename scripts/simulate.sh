#!/bin/bash
# Simulates the seeds FIRST to FIRST+COUNT-1, and fails on a violation. See docs/testing.md.
#
# Usage: scripts/simulate.sh FIRST COUNT [--log] [--stop] [--stats] [--jobs=N] [--variant=N]
set -euo pipefail
cd "$(dirname "$0")/.."
exec cargo run --locked --profile simulation --package tripod-simulator -- "$@"
