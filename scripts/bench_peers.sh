#!/usr/bin/env bash
# Compares the speed of whole training steps with PyTorch (transformers' Llama of the same shape),
# alternating between the two on the same threads. Prints throughputs and ratios, and writes them as JSON.
#   scripts/bench_peers.sh [--models nano,tiny,125m] [--threads 2] [--rounds 3] [--seconds 12]
# With --time-to-loss, trains on real text instead, and compares the time to one held-out loss.
#   scripts/bench_peers.sh --time-to-loss BOOK.txt... [--help]
# Installs PyTorch and transformers from PyPI into target/peers (some GB); PEERS_PYTHON names a
# Python that has them already.
set -euo pipefail
caller=$PWD
cd "$(dirname "$0")/.."
. scripts/requirements.sh
require_rust
require_cc

cargo build --release --locked
require_peers_python matplotlib
command -v g++ >/dev/null || install_packages g++ || echo "g++ is missing, so torch.compile cannot run" >&2
if [ "${1:-}" = --time-to-loss ]; then
  # The texts and --out are relative to the caller's directory.
  CARGO_TARGET_DIR=$(realpath "${CARGO_TARGET_DIR:-target}") exec env -C "$caller" \
    "$(realpath -s "$(command -v "$python")")" "$PWD/scripts/bench/time_to_loss.py" "${@:2}"
fi
exec "$python" scripts/bench/peers.py "$@"
