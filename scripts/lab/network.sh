#!/usr/bin/env bash
# Trains on two hosts of the network lab, joined by a switch that can cut the link. Every run must reach the
# same state hash as a single process. Prints `N passed, M failed`.
#     scripts/lab/network.sh              NEUROSHARD names the program; the default is the debug build
set -uo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" != inside ]; then
  . scripts/requirements.sh
  require slurm network || exit 0
  if [ -z "${NEUROSHARD:-}" ]; then
    # Built together, so that they share dependencies with `cargo test`.
    cargo build --locked --bins --example netsim || exit 1
    NEUROSHARD=$PWD/target/debug/neuroshard
  fi
  export NEUROSHARD WORK
  mpi_environment
  # There are more ranks than cores, so waiting ranks must yield.
  export OMPI_MCA_mpi_yield_when_idle=1
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  NETLAB_SECS=240 tests/lab/netlab.sh 2 scripts/lab/network.sh inside
  exit
fi

. tests/lab/checks.sh
host=$NETLAB/host
cd "$WORK"
EVIDENCE="*.out"
# The ranks give up after ten seconds of silence.
export NEUROSHARD_TIMEOUT_S=0
# Runs stop after this many steps of a long schedule, so that none finishes before its link is cut.
STEPS=${STEPS:-60}
SETS="$(small_run) train.steps=100000"
arguments=()
for set in $SETS; do arguments+=(--set "$set"); done

# alone STEP: the state hash of a single process that trains up to that step.
alone() {
  "$NEUROSHARD" train --out "alone-$1" "${arguments[@]}" --set "train.stop_after=$1" > alone.out 2>&1
  state_hash "alone-$1" "$1"
}
WANT=$(alone "$STEPS")
[ -n "$WANT" ] || { cat alone.out; echo "0 passed, 1 failed"; exit 1; }

# Four ranks, two on each host.
open_mpi() {
  "$host" n1 timeout -k 2 60 mpirun.openmpi --mca plm_rsh_agent "$NETLAB/rsh" --mca btl_tcp_if_include net0 \
    --mca oob_tcp_if_include net0 -x NETLAB -x NEUROSHARD_TIMEOUT_S -H n1:2,n2:2 \
    "$NEUROSHARD" train --out "$1" "${arguments[@]}" "${@:2}" > "$1.out" 2>&1
}

mpich() {
  "$host" n1 timeout -k 2 60 mpirun.mpich -launcher ssh -launcher-exec "$NETLAB/rsh" -iface net0 \
    -genv UCX_NET_DEVICES net0 -genv NETLAB "$NETLAB" -hosts n1:1,n2:1 -n 2 \
    "$NEUROSHARD" train --out "$1" "${arguments[@]}" "${@:2}" > "$1.out" 2>&1
}

starts=0
# without_mpi DIR RENDEZVOUS ARGS...: two ranks, one on each host. The exit code is that of the
# first that failed.
without_mpi() {
  local rank pids=() code=0
  # Each start is a new job, so it ignores the last one's rendezvous file.
  starts=$((starts + 1))
  for rank in 0 1; do
    NEUROSHARD_JOB=$starts NEUROSHARD_RENDEZVOUS=$2 NEUROSHARD_RANK=$rank NEUROSHARD_RANKS=2 \
      "$host" "n$((rank + 1))" timeout -k 2 60 "$NEUROSHARD" train --out "$1" "${arguments[@]}" "${@:3}" \
      >> "$1.out" 2>&1 &
    pids+=($!)
  done
  for rank in 0 1; do wait "${pids[$rank]}" || code=$?; done
  return $code
}

trained() {
  local dir=$1
  shift
  "$@" --set "train.stop_after=$STEPS" && same_state "$dir" "$STEPS" "$WANT"
}

# resumes DIR COMMAND...: the command resumes the run in DIR for a few more steps, and reaches the same state
# as an uninterrupted process.
resumes() {
  local dir=$1 step
  shift
  step=$(($(steps_in "$dir") + 20))
  "$@" --resume --set "train.stop_after=$step" && same_state "$dir" "$step" "$(alone "$step")"
}

# Cuts the link during a run of COMMAND. All ranks must exit on their own and name an unreachable
# rank, and the run must resume once the link is back.
cut_off() {
  local dir=$1 job launcher
  shift
  "$@" &
  job=$!
  within 30 test -d "$dir/checkpoints/00000050" || return
  gone "$dir" && { echo "    no rank of $dir was found"; return 1; }
  "$NETLAB/ctl" cut n1 n2
  within 45 gone "$dir" || { "$NETLAB/ctl" heal; wait $job; return 1; }
  # Open MPI's mpirun keeps waiting for its daemon on the other host.
  for launcher in $(processes_of "$dir" "$(command -v mpirun.openmpi)"); do kill -9 "$launcher"; done
  wait $job
  "$NETLAB/ctl" heal
  # The cut interrupts a step or a checkpoint. After a checkpoint, the unreachable rank is named as the cause.
  grep -qE '^error on rank [0-3] \(host n[12]\): ' "$dir.out" &&
    grep -qE '(step [0-9]+|caused by): rank [0-3](, [0-3])* (silent|is gone)' "$dir.out" &&
    resumes "$dir" "$@"
}

# With the default timeout, a link may be down for longer than those ten seconds.
link_flaps() {
  local job
  NEUROSHARD_TIMEOUT_S=300 without_mpi flaps tcp://10.77.0.1:7777 --set train.stop_after=300 &
  job=$!
  within 30 test -d flaps/checkpoints/00000050 && "$NETLAB/ctl" cut n1 n2 && sleep 12
  "$NETLAB/ctl" heal
  wait $job && grep -q 'has not answered' flaps.out && same_state flaps 300 "$(alone 300)"
}

# Kill -9 of the rank on the second host.
killed() {
  local job
  without_mpi killed "file://$WORK/killed.meet" &
  job=$!
  within 30 test -d killed/checkpoints/00000050 && kill -9 "$(process_with NEUROSHARD_RANK=1)" || return
  wait $job
  grep -q 'rank 1 is gone' killed.out && grep -q 'rank 1 is on host n2' killed.out &&
    resumes killed without_mpi killed "file://$WORK/killed.meet"
}

check "Open MPI, 4 ranks on two hosts: same state as one process" trained open open_mpi open
check "MPICH, 2 ranks on two hosts: same state as one process" trained mpich mpich mpich
check "without MPI, file rendezvous: same state as one process" trained file without_mpi file "file://$WORK/meet"
check "without MPI, TCP rendezvous: same state as one process" trained tcp without_mpi tcp tcp://10.77.0.1:7777
check "Open MPI, link cut: the ranks exit, name an unreachable rank, and resume to the same state" cut_off cut-open open_mpi cut-open
check "without MPI, link cut: the same" cut_off cut-file without_mpi cut-file "file://$WORK/cut.meet"
check "a link is down for twelve seconds: the run goes on to the same state" link_flaps
check "kill -9 of the rank on the other host: named, resumes to the same state" killed
summary
