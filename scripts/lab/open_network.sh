#!/usr/bin/env bash
# Measures a volunteer's time to its first counted update, or the throughput of serving `125m` from a pool.
# The scenarios are in tests/federation/lab/open_network.rs. Needs root.
#     scripts/lab/open_network.sh volunteer|serving       NEUROSHARD names the program (default: the debug build)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require network firewalls || exit 0
lab_programs
NETLAB_SECS=2400 tests/lab/netlab.sh 3 tests/lab/scenario.sh "lab::open_network::${1:?volunteer or serving}"
