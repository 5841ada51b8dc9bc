#!/usr/bin/env bash
# The whole life of a federation, with the commands of docs/GENESIS.md, FEDERATION.md, NEURO.md and SERVE.md.
#
#     scripts/two-universities.sh [short] [DIR]
#
# Bern and Jena each have a login node behind a firewall, and a real Slurm with two compute nodes. A laptop behind NAT
# joins, and Mallory, who lies later. Then much goes wrong: the list is at the end of this file. It takes an hour, in which
# a link is cut for ten minutes. `short` has the same events without the waiting, and is part of scripts/test.sh.
#
# Needs root. DIR keeps all folders and logs. NEUROSHARD names the program (default: the development build), TEXT a folder
# of texts (default: the pages of this project), and PYTHON a Python with transformers. Prints `N passed, M failed`.
set -uo pipefail
project=$(realpath "$(dirname "$0")/..")

if [ "${1:-}" != inside ]; then
  export TOTAL_SECS=3600 CUT_SECS=600 DOWN_SECS=120 DELAY_MS=25 NEUROSHARD WORK TEXT
  if [ "${1:-}" = short ]; then
    TOTAL_SECS=0 CUT_SECS=0 DOWN_SECS=0 DELAY_MS=1
    shift
  fi
  [[ $# -le 1 && ${1:-} != -* ]] || { sed -n '2,/^set /s/^# \?//p' "$0"; exit 2; }
  . "$project/scripts/requirements.sh"
  require_lab && require_network && require_firewalls || exit 0
  if [ -z "${NEUROSHARD:-}" ]; then
    (cd "$project" && cargo build --locked --bins --example netsim) || exit 1
    NEUROSHARD=$project/target/debug/neuroshard
  fi
  NEUROSHARD=$(realpath "$NEUROSHARD")
  [ -z "${TEXT:-}" ] || TEXT=$(realpath "$TEXT")
  [[ ${PYTHON:-} != */* ]] || PYTHON=$(realpath -s "$PYTHON")
  if [ $# = 1 ]; then
    mkdir "$1" && WORK=$(realpath "$1") || exit 1
  else
    WORK=$(mktemp -d)
    trap 'rm -rf "$WORK"' EXIT
    export IN_MEMORY=yes
  fi
  NETLAB_SECS=$((TOTAL_SECS + 1200)) "$project/tests/lab/netlab.sh" 5 "$project/scripts/two-universities.sh" inside
  exit
fi

. "$project/tests/lab/checks.sh"
. "$project/tests/lab/sites.sh"
[ -z "${IN_MEMORY:-}" ] || mount -t tmpfs tmpfs "$WORK"
cd "$WORK" || exit 1
mkdir bin bern jena laptop mallory newcomer
ln -s "$NEUROSHARD" bin/neuroshard
# Ranks talk over sockets. Those of MPI would wait with busy cores, and all sites share this machine.
export PATH=$WORK/bin:$PATH SCRIPTS=$project/slurm LAUNCH=plain SETS=parallel.oversubscribe=true
declare -A host=([bern]=n1 [jena]=n2 [laptop]=laptop [mallory]=n4 [newcomer]=n5) key process job

# A model of some ten thousand weights. Audits are frequent, so that a stake is earned in some rounds.
KEPT=12
SETTINGS=(model.width=24 model.layers=2 model.heads=3 model.kv_heads=1 model.ffn=64 model.tied=true numerics.profile=f32
  train.steps=1000000 train.seq_len=16 train.batch_sequences=2 parallel.shards=2 optim.warmup_steps=10
  outer.inner_steps=2 codec.kind=sign federation.admission=open federation.audit_percent=20
  federation.kept_exchanges="$KEPT" federation.round_s=1 federation.max_growths=1)

# become MEMBER COMMAND...: this shell becomes a command of the member's operator, on its machine and in its folder.
become() { cd "$1" && SLURM_CONF=$WORK/slurm-$1/slurm.conf exec "$NETLAB/host" "${host[$1]}" "${@:2}"; }
at() { (become "$@"); }

# start MEMBER PART ARGUMENTS...: starts the program in the background, with a log.
start() {
  become "$1" neuroshard "${@:3}" >> "$1/$2.log" 2>&1 &
  process[$1.$2]=$!
}
stop() { kill "${process[$1.$2]}" && within 20 ended "$1" "$2"; }
ended() { ! kill -0 "${process[$1.$2]}" 2> /dev/null; }

# status MEMBER FILTER, ledger MEMBER FILTER: a part of what its node knows. They fail if the part is false or missing.
status() { jq -er "$2" "$1/member/status.json" 2> /dev/null; }
ledger() { neuroshard ledger show --dir "$1/member" --json | jq -er "def atoms: tonumber * 1e9 | round; $2"; }
# holds COMMAND...: for `within`. Nodes write their status twice a second, so it asks no more often.
holds() { "$@" > /dev/null || { sleep 0.5; false; }; }

# counts MEMBER WITNESS: waits until the witness sees an update of the member in a round that has not begun yet.
counts() {
  local since
  within 10 holds status "$2" . && since=$(status "$2" '.exchange + 2') &&
    within 30 holds status "$2" "any(.exchanges[]; .exchange >= $since and any(.counted[]; . == \"${key[$1]}\"))"
}

# A status has only the last rounds. So this collects the hash that each node has had after each round.
note_hashes() {
  jq -r '.exchanges[] | "\(.exchange) \(.outer_state)"' ./*/member/status.json 2> /dev/null | sort -u >> hashes
}
pause_until() { while [ $SECONDS -lt "$1" ]; do sleep 10; note_hashes; done; }

submit() {
  job[$1]=$(at "$1" sbatch --parsable --nodes=2 --cpus-per-task=1 --exclusive --time=40 "$SCRIPTS/trainer.sbatch" member)
}
job_is() { at "$1" scontrol -o show job "${job[$1]}" | grep -qE "$2"; }

# join MEMBER ARGUMENTS...: starts the node of a later member. begin_training MEMBER: starts its trainer.
join() {
  key[$1]=$(at "$1" neuroshard node key --dir member) && start "$1" node node --dir member --name "$1" --data data "${@:2}"
}
begin_training() {
  within 30 grep -qs ^federation "$1/node.log" && start "$1" trainer train --node member --set device.threads=1 "${@:2}"
}

# knocks HOST ADDRESS WORDS: what a host hears when it connects to a port on which nobody listens.
knocks() { [[ $(LC_ALL=C "$NETLAB/host" "$1" timeout 1 bash -c ": < /dev/tcp/$2/9" 2>&1; echo "code $?") = *$3* ]]; }

sites() {
  add_university bern n1 10.77.1 slurm-bern "4919, 8000" && add_university jena n2 10.77.2 slurm-jena 4919 &&
    add_home laptop n3 10.77.3 && "$NETLAB/ctl" set all delay="$DELAY_MS" rate=100 &&
    knocks laptop 10.77.0.4 refused && knocks n4 10.77.0.1 "code 124" && knocks bern1 10.77.0.2 unreachable
}

genesis() {
  local member
  [ -n "${TEXT:-}" ] || cat "$project"/docs/*.md > pages.txt
  at bern neuroshard data prepare "${TEXT:-$WORK/pages.txt}" --out prepared --vocab-size 320 > bern/data.log 2>&1 || return
  for member in bern jena; do key[$member]=$(at $member neuroshard node key --dir member); done
  at bern neuroshard genesis new federation.toml --set data.dir=prepared "${SETTINGS[@]/#/--set=}" \
    --member "bern=${key[bern]}@10.77.0.1:4919" --member "jena=${key[jena]}@10.77.0.2:4919" > bern/genesis.log || return
  # Nobody has the data where the genesis file says.
  for member in "${!host[@]}"; do cp -r bern/prepared "$member/data"; done
  rm -r bern/prepared
  cp bern/federation.toml jena
  for member in bern jena; do
    start $member node node --dir member --genesis federation.toml --data data
    submit $member || return
  done
  counts jena bern && counts bern jena
}

# Jena needs no second member for this if it has earned more than a third of the stake.
accepted() { grep -qs ^federation "$1/node.log" || at bern neuroshard node accept --dir member "${key[$1]}" 2>&1; }

invitations() {
  join laptop --join "$(at bern neuroshard node invite --dir member)" && begin_training laptop && counts laptop jena &&
    join mallory --join "$(at jena neuroshard node invite --dir member)" &&
    within 20 holds accepted mallory && begin_training mallory && counts mallory laptop
}

growth() { within 60 grep -q '^the model grows' bern/node.log && counts jena laptop && counts laptop bern; }

# A requeued job waits two minutes unless it is told otherwise.
runs_again() {
  job_is "$1" 'JobState=RUNNING.* Restarts=[1-9]' && return
  [ "$TOTAL_SECS" != 0 ] || at "$1" scontrol update JobId="${job[$1]}" StartTime=now 2> /dev/null
  sleep 5
  false
}

preemption() {
  at jena sbatch -p high -N2 --exclusive -t5 --wrap "sleep $DOWN_SECS" > /dev/null &&
    within 20 holds job_is jena JobState=PENDING && counts laptop bern && within 90 runs_again jena && counts jena bern
}

# The job of Bern goes on running, and waits for its node.
login_node() {
  "$NETLAB/ctl" cut n1
  { kill -KILL "${process[bern.node]}" && wait "${process[bern.node]}"; } 2> /dev/null
  counts laptop jena && pause_until $((SECONDS + DOWN_SECS)) && "$NETLAB/ctl" heal &&
    start bern node node --dir member && counts bern jena
}

# For so long that the others have forgotten the updates that Jena has missed.
cut_link() {
  local forgotten
  "$NETLAB/ctl" cut n2 && forgotten=$(status bern ".exchange + $KEPT + 2") && pause_until $((SECONDS + CUT_SECS)) &&
    within 60 holds status bern ".next_exchange > $forgotten" &&
    within 10 holds status jena '.phase == "too_few_members"' && "$NETLAB/ctl" heal && counts jena bern
}

liar() {
  local own=".members[] | select(.key == \"${key[mallory]}\")" before
  within 30 holds ledger bern "$own | .earned_stake | atoms > 0" && before=$(ledger bern '.supply.burnt | atoms') &&
    stop mallory trainer && begin_training mallory --lie fewer_steps &&
    within 90 holds ledger bern "[$own] == []" && holds ledger bern "(.supply.burnt | atoms) - $before > 1e9" &&
    within 10 ended mallory trainer && counts laptop jena
}

newcomer() {
  cp bern/federation.toml newcomer && join newcomer --genesis federation.toml && begin_training newcomer &&
    within 90 holds ledger bern ".members[] | select(.key == \"${key[newcomer]}\") | .earned_stake | atoms > 0" &&
    counts newcomer jena
}

# Asks through the proxy of the laptop, and compares the code of the answer.
ask() {
  [ "$(at laptop curl -s --noproxy '*' -o answer.json -w '%{http_code}' http://127.0.0.1:8000/v1/completions \
    -d '{"prompt": "It was", "max_tokens": 8}')" = "$1" ]
}

purchase() {
  at bern neuroshard node model --dir member --out sold > /dev/null && cp -r bern/sold laptop &&
    start bern serve serve sold --encrypted 0.0.0.0:8000 --node member --price 0.002 &&
    within 10 grep -qs ^serves bern/serve.log && start laptop proxy proxy "${key[bern]}@10.77.0.1:8000" --node member &&
    within 10 grep -qs ^serves laptop/proxy.log && ask 402 &&
    at laptop neuroshard ledger transfer --dir member --to bern 0.001 > laptop/transfer.log && within 10 holds ask 200 &&
    at laptop neuroshard audit completion answer.json --model sold > laptop/verify.log &&
    grep -q "^signed by  ${key[bern]}" laptop/verify.log && stop laptop proxy && stop bern serve
}

farewell() {
  local own="select(.key == \"${key[laptop]}\")" earned
  earned=$(ledger bern ".members[] | $own | (.balance | atoms) + (.earned_stake | atoms)") &&
    at laptop neuroshard ledger leave --dir member > laptop/leave.log && within 60 ended laptop node &&
    within 10 holds ledger bern "[.members[] | $own] == [] and (.accounts[] | $own | .balance | atoms >= $earned)" &&
    within 10 ended laptop trainer && counts newcomer bern &&
    holds ledger bern '[.members[].name] | sort == ["bern", "jena", "newcomer"]'
}

same_weights() {
  jq -es 'map([.next_exchange, .outer_state]) | unique | length == 1' {bern,jena,newcomer}/member/status.json
}

one_hash() {
  at bern scancel "${job[bern]}" && at jena scancel "${job[jena]}" && stop newcomer trainer &&
    within 20 holds same_weights && note_hashes && [ -s hashes ] &&
    [ -z "$(sort -u hashes | cut -d ' ' -f 1 | sort | uniq -d)" ] &&
    status bern '"      \(.next_exchange) rounds, \(.height) blocks, weights \(.outer_state)"' &&
    holds status bern "[.caught[].id] | unique == [\"${key[mallory]}\"]"
}

supply() {
  at bern neuroshard ledger export --dir member --out chain > /dev/null &&
    at newcomer neuroshard ledger verify ../bern/chain --genesis federation.toml | sed 's/^/      /' &&
    holds ledger jena '(.supply | map_values(atoms)) as $all |
      $all.minted == ([.accounts[].balance, .members[].stake | atoms] | add) + $all.escrowed + $all.burnt'
}

exported() {
  at newcomer neuroshard node model --dir member --out agreed > /dev/null &&
    at newcomer neuroshard export agreed --hf hf > /dev/null &&
    at newcomer neuroshard eval agreed --sequences 64 --json | holds jq -e '.loss < (320 | log) - 1' || return
  if "${PYTHON:=python3}" -c 'import torch, transformers' 2> /dev/null; then
    at newcomer "$PYTHON" "$project/scripts/hf_loss.py" neuroshard agreed hf data 2> newcomer/transformers.log
  else
    echo "SKIPPED LOUDLY: $PYTHON has no torch and transformers, so nobody else has computed the federation's loss"
  fi
}

# event PERCENT WHAT COMMAND: when so much of the time is over. Each event needs those before it.
event() {
  pause_until $((TOTAL_SECS * $1 / 100))
  EVIDENCE=/dev/null check "$2" "$3"
  note_hashes
  [ $failed = 0 ] || { tail -n 6 ./*/*.log; summary; exit 1; }
}

event 0 "two clusters with firewalls, and a laptop behind NAT" sites
event 0 "genesis; both universities train in jobs on two compute nodes" genesis
event 0 "the laptop and Mallory join with invitations" invitations
event 0 "the model grows" growth
event 5 "a job is preempted, and comes back" preemption
event 15 "a login node dies, and returns" login_node
event 25 "a university is cut off, and catches up" cut_link
event 48 "Mallory begins to lie, is caught, and loses her stake" liar
event 55 "a newcomer earns a stake" newcomer
event 75 "the laptop buys an answer, and verifies it" purchase
event 90 "the laptop leaves with its NEURO" farewell
event 100 "all have had the same weights after every round, and no honest member was punished" one_hash
event 100 "the chain is right, and the money adds up to the atom" supply
event 100 "the model has learnt, and is exported" exported
summary
