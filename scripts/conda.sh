#!/bin/bash
# Installs a conda-forge package: scripts/conda.sh 'kubernetes-client 1.32.*' DIRECTORY [--no-deps]
#
# Uses py-rattler, the conda community's Python library, so Python is the only prerequisite.
set -euo pipefail
cd "$(dirname "$0")/.."
python=target/tools/conda/bin/python
[ -x $python ] || python3 -m venv target/tools/conda
$python -m pip --quiet --disable-pip-version-check install 'py-rattler==0.28.0'
$python - "$@" <<'INSTALL'
import asyncio, os, sys
import rattler

async def install(spec, prefix, option=None):
    records = await rattler.solve(["conda-forge"], [spec], virtual_packages=rattler.VirtualPackage.detect())
    if option == "--no-deps":
        # Python determines where its packages go.
        records = [record for record in records if record.name.normalized in (spec.split()[0], "python")]
    await rattler.install(records, prefix)

asyncio.run(install(*sys.argv[1:]))
# Skip interpreter finalization, which races with rattler's threads and can crash.
os._exit(0)
INSTALL
