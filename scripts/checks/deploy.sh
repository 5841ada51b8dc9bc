#!/usr/bin/env bash
# Lints what cannot run here: the GitHub workflows and the files in deploy/.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
debug_program

# lint TOOL ARGUMENTS...
lint() {
  if require "$1"; then "$@"; fi
}

# It also runs shellcheck on the steps.
lint actionlint .github/workflows/*.yml
# No package registry has hadolint, so it is optional.
! command -v hadolint >/dev/null || hadolint deploy/Dockerfile

if require systemd; then
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  sed "s|/usr/local/bin/neuroshard|$(realpath "$program")|" deploy/neuroshard-node.service >"$work/node.service"
  # It only warns about unknown keys, so its output is checked too.
  problems=$(systemd-analyze verify "$work/node.service" 2>&1) && ! grep node.service <<<"$problems" ||
    { echo "systemd-analyze: $problems"; exit 1; }
fi
