#!/usr/bin/env bash
# Runs a federation in campus networks: only outgoing TCP 443, an HTTP proxy, a forwarded port, host names and IPv6.
# The scenario is tests/federation/lab/campus.rs. Needs root.
#     scripts/lab/campus.sh       NEUROSHARD names the program (default: the debug build)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require network firewalls || exit 0
lab_programs
NETLAB_SECS=900 tests/lab/netlab.sh 5 tests/lab/scenario.sh lab::campus::members_join_from_every_kind_of_network
