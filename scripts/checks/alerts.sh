#!/usr/bin/env bash
# Checks a real node's /metrics, and the alert rules and dashboard queries of deploy/, with Prometheus's promtool. The
# scenario is in tests/federation/demo/monitoring.rs.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require promtool || exit 0
tests=$(test_program federation)
ignored_test "$tests" demo::monitoring::alerts_are_silent_when_healthy_and_each_fires_in_its_fault
