#!/usr/bin/env bash
# Lints every script that unlinted.txt does not list: ruff for Python, mypy for what is not a test, and shellcheck.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

# lint TOOL OPTIONS... runs the tool on the files that its standard input lists.
lint() {
  if require "$1" </dev/null; then xargs --no-run-if-empty --delimiter='\n' "$@"; fi
}

# scripts PATTERN... lists the files to check.
scripts() {
  git ls-files --cached --others --exclude-standard -- "$@" | grep -vxFf scripts/checks/unlinted.txt || true
}

# Outside a repository, the lists would be empty.
git rev-parse --git-dir >/dev/null
status=0
scripts '*.py' | lint ruff check --no-cache --line-length 120 --extend-select E,W,I,B,UP || status=1
scripts '*.py' ':!tests' ':!*/tests/*' |
  lint mypy --strict --ignore-missing-imports --follow-imports=skip --cache-dir=/dev/null || status=1
scripts '*.sh' '*.sbatch' .ci/run | lint shellcheck --external-sources || status=1
exit "$status"
