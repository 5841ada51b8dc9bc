#!/usr/bin/env bash
# Measures federations whose members are all on this machine.
#
#   scripts/bench/federation.sh rest [NODES]                            CPU time and memory of nodes without trainers
#   scripts/bench/federation.sh rounds [ROUNDS] [NODES] [SETTINGS...]   memory of nodes after many rounds
#   scripts/bench/federation.sh links [MBIT] [ROUNDS] [SETTINGS...]     how much of the time trainers compute when a
#                                                                         round trip takes 50 ms
#   scripts/bench/federation.sh size [SETTINGS...]                      memory, CPU time and disk of four members over a
#                                                                         whole run; with CHEAT=KIND the last one cheats
#   scripts/bench/federation.sh deaths [SETTINGS...]                    how soon a dead node is noticed, and counts again
#   scripts/bench/federation.sh flood [MBIT] [SECONDS] [SOURCES]        rounds, memory and CPU time while one of four
#                                                                         validators is flooded with handshakes
#
# SETTINGS are those of a genesis file, such as model.preset=tiny, or flags of `federation create`, such as --mbit=100.
# NEUROSHARD names the program; the default is the release build.
# `flood` also needs FLOOD, by default from: cargo build --release -p neuroshard-node --example flood
# `links` and `deaths` have a host for each member, so they need what scripts/lab/federation.sh needs.
set -euo pipefail
cd "$(dirname "$0")/../.."
export NEUROSHARD=${NEUROSHARD:-$PWD/target/release/neuroshard}
[ -x "$NEUROSHARD" ] || { echo "$NEUROSHARD is missing: cargo build --release" >&2; exit 1; }

FLOOD=${FLOOD:-$PWD/target/release/examples/flood}
version=$(sed -nE 's/.*const VERSION: u32 = ([0-9]+);/\1/p' crates/node/src/p2p/endpoint.rs)

what=${1:-}
[ "$what" != flood ] || [ -x "$FLOOD" ] || { echo "$FLOOD is missing: see the top of $0" >&2; exit 1; }
case $what in
  links | deaths)
    if [ -z "${NETLAB:-}" ]; then
      . scripts/requirements.sh
      require network || exit 1
      NETLAB_SECS=3600 tests/lab/netlab.sh 4 scripts/bench/federation.sh "$@"
      exit
    fi ;;
  rest | rounds | size | flood) ;;
  *) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
esac
shift

# Nodes wait for their disk at every vote, which would distort the rounds of tiny models.
if [ -d /dev/shm ] && [ "$what" != size ] && [ "$what" != links ]; then export TMPDIR=/dev/shm; fi
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# on MEMBER COMMAND...: on the member's host, if it has one. Use only with &.
on() {
  local member=$1
  shift
  if [ -n "${NETLAB:-}" ]; then exec "$NETLAB/host" "$member" "$@"; else exec "$@"; fi
}
address() { if [ -n "${NETLAB:-}" ]; then echo "10.77.0.${1#n}:4919"; else echo "127.0.0.1:$((21000 + ${1#n}))"; fi; }

# genesis COUNT SETTINGS...: keys and a genesis file.
genesis() {
  local member setting arguments=()
  members=()
  for member in $(seq -f 'n%.0f' "$1"); do
    members+=("$member")
    arguments+=(--member "$member=$("$NEUROSHARD" key "$member")@$(address "$member")")
  done
  shift
  for setting; do
    case $setting in --*) arguments+=("$setting") ;; *) arguments+=(--set "$setting") ;; esac
  done
  "$NEUROSHARD" federation create --out federation.toml "${arguments[@]}" >/dev/null
}

# Connection events are logged at once; the status is only updated once a second.
start_node() {
  "$NEUROSHARD" join federation.toml --dir "$1" --no-start >/dev/null
  RUST_LOG=neuroshard_node::p2p=debug on "$1" \
    "$NEUROSHARD" federation start --only node "$1" --dashboard off --no-archive >>"$1.node.log" 2>&1 &
}
# Each line of its log ends with the time in seconds.
start_trainer() {
  local cheat=()
  [ -z "${CHEAT:-}" ] || [ "$1" != n4 ] || cheat=(--cheat "$CHEAT")
  on "$1" "$NEUROSHARD" federation start "$1" --only trainer --set device.threads=1 --set parallel.oversubscribe=true "${cheat[@]}" \
    > >(while read -r line; do echo "$line $EPOCHREALTIME"; done >"$1.log") 2>&1 &
}
begin() { for member in "${members[@]}"; do start_node "$member"; start_trainer "$member"; done; }

