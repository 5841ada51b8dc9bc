#!/usr/bin/env bash
# Trains a run to completion under Slurm, across preemptions and time limits.
#
#     sbatch slurm/train.sbatch --config run.toml
#     sbatch --nodes=8 --partition=gpu slurm/train.sbatch data/books --out runs/books --size 125m --tokens 2B
#
# The arguments are those of `neuroshard train`, or a whole `federation start ...` command for a member.
# Lines marked ADAPT are site-specific.
# `neuroshard launch` generates and submits a script like this. See docs/train/train-on-a-cluster.md.

# ---- Resources. Options on the `sbatch` command line override these lines.

# The name in `squeue`, and the prefix of the job's files.
#SBATCH --job-name=neuroshard
# Hosts.
#SBATCH --nodes=2
# Ranks per host: one per GPU, or on CPUs one per NUMA node (`lscpu | grep NUMA`).
# A new run derives its batch shards from the rank count unless the config sets `parallel.shards`.
#SBATCH --ntasks-per-node=2
# Threads per rank: ADAPT to cores per host / ranks per host.
#SBATCH --cpus-per-task=1
# ADAPT, and remove one #: GPUs per host, partition, account.
##SBATCH --gpus-per-node=2
##SBATCH --partition=gpu
##SBATCH --account=project
# Hours:minutes:seconds. A run may span many jobs, each resuming where the last one stopped.
#SBATCH --time=01:00:00
# Slurm sends SIGUSR1 120 s before the limit (B: = to this script only), which must be enough to
# write a checkpoint. The signal may come up to 60 s early.
#SBATCH --signal=B:USR1@120
# Allow Slurm to requeue the job after a preemption or a host failure.
#SBATCH --requeue
# This script's output goes to NAME-JOBID.out; a restarted job appends to it.
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append

# ---- Settings, from the environment of `sbatch`; the defaults usually work.

# The binary, on the shared file system: the one built here, else the one on the PATH.
NEUROSHARD=${NEUROSHARD:-$(PATH=target/release:$PATH command -v neuroshard || echo neuroshard)}
# The config file, as with `--config FILE`. Empty: a small model on the built-in stories.
CONFIG=${CONFIG:-}
# Space-separated config overrides: SETS="train.steps=1000 model.preset=tiny".
SETS=${SETS:-}
# The run directory, on the shared file system, as with `--out RUN`. Empty: taken from the
# config file, or runs/NAME-JOBID without one.
RUN_DIR=${RUN_DIR:-}
# For job arrays, a file with one run's settings per line: see array-sweep.sbatch.
SWEEP=${SWEEP:-}
# ADAPT: space-separated environment modules to load: MODULES="openmpi/4.1".
MODULES=${MODULES:-}
# ADAPT: an Apptainer image to run the ranks in: CONTAINER=neuroshard.sif.
CONTAINER=${CONTAINER:-}
# Paths that only the config file names and the container must see, one on each line.
BINDS=${BINDS:-}
# The launcher: `pmix` or `pmi2` (srun, with the MPI library found at run time; Open MPI uses pmix,
# MPICH and its derivatives pmi2), `plain` (srun without MPI: the ranks rendezvous using Slurm's
# environment), or `mpirun`. Empty: pmix if Slurm supports it and an MPI library is installed,
# and plain otherwise, or if the ranks cannot start with it.
LAUNCH=${LAUNCH:-}
# What to do when the run stops with a checkpoint: `requeue` this job, or `exit` with code 85.
ON_STOP=${ON_STOP:-requeue}
# If a rank dies or hangs, all ranks start again in the same allocation: at most this many times in
# a row without a new checkpoint.
RETRIES=${RETRIES:-3}
# A federation's trainer that exits because it is idle starts again after this many seconds. The
# delay doubles with every further idle start without a round, up to IDLE_DELAY_MAX.
IDLE_DELAY=${IDLE_DELAY:-600}
IDLE_DELAY_MAX=${IDLE_DELAY_MAX:-7200}

# ---- What runs.

set -u -o pipefail
say() { echo "$(date '+%F %T') $*"; }
if [ -z "${SLURM_JOB_ID:-}" ]; then
  echo "this script is for Slurm: sbatch $0" >&2
  exit 2
fi

for module in $MODULES; do
  module load "$module" || { say "module load $module failed"; exit 1; }
done

