#!/usr/bin/env bash
# Strong-scaling benchmark: runs the same job on 1, 2, 4 ... ranks, reports tokens/s for each, and
# checks that the final states are bitwise identical. Then it times the collectives of the largest run.
#
#     sbatch --nodes=4 slurm/bench.sbatch --set model.preset=tiny
#
# The table is written to bench-JOBID.out. Arguments go to every `neuroshard train`.

# ---- Resources; train.sbatch explains each line.

#SBATCH --job-name=bench
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
##SBATCH --gpus-per-node=2
##SBATCH --partition=gpu
##SBATCH --account=project
# ADAPT: timings on a shared host are unreliable, so remove one # to get whole hosts.
##SBATCH --exclusive
#SBATCH --time=00:30:00
#SBATCH --output=%x-%j.out

# ---- Settings, from the environment of `sbatch`.

# ADAPT if you submit from outside the NeuroShard directory: the path to its scripts.
SCRIPTS=${SCRIPTS:-slurm}
# Optimizer steps per run; the speed is the median over the second half.
STEPS=${STEPS:-20}
# `pmix`, `pmi2`, or `none` to rendezvous without MPI. Empty: as train.sbatch chooses.
MPI=${MPI:-}
# Space-separated settings that override those below.
SETS=${SETS:-}

# ---- What runs.

# Its first part adapts to the site, and has the functions for talking to Slurm.
# shellcheck source=/dev/null
. "$SCRIPTS/train.sbatch" || exit 1
plugin=$MPI
[ -n "$plugin" ] || choose_plugin
scratch=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
mkdir -p "$scratch"
read -ra sets <<< "$SETS"
arguments=()
for set in "train.steps=$STEPS" train.eval_every=0 train.eval_sequences=0 train.checkpoint_every=0 \
  "device.threads=${SLURM_CPUS_PER_TASK:-1}" ${sets[@]+"${sets[@]}"}; do
  arguments+=(--set "$set")
done

# Median of the numbers on stdin.
median() { sort -n | awk '{ v[NR] = $1 } END { print NR % 2 ? v[(NR + 1) / 2] : (v[NR / 2] + v[NR / 2 + 1]) / 2 }'; }

echo "cluster $(hostname), $SLURM_JOB_NODELIST, ${SLURM_CPUS_PER_TASK:-1} threads a rank, $STEPS steps"
printf '%6s %6s %12s %10s  %s\n' ranks hosts tokens/s of-linear state
first=
for ((ranks = 1; ranks <= SLURM_NTASKS; ranks *= 2)); do
  # Fill hosts one after the other, as training does.
  hosts=$(((ranks * SLURM_JOB_NUM_NODES + SLURM_NTASKS - 1) / SLURM_NTASKS))
  dir=$scratch/$ranks
  only="srun: error: [^:]*:? *($BUSY)" ask "$PATIENTLY" srun --mpi="$plugin" --nodes="$hosts" --ntasks="$ranks" \
    --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" "$NEUROSHARD" train --out "$dir" "${arguments[@]}" "$@"
  code=$?
  # shellcheck disable=SC2154  # `ask` sets it.
  printf '%s\n' "$answer" > "$dir.log"
  if [ $code != 0 ]; then
    echo "$ranks ranks: FAILED; the last lines of $dir.log:"
    tail -n 20 "$dir.log"
    exit 1
  fi
  speed=$(grep -o '"tokens_per_s":[0-9.]*' "$dir/metrics.jsonl" | cut -d: -f2 | tail -n $(((STEPS + 1) / 2)) | median)
  first=${first:-$speed}
  state=$("$NEUROSHARD" verify "$dir" | grep -oE '[0-9a-f]{64}' | head -n 1)
  [ -n "$state" ] || { echo "$ranks ranks: FAILED; $dir has no checkpoint"; exit 1; }
  awk -v r="$ranks" -v h="$hosts" -v s="$speed" -v f="$first" -v state="$state" \
    'BEGIN { printf "%6d %6d %12.0f %9.0f%%  %s\n", r, h, s, 100 * s / (r * f), substr(state, 1, 16) }'
  echo "$state" >> "$scratch/states"
done
if [ "$(sort -u "$scratch/states" | wc -l)" != 1 ]; then
  echo "FAILED: the states differ: $scratch/states"
  exit 1
fi
echo "all runs ended with the same state"

# The loop has left the directory and the hosts of its last run.
if [ $((ranks / 2)) -gt 1 ]; then
  only="srun: error: [^:]*:? *($BUSY)" ask "$PATIENTLY" srun --mpi="$plugin" --nodes="$hosts" --ntasks=$((ranks / 2)) \
    --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" "$NEUROSHARD" bench --config "$dir/config.toml" --seconds 4 \
    --json "$scratch/collectives.json" || echo "the collectives were not timed:"
  printf '\n%s\n' "$answer"
fi
