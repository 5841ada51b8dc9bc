#!/usr/bin/env bash
# The reference run: a federation trains a model from scratch, which is then audited, fine-tuned, scored and exported.
#
#     scripts/reference-run.sh ARCHIVE DIR BOOK.txt...    ARCHIVE is from scripts/release.sh; four books or more
#     scripts/reference-run.sh short [DIR]                the same events with a toy model, as in scripts/test.sh
#
# Bern and Jena each have a login node behind a firewall, and a real Slurm with two compute nodes. A club trains with a pool
# of two machines, one behind NAT. Mallory turns Byzantine. Links have 100 Mbit/s, and the books are divided among the four.
# tests/federation/lab/reference_run.rs lists the events, and docs/results/reference-run.md has a result.
# Afterwards one trainer gets all books and as many tokens.
#
# MINUTES (60) is how long the federation trains; the rest takes about half as long again. MODEL (nano) is the initial preset,
# and ROUND_S (40) the target round time, in which each member must manage its 20 batches of 512 tokens for the model to grow.
# Needs root. The new directory DIR keeps everything, including loss.svg and, with Chromium, pictures of the dashboard.
set -euo pipefail
project=$(realpath "$(dirname "$0")/..")
. "$project/scripts/requirements.sh"

# The members vote on the end when the time is nearly up, so `train.steps` is only an upper bound.
# The default outer momentum would take 500 rounds to rise, so it is set.
SETTINGS="optim.schedule=wsd optim.warmup_steps=20 model.cut_every=1 parallel.shards=2 codec.kind=sign
  numerics.profile=bf16 federation.max_growths=1 federation.snapshot_rounds=4"