# Open MPI's mpirun kills ranks one second after SIGTERM. This gives them time for a checkpoint.
# mpirun also waits twice this long after the ranks have stopped, which must fit into the 120 s of
# --signal, together with the checkpoint. Otherwise the job ends before it can requeue itself.
export OMPI_MCA_odls_base_sigkill_timeout=${OMPI_MCA_odls_base_sigkill_timeout:-10}
export PRTE_MCA_odls_base_sigkill_timeout=$OMPI_MCA_odls_base_sigkill_timeout

# The command that every rank runs.
command=("$NEUROSHARD" train)
# A member keeps its state in its own directory, and `--resume RUN` names the run itself.
is_member='' names_its_dir='' resumed_dir=''
if [ "${1:-}" = federation ]; then
  command=("$NEUROSHARD" "$1" "$2")
  shift 2
  is_member=yes names_its_dir=yes
fi
# This script looks for checkpoints in the run directory, so it takes that out of the arguments.
arguments=()
while [ $# -gt 0 ]; do
  case $1:${2:-} in
    --out:?* | --set:run.dir=*) RUN_DIR=${2#run.dir=}; shift ;;
    --out=* | --set=run.dir=*) RUN_DIR=${1#*=} RUN_DIR=${RUN_DIR#run.dir=} ;;
    --resume:[!-]*) names_its_dir=yes resumed_dir=$2; arguments+=("$1") ;;
    --resume=*) names_its_dir=yes resumed_dir=${1#*=}; arguments+=("$1") ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
set -- ${arguments[@]+"${arguments[@]}"}
given=" $* "
[ -z "$CONFIG" ] || command+=(--config "$CONFIG")
command+=(--set "device.threads=${SLURM_CPUS_PER_TASK:-1}")
if [ -n "$names_its_dir" ]; then
  RUN_DIR=
elif [ -z "$RUN_DIR" ] && [ -z "$CONFIG" ] && [[ $given != *" --config"* ]]; then
  RUN_DIR=runs/$SLURM_JOB_NAME-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
fi
read -ra sets <<< "$SETS"
if [ -n "$SWEEP" ]; then
  line=$(sed -n "${SLURM_ARRAY_TASK_ID:-1}p" "$SWEEP")
  [ -n "$line" ] || { say "$SWEEP has no settings on line ${SLURM_ARRAY_TASK_ID:-1}"; exit 1; }
  read -ra words <<< "$line"
  sets+=("${words[@]}")
  RUN_DIR=${RUN_DIR:-runs/$SLURM_JOB_NAME-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}/${SLURM_ARRAY_TASK_ID:-1}
fi
[ -z "$RUN_DIR" ] || command+=(--set "run.dir=$RUN_DIR")
for set in ${sets[@]+"${sets[@]}"}; do command+=(--set "$set"); done
command+=("$@")
# A requeued job resumes its run, or starts over if it never wrote a checkpoint. A job whose
# RUN_DIR already holds a run resumes too. Any other new job needs `--resume`.
resume='' resume_on_retry=''
if [[ $given != *" --resume"* && ! $names_its_dir ]]; then
  if [ "${SLURM_RESTART_COUNT:-0}" -gt 0 ] || [ -e "${RUN_DIR:-none}/metrics.jsonl" ] || [ -d "${RUN_DIR:-none}/checkpoints" ]; then
    resume=--resume-or-start
  fi
  resume_on_retry=--resume-or-start
fi

# bind PATH: lets the container see the path if it exists, and also where its symlinks lead.
container=(apptainer exec ${SLURM_JOB_GPUS:+--nv} --bind "$PWD")
bind() {
  local path
  [ -e "$1" ] || return 0
  for path in "$(realpath -s -- "$1")" "$(realpath -- "$1")"; do
    [[ $path = / || $path/ = "$PWD"/* || " ${container[*]} " = *" $path "* ]] || container+=(--bind "$path")
  done
}
if [ -n "$CONTAINER" ]; then
  # The run may not exist yet, and its datasets are cached beside it.
  for run in "$RUN_DIR" "$resumed_dir"; do
    [ -z "$run" ] || { mkdir -p -- "$(dirname -- "$run")" && bind "$(dirname -- "$run")" && bind "$run"; }
  done
  bind "${HF_HUB_CACHE:-${HF_HOME:-${XDG_CACHE_HOME:-${HOME:-}/.cache}/huggingface}/hub}"
  while IFS= read -r input; do bind "$input"; done <<< "$BINDS"
  for word in "${command[@]}"; do bind "$word" && bind "${word##*=}"; done
  command=("${container[@]}" "$CONTAINER" "${command[@]}")
fi

# The launcher.
is_guessed=''
if [ -z "$LAUNCH" ]; then
  LAUNCH=plain
  if srun --mpi=list 2>&1 | grep -w pmix > /dev/null && command -v mpirun > /dev/null; then LAUNCH=pmix is_guessed=yes; fi
fi
# --wait: once a rank exits, the others get 30 s to exit and report their own errors. Killing them
# at once (--kill-on-bad-exit=1) could interrupt a checkpoint.
srun=(srun --kill-on-bad-exit=0 --wait=30 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
case $LAUNCH in
  pmix | pmi2) start=("${srun[@]}" "--mpi=$LAUNCH") ;;
  plain) start=("${srun[@]}" --mpi=none) ;;
  mpirun) start=(mpirun -np "$SLURM_NTASKS") ;;
  *) say "LAUNCH=$LAUNCH is none of pmix, pmi2, plain, mpirun"; exit 2 ;;
esac
# The ranks need the modules of this script, even after `sbatch --export=NONE`.
export SLURM_EXPORT_ENV=ALL

# The job ID of an array's first task refers to the whole array, so tasks are named ARRAY_TASK.
job=$SLURM_JOB_ID
[ -z "${SLURM_ARRAY_JOB_ID:-}" ] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
# The ranks' output, across all restarts.
log=$SLURM_JOB_NAME-$job.ranks.log
say "job $job, start $((${SLURM_RESTART_COUNT:-0} + 1)): $SLURM_NTASKS ranks on" \
  "$SLURM_JOB_NODELIST; output in $log"
[ -e "$log" ] || : > "$log"
this_start() { tail -n "+$((before + 1))" "$log"; }
job_field() { scontrol -o show job "$job" | sed -nE "s/.* $1=([^ ]*).*/\1/p" | grep -vxF '(null)'; }

# With spare nodes, the ranks exit after a hardware fault, and the job moves. Without, they roll
# back to a checkpoint and continue where they are.
excluded=$(job_field ExcNodeList)
usable=$(sinfo -h -N -p "$SLURM_JOB_PARTITION" -o '%N %t' | awk '$2 ~ /^(idle|alloc|mix|comp|plnd)[^*]*$/ { print $1 }' |
  grep -cvxFf <(scontrol show hostnames "${excluded:-none}"))
spare=$((usable - SLURM_JOB_NUM_NODES))
[ "$ON_STOP" = requeue ] && [ "$(job_field Requeue)" = 1 ] && [ -z "$(job_field ReqNodeList)" ] || spare=0
[ "$spare" -le 0 ] || export NEUROSHARD_SPARE_NODES=$spare

# SIGUSR1 comes before the time limit, SIGTERM with a preemption. Both are passed on as SIGUSR1,
# which srun and mpirun forward to the ranks (SIGTERM would make mpirun kill them): they abandon
# their step, write a checkpoint, and exit with code 85.
signals=0
forward_signal() {
  signals=$((signals + 1))
  say "SIG$1: asking the ranks for a checkpoint"
  kill -USR1 "${ranks:-}" 2> /dev/null
}
trap 'forward_signal USR1' USR1
trap 'forward_signal TERM' TERM
run_ranks() {
  say "${start[*]} ${command[*]} $resume"
  before=$(wc -l < "$log")
  "${start[@]}" "${command[@]}" ${resume:+"$resume"} >> "$log" 2>&1 &
  ranks=$!
  while :; do
    seen=$signals
    wait "$ranks"
    code=$?
    # A signal interrupts `wait`, whose status then says nothing about the ranks.
    [ "$seen" = "$signals" ] && break
  done
}
# An MPI launcher kills the job about a second after a rank dies, often before any other rank has
# noticed. Then only the launcher's first report identifies that rank; its later ones are victims.
dead_rank() {
  this_start | sed -nE '/Job step aborted|STEP .* CANCELLED/q; /Exited with exit code/d
    s/^srun: error: ([^ :]+): tasks? ([0-9,-]+): (.*)/rank \2 on host \1 died: \3/p
    s/.* noticed that process rank ([0-9]+) .* on node ([^ ]+) (exited.*)/rank \1 on host \2 died: \3/p' | head -n 1
}
# The first failure, if it is a rank that died or hung, or that lost a lock to another job while it was
# suspended. Any other error would only recur.
lost_rank() {
  { this_start | grep -E '^error|error: another process has taken over'; dead_rank; } | head -n 1 |
    grep -E ' (is gone|silent for|died:|has taken over)'
}
hardware_fault() { this_start | sed -nE 's/^error.*(hardware fault after .*)/\1/p' | head -n 1; }
# The nodes of this job that it names.
faulty_nodes() {
  scontrol show hostnames "$SLURM_JOB_NODELIST" |
    grep -xFf <(hardware_fault | grep -oE '\(host [^,]+' | sed -E 's/.* //; p; s/\..*//')
}
# Slurm may list a PMIx that does not load, and the ranks may find no MPI library that fits it.
mpi_failed_to_start() {
  [[ $code != 0 && $code != 85 && $signals = 0 ]] && this_start | grep -E 'pmix|PMI|MPI|mpi/' > /dev/null &&
    ! this_start | grep -E '^(ranks |error on rank )|Z step [0-9]+| trainer: ' > /dev/null
}
retries=0
while :; do
  run_ranks
  if [ -n "$is_guessed" ] && mpi_failed_to_start; then
    say "the ranks cannot start with PMIx (see $log); starting them without MPI, as LAUNCH=plain does"
    start=("${srun[@]}" --mpi=none) is_guessed=''
    continue
  fi
  cause=$(lost_rank)
  suspects=$(faulty_nodes | wc -l)
  if [[ $(hardware_fault) && $spare -gt 0 && ($suspects = 0 || $suspects -gt $spare) ]]; then
    cause="$(hardware_fault); no spare node can take over" spare=0
    unset NEUROSHARD_SPARE_NODES
  fi
  [[ "$code" != 0 && $code != 85 && $cause && $(job_field JobState) = RUNNING ]] || break
  this_start | grep -E ' step [0-9]+: saved | trainer: round ' > /dev/null && retries=0
  [ $((retries += 1)) -le "$RETRIES" ] || break
  say "$cause"
  # After a signal, the allocation is about to end.
  [ "$signals" = 0 ] || { code=85; break; }
  say "starting the ranks again ($retries of $RETRIES)"
  resume=$resume_on_retry
done

# ---- Exit handling.

# Slurm itself requeues a job after a preemption or a host failure, and a cancelled job must not
# come back. In all these cases the script has no say, and srun's exit code is meaningless.
state=$(job_field JobState)
if [ "$state" != RUNNING ]; then
  say "ended by Slurm ($state), ranks' code $code"
  exit 85
fi
if [ "$code" = 0 ]; then
  say "done"
  exit 0
fi
faulty=$(faulty_nodes | paste -sd ,)
if [[ $faulty && $spare -gt 0 ]]; then
  say "$(hardware_fault)"
  # Only a pending job can be changed, so this must outlive the SIGTERM of the requeue.
  trap '' TERM
  scontrol requeue "$job" && scontrol update JobId="$job" ExcNodeList="${excluded:+$excluded,}$faulty" &&
    say "requeued without $faulty" && exit 85
  # Or else it would come back to the same node forever.
  say "FAILED to exclude $faulty; the job is held"
  scontrol hold "$job"
  exit 85
fi
if [ "$code" != 85 ]; then
  say "FAILED with code $code"
  dead_rank
  this_start | grep -E 'Z step [0-9]+| trainer: round ' | tail -n 1 | sed 's/^/last progress: /'
  # NeuroShard's own errors with their indented details first: MPI may have printed more after them.
  echo "errors in $log, and its last lines:"
  this_start | awk '!/^  / { is_error = /^error/ } is_error' | head -n 20
  echo "..."
  tail -n 20 "$log"
  exit "$code"
fi
delay=0
if this_start | grep '^idle: ' > /dev/null; then
  say "stopped because the federation has no work for it"
  delay=$(awk -v first="$IDLE_DELAY" -v most="$IDLE_DELAY_MAX" '/ trainer: round / { delay = 0 }
    /^idle: / { delay = delay ? 2 * delay : first; if (delay > most) delay = most } END { print delay }' "$log")
elif [ -n "$is_member" ]; then
  say "stopped"
else
  say "stopped with a checkpoint"
fi
[ "$ON_STOP" = requeue ] || exit 85
say "requeueing"
if [ "$delay" -gt 0 ]; then
  # Only a pending job takes a start time, so this must outlive the SIGTERM of the requeue.
  trap '' TERM
  scontrol requeue "$job" && scontrol update JobId="$job" StartTime="now+$delay" &&
    say "not before $delay s from now"
  exit 85
fi
# Slurm ends this script now.
trap 'exit 85' TERM
scontrol requeue "$job" || exit 85
sleep 60 &
wait
