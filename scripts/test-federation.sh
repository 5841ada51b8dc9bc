#!/usr/bin/env bash
# A federation of four universities, each on a host of its own behind a firewall. They do what docs/FEDERATION.md says.
# Two of them have no open port, and no connection with each other. Then links are cut, nodes are frozen and killed, and
# a disk is full. What counts: the rounds go on, and all members have the same weights. Prints `N passed, M failed`.
#     scripts/test-federation.sh       NEUROSHARD names the program; none: the development build
set -uo pipefail
cd "$(dirname "$0")/.."

if [ "${1:-}" != inside ]; then
  . scripts/requirements.sh
  require_network || exit 0
  FAKETIME_IS_HERE=
  require_faketime && FAKETIME_IS_HERE=yes
  if [ -z "${NEUROSHARD:-}" ]; then
    # Both at once, as `cargo test` has built them.
    cargo build --locked --bins --example netsim || exit 1
    NEUROSHARD=$PWD/target/debug/neuroshard
  fi
  export NEUROSHARD WORK FAKETIME_IS_HERE
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  NETLAB_SECS=900 tests/lab/netlab.sh 5 scripts/test-federation.sh inside
  exit
fi

. tests/lab/checks.sh
# In memory: nodes wait for their disk at every vote.
mount -t tmpfs tmpfs "$WORK"
cd "$WORK"
EVIDENCE="*.log"
mkdir bin n1 n2 n3 n4 n5
ln -s "$NEUROSHARD" bin/neuroshard
export PATH=$WORK/bin:$PATH
bern=n1 jena=n2 basel=n3 graz=n4 spare=n5
all=($bern $jena $basel $graz)
# This member has a small disk.
mount -t tmpfs -o size=64m tmpfs $jena

# A model with some thousand weights, and rounds of about a second.
SMALL=()
for set in model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 model.vocab=256 model.tied=true \
  train.steps=1000000 train.seq_len=16 train.batch_sequences=2 train.eval_sequences=2 optim.schedule=constant \
  outer.inner_steps=2 outer.correlation=false; do
  SMALL+=(--set "$set")
done

WRONG_CLOCK=()
[ -z "$FAKETIME_IS_HERE" ] || WRONG_CLOCK=(env DONT_FAKE_MONOTONIC=1 faketime -f -1d)

# on HOST COMMAND...: runs a command on a host, in its own folder.
on() { (cd "$1" && exec "$NETLAB/host" "$@"); }

declare -A process
# start HOST node|trainer COMMAND...: the same in the background, with a log.
start() {
  local host=$1 part=$2
  shift 2
  { cd "$host" && exec "$NETLAB/host" "$host" "$@"; } >> "$host.$part.log" 2>&1 &
  process[$host.$part]=$!
}

# send SIGNAL HOST node|trainer
send() { kill "-$1" "${process[$2.$3]}"; }

# ended HOST node|trainer
ended() { ! kill -0 "${process[$1.$2]}" 2> /dev/null; }

status() { (cd "$1" && neuroshard node status --dir member 2>&1); }

# number HOST KEY: a number of its status.
number() { sed -nE "s/^  \"$2\": ([0-9]+),?\$/\1/p" "$1/member/status.json" 2> /dev/null | grep . || echo 0; }

# rounds HOST: the rounds that its node has done, each with the hash of the weights after it.
rounds() {
  awk '/^      "exchange":/ { round = $2 + 0 }
    /^      "outer_state":/ { print round, $2 }' "$1/member/status.json" 2> /dev/null
}

# newest HOST...: the first round that nobody has done.
newest() { for host; do number "$host" next_exchange; done | sort -n | tail -n 1; }

# agree ROUND HOST...: whether all of them have done a round from this one on, and none has ever had other weights.
agree() {
  local since=$1 host counts
  shift
  counts=$(for host; do rounds "$host"; done | sort -n | uniq -c)
  awk -v hosts=$# -v since="$since" '
    seen[$2]++ { differ = 1 }
    $1 == hosts && $2 >= since { found = 1 }
    END { exit differ || !found }' <<< "$counts"
}

# go_on HOST...: whether they do two further rounds together.
go_on() { within 20 agree $(($(newest "$@") + 1)) "$@"; }

