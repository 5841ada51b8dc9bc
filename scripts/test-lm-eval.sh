#!/usr/bin/env bash
# Runs EleutherAI's lm-evaluation-harness against `neuroshard serve`, and with its `hf` backend on the same weights:
# multiple choice, rolling log-likelihood and generation must give the same results. Then tries OpenAI's client.
#   scripts/test-lm-eval.sh PROGRAM [HF_DIRECTORY]
# Without a directory, it trains and exports a tiny model. Nothing is downloaded.
# Needs a Python with the packages below: $PYTHON, or python3. Without them it skips, and says so.
#   python3 -m venv target/hf && target/hf/bin/pip install 'lm_eval[api,hf]' openai
#   PYTHON=target/hf/bin/python scripts/test-lm-eval.sh target/debug/neuroshard
set -euo pipefail
program=${1:?usage: scripts/test-lm-eval.sh PROGRAM [HF_DIRECTORY]} hf=${2:-}
root=$(dirname "$0")/.. python=${PYTHON:-python3}
if ! "$python" -c 'import importlib.util as u, sys
sys.exit(not all(map(u.find_spec, ["lm_eval", "openai", "tenacity", "torch", "transformers"])))' 2>/dev/null; then
  echo "SKIPPED LOUDLY: $python lacks lm_eval[api,hf] or openai, so no benchmark ran against the server" >&2
  exit 0
fi
temp=$(mktemp -d) server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$temp"' EXIT
export HF_HOME=$temp/cache HF_HUB_OFFLINE=1 HF_DATASETS_OFFLINE=1 TOKENIZERS_PARALLELISM=false no_proxy=127.0.0.1
quietly() { "$@" >"$temp/log" 2>&1 || { cat "$temp/log" >&2; exit 1; }; }

cp "$root/CONTRIBUTING.md" "$temp/text.txt"
if [ -z "$hf" ]; then
  hf=$temp/hf sets=()
  for set in data.dir="$temp/data" numerics.profile=f32 model.{layers=1,width=32,heads=2,kv_heads=1,ffn=64,vocab=400} \
    train.{steps=40,seq_len=64,batch_sequences=2,eval_every=0,eval_sequences=1}; do
    sets+=(--set "$set")
  done
  quietly "$program" data prepare "$temp/text.txt" --out "$temp/data" --vocab-size 400
  quietly "$program" train "$temp/run" "${sets[@]}"
  quietly "$program" export "$temp/run" --hf "$hf"
fi
quietly "$program" import --hf "$hf" --out "$temp/model" --set numerics.profile=f32
"$program" serve "$temp/model" --address 127.0.0.1:0 --context 256 >"$temp/served" 2>&1 &
server=$!
until url=$(grep -o -m1 'http://127[0-9.:]*/v1' "$temp/served"); do
  kill -0 "$server" 2>/dev/null || { server=; cat "$temp/served" >&2; exit 1; }
  sleep 0.1
done
"$python" "$root/scripts/lm_eval_check.py" "$url" "$hf" "$temp" 2>"$temp/log" || { tail -40 "$temp/log" >&2; exit 1; }
for response in "$temp"/response-*.json; do
  quietly "$program" audit completion "$response" --model "$temp/model"
done
echo "all agree"
