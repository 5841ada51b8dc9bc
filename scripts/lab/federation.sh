#!/usr/bin/env bash
# Runs a federation of four universities, each on a host of its own behind a firewall, while links, nodes and a disk fail.
# The scenario is tests/federation/lab/four_members.rs. Needs root.
#     scripts/lab/federation.sh       NEUROSHARD names the program (default: the debug build)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require network || exit 0
export FAKETIME_IS_HERE=
if require faketime; then FAKETIME_IS_HERE=yes; fi
lab_programs
NETLAB_SECS=900 tests/lab/netlab.sh 5 tests/lab/scenario.sh lab::four_members::survive_failures
