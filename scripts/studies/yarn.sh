#!/usr/bin/env bash
# Trains a small model on sequences of 128 tokens, and extends it to 1,024 with YaRN and without. Prints held-out losses.
#   scripts/studies/yarn.sh PROGRAM TEXT
set -euo pipefail
program=$(realpath "$1") text=$(realpath "$2")
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT
cd "$temp"
quiet() { "$program" "$@" >out 2>log || { cat out log >&2; exit 1; }; }
measure() {
  for length in 128 1024; do
    quiet eval "$1" data --split validation --seq-len $length
    echo "$1 at $length tokens: $(grep '^loss' out)"
  done
}
quiet prepare "$text" --out data --vocab-size 1024 --seq-len 1024
quiet train data --out base --seq-len 128 --batch 16 --steps 1000 --set device.threads=1 \
  --set model.layers=3 --set model.width=96 --set model.heads=3 --set model.kv_heads=1 --set model.ffn=256
measure base
for steps in 10 100; do
  quiet train --from base --out yarn-$steps --seq-len 1024 --batch 2 --steps $steps --set optim.schedule_from=0
  quiet train --from base --out unscaled-$steps --seq-len 1024 --batch 2 --steps $steps --set optim.schedule_from=0 --set model.rope_factor=1
  measure yarn-$steps
  measure unscaled-$steps
done
