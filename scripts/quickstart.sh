#!/usr/bin/env bash
# Builds NeuroShard and runs a federation of four members on this machine, over real connections. One member
# cheats: its updates are down-weighted, and an auditor challenges one of its spans and wins the dispute with a fraud proof.
# It is slashed and suspended, and the other nodes vote to remove it. `neuroshard verify FILE` checks the proof
# offline; its path is printed at the end. With --cheat staller or --cheat conceder, the member avoids the proof instead.
# It ends soon after the removal, about a minute after the build, and prints samples from the model before and after
# training. With --minutes 5, it trains on until the model writes better stories.
#
#   scripts/quickstart.sh [--resume] [ARGUMENTS of `neuroshard demo`]
#
# Ctrl-C stops all members. --resume continues the latest quickstart. The first member keeps an archive (about
# 1 MB per round), so `neuroshard audit runs/quickstart-*/anna` can replay any span afterwards.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh
require_rust
require_cc

dir=runs/quickstart-$(date +%Y%m%d-%H%M%S)
arguments=()
for argument in "$@"; do
  if [ "$argument" = --resume ]; then
    dir=$(find runs -maxdepth 1 -name 'quickstart-*' 2>/dev/null | sort | tail -n 1) || true
    [ -n "$dir" ] || { echo "no quickstart to resume in runs/; start one without --resume" >&2; exit 1; }
  else
    arguments+=("$argument")
  fi
done

# scripts/test.sh reuses this build. A first build is faster without incremental state.
CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} cargo build --locked
echo "Ctrl-C stops all members; ./scripts/quickstart.sh --resume continues"
exec "${CARGO_TARGET_DIR:-target}"/debug/neuroshard demo --dir "$dir" ${arguments[@]+"${arguments[@]}"}