status() { sed -nE "s/^  \"$2\": ([0-9]+),?\$/\1/p" "$1/status.json" 2>/dev/null | grep . || echo 0; }
# until_round MEMBER ROUND: waits until a node has completed this many rounds.
until_round() { until [ "$(status "$1" next_round)" -ge "$2" ]; do sleep 0.05; done; }
now_ms() { date +%s%3N; }
nodes() { pgrep -f "^$NEUROSHARD federation start --only node ${1:-n}"; }
# CPU time of all nodes, or of one, in hundredths of a second, and the range of their resident memory in MB.
ticks() { for node in $(nodes "$@"); do awk '{ print $14 + $15 }' "/proc/$node/stat"; done | awk '{ sum += $1 } END { print sum }'; }
memory() {
  for node in $(nodes); do awk '/^VmRSS/ { print int($2 / 1024) }' "/proc/$node/status"; done | sort -n |
    sed -n '1p;$p' | paste -sd' ' | sed 's/ / to /; s/$/ MB/'
}

# The fraction of time that each trainer spent computing, excluding its first round.
computed() {
  awk '/ trainer: round .* computed/ {
      if (!seen[FILENAME]++) { first[FILENAME] = $NF; next }
      for (i = 1; i < NF; i++) if ($i == "computed") computed[FILENAME] += $(i + 1)
      last[FILENAME] = $NF
    }
    END {
      for (file in computed) {
        all = last[file] - first[file]
        printf "%s: %d rounds of %.1f s, computed %.1f%% of the time\n", substr(file, 1, 2), seen[file] - 1,
          all / (seen[file] - 1), 100 * computed[file] / all
      }
    }' n?.log | sort
}

# usage PID: a process's peak memory, CPU time and bytes written so far.
usage() {
  awk '/^VmHWM/ { peak = $2 * 1024 } /^write_bytes/ { written = $2 } FILENAME ~ /stat$/ { cpu = ($14 + $15) / 100 }
    END { printf "peak memory %.0f MB, %.1f CPU seconds, %.0f MB written\n", peak / 1e6, cpu, written / 1e6 }' \
    "/proc/$1/status" "/proc/$1/io" "/proc/$1/stat"
}

# losses MEMBER KEY: how often a node has lost its connection to a member.
losses() { grep -ac "peer $2: the peer is silent" "$1.node.log" || true; }

# A model whose rounds take almost no compute, so that the nodes set the pace.
toy=(model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 model.vocab=264 model.tied=true
  train.steps=10000000 train.seq_len=16 train.batch_sequences=2 train.eval_sequences=2 optim.schedule=constant outer.inner_steps=2)

