#!/usr/bin/env python3
r"""Checks the probes, hooks, restarts, volumes and resources of pods on two nodes. Requires root and takes a few minutes.

  tests/system/nodes/pod_features.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl [CHECK...]
"""

import containers  # noqa: F401, its checks register themselves
import pod_lifecycle  # noqa: F401
import volumes  # noqa: F401
import resources  # noqa: F401
import runner
from tools import CHECKS

if __name__ == "__main__":
    runner.main(__doc__, CHECKS)
