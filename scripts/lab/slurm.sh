#!/usr/bin/env bash
# Runs the shipped job scripts, unchanged, under a real Slurm that binds tasks to cores, with two nodes and two ranks on each.
# Jobs are preempted, requeued and killed, and must reach the same state hash as an uninterrupted single process.
# Takes about two minutes. Prints `N passed, M failed`. ONLY=REGEX selects checks.
#     scripts/lab/slurm.sh            NEUROSHARD names the program; the default is the debug build
set -uo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" != inside ]; then
  . scripts/requirements.sh
  require slurm intel-mpi || exit 0
  if [ -z "${NEUROSHARD:-}" ]; then
    # Built together, so that they share dependencies with `cargo test`.
    cargo build --locked --bins --example netsim || exit 1
    NEUROSHARD=$PWD/target/debug/neuroshard
  fi
  export NEUROSHARD
  # All nodes share one host, where Open MPI's shared memory segments would collide.
  export OMPI_MCA_btl=self,tcp OMPI_MCA_btl_tcp_if_include=lo OMPI_MCA_mpi_yield_when_idle=1
  mpi_environment
  # With only these on the PATH, as a site's module puts them there.
  export INTEL_BIN=${NEUROSHARD_TOOLS:-$PWD/target/tools}/intel-mpi/bin
  # Intel's ranks would spin while they wait, and there are more of them than cores.
  export I_MPI_WAIT_MODE=1 I_MPI_FABRICS=ofi FI_PROVIDER=tcp FI_TCP_IFACE=lo
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  SANDBOX_SECS=900 tests/lab/slurm-sandbox.sh with "$work/slurm" 2 scripts/lab/slurm.sh inside "$work"
  exit
fi

. tests/lab/checks.sh
. tests/lab/slurm-jobs.sh
project=$PWD
cd "$2"
EVIDENCE="*.out *.ranks.log slurm/log/slurmctld.log"
STEPS=${STEPS:-600}
RANKS='4 ranks on n\[1-2\]'
export SETS
# Evaluations make the runs long enough to be interrupted, and change no state.
SETS="$(small_run) train.steps=$STEPS train.eval_every=1 train.eval_sequences=32"
# For the runs that are not interrupted.
SHORT_STEPS=60
SHORT_SETS="$(small_run) train.steps=$SHORT_STEPS"

submit() { timeout 20 sbatch --parsable "$@"; }
output_has() { grep -q "$2" "neuroshard-$1.out"; }
train() { submit "$@" "$project/slurm/train.sbatch"; }
run_of() { echo "runs/neuroshard-$1"; }

# alone DIR STEPS SETS: the state hash of one process.
alone() {
  # shellcheck disable=SC2046
  "$NEUROSHARD" train --out "$1" $(printf -- '--set %s ' $3) >> alone.out 2>&1 && state_hash "$1" "$2"
}
WANT=$(alone long "$STEPS" "$SETS") SHORT_WANT=$(alone short $SHORT_STEPS "$SHORT_SETS")
[[ $WANT && $SHORT_WANT ]] || { cat alone.out; echo "0 passed, 1 failed"; exit 1; }

used_mpi() { ! grep 'do not use MPI\|MPI_Init' "neuroshard-$1".{out,ranks.log}; }
with_intel() { PATH=$INTEL_BIN:$PATH "$@"; }

# by_default PLUGIN: the script must choose this plugin for the MPI on the PATH.
by_default() {
  local job
  job=$(SETS=$SHORT_SETS train) && within 60 ended "$job" && is "$job" COMPLETED && output_has "$job" "$RANKS" &&
    output_has "$job" "mpi=$1 " && used_mpi "$job" && same_state "$(run_of "$job")" $SHORT_STEPS "$SHORT_WANT"
}

# signalled LAUNCHER: the job gets the signal that Slurm sends before the time limit.
signalled() {
  local job
  job=$(LAUNCH=$1 OMPI_MCA_odls_base_sigkill_timeout=2 train) && within 40 has_steps "$(run_of "$job")" 20 &&
    timeout 5 scancel --batch --signal=USR1 "$job" && within 20 output_has "$job" "requeueing" &&
    grep -q 'Stopped by SIGUSR1' "neuroshard-$job.ranks.log" &&
    resumes_and_completes "$job" && used_mpi "$job" && same_state "$(run_of "$job")" "$STEPS" "$WANT"
}

