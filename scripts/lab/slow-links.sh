#!/usr/bin/env bash
# Runs four members on slow links, with the rounds that `federation create --mbit` chooses. Every round must count with every member,
# audits must need no traffic beyond the updates, and a member that cheats must be slashed.
#
#     scripts/lab/slow-links.sh [DIR]
#
# The scenario is tests/federation/lab/slow_links.rs. Needs root. DIR keeps all directories and logs. MBIT is each member's
# bandwidth in both directions (default: 10), ROUNDS the length of a span (3), and NEUROSHARD the program (the development
# build). DISPUTE=0 does not wait for that.
set -euo pipefail
[[ $# -le 1 && ${1:-} != -* ]] || { sed -n '2,/^set /s/^# \?//p' "$0"; exit 2; }
if [ $# = 1 ]; then
  mkdir "$1"
  set -- "$(realpath "$1")"
fi
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require network || exit 0
lab_programs
export MBIT=${MBIT:-10} ROUNDS=${ROUNDS:-3} DISPUTE=${DISPUTE:-1}
NETLAB_SECS=3600 tests/lab/netlab.sh 4 tests/lab/scenario.sh lab::slow_links::every_round_counts_and_audits_finish "$@"
