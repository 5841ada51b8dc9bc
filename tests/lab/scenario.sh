#!/usr/bin/env bash
# Runs a scenario of tests/federation/lab inside netlab.sh, after `lab_programs` (scripts/requirements.sh).
#     scenario.sh TEST [DIR]        DIR keeps all files and logs; without it, they are in memory
set -euo pipefail
. "$(dirname "$0")/../../scripts/requirements.sh"

work=${2:-$NETLAB/work}
if [ $# = 1 ]; then
  # Nodes wait for their disk at every vote.
  mkdir "$work"
  mount -t tmpfs tmpfs "$work"
fi
cd "$work"
mkdir bin
ln -s "$NEUROSHARD" bin/neuroshard
export PATH=$work/bin:$PATH
ignored_test "$SCENARIOS" "$1"
