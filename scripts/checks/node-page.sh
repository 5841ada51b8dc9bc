#!/usr/bin/env bash
# Opens the dashboard of a running node in headless Chromium, and kills the node while the page is open. The scenario is
# tests/federation/demo/dashboard.rs.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require chromium || exit 0
tests=$(test_program federation)
ignored_test "$tests" demo::dashboard::shows_a_running_node_and_notices_when_it_dies
