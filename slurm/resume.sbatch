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

successor=
if [ "$LINKS" -gt 1 ]; then
  # $0 is Slurm's copy of this script. Only the options listed here carry over from the first
  # `sbatch` command line.
  successor=$(LINKS=$((LINKS - 1)) sbatch --parsable --dependency="afternotok:$SLURM_JOB_ID" \
    --kill-on-invalid-dep=yes --job-name="$SLURM_JOB_NAME" --partition="$SLURM_JOB_PARTITION" \
    --nodes="$SLURM_JOB_NUM_NODES" --ntasks-per-node="$SLURM_NTASKS_PER_NODE" \
    --time="$(squeue -h -j "$SLURM_JOB_ID" -o %l)" ${SLURM_JOB_QOS:+"--qos=$SLURM_JOB_QOS"} \
    ${SLURM_JOB_ACCOUNT:+"--account=$SLURM_JOB_ACCOUNT"} \
    ${SLURM_GPUS_PER_NODE:+"--gpus-per-node=$SLURM_GPUS_PER_NODE"} \
    --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" "$0" "$@") || exit 1
  echo "successor: job $successor, if this one does not finish"
fi

# train.sbatch exits with 85 after a checkpoint. Signals are forwarded to it.
ON_STOP=exit bash "$SCRIPTS/train.sbatch" "$@" &
train=$!
trap 'kill -USR1 "$train"' USR1
trap 'kill -TERM "$train"' TERM
while :; do
  wait "$train"
  code=$?
  # A code above 128 means that a signal interrupted `wait` or killed train.sbatch.
  [ $code -gt 128 ] && kill -0 "$train" 2> /dev/null || break
done
if [ $code != 85 ] && [ $code -le 128 ] && [ -n "$successor" ]; then
  [ $code = 0 ] || echo "the run failed; job $successor is taken out of the queue"
  scancel "$successor"
fi
exit $code
