#!/usr/bin/env bash
# Usage: NEUROSHARD=PROGRAM check.sh [FOLDER...]     (default: every folder beside this script)
# Opens, resumes, audits or verifies everything that make.sh has stored, in a scratch copy. An item opens if its commands
# succeed, and give the hashes and balances in FOLDER/expected. The last line is "N of M open". Exit code: 0 if all do.
# It needs bash, python3, tar, xz, unshare and ip, and takes about a minute for each folder. LOGS=DIR keeps the logs.
# ONLY=REGEX selects items by "FOLDER ITEM".
# shellcheck disable=SC2329 # Items are called by name.
set -u
[ $# -gt 0 ] || set -- "$(dirname "$(realpath "$0")")"/*/
mapfile -t STORES < <(realpath "$@")
# shellcheck source=tests/stored/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

# Each item prints the facts that must stay the same. All other output goes to its log.
run() { ns "$@" >&2; }
json() { ns "$@" --json | tee -a /dev/stderr; }
one=--set=device.threads=1
balances() { json ledger show "$1" | python3 -c 'import json, sys
it = json.load(sys.stdin)
print(it["at"], it["balance"], *(it["supply"][key] for key in ("minted", "liquid", "deposited", "burnt")))
for member in it["members"]: print(*(member[key] for key in ("seat", "key", "state", "votes", "shares", "deposit", "balance")))'; }
# resume RUN: its state, its log, its replay, the state with which it ends, and the weights of its export.
resume() {
  json verify "$1" | get state_hash
  [ "$1" = runs/private ] || run audit "$1" --all $one
  run train --resume "$1" --set train.stop_after=0
  json verify "$1" | get state_hash
  run export "$1" "/mnt/out/${1##*/}" --dtype master; json eval "/mnt/out/${1##*/}" book.txt --sequences 2 --seq-len 16 $one | get loss
}
# audited EXPORT ARGUMENTS: the hash of its manifest, and an audit with the exit code 0.
# Only the tensors of manifest 1 can be compared, so its audit ends with 2, and must find those equal.
audited() {
  json verify "./$1" | get manifest
  local manifest=$1/provenance.json code=0; [ -d "$1" ] || manifest=$1.provenance.json
  if [ "$(get version < "$manifest")" != "version 1" ]; then run audit "./$1" "${@:2}" $one; return; fi
  ns audit "./$1" "${@:2}" $one > /mnt/out/audit || code=$?
  cat /mnt/out/audit >&2; echo "exit $code"; grep -oE '^equal +the tensors' /mnt/out/audit | tr -s ' '
}
loaded() { json eval "$1" book.txt --sequences 2 --seq-len 16 $one | get loss; }
# What an export hands on to a model that is derived from it.
lineage() { run export "./$1" "/mnt/out/derived-${1##*/}"; get lineage.privacy lineage.volunteer_updates < "/mnt/out/derived-${1##*/}/provenance.json"; }
start_bern() {
  local goal=$(($(last_round) + 2))
  neuroshard federation start bern $one >&2 & node=$!; trap 'stop $(jobs -p)' EXIT
  is_settled() { has_round "$goal" || ! kill -0 "$node" 2> /dev/null; }; within 90 is_settled; has_round $goal
}

key() { ns key publisher; ns key bern; ns key volunteer; }
config_file() { run train data/book --config run.toml --out /mnt/out/new; }
config_file_of_a_run() { run plan --config runs/finished/config.toml --out /mnt/out/again; }
config_file_of_a_federation() { run federation create --config federation.toml --dir /mnt/out/founder --no-start; }
dataset() { json verify data/book --trust "$(ns key publisher)" | get root signed_by; }
dataset_of_chats() { json verify data/chats | get root; }
inclusion_proof() { json verify sequence.proof --trust "$(get root < data/book/manifest.json | cut -d ' ' -f 2)" | get root; }
checkpoint() { loaded runs/finished/checkpoints/00000004; }
export_loads() { loaded ./exports/hf; }
export_audit() { audited exports/hf --data book.txt; }
export_as_gguf() { audited exports/model.gguf --data book.txt; }
export_converted() { audited exports/converted --from ./exports/hf; }
export_merged() { audited exports/merged --data chats.jsonl --from ./exports/hf; }
export_private() { json verify ./exports/private | get manifest; lineage exports/private; }
adapter_loads() { loaded ./exports/adapter; }
adapter_audit() { audited exports/adapter --data letters.txt --from /mnt/stored/exports/hf; }
completion() { run audit answer.json --model runs/finished $one; run audit answer.sse --model runs/finished $one; }
run_as_parent() { run train letters.txt --from runs/finished --out /mnt/out/child --steps 2; }
run_grown() { resume runs/grown; }
run_adamw() { resume runs/adamw; }
run_muon_on_raw_text() { resume runs/raw; }
run_mixture() { resume runs/mixture; }
run_private() { resume runs/private; }
run_lora() { resume runs/lora; }
run_on_stories() { resume stories/run; }
run_of_a_pool() {
  cp runs/pooled.pool/invitation /mnt/out/pool-invitation; json status /mnt/out/pool-invitation | get admits
  run pool start --listen 127.0.0.1:4921 --advertise 127.0.0.1:4921 --memory 256MiB train --resume runs/pooled --set train.stop_after=0
  json verify runs/pooled | get state_hash; sha256sum < runs/pooled.pool/key
}
# A tuning file belongs to one instruction set, so only its parameters and their format are checked here.
tuning_file() {
  run bench --config run.toml --quick --sweep /mnt/out/own.toml
  { grep '^device' /mnt/out/own.toml; grep -v '^device' tuning.toml; } > /mnt/out/tuning.toml
  run bench --config run.toml --quick --set device.tuning=/mnt/out/tuning.toml
}
# Another or a busy machine gives no verdict, and so any exit code. The new result is written only if the old one was read.
bench_result() { run bench --config run.toml --op rmsnorm --seconds 1 --against bench.json --json /mnt/out/bench.json || true; [ -s /mnt/out/bench.json ]; }
genesis_file() { json status archive/genesis.toml | get federation; }
fraud_proof() { json verify fraud.proof | get key span_start federation; }
chain_file() { json verify archive/chain --trust archive/genesis.toml | get federation ledger; }
archive() { run audit ./archive --member anna --sample 2 $one; }
export_of_a_federation() { audited exports/federation --data ./archive book.txt --trust archive/genesis.toml; }
export_of_a_site() { json verify ./exports/site | get manifest; }
finished_member() { json verify anna | get ledger; loaded anna; }
balances_and_deposits() { balances anna; balances bern; }
successor() { run federation create --continue anna --dir /mnt/out/next --no-start --tokens 100000; json status /mnt/out/next/genesis.toml | get settings.balances; }
volunteers_model() { loaded ./volunteer; }
members_model() { loaded bern; run export bern /mnt/out/bern; lineage ../out/bern; }
member_resumes() { start_bern; }
signed_payment() { start_bern; run ledger submit bern payment; }
customers_credit() {
  start_bern; neuroshard serve bern --key bern --price 20 --charge-all >&2 &
  within 60 post '{"prompt": "the", "max_tokens": 6}' /mnt/out/paid.json "$(cat customer-key.txt)"
}
volunteer_resumes() {
  start_bern; local before; before=$(ls volunteer/spool/history/snapshots)
  neuroshard join --dir volunteer >&2 &
  has_followed() { [ "$(ls volunteer/spool/history/snapshots)" != "$before" ]; }; within 90 has_followed
}
invitation() { start_bern; run join invitation.txt --dir /mnt/out/jena --name jena --no-start; }

ITEMS=$(sed -nE '/^key\(\)/,/^ITEMS=/ s/^([a-z_]+)\(\) .*/\1/p' "$0")
open=0 all=0
for store in "${STORES[@]}"; do
  cd /mnt && rm -rf stored out && mkdir stored out && tar -xpJf "$store/files.tar.xz" --no-same-owner -C stored && cd stored || exit 2
  for item in $ITEMS; do
    expected=$store/expected/$item; log=/mnt/${store##*/}-$item.log
    [ -e "$expected" ] || [ -n "${RECORD:-}" ] || continue # That release could not make this item.
    [[ "${store##*/} $item" =~ ${ONLY:-} ]] || continue
    all=$((all + 1))
    (set -e -o pipefail; $item) > /mnt/facts 2>> "$log"; code=$?
    [ $code = 0 ] && [ -n "${RECORD:-}" ] && mkdir -p "$store/expected" && cp /mnt/facts "$expected"
    if [ $code != 0 ]; then echo "LOST   ${store##*/} $item: $(grep -m 1 -oE '^(error|verdict).*|"reason": ?"[^"]*' "$log" | cut -c 1-240)"
    elif ! cmp -s /mnt/facts "$expected"; then echo "WRONG  ${store##*/} $item: $(diff "$expected" /mnt/facts 2>&1 | grep -v '^[0-9-]' | tr '\n' ' ' | cut -c 1-240)"
    else echo "opens  ${store##*/} $item"; open=$((open + 1)); fi
  done
done
echo "$open of $all open"; [ $open = $all ]
