#!/usr/bin/env bash
# Opens the dashboard of a running node in a real, headless Chromium, and kills the node while it is open. The scenario is
# tests/federation/localnet/dashboard.rs. Skips loudly where there is no Chromium or no Python.
set -euo pipefail
cd "$(dirname "$0")/../.."

. scripts/checks/browser.sh
require_rust
tests=$(test_program federation)
[ -x "$tests" ] || { cargo test --locked --no-run --test federation; exit 1; }
ignored_test "$tests" localnet::dashboard::shows_a_running_node_and_notices_when_it_dies