if [[ ${1:-} = short && $# -le 2 ]]; then
  if [ $# = 2 ]; then
    dir=$(realpath "$2") && mkdir "$dir"
  else
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
  fi
  books=("$project"/docs/{reference/arithmetic,reference/datasets,explanation/design-decisions,reference/cost-model}.md)
  MINUTES=0 DELAY_MS=1 SCRIPTS=$project/slurm vocab=320 seq_len=16 questions=4 tuning_steps=600 tuning_lr=0.005
  SETTINGS+=" model.width=32 model.layers=4 model.heads=2 model.kv_heads=1 model.ffn=64 train.batch_sequences=2
    train.steps=1000000 train.eval_sequences=2 optim.kind=adamw outer.inner_steps=4 outer.momentum=0.9 federation.round_s=15
    federation.growth_rounds=2 federation.span_steps=12 federation.audit_percent=25 federation.draw_window_s=2"
elif [ $# -ge 6 ]; then
  dir=$(realpath "$2") && mkdir "$dir" "$dir/release"
  tar -xf "$1" -C "$dir/release" --strip-components=1
  books=("${@:3}")
  : "${MINUTES:=60}" "${ROUND_S:=40}"
  NEUROSHARD=$dir/release/bin/neuroshard DELAY_MS=10 SCRIPTS=$dir/release/slurm
  vocab=4096 seq_len=128 questions=200 tuning_steps=300 tuning_lr=0.001
  SETTINGS+=" model.preset=${MODEL:-nano} train.batch_sequences=4 optim.kind=muon optim.newton_schulz_steps=2
    train.steps=10000 outer.inner_steps=10 outer.momentum=0.5 federation.round_s=$ROUND_S federation.growth_rounds=4
    federation.span_steps=50 federation.audit_percent=5 federation.draw_window_s=$ROUND_S"
  # The lab runs as root, and Chromium then starts only without its sandbox.
  ! command -v chromium >/dev/null || export SCREENSHOT="timeout 60 chromium --headless --no-sandbox --no-proxy-server
    --disable-gpu --disable-background-networking --hide-scrollbars --user-data-dir=browser --window-size=1200,1500"
else
  sed -n '2,/^set /s/^# \?//p' "$0"
  exit 2
fi
SETTINGS+=" model.vocab=$vocab train.seq_len=$seq_len"
members=(bern jena club mallory)
python3 "$project/scripts/lab/reference_data.py" "$dir" $questions "${members[*]}" "${books[@]}"

[ -z "${NEUROSHARD:-}" ] || NEUROSHARD=$(realpath "$NEUROSHARD")
cd "$project"
require slurm network firewalls || exit 0
require python-clients || true
require llama-cpp || true
lab_programs
[ -n "${NETSIM:-}" ] || cargo build --locked --example netsim
cd "$dir"

fail() { echo "FAILED: $*" >&2; exit 1; }
neuroshard() { "$NEUROSHARD" "$@"; }
# logged NAME COMMAND...: prints the command's output only if it fails.
logged() { "${@:2}" >"$1.log" 2>&1 || { cat "$1.log" >&2; fail "${*:2}"; }; }
field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }

echo "== the federation"
logged prepare neuroshard data prepare books/bern --out data/bern --vocab-size $vocab
# Ranks talk over sockets: those of MPI would busy-wait, and all sites share this machine.
export MINUTES DELAY_MS SETTINGS SCRIPTS LAUNCH=plain SETS=parallel.oversubscribe=true NETLAB_SECS=$((1200 + 120 * MINUTES))
"$project"/tests/lab/netlab.sh 5 "$project"/tests/lab/scenario.sh lab::reference_run::from_genesis_to_archive "$dir"

echo "== an outsider checks the archive, after all nodes have stopped"
neuroshard ledger verify archive/chain --genesis archive/genesis.toml
neuroshard audit verify fraud.proof
for member in bern jena club; do
  neuroshard audit federation archive --member $member --sample 1 | grep ^equal
done

tokens=$(field counted_tokens <bern/member/status.json)
echo "== one trainer with the final model, the same mixture and $tokens tokens"
mixture=
for member in "${members[@]}"; do
  [ -d "data/$member" ] ||
    logged prepare neuroshard data prepare "books/$member" --out "data/$member" --tokenizer data/bern/tokenizer.json
  mixture+="{ dir = 'data/$member', weight = 1 },"
done
sed -n '/^\[model]/,/^$/{/^cut_every/!p}' federated/config.toml >single.toml
logged single neuroshard train single --config single.toml --set "data.mixture=[$mixture]" \
  --set=train.{tokens="$tokens",seq_len=$seq_len}
for run in federated single; do
  neuroshard eval $run heldout --json >$run.json
  printf '%-10s %.4f nats per token, %.4f bits per byte\n' $run "$(field loss <$run.json)" "$(field bits_per_byte <$run.json)"
done
awk "BEGIN { exit !($(field loss <federated.json) < log($vocab) - 1) }" || fail "the federation has learned nothing"
logged report neuroshard report bern/member single --svg loss.svg --title "The federation and a single trainer"
neuroshard generate federated --prompt "It was" --tokens $((seq_len / 3)) --samples 3

echo "== instruction tuning"
logged prepare neuroshard data prepare chats --out data/chats --tokenizer data/bern/tokenizer.json --chat-template chatml
logged chat neuroshard train chat --from federated --set data.dir=data/chats \
  --set=train.{steps=$tuning_steps,batch_sequences=4} --set optim.lr=$tuning_lr
answer=$(neuroshard generate chat --chat --prompt "$(<question.txt)" --greedy --tokens 16 2>/dev/null)
printf '%s\n%s\n' "$(<question.txt)" "$answer"
[[ $answer = "It is from "* ]] || fail "the model has not learned the format"
if command -v llama-completion >/dev/null; then
  logged export neuroshard export chat --gguf chat.gguf --dtype f32
  llama-completion --model chat.gguf --jinja --single-turn --temp 0 --predict 16 --threads 1 \
    --prompt "$(<question.txt)" </dev/null >llama.txt 2>llama.log && grep "It is from " llama.txt ||
    fail "llama.cpp does not answer: $(tail llama.txt llama.log)"
fi
if command -v lm_eval >/dev/null; then
  "$NEUROSHARD" serve chat --with-parent --address 127.0.0.1:0 >serve.log 2>&1 &
  until url=$(grep -osm1 'http://127.0.0.1:[0-9]*' serve.log); do kill -0 $! && sleep 0.1 || fail "$(<serve.log)"; done
  HF_HOME=$dir/cache HF_DATASETS_OFFLINE=1 no_proxy=127.0.0.1 logged lm_eval lm_eval --model local-chat-completions \
    --apply_chat_template --tasks which_book.yaml --model_args "model=chat,base_url=$url/v1/chat/completions"
  grep '^|which_book.*exact_match' lm_eval.log
fi
