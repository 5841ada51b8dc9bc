#!/usr/bin/env bash
# Measures what a volunteer downloads in a round, beside few and beside many other members. It fails if the two differ
# by more than 10%.
#
#   scripts/bench/volunteer_traffic.sh [FEW] [MANY] [ROUNDS]      the default is 3, 24 and 6
#
# A sixth of the other members, but at least two, are validators that train. The rest are volunteers of one host. The model
# has 3.4 million parameters, unless SETTINGS has other settings of the genesis file. The kernel counts every UDP packet
# that reaches the volunteer, with its headers, so the result includes blocks, contacts, acknowledgements and
# keep-alives.
#
# NEUROSHARD names the program; the default is the release build. With KEEP=1 the directories and logs stay in TMPDIR.
# It needs nft, ip, ss, python3 and a user namespace.
set -euo pipefail
cd "$(dirname "$0")/../.."
export NEUROSHARD=${NEUROSHARD:-$PWD/target/release/neuroshard}
[ -x "$NEUROSHARD" ] || { echo "$NEUROSHARD is missing: cargo build --release" >&2; exit 1; }

if [ "${1:-}" != --measure ]; then
  # Each federation has a network of its own, and its processes end with it.
  measure() { unshare --map-root-user --net --pid --fork --mount-proc --kill-child "$BASH" scripts/bench/volunteer_traffic.sh --measure "$@"; }
  few=$(measure "${1:-3}" "${3:-6}")
  many=$(measure "${2:-24}" "${3:-6}")
  echo "the download per round changes by $(python3 -c "print(f'{$many / $few - 1:+.1%}')")"
  [ $((many * 10)) -le $((few * 11)) ] && [ $((many * 10)) -ge $((few * 9)) ]
  exit
fi

others=$2 rounds=$3
invited=$((others / 6 > 2 ? others / 6 : 2))
volunteers=$((others - invited + 1))
work=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null; wait 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT
cd "$work"
ip link set lo up mtu 1500 gso_max_segs 1

# status MEMBER EXPRESSION: evaluates a Python expression in the member's status, which is `s`.
status() { python3 -S -c "import json; s = json.load(open('$1/status.json')); print($2)" 2>/dev/null || echo 0; }
# await MEMBER CONDITION
await() {
  local deadline=$((SECONDS + 900))
  until [ "$(status "$1" "int($2)")" = 1 ]; do
    [ $SECONDS -lt $deadline ] || { echo "$1 has not reached: $2" >&2; tail "$1.log" >&2; exit 1; }
    sleep 0.5
  done
}

arguments=()
for setting in model.width=256 model.layers=4 model.heads=4 model.kv_heads=4 model.ffn=736 model.vocab=264 \
  train.seq_len=8 train.batch_sequences=1 train.eval_sequences=1 train.steps=1000000 outer.inner_steps=2 \
  federation.span_steps=64 federation.snapshot_rounds=32 federation.audit_percent=0 ${SETTINGS:-}; do
  arguments+=(--set "$setting")
done
for n in $(seq "$invited"); do arguments+=(--member "m$n=$("$NEUROSHARD" key "m$n")@127.0.0.1:$((21000 + n))"); done
"$NEUROSHARD" federation create --out federation.toml "${arguments[@]}" >/dev/null
for n in $(seq "$invited"); do
  "$NEUROSHARD" join federation.toml --dir "m$n" --no-start >/dev/null 2>&1
  "$NEUROSHARD" federation start "m$n" --only node --dashboard off --no-archive >"m$n.log" 2>&1 &
done
await m1 "s['phase'] == 'training'"
address=$("$NEUROSHARD" federation invite m1 --volunteer public --places "$volunteers" --yes 2>/dev/null | tail -1 | awk '{ print $NF }' | tr -d "'")
for n in $(seq 2 "$invited"); do
  await "m$n" "s['amendments'] or bool(s['proposals'])"
  id=$(status "m$n" "s['proposals'][0]['id']")
  [ "$id" = 0 ] || "$NEUROSHARD" federation vote "m$n" "$id" --yes >/dev/null 2>&1 || true
done
await m1 "s['amendments']"
for n in $(seq "$volunteers"); do
  "$NEUROSHARD" join "$address" --dir "v$n" --threads 1 >"v$n.log" 2>&1 &
  measured=${measured:-$!}
done
for n in $(seq "$invited"); do
  "$NEUROSHARD" federation start "m$n" --only trainer --set device.threads=1 >"m$n.trainer.log" 2>&1 &
done

# The measurement begins once all are seated, and the volunteer has caught up.
await v1 "len(s['members']) == $others + 1 and s['next_round'] == s['round']"
# It has one port for IPv4 and one for IPv6.
ports=$(ss -Huanp | awk -v pid="pid=$measured," 'index($0, pid) { sub(/.*:/, "", $4); print $4 }' | sort -u | paste -sd,)
nft "add table inet lab; add chain inet lab in { type filter hook input priority 0; };
  add rule inet lab in udp dport { $ports } counter"
# after_step ROUND: the bytes and the seconds so far, once the volunteer has the steps of all earlier rounds.
after_step() {
  await v1 "s['next_round'] >= $1"
  echo "$(status v1 "s['next_round']") $(nft list chain inet lab in | grep -oP 'bytes \K[0-9]+') $SECONDS"
}
read -r first bytes_before begun < <(after_step $(($(status v1 "s['next_round']") + 1)))
read -r last bytes_after ended < <(after_step $((first + rounds)))
per_round=$(((bytes_after - bytes_before) / (last - first)))
updates=$(status m1 "round(sum(len(r['counted']) for r in s['rounds'] if $first <= r['round'] < $last) / ($last - $first), 1)")
echo "beside $others members ($invited invited): $per_round bytes in each of $((last - first)) rounds," \
  "which took $((ended - begun)) s in all and had $updates updates each;" \
  "a step has $(stat -c %s v1/spool/history/steps/* | tail -1) bytes" >&2
echo "$per_round"
