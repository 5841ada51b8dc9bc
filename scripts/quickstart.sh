#!/usr/bin/env bash
# Builds NeuroShard and runs a federation of four members on this machine, over real connections. One member
# cheats so slightly that only a replay shows it. The others narrow the dispute down to a fraud proof, remove the cheater,
# roll its work back, and train on until the model writes readable stories. That takes one or two minutes after the build.
# The last lines say how to check the proof, and how to export and audit the model. With --minutes 5, the stories get better.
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

# The build would install the compiler too, but silently, and without the g++ and pip that this may need.
if [ -z "${NVCC:-}" ] && has_nvidia_driver; then
  echo "There is an NVIDIA driver, so the build includes the GPU kernels. NVCC=none leaves them out."
  scripts/setup-cuda.sh || echo "Going on without them: the demo needs no GPU." >&2
fi

# scripts/test.sh reuses this build. A first build is faster without incremental state.
CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} cargo build --locked
echo "Ctrl-C stops all members; ./scripts/quickstart.sh --resume continues"
exec "${CARGO_TARGET_DIR:-target}"/debug/neuroshard demo --dir "$dir" ${arguments[@]+"${arguments[@]}"}