case $what in
  rest)
    genesis "${1:-16}" model.preset=nano
    for member in "${members[@]}"; do start_node "$member"; done
    # Waits for peer discovery.
    sleep 60
    before=$(ticks)
    sleep 30
    awk -v ticks=$(($(ticks) - before)) -v nodes=${#members[@]} -v memory="$(memory)" 'BEGIN {
      printf "%d nodes at rest: each takes %.2f%% of a core, and %s\n", nodes, ticks / nodes / 30, memory }'
    ;;
  rounds)
    rounds=${1:-1000} nodes=${2:-4}
    shift $(($# < 2 ? $# : 2))
    genesis "$nodes" "${toy[@]}" "$@"
    begin
    for part in 10 5 2 1; do
      until_round n1 $((rounds / part))
      echo "after $((rounds / part)) rounds and $SECONDS s: $(memory)"
    done
    # A node computes its states with its next snapshot.
    until_round n1 $((rounds + 18))
    for member in "${members[@]}"; do
      awk -v round=$((rounds - 1)) '/"round":/ { now = $2 + 0 } /"outer_state":/ && now == round { print $2 }' \
        "$member/status.json"
    done | sort | uniq -c | awk '{ print "have the same weights after round '$((rounds - 1))': " $1 }'
    ;;
  links)
    rate=${1:-100} rounds=${2:-5}
    shift $(($# < 2 ? $# : 2))
    "$NETLAB/ctl" set all delay=12.5 rate="$rate"
    genesis 4 "$@"
    grep -E '^(kind|inner_steps|overlap_steps|span_steps|snapshot_rounds) ' federation.toml | paste -sd,
    begin
    until_round n1 "$rounds"
    echo "$rate Mbit/s, a round trip of 50 ms, $*"
    computed
    "$NETLAB/ctl" stat | awk '{ printf "%s: sent %.2f MB\n", $1, $3 / 1e6 }'
    ;;
  size)
    genesis 4 "$@"
    "$NEUROSHARD" plan --config <(sed '/^\[\[members/,$d' federation.toml) --members 4 | grep -A 3 '^for the federation'
    begin
    most=0 trainer=$(jobs -p | sed -n 2p)
    until grep -qs '"phase": "finished"' n1/status.json; do
      used=$(du -sb n1 2>/dev/null | cut -f 1 || true)
      [ "$used" -le "$most" ] || most=$used
      usage "$trainer" >trainer.new 2>/dev/null && ! grep -q 'memory 0 MB' trainer.new && mv trainer.new trainer.usage
      sleep 1
      # A span may be drawn or challenged after the trainers have ended, and a dispute needs both parties.
      for member in "${members[@]}"; do
        pgrep -f "^$NEUROSHARD federation start $member( --only trainer |$)" >/dev/null ||
          "$NEUROSHARD" federation start "$member" --only auditor >>"$member.log" 2>&1 &
      done
    done
    echo "$(status n1 next_round) rounds in $SECONDS s; the directory of n1 had at most $((most / 1000000)) MB"
    echo "node of n1: $(usage "$(nodes "n1 ")")"
    echo "trainer of n1: $(cat trainer.usage)"
    grep -H 'audit' n?.log || true
    for member in "${members[@]}"; do
      for _ in $(seq 60); do grep -qE '"phase": "(finished|removed)"' "$member/status.json" || sleep 1; done
      echo "$member: $(grep -E '^  "(phase|outer_state)"' "$member/status.json" | tr -d ' \n')"
    done
    "$NEUROSHARD" status n1
    ;;
  deaths)
    genesis 4 "$@"
    begin
    key=$("$NEUROSHARD" key n2)
    until_round n1 4
    for _ in 1 2 3; do
      round=$(status n1 next_round) before=$(losses n1 "$key") killed=$(now_ms)
      kill -9 "$(nodes "n2 ")"
      until [ "$(losses n1 "$key")" -gt "$before" ]; do sleep 0.02; done
      noticed=$(now_ms)
      start_node n2
      until_round n2 $((round + 1))
      echo "in round $round: noticed after $((noticed - killed)) ms; up to date $(($(now_ms) - noticed)) ms after its start"
      until_round n1 $((round + 6))
    done
    "$NEUROSHARD" status n1 | grep '^ *round'
    ;;
  flood)
    mbit=${1:-20} seconds=${2:-30} sources=${3:-1}
    genesis 4 "${toy[@]}"
    begin
    until_round n1 10
    victim=$(nodes "n1 ")
    federation=$(sed -nE 's/^  "federation": "(.*)",$/\1/p' n1/status.json)
    first_kib=$(awk '/^VmRSS/ { print $2 }' "/proc/$victim/status")
    # The quiet periods on both sides show how much the rate varies anyway.
    for mode in none silent retries complete none; do
      round=$(status n1 next_round) cpu=$(ticks "n1 ") flood=
      if [ $mode = none ]; then
        sleep "$seconds"
      else
        flood=$("$FLOOD" $mode "$(address n1)" "$("$NEUROSHARD" key n1)" "neuroshard/requests/$version/$federation" \
          "$mbit" "$seconds" "$sources")
      fi
      awk -v mode=$mode -v seconds="$seconds" -v rounds=$(($(status n1 next_round) - round)) -v cpu=$(($(ticks "n1 ") - cpu)) \
        -v first="$first_kib" -v load="$(cut -d ' ' -f 1 /proc/loadavg)" -v flood="$flood" '/^VmHWM/ {
          printf "%-8s %.2f rounds/s, %.2f CPU seconds/s, peak +%.1f MiB, load %s  %s\n", mode, rounds / seconds,
            cpu / 100 / seconds, ($2 - first) / 1024, load, flood }' "/proc/$victim/status"
    done
    ;;
esac
