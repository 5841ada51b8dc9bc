#!/usr/bin/env bash
# Does a federation pay off? Two institutions continue an imported model on their own texts, first together and then each
# alone for the same wall-clock time, with one core each. Prints every command, and the held-out losses.
#
#     scripts/studies/consortium.sh ARCHIVE BASE_TEXT BERNS_TEXT JENAS_TEXT [TOKENS]
#
# ARCHIVE is from scripts/release.sh. The imported model is first trained on BASE_TEXT. The last twentieth of each
# institution's text is never given to it. Each institution has a network namespace, and Jena's firewall allows only
# outgoing TCP 443. Needs root, two cores, iproute2 and nftables, and about twenty minutes for the default of 4M tokens.
set -euo pipefail
[[ $# == [45] ]] || { sed -n '2,/^set /s/^# \?//p' "$0"; exit 2; }
if [ $$ != 1 ]; then
  # Every process and namespace ends with this script.
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  WORK=${KEEP:-$work} unshare --pid --fork --kill-child --mount-proc --net bash "$0" "$@"
  exit
fi
trap 'exit 130' INT TERM # The first process of a namespace ignores signals without a handler.
tokens=${5:-4000000}
mkdir -p "$WORK"/{bern,jena} /run/netns
tar -xf "$1" -C "$WORK" --strip-components=1
cp "$2" "$WORK/base.txt"
for site in bern jena; do
  held_out=$(($(wc -l <"$3") / 20))
  head -n "-$held_out" "$3" >"$WORK/$site/text.txt"
  tail -n "$held_out" "$3" >"$WORK/$site-test.txt"
  shift
done
cd "$WORK"
PATH=$PWD/bin:$PATH

mount -t tmpfs tmpfs /run/netns
ip netns add bern
ip netns add jena
ip link add eth0 netns bern type veth peer name eth0 netns jena
declare -A core=([bern]=0 [jena]=1)
for site in bern jena; do
  ip -n $site address add "192.0.2.$((core[$site] + 1))/24" dev eth0
  ip -n $site link set eth0 up
  ip -n $site link set lo up
done
ip netns exec jena nft 'table inet campus { chain out { type filter hook output priority 0; policy drop;
  oifname lo accept; tcp dport 443 accept; }; }'

exec 3>&1
# at SITE ARGUMENTS...: an operator's command.
at() {
  echo "$1\$ neuroshard ${*:2}" >&3
  (cd "$1" && exec ip netns exec "$1" taskset -c "${core[$1]}" neuroshard "${@:2}")
}
# wait_for PATTERN FILE: prints the last match, once there is one.
wait_for() {
  local end=$((SECONDS + 600))
  until grep -sEo "$1" "$2" | tail -n 1 | grep .; do
    ((SECONDS < end)) || { echo "no \"$1\" in $2:" && tail "$2" && exit 1; } >&2
    sleep 0.2
  done
}
# vote SITE: with the command that its node's log shows.
vote() { at "$1" federation vote --yes "$1" "$(wait_for 'federation vote \S+ [0-9a-f]+' "$1/node.log" | cut -d' ' -f4)" | tail -n 1; }

echo "== the model that they start from"
neuroshard prepare base.txt --out base.data --vocab-size 2048 >base.log 2>&1
neuroshard train --out base --set data.dir=base.data --set=model.{width=128,layers=4,heads=4,ffn=384,vocab=2048} \
  --set train.seq_len=128 --set train.tokens=1500000 >>base.log 2>&1
neuroshard export base base-hf | grep weights

echo "== together"
SECONDS=0
job=(--set train.seq_len=128 --set train.batch_sequences=32 --set optim.kind=muon --set optim.lr=0.004)
at bern federation create --out federation.toml --dir bern --from ../base-hf text.txt "${job[@]}" \
  --set "train.tokens=$tokens" --set outer.inner_steps=10 >bern/genesis.log 2>&1
at bern federation start bern --only node --relay 443 >bern/node.log 2>&1 &
wait_for . bern/bern/status.json >/dev/null
# Jena needs a vote to propose its data.
at bern federation invite bern --votes 1 --yes >jena/invitation.txt 2>bern/invite.log
at jena join invitation.txt --dir jena --name jena --no-start >>jena/node.log 2>&1
at jena federation start jena --only node >>jena/node.log 2>&1 &
wait_for dashboard jena/node.log >/dev/null
wait_for . jena/jena/status.json >/dev/null
at jena federation propose jena --data text.txt >jena/propose.log 2>&1
vote bern
for site in bern jena; do
  at $site federation start $site --only trainer >$site/trainer.log 2>&1 &
  trainers+=($!)
done
# A round of both has 81,920 tokens. Halfway, they undo the last rounds and lower the rate.
round=$((tokens / 81920 / 2))
wait_for "^round +$round " bern/trainer.log >/dev/null
: >jena/node.log
at bern federation propose bern --rollback $round --set optim.lr=0.003 | sed -n 2,3p
vote jena
for trainer in "${trainers[@]}"; do wait "$trainer"; done
at jena export jena ../together-hf | head -n 1
seconds=$SECONDS
pkill neuroshard

echo "== alone, for $seconds s"
# alone SITE RUN TOKENS: prints the seconds that it took.
alone() {
  local begun=$EPOCHREALTIME
  at "$1" train --out "../$2" --from ../base-hf --set data.dir=data "${job[@]}" --set "train.tokens=$3" >"$2.log" 2>&1
  awk "BEGIN { print $EPOCHREALTIME - $begun }"
}
for site in bern jena; do
  (
    at $site prepare text.txt --out data --tokenizer ../base-hf/tokenizer.json >/dev/null 2>&1
    # The schedule must know the length, so a short run measures the speed.
    budget=$(awk "BEGIN { printf \"%d\", 400000 * $seconds / $(alone $site $site-probe 400000) }")
    echo "$site: $budget tokens in $(alone $site $site-alone "$budget") s"
  ) &
done
wait

printf '\n%-12s %12s %12s\n' "loss (nats)" "Bern's text" "Jena's text"
loss() { neuroshard eval "$1" "$2-test.txt" --json | grep -o '"loss": *[0-9.]*' | head -n 1 | grep -o '[0-9.]*$'; }
for run in base-hf bern-alone jena-alone together-hf; do
  printf '%-12s %12.4f %12.4f\n' $run "$(loss $run bern)" "$(loss $run jena)"
done
