#!/usr/bin/env bash
# The whole life of a federation, with the commands of docs/GENESIS.md, FEDERATION.md, NEURO.md and SERVE.md.
#
#     scripts/two-universities.sh [short] [DIR]
#
# Bern and Jena each have a login node behind a firewall, and a real Slurm with two compute nodes. A laptop behind NAT
# joins, and Mallory, who later turns Byzantine. Then much goes wrong: tests/federation/lab/two_universities.rs lists the
# events. It takes an hour, in which a link is cut for ten minutes. `short` has the same events without the waiting, and is
# part of scripts/test.sh.
#
# Needs root. DIR keeps all directories and logs. NEUROSHARD names the program (default: the development build), TEXT a
# directory of texts (default: the pages of this project), and PYTHON a Python with transformers.
set -euo pipefail
project=$(realpath "$(dirname "$0")/..")

unset SHORT
export NETLAB_SECS=4800
if [ "${1:-}" = short ]; then
  export SHORT=yes NETLAB_SECS=1200
  shift
fi
[[ $# -le 1 && ${1:-} != -* ]] || { sed -n '2,/^set /s/^# \?//p' "$0"; exit 2; }
. "$project/scripts/requirements.sh"
require_lab && require_network && require_firewalls || exit 0

[ -z "${NEUROSHARD:-}" ] || NEUROSHARD=$(realpath "$NEUROSHARD")
[[ ${PYTHON:-} != */* ]] || PYTHON=$(realpath -s "$PYTHON")
if [ $# = 1 ]; then
  mkdir "$1"
  set -- "$(realpath "$1")"
fi
if [ -n "${TEXT:-}" ]; then
  TEXT=$(realpath "$TEXT")
else
  TEXT=$(mktemp --suffix .txt)
  trap 'rm -f "$TEXT"' EXIT
  cat "$project"/docs/*.md >"$TEXT"
fi

cd "$project"
lab_programs
# For the job scripts. Ranks talk over sockets: those of MPI would busy-wait, and all sites share this machine.
export TEXT SCRIPTS=$project/slurm LAUNCH=plain SETS=parallel.oversubscribe=true
tests/lab/netlab.sh 5 tests/lab/scenario.sh lab::two_universities::from_genesis_to_export "$@"
