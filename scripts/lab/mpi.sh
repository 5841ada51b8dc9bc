#!/usr/bin/env bash
# Tests the collectives over Open MPI and MPICH, the ways in which a job can fail, and training under the MPIs of real sites.
#
#   scripts/lab/mpi.sh           with the default build, which loads MPI at run time
#   scripts/lab/mpi.sh linked    with the cargo feature `mpi`, over Open MPI; both builds must train to the same bits
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
require_rust

mpi_environment
. tests/lab/checks.sh
# Seconds that one job may take before it counts as hung.
TIMEOUT_S=120

output=$(mktemp)
trap 'rm -f "$output"' EXIT
fail() { echo "FAILED: $*"; cat "$output"; exit 1; }

# run LAUNCHER RANKS MODE [VAR=VALUE...]: sets $code; 124 means that it hung.
run() {
  local launcher=$1 ranks=$2 mode=$3; shift 3
  code=0
  timeout -k 5 "$TIMEOUT_S" "$launcher" -n "$ranks" \
    env NEUROSHARD_TEST_MODE="$mode" "$@" "$binary" mpi >"$output" 2>&1 || code=$?
  [ "$code" != 124 ] || fail "$launcher -n $ranks, $mode: timed out"
}

# Kills the last rank of a running job by kill -9; the job must end.
kill_one() {
  local launcher=$1 started pid="" i
  : >"$output"
  timeout -k 5 "$TIMEOUT_S" "$launcher" -n 3 env NEUROSHARD_TEST_MODE=wait "$binary" mpi >"$output" 2>&1 &
  started=$!
  for i in $(seq 300); do
    pid=$(sed -n 's/^rank 2 has process \([0-9]*\)$/\1/p' "$output")
    [ -z "$pid" ] || break
    sleep 0.2
  done
  [ -n "$pid" ] || fail "$launcher: the ranks did not start"
  kill -9 "$pid"
  code=0
  wait "$started" || code=$?
  [ "$code" != 0 ] && [ "$code" != 124 ] || fail "$launcher: code $code after kill -9 of a rank"
}

# Runs each failure case of the collectives in a separate job.
every_failure() {
  local launcher=$1 index=0
  while run "$launcher" 2 failures NEUROSHARD_TEST_FAILURE="$index"; [ "$code" != 4 ]; do
    # The job ends with this code only after the case has passed on all ranks.
    [ "$code" = 5 ] || fail "$launcher: failure $index, code $code"
    index=$((index + 1))
  done
  [ "$index" -gt 0 ] || fail "$launcher: no failures were tried"
  echo "$index failure cases are reported on every rank"
}

# cases LAUNCHER RANKS [VAR=VALUE...]: every case of the links and the collectives.
cases() {
  run "$1" "$2" cases "${@:3}"
  [ "$code" = 0 ] && grep "^all cases ok on $2 ranks" "$output" || fail "$1 -n $2: cases, code $code"
}

# family LAUNCHER: runs the tests that every binding must pass, with $binary and $program.
family() {
  local launcher=$1 ranks
  printf '\n-- %s\n' "$launcher"
  # Sums differ for a power of two. Open MPI binds up to two ranks to cores, and more to sockets or not at all.
  for ranks in 3 4; do cases "$launcher" "$ranks"; done
  for ranks in 2 4; do
    run "$launcher" "$ranks" start
    [ "$code" = 0 ] && grep -q "^started $ranks ranks over .*MPI" "$output" ||
      fail "$launcher -n $ranks: start, code $code"
    [ "$(grep -c "^rank [0-9] on host .*: core.* (NUMA node.*), .*1 thread$" "$output")" = "$ranks" ] ||
      fail "$launcher -n $ranks: not every rank reports its placement"
  done
  run "$launcher" 2 start NEUROSHARD_TEST_THREADS=999
  [ "$(grep -c "^refused: host .*parallel.oversubscribe=true" "$output")" = 2 ] ||
    fail "$launcher: 999 threads per rank were accepted"
  every_failure "$launcher"
  run "$launcher" 3 panic
  [ "$code" = 101 ] || fail "$launcher: a panic of one rank, code $code instead of 101"
  ! grep -q "outlived" "$output" || fail "$launcher: ranks outlived a panic"
  run "$launcher" 3 abort
  [ "$code" = 9 ] || fail "$launcher: an abort with 9, code $code"
  run "$launcher" 3 leave
  # The exit code of the ranks that noticed. Output right before an abort may be lost.
  [ "$code" = 7 ] || fail "$launcher: a rank that leaves early, code $code"
  kill_one "$launcher"
  echo "a panic, an abort, an early exit and kill -9 each end the job"
  interrupted "$launcher"
}

