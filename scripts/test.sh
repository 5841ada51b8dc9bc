#!/usr/bin/env bash
# Tests every crate, and runs one end-to-end case of each main system. With --all, it runs everything that CI runs, and
# installs what that needs. `scripts/test.sh --help` lists the options.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh

require_rust
require_cc
# As in quickstart.sh, whose build this reuses: a first build is faster without incremental state.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
exec cargo xtask test "$@"
