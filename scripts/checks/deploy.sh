#!/usr/bin/env bash
# Lints what cannot run here: the GitHub workflows, the release script and the files in deploy/.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
debug_program

# lint TOOL ARGUMENTS...
lint() {
  if require_conda_tool "$1" "$1"; then "$@"; else echo "SKIPPED LOUDLY: $1 is not installed (conda-forge has it)"; fi
}

lint shellcheck --external-sources scripts/release.sh
# It also runs shellcheck on the steps.
lint actionlint .github/workflows/*.yml
! command -v hadolint >/dev/null || hadolint deploy/Dockerfile

if command -v systemd-analyze >/dev/null; then
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  sed "s|/usr/local/bin/neuroshard|$(realpath "$program")|" deploy/neuroshard-node.service >"$work/node.service"
  # An unknown key is only a warning to it.
  problems=$(systemd-analyze verify "$work/node.service" 2>&1) && ! grep node.service <<<"$problems" ||
    { echo "systemd-analyze: $problems"; exit 1; }
else
  echo "SKIPPED LOUDLY: systemd-analyze is not installed"
fi