# train [LAUNCHER...]: trains with $program on the ranks that LAUNCHER starts, and sets $code and $state. With two
# pipeline stages, the link between the ranks carries data even on one host.
train() {
  local dir sets NEUROSHARD=$program
  dir=$(mktemp -d)
  read -ra sets <<<"$(small_run_arguments) --set train.steps=50 --set parallel.stages=${stages:-2}"
  code=0
  timeout -k 5 "$TIMEOUT_S" "$@" "$program" train --out "$dir/run" "${sets[@]}" >"$output" 2>&1 || code=$?
  state=$(state_hash "$dir/run" 50) || true
  rm -rf "$dir"
}

# trains_over TRANSPORT LAUNCHER...: the ranks use TRANSPORT, and reach the state of one rank.
trains_over() {
  if [ -z "${one_rank:-}" ]; then
    stages=1 train
    [[ $code = 0 && $state ]] || fail "one rank: code $code"
    one_rank=$state
  fi
  train "${@:2}"
  [ "$code" = 0 ] && grep "^ranks .*$1" "$output" || fail "${*:2}: did not train over $1, code $code"
  [ "$state" = "$one_rank" ] || fail "${*:2}: reached the state $state, and one rank $one_rank"
}

# falls_back REASON LAUNCHER...: the ranks train without MPI, and say once why.
falls_back() {
  trains_over sockets "${@:2}"
  [ "$(grep -c "the ranks do not use MPI: .*$1" "$output")" = 1 ] || fail "${*:2}: no warning with: $1"
}

# disagree LAUNCHER VARIABLE RANK: only RANK, by the launcher's VARIABLE, has no library, while the other is in MPI_Init.
disagree() {
  train "$1" -n 2 sh -c "[ \$$2 != $3 ] || export NEUROSHARD_MPI_LIB=/nowhere/libmpi.so; exec \"\$@\"" sh
  [[ $code != 0 && $code != 124 ]] && grep -q "but rank $3 on host .* cannot use MPI" "$output" ||
    fail "$1: a library on one rank only, code $code"
  echo "$1: ranks that decide differently stop with the reason"
}

sites() {
  # Open MPI chooses UCX by itself on InfiniBand. The last two let it do so without such a card.
  local ucx=(OMPI_MCA_pml=ucx OMPI_MCA_pml_ucx_tls=any OMPI_MCA_pml_ucx_devices=any)
  printf '\n-- training as at real sites\n'
  trains_over "Open MPI" mpirun.openmpi -n 2
  trains_over "Open MPI" env "${ucx[@]}" mpirun.openmpi -n 2
  cases mpirun.openmpi 2 "${ucx[@]}"
  if require intel-mpi; then
    trains_over Intel mpirun.intel -n 2
    cases mpirun.intel 2
  fi
  falls_back "no MPI library could be loaded" env NEUROSHARD_MPI_LIB=/nowhere/libmpi.so mpirun.openmpi -n 2
  falls_back "does not belong to this launcher" env NEUROSHARD_MPI_LIB=libmpich.so.12 mpirun.openmpi -n 2
  falls_back "does not belong to this launcher" env NEUROSHARD_MPI_LIB=libmpi.so.40 mpirun.mpich -n 2
  disagree mpirun.openmpi OMPI_COMM_WORLD_RANK 1
  disagree mpirun.mpich PMI_RANK 0
}

