#!/usr/bin/env python3
"""Prints the licenses of everything that is linked into the binary with all features: scripts/notices.py TARGET_TRIPLE"""

import json
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|NOTICE|UNLICENSE)", re.IGNORECASE)


def run(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


target = sys.argv[1]
tree = run("cargo", "tree", "--locked", "--package=tripod", "--edges=normal,no-proc-macro", "--prefix=none", f"--target={target}")
linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
metadata = json.loads(run("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
packages = [it for it in metadata["packages"] if it["source"] and (it["name"], f"v{it['version']}") in linked]
print("Tripod contains the following software.\n")
print("The Rust standard library: Apache-2.0 OR MIT")
print("The GNU C Library, in a static binary: LGPL-2.1-or-later. To relink with another version, build Tripod from its source.")
texts = {}
for package in packages:
    print(f"{package['name']} {package['version']}: {package['license']}", *package["authors"], sep="; ")
    # Crates with C code have its license in a subdirectory.
    for file in sorted(Path(package["manifest_path"]).parent.rglob("*")):
        if LICENSE_FILE.match(file.name) and file.is_file():
            texts.setdefault(file.read_text(errors="replace").strip(), []).append(package["name"])
for file in "/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1":
    texts[Path(file).read_text()] = ["the GNU C Library"]
for text, names in texts.items():
    print(f"\n{'=' * 80}\n{', '.join(dict.fromkeys(names))}\n\n{text}")
