#!/usr/bin/env bash
# A consortium of unlike sites adapts a pretrained model to books with LoRA. The result is audited, served, exported and scored.
#
#     scripts/lab/consortium.sh ARCHIVE MODEL DIR BOOK.txt...
#     scripts/lab/consortium.sh short [DIR]                      the same events with a toy model, as in CI
#
# ARCHIVE is from scripts/release.sh, and MODEL a Hugging Face directory in bf16, such as SmolLM2-135M. Four books or more are
# divided among the members. Bern has one machine and hosts two volunteers. Jena has a real Slurm with two compute nodes behind a
# firewall. A club has a pool of two machines, one behind NAT. Mallory starts to cheat. Links have 100 Mbit/s.
# tests/federation/lab/consortium.rs lists the events, and docs/evidence/benchmarks.md has a result.
#
# MINUTES (20) is the least time for which the federation trains. SERVER_MEMORY (500MB) is the budget of each pool machine for
# serving, and must be too small for the whole model. Needs root. The new directory DIR keeps everything.
set -euo pipefail
project=$(realpath "$(dirname "$0")/../..")
. "$project/scripts/requirements.sh"

if [[ ${1:-} = short && $# -le 2 ]]; then
  if [ $# = 2 ]; then
    dir=$(realpath "$2") && mkdir "$dir"
  else
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
  fi
  books=("$project"/docs/internals/{arithmetic,datasets,design-decisions,cost-model}.md)
  MINUTES=0 DELAY_MS=1 SERVER_MEMORY=48MiB SERVER_CONTEXT=4096 SCRIPTS=$project/slurm passages=2 seq_len=16 rank=4
  SETTINGS="train.steps=1000000 optim.lr=0.003 federation.draw_window_s=2"
elif [ $# -ge 7 ]; then
  dir=$(realpath "$3") && mkdir "$dir" "$dir/release"
  tar -xf "$1" -C "$dir/release" --strip-components=1
  ln -s "$(realpath -e "$2")" "$dir/pretrained"
  books=("${@:4}")
  : "${MINUTES:=20}" "${SERVER_MEMORY:=500MB}"
  NEUROSHARD=$dir/release/bin/neuroshard DELAY_MS=10 SERVER_CONTEXT=256 SCRIPTS=$dir/release/slurm passages=24 seq_len=64 rank=16
  SETTINGS="train.steps=1000 federation.draw_window_s=20"
  # The lab runs as root, and Chromium then starts only without its sandbox.
  ! command -v chromium >/dev/null || export SCREENSHOT="timeout 60 chromium --headless --no-sandbox --no-proxy-server
    --disable-gpu --disable-background-networking --hide-scrollbars --user-data-dir=browser --window-size=1200,1500"
else
  sed -n '2,/^set /s/^# \?//p' "$0"
  exit 2
fi
# All sites share one machine, so batches, rounds and spans are far below the defaults. The members vote on the end when the time
# is nearly up, so `train.steps` is only an upper bound.
inner_steps=4
job=("model.lora_rank=$rank" "train.seq_len=$seq_len" train.batch_sequences=2 train.eval_sequences=2 parallel.shards=2)
SETTINGS+=" ${job[*]} model.cut_every=1 optim.schedule=wsd optim.warmup_steps=$inner_steps outer.inner_steps=$inner_steps
  federation.span_steps=$((2 * inner_steps))"
python3 "$project/scripts/lab/consortium_data.py" "$dir" $passages "bern jena club mallory" "${books[@]}"

[ -z "${NEUROSHARD:-}" ] || NEUROSHARD=$(realpath "$NEUROSHARD")
cd "$project"
require slurm network firewalls || exit 0
require python-clients || true
lab_programs
[ -n "${NETSIM:-}" ] || cargo build --locked --example netsim
cd "$dir"

fail() { echo "FAILED: $*" >&2; exit 1; }
neuroshard() { "$NEUROSHARD" "$@"; }
# logged NAME COMMAND...: prints the command's output only if it fails.
logged() { "${@:2}" >"$1.log" 2>&1 || { cat "$1.log" >&2; fail "${*:2}"; }; }
field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }

scored=(base alone federated)
if [ "$1" = short ]; then
  logged toy neuroshard prepare "$project/LICENSE" --out data/toy --vocab-size 320
  logged toy neuroshard train --out toy --set=model.{width=32,layers=4,heads=2,kv_heads=1,ffn=64,vocab=320} \
    --set={data.dir=data/toy,train.{steps=30,seq_len=$seq_len,batch_sequences=8,eval_sequences=2}}
  logged toy neuroshard export toy pretrained --dtype bf16
  scored=(federated)
fi

echo "== the federation"
logged prepare neuroshard prepare books/bern --out data/bern --tokenizer pretrained/tokenizer.json
# Ranks talk over sockets: those of MPI would busy-wait.
export MINUTES DELAY_MS SERVER_MEMORY SERVER_CONTEXT SETTINGS SCRIPTS LAUNCH=plain SETS=parallel.oversubscribe=true
NETLAB_SECS=$((1200 + 240 * MINUTES)) python3 "$project"/scripts/lab/usage.py \
  "$project"/tests/lab/netlab.sh 6 "$project"/tests/lab/scenario.sh lab::consortium::from_genesis_to_archive "$dir"

echo "== an outsider checks the archive, after all nodes have stopped"
neuroshard verify archive/chain --trust archive/genesis.toml
neuroshard verify fraud.proof
for member in bern jena club; do
  neuroshard audit archive --member $member --sample 1 | grep ^equal
done

# A round that an amendment has closed has no loss.
steps=$((inner_steps * $(grep '"kind":"step"' bern/member/metrics.jsonl | grep -vc '"loss":null')))
echo "== Bern alone, with its own books, the default optimizer and as many steps: $steps"
ln -sfn pretrained base
logged alone neuroshard train --out alone --from base "${job[@]/#/--set=}" --set={data.dir=data/bern,train.steps=$steps}
for run in base alone federated; do
  neuroshard eval $run heldout.jsonl --seq-len $seq_len --json >$run.json
  printf '%-10s %.4f nats per token, %.4f bits per byte\n' $run "$(field loss <$run.json)" "$(field bits_per_byte <$run.json)"
done
awk "BEGIN { exit !($(field loss <federated.json) < $(field loss <base.json) - 0.02) }" || fail "the federation has learned nothing"

echo "== the export in transformers, scored by lm-evaluation-harness"
command -v lm_eval >/dev/null || exit 0
for model in "${scored[@]}"; do
  logged export neuroshard export "$model" "$model-hf"
  HF_HOME=$dir/cache HF_DATASETS_OFFLINE=1 logged "lm_eval-$model" lm_eval --model hf --device cpu --batch_size 8 \
    --tasks heldout.yaml --model_args "pretrained=$model-hf,dtype=float32"
  grep -H '^|heldout.*bits_per_byte' "lm_eval-$model.log"
done
