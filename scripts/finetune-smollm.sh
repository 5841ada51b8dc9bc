#!/usr/bin/env bash
# Fine-tunes a pretrained model on generated chats, once per setting, and prints the held-out masked loss, the loss on
# plain text (forgetting) and how many unseen questions get an answer in the taught format. Then compares the masked loss
# of the first setting with that of transformers.
#   scripts/finetune-smollm.sh PROGRAM MODEL_FOLDER [SETTINGS...]
# Each of SETTINGS is `default` or a list such as optim.kind=muon,optim.lr=1e-4. The tokenizer needs ChatML's tokens, as
# SmolLM2's has. Environment: STEPS (100), SEQ_LEN (64), BATCH (1), PYTHON (with torch and transformers), TMPDIR (4 GB).
set -euo pipefail
program=$(realpath "$1") model=$(realpath "$2") python=${PYTHON:-python3} seq_len=${SEQ_LEN:-64}
shift 2
[ $# -gt 0 ] || set -- default
scripts=$(realpath "$(dirname "$0")")
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT
cd "$temp"
export HF_HUB_OFFLINE=1 TRANSFORMERS_VERBOSITY=error TOKENIZERS_PARALLELISM=false
helper() { "$python" "$scripts/finetune_chats.py" "$@"; }
quiet() { "$program" "$@" >log 2>&1 || { cat log >&2; exit 1; }; }
loss() { "$program" eval "$1" --data "$2" --seq-len "$seq_len" --sequences "$3" --json | helper loss; }

helper write "$model"
quiet data prepare chats.jsonl --tokenizer hf/tokenizer.json --seq-len "$seq_len" --out chats
grep 'loss mask' log
quiet data prepare "$scripts/../docs/GUIDE.md" "$scripts/../docs/TRUST.md" --tokenizer hf/tokenizer.json --out text
quiet import --hf hf --out base --set "train.seq_len=$seq_len" --set numerics.profile=f32
echo "pretrained: masked loss $(loss base chats 12), text loss $(loss base text 8)"

for settings in "$@"; do
  sets=(data.dir=chats "train.steps=${STEPS:-100}" "train.batch_sequences=${BATCH:-1}" train.eval_every=0
    train.eval_sequences=0 train.checkpoint_every=0)
  [ "$settings" = default ] || IFS=, read -ra more <<<"$settings"
  [ "$settings" = default ] || sets+=("${more[@]}")
  rm -rf run
  begun=$SECONDS
  quiet train run --from base "${sets[@]/#/--set=}"
  echo "$settings: $(grep '^optimizer' log), $((SECONDS - begun)) s"
  echo "  masked loss $(loss run chats 12), text loss $(loss run text 8)"
  helper ask "$program" run | tee answers
  if [ ! -e first ]; then
    cp answers first
    if "$python" -c 'import torch, transformers' 2>/dev/null; then
      quiet export run --hf tuned
      helper compare "$program" run tuned "$seq_len"
      rm -r tuned
    else
      echo "SKIPPED LOUDLY: $python has no torch and transformers, so the loss was not compared" >&2
    fi
  fi
done
grep -q 'format: 8 of 8\|format: 7 of 8' first || { echo "FAIL: the first setting does not follow the format" >&2; exit 1; }
