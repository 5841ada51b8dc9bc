#!/usr/bin/env bash
# Exports small trained models and compares what Hugging Face's transformers makes of the folders with
# what neuroshard says: logits, greedy text, tokens. Tied and untied, f32 and bf16, one file and many,
# the synthetic language and a trained tokenizer, and every architecture. About two minutes after the build.
#   scripts/test-hf.sh [PROGRAM]
# Needs a Python with torch and transformers: $PYTHON, or python3. Without them it skips, and says so.
# To have them: python3 -m venv target/hf && target/hf/bin/pip install torch transformers
#   PYTHON=target/hf/bin/python scripts/test-hf.sh
set -euo pipefail
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
if ! versions=$("$python" -c 'import torch, transformers, sys
print(f"Python {sys.version.split()[0]}, torch {torch.__version__}, transformers {transformers.__version__}")' 2>/dev/null); then
  echo "SKIPPED: $python has no torch and transformers, so nothing was compared with Hugging Face's" >&2
  exit 0
fi
echo "$versions"
export HF_HUB_OFFLINE=1 TRANSFORMERS_VERBOSITY=error TOKENIZERS_PARALLELISM=false
program=${1:-}
if [ -z "$program" ]; then
  cargo build --locked
  program=target/debug/neuroshard
fi
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT

# train NAME SETTING...: a run in profile f32 in $temp/NAME.
train() {
  local name=$1 sets=()
  shift
  for set in run.dir="$temp/$name" numerics.profile=f32 train.eval_every=0 train.eval_sequences=2 \
    train.batch_sequences=8 train.seq_len=64 model.preset=nano model.layers=3 "$@"; do
    sets+=(--set "$set")
  done
  "$program" train "${sets[@]}" >"$temp/log" 2>&1 || { cat "$temp/log" >&2; exit 1; }
}

echo "synthetic language, untied, f32, one file"
train words train.steps=30 model.vocab=512
"$program" export "$temp/words" --hf "$temp/words-hf" >/dev/null
start=$("$program" generate --checkpoint "$temp/words" --tokens 12 --temperature 1 2>/dev/null)
"$python" scripts/hf_check.py "$program" "$temp/words" "$temp/words-hf" "$start"

echo "text, a tokenizer of 600 tokens, tied, f32, files of 300 kB"
mkdir "$temp/texts"
for file in ARCHITECTURE.md CONTRIBUTING.md docs/reference/arithmetic.md; do cp "$file" "$temp/texts/$(basename "$file" .md).txt"; done
"$program" data prepare "$temp/texts" --out "$temp/data" --vocab-size 600 >/dev/null 2>&1
train text train.steps=60 data.dir="$temp/data" model.vocab=640 model.tied=true
"$program" export "$temp/text" --hf "$temp/text-hf" --max-file-bytes 300000 >/dev/null
[ "$(ls "$temp"/text-hf/model-*.safetensors | wc -l)" -gt 4 ]
prompts=("The weights are" "A sum of" "é 日本 😀 it's 12,345." "  two  spaces")
"$python" scripts/hf_check.py "$program" "$temp/text" "$temp/text-hf" "${prompts[@]}"
"$python" scripts/hf_eval.py "$program" "$temp/text" "$temp/text-hf" docs/reference/glossary.md

echo "the same in bf16: transformers' logits, and those of the folder imported"
"$program" export "$temp/text" --hf "$temp/bf16-hf" --dtype bf16 >/dev/null
"$program" import --hf "$temp/bf16-hf" --out "$temp/back" --set numerics.profile=f32 >/dev/null
"$python" scripts/hf_check.py "$program" "$temp/back" "$temp/bf16-hf" "${prompts[@]}"

echo "a chat model: end tokens and context length after import and export"
"$python" - "$temp/text-hf" <<'PYTHON'
import json, sys
for name, new in (("config", {"eos_token_id": 7, "max_position_embeddings": 8192}),
                  ("generation_config", {"eos_token_id": [7, 8]})):
    path = f"{sys.argv[1]}/{name}.json"
    with open(path) as file: content = json.load(file)
    with open(path, "w") as file: json.dump({**content, **new}, file)
PYTHON
"$program" import --hf "$temp/text-hf" --out "$temp/chat" >/dev/null
"$program" export "$temp/chat" --hf "$temp/chat-hf" >/dev/null
"$python" - "$temp/chat-hf" <<'PYTHON'
import sys
from transformers import AutoConfig, AutoTokenizer, GenerationConfig
config, generation = AutoConfig.from_pretrained(sys.argv[1]), GenerationConfig.from_pretrained(sys.argv[1])
assert (config.eos_token_id, config.max_position_embeddings) == (7, 8192), config
assert generation.eos_token_id == [7, 8], generation
assert AutoTokenizer.from_pretrained(sys.argv[1]).eos_token == "<|endoftext|>"
PYTHON

echo "QK-norm and RoPE scaling in a model trained here, as Qwen 3"
train normed train.steps=20 data.dir="$temp/data" model.vocab=640 model.qk_norm=true model.rope_factor=4 \
  model.rope_original_positions=16
"$program" export "$temp/normed" --hf "$temp/normed-hf" >/dev/null
"$python" scripts/hf_check.py "$program" "$temp/normed" "$temp/normed-hf" "${prompts[@]}"

"$python" scripts/golden/make_hf_architectures.py "$temp/theirs" 2>"$temp/log" || { cat "$temp/log" >&2; exit 1; }
# With the tokenizer of the synthetic language, they train without a dataset.
train few train.steps=1 model.vocab=31
"$program" export "$temp/few" --hf "$temp/few-hf" >/dev/null
for folder in "$temp"/theirs/*; do
  cp "$temp/few-hf/tokenizer.json" "$folder"
  echo "${folder##*/}, written by transformers: imported; then trained and exported"
  "$program" import --hf "$folder" --out "$folder-run" --set numerics.profile=f32 --set train.steps=3 \
    --set train.batch_sequences=2 --set train.eval_sequences=2 >/dev/null
  "$python" scripts/hf_check.py "$program" "$folder-run" "$folder"
  "$program" train "$folder-run" --resume >"$temp/log" 2>&1 || { cat "$temp/log" >&2; exit 1; }
  "$program" export "$folder-run" --hf "$folder-hf" >/dev/null
  "$python" scripts/hf_check.py "$program" "$folder-run" "$folder-hf"
done

echo "all agree"