# Runs a command as in an interactive job: one task on one core, with its own PMI, memory and GPU.
inside_a_job() { timeout 120 srun --quiet --ntasks=1 --mpi=pmi2 --cpu-bind=cores --mem-per-cpu=100M --gpus=1 "$@"; }

submitted_inside_a_job() {
  local job
  job=$(LAUNCH=plain SETS=$SHORT_SETS inside_a_job sbatch --parsable --mem=500M "$project/slurm/train.sbatch") &&
    within 60 ended "$job" && is "$job" COMPLETED && output_has "$job" "$RANKS" &&
    same_state "$(run_of "$job")" $SHORT_STEPS "$SHORT_WANT"
}

preempted() {
  local job
  job=$(train --exclusive) && within 40 has_steps "$(run_of "$job")" 20 &&
    timeout 40 sbatch -W -p high -N2 --exclusive -t1 -o high.out --wrap 'echo ran' > /dev/null &&
    grep -q ran high.out && output_has "$job" "stopped with a checkpoint" &&
    resumes_and_completes "$job" && same_state "$(run_of "$job")" "$STEPS" "$WANT"
}

node_down() {
  local job
  job=$(train) && within 40 has_steps "$(run_of "$job")" 20 &&
    timeout 5 scontrol update NodeName=n2 State=DOWN Reason=test && within 15 is "$job" PENDING
  local outcome=$?
  # The node may already be up again.
  timeout 5 scontrol update NodeName=n2 State=RESUME 2> /dev/null
  [ $outcome = 0 ] && resumes_and_completes "$job" && same_state "$(run_of "$job")" "$STEPS" "$WANT"
}

cancelled() {
  local job
  job=$(train) && within 40 has_steps "$(run_of "$job")" 20 && timeout 5 scancel "$job" &&
    within 15 is "$job" CANCELLED && within 15 output_has "$job" "ended by Slurm.*code 85" &&
    sleep 1 && is "$job" CANCELLED && ! output_has "$job" "requeueing"
}

# start_victim LAUNCHER [RETRIES]: submits a run without periodic checkpoints, sets `job`, and waits until it trains.
start_victim() {
  job=$(RETRIES=${2:-0} LAUNCH=$1 SETS="$SETS train.checkpoint_every=0" train) && within 40 has_steps "$(run_of "$job")" 20
}
# signal_rank SIGNAL RANK. Only mpirun's ranks have its variable; srun's have SLURM_PROCID.
signal_rank() {
  local pid
  pid=$(process_with SLURM_JOB_ID="$job" OMPI_COMM_WORLD_RANK="$2" || process_with SLURM_JOB_ID="$job" SLURM_PROCID="$2") &&
    kill "-$1" "$pid"
}
fails_and_names_rank_2() {
  within 20 ended "$job" && is "$job" FAILED && output_has "$job" "FAILED with code" &&
    output_has "$job" 'rank 2 on host n2 died: .*Killed' && output_has "$job" 'last progress: .* step  *[1-9]'
}

# Without MPI, Slurm lets the other ranks live, and they report the loss themselves.
rank_killed() {
  local job
  start_victim plain && signal_rank KILL 2 && fails_and_names_rank_2 &&
    output_has "$job" '^error on rank [0-3] (host .*): step [0-9]*: rank 2 is gone' && output_has "$job" 'rank 2 is on host'
}

# An MPI launcher kills the other ranks about a second later, often before they notice anything. Freezing them
# makes that certain. mpirun then waits out its kill timeout twice, which the job script would raise.
mpi_rank_killed() {
  local job
  local -x OMPI_MCA_odls_base_sigkill_timeout=1
  start_victim "$1" && signal_rank STOP 0 && signal_rank STOP 1 && signal_rank STOP 3 && signal_rank KILL 2 &&
    fails_and_names_rank_2
}

rank_restarted() {
  local job
  start_victim plain 1 && signal_rank KILL 2 && within 60 ended "$job" && is "$job" COMPLETED &&
    output_has "$job" "starting the ranks again" && same_state "$(run_of "$job")" "$STEPS" "$WANT"
}

