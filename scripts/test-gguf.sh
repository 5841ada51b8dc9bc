#!/usr/bin/env bash
# Exports models as GGUF and compares real llama.cpp with neuroshard: tokenization, chat prompts, greedy
# text and log-probabilities, for every architecture and data type.
#   scripts/test-gguf.sh [PROGRAM [HUGGING_FACE_DIR...]]
# Each directory, such as SmolLM2-135M, is imported and compared too.
# Needs llama.cpp's programs in $LLAMA_BIN or on the PATH, and skips without them. To get them:
#   micromamba create -p target/llama -c conda-forge llama.cpp; LLAMA_BIN=target/llama/bin scripts/test-gguf.sh
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=${LLAMA_BIN:+$LLAMA_BIN:}$PATH
if ! command -v llama-server >/dev/null; then
  echo "SKIPPED LOUDLY: no llama-server in LLAMA_BIN or PATH, so no GGUF file was run by llama.cpp" >&2
  exit 0
fi
if [ $# -eq 0 ]; then
  cargo build --locked
  set -- target/debug/neuroshard
fi
exec python3 scripts/gguf_check.py "$@"