# interrupted LAUNCHER: Ctrl-C stops a run within seconds, with a checkpoint from which it resumes.
interrupted() {
  local launcher=$1 dir sets started begun seconds saved
  # Open MPI's mpirun waits out this timeout twice, even if the ranks have exited.
  local kill_timeout=4
  dir=$(mktemp -d)
  read -ra sets <<<"$(small_run_arguments)"
  sets+=(--set train.steps=100000 --set train.eval_every=0 --set parallel.oversubscribe=true --set "run.dir=$dir/run")
  # A background process of a script ignores SIGINT, unless told otherwise.
  env --default-signal=INT OMPI_MCA_odls_base_sigkill_timeout="$kill_timeout" timeout -k 5 --foreground "$TIMEOUT_S" "$launcher" -n 2 \
    "$program" train "${sets[@]}" >"$output" 2>&1 &
  started=$!
  within 60 has_steps "$dir/run" 20 || fail "$launcher: training did not start"
  begun=$SECONDS
  kill -INT "$(pgrep -P "$started")"
  wait "$started" || true
  seconds=$((SECONDS - begun))
  [ "$seconds" -le $((10 + 2 * kill_timeout)) ] || fail "$launcher: Ctrl-C took $seconds s"
  grep -q "^Stopped by" "$output" || fail "$launcher: the ranks were killed before they had stopped"
  saved=$(ls "$dir/run/checkpoints" 2>/dev/null | tail -n 1)
  [ -n "$saved" ] || fail "$launcher: Ctrl-C left no checkpoint"
  timeout -k 5 "$TIMEOUT_S" "$launcher" -n 2 "$program" train "${sets[@]}" --resume \
    --set "train.stop_after=$((10#$saved + 5))" >"$output" 2>&1 || fail "$launcher: resume after Ctrl-C"
  grep -q "continuing from .*$saved" "$output" || fail "$launcher: --resume started from scratch"
  rm -rf "$dir"
  echo "Ctrl-C stopped a run after $seconds s with a checkpoint, from which it resumed"
}

# Sets $program and $binary to builds with the feature `mpi`. They reuse the crates that the default build has compiled,
# but go to a directory of their own, because other tests may be running the default program.
build_linked() {
  local target=${CARGO_TARGET_DIR:-target}
  MPICC=mpicc.openmpi CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$target/linked-mpi \
    cargo build --locked --workspace --features mpi --bin neuroshard --test linked_mpi \
    --message-format=json-render-diagnostics >"$output"
  program=$target/linked-mpi/debug/neuroshard
  binary=$(grep -oP '"executable":"\K[^"]*/linked_mpi-[^"]*' "$output")
}

# has_binding PROGRAM WORDS: `doctor` names the binding of this build.
has_binding() {
  "$1" doctor >"$output" 2>&1 && grep -q "^binding  *$2" "$output" || fail "$1: its MPI is not $2"
}

test_loader() {
  require mpi || exit 0
  debug_program
  binary=$(test_program collective)
  family mpirun.openmpi
  family mpirun.mpich
  sites
}

test_linked() {
  require mpi-headers || exit 0
  debug_program
  has_binding "$program" "loaded at run time"
  # This also computes the state that the linked build must reach.
  trains_over "Open MPI" mpirun.openmpi -n 4
  build_linked
  has_binding "$program" linked
  family mpirun.openmpi
  falls_back "(linked) does not belong to this launcher.*MPICC" mpirun.mpich -n 2
  # On one host, MPI carries only the activations between the stages. With a host name for each rank, it carries the sums.
  trains_over "Open MPI.*linked" mpirun.openmpi -n 4
  if unshare --uts true 2>/dev/null; then
    stages=1 trains_over "Open MPI.*linked" mpirun.openmpi -n 4 \
      unshare --uts sh -c 'hostname "host$OMPI_COMM_WORLD_RANK" && exec "$@"' sh
    ! grep -q "^ranks .*shared memory" "$output" || fail "ranks on different hosts shared memory"
  else
    skip mpi "private host names need root, so no gradients were summed over MPI in training"
  fi
}

case ${1:-} in
  "") test_loader ;;
  linked) test_linked ;;
  *) echo "usage: $0 [linked]" >&2; exit 2 ;;
esac
echo
echo "MPI: all tests passed"
