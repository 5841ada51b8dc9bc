#!/usr/bin/env bash
# Trains on real text, and compares the time to one held-out loss with PyTorch's. scripts/bench/table.py times steps.
#   scripts/bench_peers.sh --time-to-loss BOOK.txt... [--help]
# Installs PyTorch and transformers from PyPI into target/peers (some GB); PEERS_PYTHON names a
# Python that has them already.
set -euo pipefail
if [ "${1:-}" != --time-to-loss ]; then
  echo "usage: $0 --time-to-loss BOOK.txt...; for the speed of steps, see scripts/bench/table.py --help" >&2
  exit 2
fi
caller=$PWD
cd "$(dirname "$0")/.."
. scripts/requirements.sh
require_rust
require_cc

cargo build --release --locked
require_peers_python matplotlib
command -v g++ >/dev/null || install_packages g++ || echo "g++ is missing, so torch.compile cannot run" >&2
# The texts and --out are relative to the caller's directory.
CARGO_TARGET_DIR=$(realpath "${CARGO_TARGET_DIR:-target}") exec env -C "$caller" \
  "$(realpath -s "$(command -v "$python")")" "$PWD/scripts/bench/time_to_loss.py" "${@:2}"
