#!/usr/bin/env bash
# Exports models as GGUF and compares real llama.cpp with neuroshard: tokenization, chat prompts, greedy
# text and log-probabilities, for every architecture and data type.
#   scripts/test-gguf.sh [PROGRAM [HUGGING_FACE_DIR...]]
# Each directory, such as SmolLM2-135M, is imported and compared too.
# Installs llama.cpp from conda-forge into target/ unless it is on the PATH.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh
require_llama_cpp || exit 0
[ $# -gt 0 ] || { debug_program && set -- "$program"; }
exec python3 scripts/gguf_check.py "$@"