# takes_part MEMBER ROUND: whether the update of a member counted in this round or a later one, as Bern sees it.
takes_part() {
  status $bern | sed 's/;.*//' | awk -v name="$1" -v since="$2" '
    $1 == "round" && $2 >= since { for (i = 3; i <= NF; i++) if ($i == name) found = 1 }
    END { exit !found }'
}

# comes_back MEMBER: whether it has an update in a round that has not begun yet. Two are open at a time.
comes_back() { within 20 takes_part "$1" $(($(newest "${all[@]}") + 2)); }

# misses HOST MEMBER: whether a node says that it has no connection to a member.
misses() { status "$1" | grep -qE "^! $2 +no connection"; }

# Undoes all cuts but one: two nodes without an open port could find a way through these simple firewalls.
heal() { "$NETLAB/ctl" heal && "$NETLAB/ctl" cut $basel $graz; }

# Refuses at once without a firewall; behind one, nobody answers.
firewalls() {
  local host
  for host in $bern $jena; do "$NETLAB/ctl" firewall $host 4919; done
  for host in $basel $graz; do "$NETLAB/ctl" firewall $host; done
  heal
  on $bern timeout 1 bash -c ': < /dev/tcp/10.77.0.5/9' 2> /dev/null
  [ $? = 1 ] || return
  on $spare timeout 1 bash -c ': < /dev/tcp/10.77.0.1/9' 2> /dev/null
  [ $? = 124 ]
}

# "Two universities, step by step".
two_universities() {
  local key_of_bern key_of_jena host
  key_of_bern=$(on $bern neuroshard node key --dir member)
  key_of_jena=$(on $jena neuroshard node key --dir member)
  on $bern neuroshard genesis new federation.toml "${SMALL[@]}" --set aggregate.faulty=0 \
    --member "bern=$key_of_bern@10.77.0.1:4919" --member "jena=$key_of_jena@10.77.0.2:4919" > genesis.log
  cp $bern/federation.toml $jena
  on $jena neuroshard genesis show federation.toml | grep -q ^identity || return
  for host in $bern $jena; do
    start $host node neuroshard node --dir member --genesis federation.toml
    start $host trainer neuroshard train --node member
  done
  within 30 agree 2 $bern $jena
}

