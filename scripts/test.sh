#!/usr/bin/env bash
# Runs the project's checks and installs what they need. `scripts/test.sh --help` lists the options.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh

require_rust
require_cc
exec cargo xtask test "$@"
