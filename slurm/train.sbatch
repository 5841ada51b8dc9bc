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
# environment), or `mpirun`. Empty: srun, with the one that suits the MPI on the PATH, if any.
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

# sbatch copies the environment, and that of an interactive job describes that job's step. srun would
# take its cores, memory and GPUs for requests, and the ranks would take its PMI for their own.
for name in $(compgen -e); do
  case $name in
    PMIX_MCA_* | PMIX_INSTALL_PREFIX) ;;
    SLURM_CPU_BIND* | SLURM_MEM_BIND* | SLURM_GPU_BIND | SLURM_TRES_* | SLURM_DISTRIBUTION | SLURM_DIST_* | \
      SLURM_MEM_PER_* | SLURM_GPUS | SLURM_GPUS_PER_* | SLURM_GRES | SLURM_CPUS_PER_GPU | SRUN_CPUS_PER_TASK | \
      SLURM_NTASKS_PER_[!N]* | SLURM_THREADS_PER_CORE | SLURM_STEP_* | SLURM_STEPID | SLURM_SRUN_* | SLURM_PTY_* | \
      PMI_RANK | PMI_SIZE | PMI_FD | PMI_PORT | PMI_ID | PMI_JOBID | PMI_SPAWNED | PMI_LOCAL_* | PMIX_* | \
      OMPI_COMM_WORLD_* | PALS_*ID | NEUROSHARD_SPARE_NODES) unset "$name" ;;
  esac
done

# Slurm 23.02 may leave SLURM_NTASKS unset, or as it was in the job that submitted this one.
# SLURM_TASKS_PER_NODE, such as 4(x2),3, is always this job's, but may count idle cores as tasks.
tasks=$(($(sed -E 's/\(x([0-9]+)\)/*\1/g; s/,/+/g' <<< "${SLURM_TASKS_PER_NODE:-${SLURM_NTASKS:-1}}")))
if [[ $tasks != "${SLURM_NTASKS:-}" && ${SLURM_NTASKS_PER_NODE:-} =~ ^[0-9]+$ ]]; then
  tasks=$((SLURM_NTASKS_PER_NODE * SLURM_JOB_NUM_NODES))
fi
export SLURM_NTASKS=$tasks SLURM_NPROCS=$tasks
# The ranks need the modules of this script, even after `sbatch --export=NONE`.
export SLURM_EXPORT_ENV=ALL

# What Slurm's commands say if the controller is busy, and if asking again cannot help.
BUSY='timed out|Unable to contact|Zero Bytes|Rate limit|temporarily|standby'
REFUSED='Invalid|denied|presently disabled|pending execution|already completing|not found'
# Seconds to wait for the controller: for what the job can do without, and for what it cannot.
BRIEFLY=20 PATIENTLY=900
# ask SECONDS COMMAND...: repeats a command of Slurm until it succeeds, and leaves its output in
# `answer`. With `only=REGEX`, it repeats only after such an error.
answer='' give_up=''
ask() {
  local end=$((SECONDS + $1)) pause=1
  shift
  until answer=$(exec "$@" 2>&1); do
    [[ $SECONDS -lt $end && $answer =~ ${only:-^} && ! $answer =~ $REFUSED && ! $give_up ]] || return 1
    say "$1 has failed, and is tried again: $answer"
    sleep $pause
    [ -z "$give_up" ] || return 1
    pause=$((pause < 4 ? pause + 1 : pause))
  done
}
# describe SECONDS JOB: asks for the job's fields. `field NAME` then prints one.
describe() {
  local end=$((SECONDS + $1))
  while ask $((end - SECONDS)) scontrol -o show job "$2"; do
    [[ $answer = *JobState=* ]] && return
    if [ $SECONDS -ge $end ] || ! sleep 1; then break; fi
  done
  return 1
}
field() { sed -nE "s/(^|.* )$1=([^ ]*).*/\2/p" <<< "$answer" | grep -vxF '(null)'; }