node_excluded() {
  local job
  job=$(LAUNCH=plain train --nodes=1) && within 40 has_steps "$(run_of "$job")" 60 && output_has "$job" 'ranks on n1' &&
    python3 "$project/tests/lab/flip_bits.py" "$(process_with SLURM_JOB_ID="$job" SLURM_PROCID=1)" &&
    within 20 output_has "$job" "requeued without n1" && output_has "$job" 'on rank 1 (host n1' &&
    resumes_and_completes "$job" && output_has "$job" 'ranks on n2' && same_state "$(run_of "$job")" "$STEPS" "$WANT"
}

refused() {
  local job
  job=$(SETS="train.stepz=1" train) && within 30 ended "$job" && is "$job" FAILED &&
    output_has "$job" "did you mean train.steps"
}

swept() {
  local job task
  printf 'train.steps=20\ntrain.steps=20 optim.lr=1e-4\n' > sweep.txt
  job=$(SCRIPTS=$project/slurm submit --array=1-2 "$project/slurm/array-sweep.sbatch" sweep.txt) || return
  for task in 1 2; do
    within 60 ended "${job}_$task" && is "${job}_$task" COMPLETED || return
  done
  [ -n "$(state_hash "runs/sweep-$job/1" 20)" ] && [ -n "$(state_hash "runs/sweep-$job/2" 20)" ] &&
    [ "$(state_hash "runs/sweep-$job/1" 20)" != "$(state_hash "runs/sweep-$job/2" 20)" ]
}

