#!/usr/bin/env bash
# Compares text generation with transformers and, if installed, llama.cpp: tokens per second of one
# sequence and of many, in f32 and bf16, in alternating rounds; prints a table and writes it as JSON.
#   scripts/bench/generate.sh [--model FOLDER] [--tokens 64] [--sequences 1,16] [--threads 2] [--rounds 3]
# FOLDER is a Hugging Face folder; the default is SmolLM2-135M, which `hf download` fetches into target/.
# Installs PyTorch and transformers from PyPI into target/peers (some GB); PEERS_PYTHON names a Python that
# has them already. LLAMA_BIN names the folder with llama-batched-bench.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
require_rust
require_cc

cargo build --release --locked
require_peers_python
exec "$python" scripts/bench/generate.py "$@"