# Prints the launcher of MPICH, Intel MPI or MVAPICH, if `mpirun` is theirs. Intel's is a shell script
# around it, which a signal would kill instead of reaching the ranks.
find_hydra() {
  local mpirun
  mpirun=$(command -v mpirun) && mpirun=$(realpath -- "$mpirun") &&
    { [[ ${mpirun##*/} = *hydra* ]] || grep -qIF mpiexec.hydra "$mpirun"; } &&
    PATH=${mpirun%/*}:$PATH command -v mpiexec.hydra
}
# Sets `plugin` to the one of `srun --mpi` that suits the site's MPI. If the ranks cannot use MPI with
# it, they meet over sockets. A Slurm may list a plugin that it cannot load.
choose_plugin() {
  local plugins=(pmix pmi2) listed
  ! find_hydra > /dev/null || plugins=(pmi2 pmix)
  if [ -n "${NEUROSHARD_MPI_LIB:-}" ] || command -v mpirun > /dev/null; then
    only=$BUSY ask $PATIENTLY srun --mpi=list
    listed=$answer
    for plugin in "${plugins[@]}"; do
      grep -qw "$plugin" <<< "$listed" && only=$BUSY ask $PATIENTLY srun --mpi="$plugin" true && return
    done
  fi
  plugin=none
}
# The other scripts source this one for the part above.
if (return 2> /dev/null); then return; fi

for module in $MODULES; do
  module load "$module" || { say "module load $module failed"; exit 1; }
done

# SIGUSR1 comes before the time limit, SIGTERM with a preemption. Both are passed on as SIGUSR1,
# which srun and mpirun forward to the ranks (SIGTERM would make mpirun kill them): they abandon
# their step, write a checkpoint, and exit with code 85.
signals=0 ranks=''
# shellcheck disable=SC2329  # A trap calls it.
forward_signal() {
  signals=$((signals + 1))
  say "SIG$1: asking the ranks for a checkpoint"
  [ -z "$ranks" ] || kill -USR1 "$ranks" 2> /dev/null
}
trap 'forward_signal USR1' USR1
trap 'forward_signal TERM' TERM

# These too may be those of the job that submitted this one.
if [[ ${SLURM_ARRAY_JOB_ID:-} && ! $SWEEP ]] && describe $PATIENTLY "$SLURM_JOB_ID" && [[ $answer != *ArrayJobId=* ]]; then
  unset "${!SLURM_ARRAY_@}"
fi
# The job ID of an array's first task refers to the whole array, so tasks are named ARRAY_TASK.
job=$SLURM_JOB_ID
[ -z "${SLURM_ARRAY_JOB_ID:-}" ] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID

# Open MPI's mpirun kills ranks one second after SIGTERM. This gives them time for a checkpoint.
# mpirun also waits twice this long after the ranks have stopped, which must fit into the 120 s of
# --signal, together with the checkpoint. Otherwise the job ends before it can requeue itself.
export OMPI_MCA_odls_base_sigkill_timeout=${OMPI_MCA_odls_base_sigkill_timeout:-10}
export PRTE_MCA_odls_base_sigkill_timeout=$OMPI_MCA_odls_base_sigkill_timeout
# MVAPICH would bind all threads of a rank to one core.
export MV2_ENABLE_AFFINITY=${MV2_ENABLE_AFFINITY:-0} MVP_ENABLE_AFFINITY=${MVP_ENABLE_AFFINITY:-0}

# The command that every rank runs.
command=("$NEUROSHARD" train)
# A member keeps its state in its own directory, and `--resume RUN` names the run itself.
is_member='' names_its_dir='' resumed_dir='' has_config=$CONFIG has_resume=''
if [ "${1:-} ${2:-}" = "federation start" ]; then
  command=("$NEUROSHARD" "$1" "$2")
  shift 2
  is_member=yes names_its_dir=yes
fi
# This script looks for checkpoints in the run directory, so it takes that out of the arguments. It
# passes it on in the same form: --out takes a path as it is, and --set reads it as a setting.
dir_option=--out=
arguments=()
while [[ $# -gt 0 && $1 != -- ]]; do
  case $1 in
    --out | --set) [ $# -lt 2 ] || { set -- "$1=$2" "${@:3}" && continue; } ;;
    --config | --config=*) has_config=yes ;;
    --resume) has_resume=yes; [[ ${2:--} = -* ]] || names_its_dir=yes resumed_dir=$2 ;;
    --resume=*) has_resume=yes names_its_dir=yes resumed_dir=${1#*=} ;;
    --resume-or-start) has_resume=yes ;;
  esac
  case $1 in
    --out=?*) dir_option=--out= RUN_DIR=${1#*=} ;;
    --set=run.dir=*) dir_option=--set=run.dir= RUN_DIR=${1#*=*=} ;;
    --set=*) arguments+=(--set "${1#*=}") ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
# What follows `--` comes last.
paths=("$@")
[ -z "$CONFIG" ] || command+=("--config=$CONFIG")
command+=(--set "device.threads=${SLURM_CPUS_PER_TASK:-1}")
default_dir=runs/$SLURM_JOB_NAME-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
if [ -n "$names_its_dir" ]; then
  RUN_DIR=
elif [ -z "$has_config" ]; then
  RUN_DIR=${RUN_DIR:-$default_dir}
fi
read -ra sets <<< "$SETS"
if [ -n "$SWEEP" ]; then
  line=$(sed -n "${SLURM_ARRAY_TASK_ID:-1}p" < "$SWEEP")
  [ -n "$line" ] || { say "$SWEEP has no settings on line ${SLURM_ARRAY_TASK_ID:-1}"; exit 1; }
  read -ra words <<< "$line"
  sets+=("${words[@]}")
  RUN_DIR=${RUN_DIR:-$default_dir}/${SLURM_ARRAY_TASK_ID:-1}
fi
for set in ${sets[@]+"${sets[@]}"}; do
  case $set in
    run.dir=*) dir_option=--set=run.dir= RUN_DIR=${set#*=} ;;
    *) command+=(--set "$set") ;;
  esac
done
[ -z "$RUN_DIR" ] || command+=("$dir_option$RUN_DIR")
command+=(${arguments[@]+"${arguments[@]}"})
# A requeued job resumes its run, or starts over if it never wrote a checkpoint. A job whose
# RUN_DIR already holds a run resumes too. Any other new job needs `--resume`.
resume='' resume_on_retry=''
if [[ ! $has_resume && ! $names_its_dir ]]; then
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
  while IFS= read -rd '' path; do
    # Apptainer would split the path at these, so it gets a directory above.
    while [[ $path = *[,:$'\n']* ]]; do path=${path%/*}; done
    [[ ${path:-/} = / || $path/ = "$PWD"/* || " ${container[*]} " = *" $path "* ]] || container+=(--bind "$path")
  done < <(realpath -zs -- "$1"; realpath -z -- "$1")
}
if [ -n "$CONTAINER" ]; then
  # The run may not exist yet, and its datasets are cached beside it.
  for run in "$RUN_DIR" "$resumed_dir"; do
    [ -n "$run" ] && IFS= read -rd '' parent < <(dirname -z -- "$run") && mkdir -p -- "$parent" && bind "$parent" && bind "$run"
  done
  bind "${HF_HUB_CACHE:-${HUGGINGFACE_HUB_CACHE:-${HF_HOME:-${XDG_CACHE_HOME:-${HOME:-}/.cache}/huggingface}/hub}}"
  while IFS= read -r input; do bind "$input"; done <<< "$BINDS"
  for word in "${command[@]}" "$@"; do bind "$word" && bind "${word#*=}"; done
  command=("${container[@]}" "$CONTAINER" "${command[@]}")
fi

# The launcher. --wait: once a rank exits, the others get 30 s to exit and report their own errors.
# Killing them at once (--kill-on-bad-exit=1) could interrupt a checkpoint.
srun=(srun --kill-on-bad-exit=0 --wait=30 --ntasks="$SLURM_NTASKS" --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
case $LAUNCH in
  '') choose_plugin; start=("${srun[@]}" "--mpi=$plugin") ;;
  pmix | pmi2) start=("${srun[@]}" "--mpi=$LAUNCH") ;;
  plain) start=("${srun[@]}" --mpi=none) ;;
  mpirun)
    # Open MPI would bind all threads of a rank to one core.
    start=(mpirun -np "$SLURM_NTASKS" --bind-to none)
    ! hydra=$(find_hydra) || start=("$hydra" -np "$SLURM_NTASKS")
    ;;
  *) say "LAUNCH=$LAUNCH is none of pmix, pmi2, plain, mpirun"; exit 2 ;;
esac
# A broken MPI can kill the ranks within MPI_Init. This file exists while they are in there.
marker=$PWD/$SLURM_JOB_NAME-$job.mpi-init
unset NEUROSHARD_MPI_MARKER
[[ $LAUNCH || $plugin = none ]] || export NEUROSHARD_MPI_MARKER=$marker

# The ranks' output, across all restarts.
log=$SLURM_JOB_NAME-$job.ranks.log
say "job $job, start $((${SLURM_RESTART_COUNT:-0} + 1)): $SLURM_NTASKS ranks on" \
  "$SLURM_JOB_NODELIST; output in $log"
[ -e "$log" ] || : > "$log"
before=$(wc -l < "$log")
this_start() { tail -n "+$((before + 1))" "$log"; }
# is_running SECONDS. Slurm soon kills a job that it has ended, so one without an answer still runs.
is_running() {
  state=RUNNING
  if describe "$1" "$job"; then state=$(field JobState); elif [[ $answer = *Invalid* ]]; then state=gone; fi
  [ "$state" = RUNNING ]
}

# With spare nodes, the ranks exit after a hardware fault, and the job moves. Without, they roll
# back to a checkpoint and continue where they are.
spare=0 excluded='' own_nodes=''
if [ "$ON_STOP" = requeue ] && describe $BRIEFLY "$job" && [[ $(field Requeue) = 1 && ! $(field ReqNodeList) ]]; then
  excluded=$(field ExcNodeList)
  ask $BRIEFLY scontrol show hostnames "$SLURM_JOB_NODELIST" && own_nodes=$answer &&
    ask $BRIEFLY scontrol show hostnames "${excluded:-none}" && avoided=$answer &&
    ask $BRIEFLY sinfo -h -N -p "$SLURM_JOB_PARTITION" -o '%N %t' &&
    spare=$(($(awk '$2 ~ /^(idle|alloc|mix|comp|plnd)[^*]*$/ { print $1 }' <<< "$answer" | grep -cvxF "${avoided:-none}") - SLURM_JOB_NUM_NODES))
fi
[ "$spare" -le 0 ] || export NEUROSHARD_SPARE_NODES=$spare

run_ranks() {
  set -- "${start[@]}" "${command[@]}" ${resume:+"$resume"} ${paths[@]+"${paths[@]}"}
  say "$*"
  before=$(wc -l < "$log")
  rm -f -- "$marker"
  "$@" >> "$log" 2>&1 &
  ranks=$!
  while :; do
    seen=$signals
    wait "$ranks"
    code=$?
    # A signal interrupts `wait`, whose status then says nothing about the ranks.
    [ "$seen" = "$signals" ] && break
  done
  ranks=''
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
faulty_nodes() { grep -xFf <(hardware_fault | grep -oE '\(host [^,]+' | sed -E 's/.* //; p; s/\..*//') <<< "$own_nodes"; }
# srun needs the controller to start the ranks.
was_busy() { this_start | grep -E "^srun: error: .*($BUSY)" > /dev/null && ! this_start | grep -E '^error|Z step ' > /dev/null; }
retries=0 busy_since=''
while :; do
  # After a signal, the allocation is about to end.
  [ "$signals" = 0 ] || { code=85; break; }
  run_ranks
  # The signal has come before the ranks could handle it.
  [[ $signals = 0 || $code != $((128 + $(kill -l USR1))) ]] || code=85
  [[ $code != 0 && $code != 85 ]] || break
  if [[ ${NEUROSHARD_MPI_MARKER:-} && -e $marker ]] && is_running $PATIENTLY; then
    say "MPI has failed in MPI_Init (see $log); starting the ranks without it, as LAUNCH=plain does"
    start=("${srun[@]}" --mpi=none)
    unset NEUROSHARD_MPI_MARKER
    continue
  fi
  if was_busy && [ $((SECONDS - ${busy_since:=$SECONDS})) -lt $PATIENTLY ] && is_running $PATIENTLY; then
    say "the controller has not answered srun; starting the ranks again"
    sleep 2
    continue
  fi
  busy_since=''
  cause=$(lost_rank)
  suspects=$(faulty_nodes | wc -l)
  if [[ $(hardware_fault) && $spare -gt 0 && ($suspects = 0 || $suspects -gt $spare) ]]; then
    cause="$(hardware_fault); no spare node can take over" spare=0
    unset NEUROSHARD_SPARE_NODES
  fi
  if [ -z "$cause" ] || ! is_running $PATIENTLY; then break; fi
  this_start | grep -E ' step [0-9]+: saved | trainer: round ' > /dev/null && retries=0
  [ $((retries += 1)) -le "$RETRIES" ] || break
  say "$cause"
  [ "$signals" != 0 ] || say "starting the ranks again ($retries of $RETRIES)"
  resume=$resume_on_retry
done
rm -f -- "$marker"

# ---- Exit handling.

# Slurm itself requeues a job after a preemption or a host failure, and a cancelled job must not
# come back. In all these cases the script has no say, and srun's exit code is meaningless.
if ! is_running $((code == 0 ? BRIEFLY : PATIENTLY)); then
  say "ended by Slurm ($state), ranks' code $code"
  exit 85
fi
if [ "$code" = 0 ]; then
  say "done"
  exit 0
fi
# Slurm sends SIGTERM once it has requeued the job, even if its answer is lost. It also does if somebody
# cancels the job meanwhile, and then another request would bring that back.
is_ended=''
requeue() {
  trap 'is_ended=yes give_up=yes' TERM
  ask $PATIENTLY scontrol requeue "$job" || [[ $is_ended || $answer = *'is pending execution'* ]] ||
    { say "FAILED to requeue the job: $answer"; exit 85; }
  # Only a pending job can be changed, so the script must outlive that signal.
  trap 'is_ended=yes' TERM
  give_up=''
}
faulty=$(faulty_nodes | paste -sd ,)
if [[ $faulty && $spare -gt 0 ]]; then
  say "$(hardware_fault)"
  requeue
  ask $BRIEFLY scontrol update JobId="$job" ExcNodeList="${excluded:+$excluded,}$faulty" &&
    say "requeued without $faulty" && exit 85
  # Or else it would come back to the same node forever.
  say "FAILED to exclude $faulty ($answer); the job is held"
  ask $PATIENTLY scontrol hold "$job"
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
requeue
if [ "$delay" -gt 0 ]; then
  ask $PATIENTLY scontrol update JobId="$job" StartTime="now+$delay" && say "not before $delay s from now"
  exit 85
fi
# Slurm ends this script now.
[ -n "$is_ended" ] || { sleep 60 &> /dev/null & wait $!; }
exit 85