# As in docs/train/run-an-experiment.md. The tasks prepare the same raw corpora at the same time.
launched_array() {
  local job task
  mkdir books code && cp "$project"/docs/start/*.md books && cp "$project"/crates/kernels/src/ops/*.rs code &&
    cp "$project/docs/internals/consensus.md" wiki.txt && printf 'optim.lr=%s\n' 0.003 0.01 > rates.txt || return
  job=$("$NEUROSHARD" launch --array rates.txt train books=0.7 code=0.3 --eval wiki.txt --size 1m --steps 4 --seq-len 32 \
    --set train.eval_sequences=4 --out array | sed -n 's/^submitted job //p') || return
  for task in 1 2; do
    within 90 ended "${job}_$task" && is "${job}_$task" COMPLETED || return
  done
  "$NEUROSHARD" status array --out table.csv > /dev/null && [ "$(grep -c ',wiki,finished,' table.csv)" = 2 ]
}

chained() {
  local job next
  job=$(SCRIPTS=$project/slurm LINKS=3 submit --time=17 "$project/slurm/resume.sbatch") &&
    within 40 has_steps "runs/chain-$job" 20 && timeout 5 scancel --batch --signal=USR1 "$job" &&
    within 20 ended "$job" && is "$job" FAILED || return
  next=$(grep -o 'successor: job [0-9]*' "chain-$job.out" | grep -o '[0-9]*')
  [[ $(timeout 5 scontrol -o show job "$next") == *TimeLimit=00:17:00* ]] || return
  within 60 ended "$next" && is "$next" COMPLETED && same_state "runs/chain-$job" "$STEPS" "$WANT" || return
  # The run has finished, so the last job of the chain must be cancelled.
  next=$(grep -o 'successor: job [0-9]*' "chain-$next.out" | grep -o '[0-9]*')
  within 20 is "$next" CANCELLED
}

benched() {
  local job
  job=$(SCRIPTS=$project/slurm STEPS=6 SETS=$(small_run) submit "$project/slurm/bench.sbatch") && within 60 ended "$job" && is "$job" COMPLETED &&
    grep -q '^ *4 ' "bench-$job.out" && grep -q 'all runs ended with the same state' "bench-$job.out"
}

launched() {
  local job sets dir='runs/"100%" launched '
  mapfile -t sets < <(for set in $SHORT_SETS; do printf -- '--set\n%s\n' "$set"; done)
  job=$(inside_a_job "$NEUROSHARD" launch --nodes 2 --tasks-per-node 2 train --out "$dir" "${sets[@]}" |
    sed -n 's/^submitted job //p') && within 60 ended "$job" && is "$job" COMPLETED &&
    same_state "$dir" $SHORT_STEPS "$SHORT_WANT"
}

# A federation of two members, whose nodes run beside the jobs. A trainer of the first member gives up
# waiting for the second node; the next one is interrupted once. The second member only audits.
federated() {
  local me other job set nodes=() outcome sets=(--set outer.inner_steps=25 --set train.steps=200
    --set federation.span_steps=50 --set federation.audit_percent=100)
  for set in $(small_run); do
    case $set in device.* | parallel.* | train.eval_every=* | train.checkpoint_every=*) ;; *) sets+=(--set "$set") ;; esac
  done
  me=$("$NEUROSHARD" key member) && other=$("$NEUROSHARD" key other) &&
    "$NEUROSHARD" federation create --out federation.toml --member "me=$me@127.0.0.1:4919" \
      --member "other=$other@127.0.0.1:4929" "${sets[@]}" > genesis.out || return
  start_node() {
    "$NEUROSHARD" join federation.toml --dir "$1" --no-start > "join-$1.out" || return
    "$NEUROSHARD" federation start "$1" --only node --listen "127.0.0.1:$2" > "node-$1.out" 2>&1 &
    nodes+=($!)
  }
  member_job() {
    SCRIPTS=$project/slurm SETS="device.threads=1 parallel.oversubscribe=true" submit --nodes=2 \
      --ntasks-per-node=2 --cpus-per-task=1 --time=10 "$project/slurm/$1.sbatch" "${@:2}"
  }
  start_node member 4919
  job=$(member_job trainer member --idle 3) &&
    within 40 grep -qs "not before 600 s" "trainer-$job.out" && within 20 is "$job" PENDING &&
    starts_in_minutes "$job" && timeout 5 scancel "$job" && start_node other 4929 &&
    job=$(member_job trainer member) &&
    within 40 grep -qs " trainer: round 1: step" "trainer-$job.ranks.log" &&
    timeout 5 scancel --batch --signal=USR1 "$job" &&
    within 20 grep -q " stopped$" "trainer-$job.out" && within 20 is "$job" PENDING && resumes_and_completes "$job" &&
    grep -q "training for .* from step [1-9]" "trainer-$job.ranks.log" &&
    grep -q "last step is done" "trainer-$job.ranks.log" &&
    job=$("$NEUROSHARD" launch --nodes 2 --tasks-per-node 2 --time 10 federation start other --only auditor \
      --set parallel.oversubscribe=true | sed -n 's/^submitted job //p') &&
    within 60 ended "$job" && is "$job" COMPLETED &&
    grep -q " trainer: audit of me, .*: correct" "auditor-$job.ranks.log"
  outcome=$?
  kill "${nodes[@]}"
  return $outcome
}

# Slurm's own delay after a requeue is two minutes.
starts_in_minutes() {
  local at
  sleep 2
  at=$(timeout 5 scontrol -o show job "$1" | grep -o 'EligibleTime=[^ ]*' | cut -d= -f2)
  [ $(($(date -d "$at" +%s) - $(date +%s))) -gt 500 ]
}

check "train.sbatch as shipped, 2 nodes x 2 ranks, Open MPI by PMIx: same state as one process" by_default pmix
check "the same with Intel MPI, by PMI-2" with_intel by_default pmi2
check "the same without MPI, submitted inside an interactive job" submitted_inside_a_job
check "the time limit under Open MPI's mpirun: checkpoint, requeue, resume, the same state" signalled mpirun
check "the time limit under Intel's mpirun: the same" with_intel signalled mpirun
check "preemption by a higher partition: checkpoint, requeue, resume, the same state" preempted
check "a node goes down: requeue, resume, the same state" node_down
check "scancel: a checkpoint, and the job is not requeued" cancelled
check "bit flips: requeue without the node, the same state" node_excluded
check "kill -9 of a rank: the ranks start again, the same state" rank_restarted
check "kill -9 of a rank without retries: the job fails and names rank, host and last step" rank_killed
for launch in pmix mpirun; do
  check "kill -9 of a rank under $launch: the same, although no other rank can report it" mpi_rank_killed $launch
done
check "launch inside an interactive job, with an odd path: the same state" launched
check "array-sweep.sbatch: a run for each line" swept
check "launch --array on corpora by name: one table of its runs" launched_array
check "resume.sbatch: a chain of jobs ends at the same state" chained
check "bench.sbatch: 1, 2, 4 ranks, the same state" benched
check "trainer.sbatch: requeued with a delay when idle, and at once after SIGUSR1; a launched auditor replays it" federated
check "an invalid setting: the job fails with the reason in its output" refused
summary
