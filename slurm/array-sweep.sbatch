#!/usr/bin/env bash
# A hyperparameter sweep as a job array, with one task per line of a file.
#
#     sbatch --array=1-3%2 slurm/array-sweep.sbatch sweep.txt --config run.toml
#
# 1-3: the lines to run; %2: at most two at a time. sweep.txt has space-separated settings:
#
#     optim.lr=1e-3 train.steps=2000
#     optim.lr=3e-4 train.steps=2000
#     optim.lr=1e-4 train.steps=2000
#
# Line 2 writes to runs/sweep-ARRAYJOBID/2, or RUN_DIR/2. Preempted tasks are requeued one by one.

# ---- Resources per task; train.sbatch explains each line.

#SBATCH --job-name=sweep
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
##SBATCH --gpus-per-node=2
##SBATCH --partition=gpu
##SBATCH --account=project
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --output=%x-%A-%a.out
#SBATCH --open-mode=append

# ---- What runs: train.sbatch, with this task's line of the file.

# ADAPT if you submit from outside the NeuroShard directory: the path to its scripts.
SCRIPTS=${SCRIPTS:-slurm}
export SWEEP=${1:?the file with the settings, one run on each line}
shift
exec bash "$SCRIPTS/train.sbatch" "$@"
