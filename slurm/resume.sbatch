#!/usr/bin/env bash
# A long run as a series of dependent jobs, for clusters that forbid requeueing.
#
#     sbatch slurm/resume.sbatch --config run.toml
#     LINKS=20 sbatch --nodes=4 slurm/resume.sbatch --config run.toml
#
# Each job submits its successor before it starts training. The successor waits for this job to end
# and runs only if it did not finish (time limit, preemption or host failure), resuming from the
# last checkpoint. Slurm drops the successor when the run finishes; this script cancels it when the
# run fails permanently.

# ---- Resources per job; train.sbatch explains each line.

#SBATCH --job-name=chain
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
##SBATCH --gpus-per-node=2
##SBATCH --partition=gpu
##SBATCH --account=project
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --no-requeue
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append

# ---- Settings, from the environment, in addition to those of train.sbatch.

# ADAPT if you submit from outside the NeuroShard directory: the path to its scripts.
SCRIPTS=${SCRIPTS:-slurm}
# Maximum number of jobs, including this one, in case a run never finishes.
export LINKS=${LINKS:-10}
# The run directory, shared by all the jobs. It replaces `run.dir` of a config file.
export RUN_DIR=${RUN_DIR:-runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}

# ---- What runs.

gpus_per_node=${SLURM_GPUS_PER_NODE:-}
# Its first part adapts to the site, and has the functions for talking to Slurm.
# shellcheck source=/dev/null
. "$SCRIPTS/train.sbatch" || exit 1

# Only the options listed here carry over from the first `sbatch` command line.
submit_successor() {
  local end=$((SECONDS + PATIENTLY)) after=afternotok:$SLURM_JOB_ID options
  ask "$PATIENTLY" squeue -h -j "$SLURM_JOB_ID" -o %l || return
  options=(--parsable --dependency="$after" --kill-on-invalid-dep=yes --time="${answer##*$'\n'}"
    --job-name="$SLURM_JOB_NAME" --partition="$SLURM_JOB_PARTITION" --nodes="$SLURM_JOB_NUM_NODES"
    --ntasks-per-node="${SLURM_NTASKS_PER_NODE:-$((SLURM_NTASKS / SLURM_JOB_NUM_NODES))}"
    --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}"
    ${SLURM_JOB_QOS:+"--qos=$SLURM_JOB_QOS"} ${SLURM_JOB_ACCOUNT:+"--account=$SLURM_JOB_ACCOUNT"})
  # The variable may be that of an interactive job that submitted this one.
  if [ -n "$gpus_per_node" ]; then
    describe "$PATIENTLY" "$SLURM_JOB_ID" || return
    [[ $(field TresPerNode) != *gpu* ]] || options+=(--gpus-per-node="$gpus_per_node")
  fi
  # $0 is Slurm's copy of this script.
  until LINKS=$((LINKS - 1)) ask 0 sbatch "${options[@]}" "$0" "$@"; do
    [[ $SECONDS -lt $end && $answer =~ $BUSY ]] || return
    sleep 2
    # The controller may have taken the job, and only its answer was lost.
    ask "$PATIENTLY" squeue -h --name="$SLURM_JOB_NAME" -o '%i %E' || return
    answer=$(awk -v after="$after" '$2 ~ "^" after "([^0-9]|$)" { print $1; exit }' <<< "$answer")
    [ -z "$answer" ] || break
  done
  # `JOB` or `JOB;CLUSTER`, after any notes of the site.
  successor=${answer##*$'\n'} successor=${successor%%;*}
}
successor=
if [ "$LINKS" -gt 1 ]; then
  submit_successor "$@" || { say "FAILED to submit a successor: $answer"; exit 1; }
  echo "successor: job $successor, if this one does not finish"
fi

# train.sbatch exits with 85 after a checkpoint. Signals are forwarded to it.
ON_STOP='exit' bash "$SCRIPTS/train.sbatch" "$@" &
train=$!
trap 'kill -USR1 "$train"' USR1
trap 'kill -TERM "$train"' TERM
while :; do
  wait "$train"
  code=$?
  # A code above 128 means that a signal interrupted `wait` or killed train.sbatch.
  if [ "$code" -le 128 ] || ! kill -0 "$train" 2> /dev/null; then break; fi
done
if [ "$code" != 85 ] && [ "$code" -le 128 ] && [ -n "$successor" ]; then
  [ "$code" = 0 ] || echo "the run failed; job $successor is taken out of the queue"
  ask "$PATIENTLY" scancel "$successor"
fi
exit "$code"
