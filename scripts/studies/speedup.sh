#!/usr/bin/env bash
# The measurements of docs/internals/measurements.md.
#
#     scripts/studies/speedup.sh DATASET PART...
#
# DATASET is from `neuroshard prepare BOOKS --vocab-size 512`. The parts, with their minutes on one core:
#
#     members  2, 4 and 16 members for 100 rounds, three seeds (25)
#     figure   2 to 64 members for 100 rounds, one seed (25 more)
#     long     4 members for 800 rounds, one seed (15)
#     larger   4 members for 100 rounds with five times the parameters, one seed (15)
#     gap      4 members for 100 rounds, without one cost at a time, three seeds (10)
#     long-gap the same for 800 rounds, one seed (20)
#     links    4 members with the settings that `federation create --mbit` chooses for a very slow link (10)
#
# Results are saved in ./speedup, so parts share their baselines and an interrupted part resumes. SEEDS overrides a part's
# seeds, and NEUROSHARD names the program.
set -euo pipefail
(($# >= 2)) || { sed -n '2,/^set /s/^# \?//p' "$0"; exit 2; }
dataset=$1
shift
neuroshard=${NEUROSHARD:-neuroshard}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

founders=()
for number in 1 2 3 4; do
  founders+=("--member=m$number=$("$neuroshard" key "$work/m$number")@127.0.0.1:500$number")
done

# Writes the genesis file. Only the model and the batch are set, to fit a CPU. Muon is the default for the batches of real
# runs but not for this one, and two Newton-Schulz steps suffice for matrices this narrow.
genesis() {
  rm -f "$work/genesis.toml"
  "$neuroshard" federation create --out "$work/genesis.toml" "${founders[@]}" "$dataset" \
    --set=model.{width=32,layers=2,heads=2,kv_heads=1,head_dim=16,ffn=96} --set=parallel.shards=1 \
    --set=train.{seq_len=32,batch_sequences=2,eval_sequences=1024} --set=optim.{kind=muon,newton_schulz_steps=2} \
    "$@" >/dev/null
}

# measure TITLE SEEDS [FLAG...]
measure() {
  echo "== $1"
  "$neuroshard" simulate "$work/genesis.toml" --speedup --set device.threads=1 --seeds "${SEEDS:-$2}" "${@:3}"
}

# gap STEPS SEEDS SHORTEST_ROUND
gap() {
  local no_restarts=--set=federation.span_steps=$1 no_codec=--set=codec.kind=f32
  local no_rule=--set=federation.byzantine_fraction=0 no_overlap=--set=outer.overlap_steps=0
  genesis --set=train.steps="$1"
  measure "defaults" "$2"
  measure "without span restarts" "$2" "$no_restarts"
  measure "without the codec" "$2" "$no_codec"
  measure "without the robust rule" "$2" "$no_rule"
  measure "without overlap" "$2" "$no_overlap"
  measure "without all four" "$2" "$no_restarts" "$no_codec" "$no_rule" "$no_overlap"
  measure "with the sign codec" "$2" --set=codec.kind=sign
  # A span has at most 2,048 rounds.
  genesis --set=train.steps="$1" --set=outer.inner_steps="$3" --set=federation.span_steps=$((2000 * $3))
  measure "without all four, in rounds of $3" "$2" "$no_codec" "$no_rule" "$no_overlap"
}

for part in "$@"; do
  case $part in
    members) genesis --set=train.steps=5000 && measure "100 rounds" 1,2,3 --members 2,4,16 ;;
    figure) genesis --set=train.steps=5000 && measure "100 rounds" 1 --members 2,4,16,64 ;;
    long) genesis --set=train.steps=40000 && measure "800 rounds" 1 ;;
    larger)
      genesis --set=train.steps=5000 --set=model.{width=80,layers=3,heads=5,ffn=224}
      measure "100 rounds, 0.29M parameters" 1
      ;;
    gap) gap 5000 1,2,3 1 ;;
    long-gap) gap 40000 1 5 ;;
    links)
      for steps in 5000 20000; do
        genesis --set=train.steps=$steps --mbit=0.001 --tokens-per-s=1e6 2>/dev/null
        measure "a slow link, $steps steps" 1
      done
      ;;
    *) echo "unknown part: $part" >&2 && exit 2 ;;
  esac
done
