#!/usr/bin/env bash
# Runs a pool on four hosts of the network lab, and compares its result with that of one machine.
#
#     scripts/lab/pool.sh [nat | memory | links | kills] [OPTIONS]
#
#   nat      the default: machines behind two NATs and a firewall that allows only TCP
#   memory   enforced memory limits, and a model that needs at least three times as much
#   links    throughput over 100 Mbit/s and 50 ms, against unshaped links
#   kills    kill -9 of a random machine at a random moment, 50 times
#
# tests/lab/pool.py has the scenarios and lists their options with --help. Needs root. NEUROSHARD is the program (default: the
# development build).
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require network firewalls || exit 0
if [ -z "${NEUROSHARD:-}" ]; then
  require_rust
  cargo build --locked --bins --example netsim
fi
NEUROSHARD=$(realpath "${NEUROSHARD:-${CARGO_TARGET_DIR:-target}/debug/neuroshard}")
export NEUROSHARD
NETLAB_SECS=7200 tests/lab/netlab.sh 4 python3 tests/lab/pool.py "$@"
