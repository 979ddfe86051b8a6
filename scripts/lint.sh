#!/bin/bash
# Runs rustfmt, clippy, and ruff and mypy on new Python files. Run it before every commit.
set -euo pipefail
cd "$(dirname "$0")/.."

step() { echo; echo "lint: $*"; "$@"; }

for component in rustfmt clippy; do
  cargo "${component/rustfmt/fmt}" --version >/dev/null 2>&1 || rustup component add "$component"
done
step cargo fmt --all --check

# The Python files that this commit has are exempt, also after a move.
added=$(git diff --name-only --find-renames --diff-filter=A 7fea23ad -- '*.py' && git ls-files --others --exclude-standard '*.py')
mapfile -t python <<<"$added"
mapfile -t typed < <(grep -v '^tests/' <<<"$added")
venv=target/tools/python-lints
if [ ! -x $venv/bin/mypy ]; then
  python3 -m venv --clear $venv
  $venv/bin/python -m pip --quiet --disable-pip-version-check install 'ruff==0.14.*' 'mypy==1.18.*'
fi
step $venv/bin/python -m ruff check --no-cache "${python[@]}"
step $venv/bin/python -m ruff format --no-cache --check --line-length 100 "${python[@]}"
step $venv/bin/python -m mypy --strict --cache-dir target/mypy "${typed[@]}"

step cargo clippy --locked --workspace --all-targets -- -D warnings
# --all-targets omits the targets that have `test = false` or `bench = false`.
step cargo clippy --locked --workspace --test '*' --bench '*' -- -D warnings
