#!/usr/bin/env bash
# Does what docs/tutorial/getting-started.md says, block by block, as a new user would; on a small text of this project's own
# sentences, with fewer steps. Under a minute. NEUROSHARD_BIN names the program.
# It installs lm_eval and llama.cpp into target/ if they are missing.
# Its Python block runs where $PYTHON (or python3) has torch and transformers; else that is skipped, loudly.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh
. scripts/documents.sh
debug_program
python=$(command -v "${PYTHON:-python3}" || true)
page=$PWD/docs/tutorial/getting-started.md
missing=()
require_lm_eval || missing+=(lm_eval)
require_llama_cpp || missing+=(llama-completion)
enter_work_dir
guide=$work/guide.md
cp "$page" "$guide"

# smaller WHAT INSTEAD: every one must be there, so the guide and this script cannot drift apart.
smaller() {
  grep -q -- "$1" "$guide" || { echo "docs/tutorial/getting-started.md no longer says: $1" >&2; exit 1; }
  sed -i "s/$1/$2/g" "$guide"
}
smaller '--vocab-size 4096' '--vocab-size 600'
smaller 'steps = 400 ' 'steps = 24 '
smaller 'stop_after=200' 'stop_after=12'
smaller 'eval_every = 100' 'eval_every = 12'
smaller 'checkpoint_every = 100' 'checkpoint_every = 12'
smaller 'seq_len = 256' 'seq_len = 64'
smaller 'train.steps=600' 'train.steps=6'
smaller 'train.eval_every=30' 'train.eval_every=3'
smaller 'train.steps=500' 'train.steps=26'
smaller 'range(10, 70)' 'range(10, 20)'
smaller 'pairs\[:200]' 'pairs[:4]'
smaller 'pairs\[200:]' 'pairs[4:]'
smaller 'template chatml$' 'template chatml --seq-len 64'
smaller 'dir=data.chats$' '& --set=train.{steps=64,batch_sequences=1} --set optim.lr=0.001'
smaller '127.0.0.1:8000' "127.0.0.1:$((10000 + RANDOM % 10000))"

extract_blocks "$guide" ""
grep -q 'cargo build' 00.sh || { echo "docs/tutorial/getting-started.md does not begin with the build" >&2; exit 1; }
rm 00.sh
for client in "${missing[@]}"; do rm "$(grep -l "^$client " ./*.sh)"; done
export HF_HOME=$work/cache HF_DATASETS_OFFLINE=1 no_proxy=127.0.0.1

for block in [0-9][0-9].*; do
  echo "-- $(grep -vm1 '^$' "$block")"
  case $block in
    *.sh) bash -euo pipefail -c 'trap "pkill -P $$ || true" EXIT; . "$0"' "./$block" </dev/null >"$block.out" 2>"$block.err" ;;
    *.py*)
      if [ -n "$python" ] && "$python" -c 'import torch, transformers' 2>/dev/null; then
        HF_HUB_OFFLINE=1 "$python" "$block" >"$block.out" 2>"$block.err"
      else
        echo "   SKIPPED LOUDLY: ${python:-python3} has no torch and transformers; the export was not loaded there"
      fi ;;
  esac || { cat "$block.out" "$block.err"; echo "docs/tutorial/getting-started.md: this block failed: $block" >&2; cat "$block"; exit 1; } >&2
done

wrong() { echo "docs/tutorial/getting-started.md: $*" >&2; exit 1; }
hash_of() { neuroshard checkpoint hash "$1/checkpoints/$2" | awk '{print $NF}' | tail -1; }

# What it promises.
root=$(neuroshard data show data/books | awk '$1 == "root" {print $2}')
[ ${#root} = 64 ] || wrong "data show prints no root: $root"
neuroshard data prepare books --out data/again --vocab-size 600 --licence "public domain" >/dev/null 2>&1
neuroshard data show data/again | grep "$root" >/dev/null || wrong "a second preparation has another root"
cp -r data/again data/changed
shard=data/changed/shard-000000.tokens
byte=$(od -An -tu1 -j5000 -N1 "$shard")
printf "\\x$(printf %02x $((byte ^ 1)))" | dd of="$shard" bs=1 seek=5000 conv=notrunc status=none
! neuroshard data verify data/changed >/dev/null 2>changed.err || wrong "a changed byte was not found"
grep -q shard-000000.tokens changed.err || wrong "the shard with the changed byte is not named: $(cat changed.err)"
neuroshard train --config run.toml --set run.dir=runs/whole >/dev/null 2>&1
whole=$(hash_of runs/whole 00000024)
[ ${#whole} = 64 ] || wrong "no hash of a checkpoint: $whole"
[ "$whole" = "$(hash_of runs/books 00000024)" ] || wrong "the stop changed the result"
ls runs/books/events.out.tfevents.* >/dev/null || wrong "no TensorBoard files"
[ ${#whole} = 64 ] && [ -d runs/longer/checkpoints/00000026 ] || wrong "the longer run has not ended"
[ -s report.html ] || wrong "no report"
! grep -qE '(src|href)="https?:' report.html || wrong "the report asks the network"
[ -s loss.svg ] || wrong "no picture of the first run"
answer=$(neuroshard generate runs/chat --chat --prompt "Which is larger, 23 or 58?" --greedy --tokens 16 2>/dev/null)
[[ $answer = "The larger one is "* ]] || wrong "the chat model answers: $answer"
[[ ${missing[*]} = *lm_eval* ]] || grep -q 'larger.*exact_match' ./*.sh.out || wrong "lm_eval printed no score"
[[ ${missing[*]} = *llama* ]] || grep -qF "$answer" "$(grep -l '^llama-' ./*.sh).out" || wrong "llama.cpp does not say: $answer"
echo "guide: every block does what it says"