# Jena's trainer and node have a file system in common. Each sees up to three seconds later what the other writes.
late_files() {
  local node=$jena/member/spool trainer=$spare/member/spool file
  carry() { cp "$1" "$2.new" && mv "$2.new" "$2"; }
  while sleep $((1 + RANDOM % 3)); do
    for file in $(cd $node && ls member assignments.json results/*); do carry "$node/$file" "$trainer/$file"; done
    for file in $(cd $trainer && ls updates/*); do
      carry "$trainer/$file" "$node/$file" && rm "$trainer/$file"
    done
  done 2> /dev/null
}

# trainer_counts HOST ROUND: whether a trainer has heard that an update for this round or a later one counted.
trainer_counts() {
  awk -v since="$2" '
    $1 == "round" && $2 >= since && !/did not count/ { found = 1 }
    END { exit !found }' "$1.trainer.log"
}

# The trainer of Jena goes to another machine, and comes back.
late_spool() {
  local files counted
  send TERM $jena trainer
  wait "${process[$jena.trainer]}"
  [ $? = 85 ] || return
  mkdir -p $spare/member/spool/{updates,results}
  cp $jena/member/genesis.toml $spare/member
  late_files &
  files=$!
  start $spare trainer neuroshard train --node member
  within 20 trainer_counts $spare $(($(newest $bern) + 2))
  counted=$?
  send TERM $spare trainer
  wait "${process[$spare.trainer]}"
  kill $files
  start $jena trainer neuroshard train --node member
  [ $counted = 0 ] && comes_back jena
}

# "Join a federation that runs". join HOST NAME [BEFORE...]: with an invitation of Bern. BEFORE stands before the
# command.
join() {
  local host=$1 name=$2
  invitation=$(on $bern neuroshard node invite --dir member)
  start "$host" node "${@:3}" neuroshard node --dir member --join "$invitation" --name "$name"
}

# The operator of Jena sees who waits, and says yes.
accept() {
  local key
  key=$(on $jena neuroshard node accept --dir member | grep -xE '[0-9a-f]{64}') &&
    on $jena neuroshard node accept --dir member "$key" > accept.log
}

# begin_training HOST MEMBER: starts the trainer when the node says `federation`.
begin_training() {
  within 20 grep -qs ^federation "$1.node.log" || return
  start "$1" trainer neuroshard train --node member
  comes_back "$2"
}

two_more() {
  join $basel basel && begin_training $basel basel || return
  invitation_of_basel=$invitation
  # A third of the stake is not enough to bring in the fourth.
  join $graz graz "${WRONG_CLOCK[@]}"
  within 20 accept && begin_training $graz graz && go_on "${all[@]}" && misses $graz basel
}

# The node of Graz lives yesterday.
yesterday() {
  [ $(($(date +%s) - $(number $graz time))) -gt 80000 ] && comes_back graz
}

# link COMMAND: all go on while the link between Bern and Jena is cut, and after it is healed.
link() {
  "$NETLAB/ctl" "$1" $bern $jena
  within 10 misses $bern jena && go_on "${all[@]}"
  local went_on=$?
  heal
  [ $went_on = 0 ] && comes_back jena && go_on "${all[@]}"
}

frozen() {
  send STOP $jena node
  within 10 misses $bern jena && go_on $bern $basel $graz
  local went_on=$?
  send CONT $jena node
  [ $went_on = 0 ] && comes_back jena && go_on "${all[@]}"
}

killed() {
  send KILL $basel node
  # Else bash prints that it was killed.
  { wait "${process[$basel.node]}"; } 2> /dev/null
  go_on $bern $jena $graz || return
  start $basel node neuroshard node --dir member --join "$invitation_of_basel" --name basel
  comes_back basel && go_on "${all[@]}"
}

# Two of four members are on each side of a cut.
halves() {
  local host before
  for host in $bern $jena; do "$NETLAB/ctl" cut $host $basel; "$NETLAB/ctl" cut $host $graz; done
  blocks() { for host in "${all[@]}"; do number "$host" height; done; }
  within 10 misses $bern basel && within 10 misses $graz jena && before=$(blocks) && sleep 3 &&
    [ "$before" = "$(blocks)" ]
  local stood_still=$?
  heal
  [ $stood_still = 0 ] && go_on "${all[@]}"
}

# The key of Bern on another host: alone, and with the whole folder. Its node must reach members with more than a third
# of the stake to hear that the key is in use. So Basel opens its port for this.
one_key() {
  local what
  "$NETLAB/ctl" firewall $basel 4919
  for what in key .; do
    rm -rf $spare/member
    mkdir $spare/member
    # As a crash would leave it.
    send STOP $bern node
    cp -a $bern/member/$what $spare/member
    send CONT $bern node
    cp $bern/federation.toml $spare
    start $spare node neuroshard node --dir member --genesis federation.toml
    within 15 ended $spare node && tail -n 1 $spare.node.log | grep -q 'each node needs its own key' || return
  done
  "$NETLAB/ctl" firewall $basel
  go_on "${all[@]}"
}

full_disk() {
  cat /dev/zero > $jena/filler 2> /dev/null
  within 10 ended $jena node && grep -q 'No space left' $jena.node.log && go_on $bern $basel $graz
  local went_on=$?
  rm $jena/filler
  [ $went_on = 0 ] || return
  start $jena node neuroshard node --dir member --genesis federation.toml
  ! ended $jena trainer || start $jena trainer neuroshard train --node member
  comes_back jena && go_on "${all[@]}"
}

check "firewalls let only answers in, and what is for one port" firewalls
check "two universities train from nothing to the same weights" two_universities
check "a trainer on another machine, whose file system is late" late_spool
check "two more join with invitations, both without an open port" two_more
[ -z "$FAKETIME_IS_HERE" ] || check "a node whose clock is a day off takes part" yesterday
check "a link cut in one direction" link oneway
check "a link cut in both directions" link cut
check "a frozen node is missed, and the others go on, of whom two have no connection" frozen
check "a node after kill -9 counts again" killed
check "without half of the stake nothing is decided" halves
check "a second node with the same key is refused" one_key
check "a full disk stops one node, until there is room" full_disk
summary
