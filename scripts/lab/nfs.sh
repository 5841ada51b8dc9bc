#!/usr/bin/env bash
# Trains under a real Slurm on hosts that share an imitation of NFS (tests/lab/nfs_client.c). The compute nodes n1 and n2
# have no internet and a read-only home. Only the login node n3 reaches a stand-in for the Hub. Locks hold only within n1,
# and fail on the others. Every run must reach the same state hash as a single process.
# Takes about two minutes, mostly waiting. Prints `N passed, M failed`. ONLY=REGEX selects checks.
#     scripts/lab/nfs.sh              NEUROSHARD names the program; the default is the debug build
set -uo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" != inside ]; then
  . scripts/requirements.sh
  require slurm network fuse || exit 0
  if [ -z "${NEUROSHARD:-}" ]; then
    # Built together, so that they share dependencies with `cargo test`.
    cargo build --locked --bins --example netsim --example hub || exit 1
    NEUROSHARD=$PWD/target/debug/neuroshard
  fi
  export NEUROSHARD WORK
  mpi_environment
  export OMPI_MCA_btl=self,tcp OMPI_MCA_btl_tcp_if_include=net0 OMPI_MCA_mpi_yield_when_idle=1
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  NETLAB_SECS=900 tests/lab/netlab.sh 3 scripts/lab/nfs.sh inside
  exit
fi

. tests/lab/checks.sh
. tests/lab/slurm-jobs.sh
project=$PWD
cd "$WORK"
mkdir -p server/home shared local hub/{lab,datasets/lab/manual}
EVIDENCE="*.out $WORK/*.out"
unset "${!HF_@}" XDG_CACHE_HOME {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export HOME=$WORK/shared/home HF_ENDPOINT=http://127.0.0.1:8080 SLURM_CONF=$WORK/slurm/slurm.conf
setup_failed() { cat "$WORK/setup.out"; echo "0 passed, 1 failed"; exit 1; }

# Each host sees its own client at shared/, and its own disk at local/. This script works on the server's files.
# shellcheck disable=SC2046
cc -o nfs_client "$project/tests/lab/nfs_client.c" $(pkg-config --cflags --libs fuse3) >> setup.out 2>&1 || setup_failed
for host in n1 n2 n3; do
  mkdir "client.$host" "disk.$host"
  # shellcheck disable=SC2046
  env NFS_SERVER="$WORK/server" NFS_PAUSE="$WORK/paused" $([ $host = n1 ] || echo NFS_NO_FLOCK=1) \
    ./nfs_client "client.$host" >> setup.out 2>&1 || setup_failed
  {
    echo "mount --bind $WORK/client.$host $WORK/shared && mount --bind $WORK/disk.$host $WORK/local && cd $WORK/shared"
    [ $host = n3 ] || echo "mount --bind -o ro $HOME $HOME"
  } > "$NETLAB/setup.$host"
done
"$project/tests/lab/slurm-sandbox.sh" up "$WORK/slurm" 2 >> setup.out 2>&1 || setup_failed
login() { "$NETLAB/host" n3 "$@"; }
# Slurm's commands need a host, so they run on the login node.
mkdir bin
for tool in scontrol scancel; do
  printf '#!/bin/sh\nexec %s n3 %s "$@"\n' "$NETLAB/host" "$(command -v $tool)" > "bin/$tool" && chmod +x "bin/$tool"
done
CLUSTER_PATH=$PATH PATH=$WORK/bin:$PATH

# The Hub has a tiny model, and one of this project's pages as a dataset.
text=$project/docs/internals/arithmetic.md
python3 -c 'import json, sys; [print(json.dumps({"text": it})) for it in sys.stdin.read().split("\n\n")]' \
  < "$text" > hub/datasets/lab/manual/train.jsonl
{
  "$NEUROSHARD" train "$text" --out pretrained --steps 5 --seq-len 16 --set=model.{width=32,layers=2,heads=2,kv_heads=1,ffn=64} &&
    "$NEUROSHARD" export pretrained hub/lab/tiny
} >> setup.out 2>&1 || setup_failed
login "${STAND_IN_HUB:-$project/target/debug/examples/hub}" "$WORK/hub" 127.0.0.1:8080 >> setup.out 2>&1 &
within 10 login bash -c ': < /dev/tcp/127.0.0.1/8080' 2> /dev/null || setup_failed

STEPS=${STEPS:-300}
# Evaluations make the runs long enough to be interrupted, and change no state.
fine_tuning=(train lab/manual --from lab/tiny --lora 16 --steps "$STEPS" --seq-len 16 --batch 8
  --set parallel.shards=2 --set train.eval_sequences=8 --set parallel.oversubscribe=true)
login env HF_HOME="$WORK/local/cache" "$NEUROSHARD" "${fine_tuning[@]}" --out "$WORK/alone" >> setup.out 2>&1 || setup_failed
WANT=$(state_hash alone "$STEPS")
cd server

# launch NAME OPTION...: submits the fine-tuning as the run runs/NAME, and prints the job's number.
launch() {
  login env PATH="$CLUSTER_PATH" "$NEUROSHARD" launch "${@:2}" "${fine_tuning[@]}" --set train.eval_every=1 \
    --out "${RUNS:-runs}/$1" 2>> "$WORK/launch.out" | sed -n 's/^submitted job //p' | grep .
}
completes() { within 60 ended "$1" && is "$1" COMPLETED; }
has_result() { same_state "${RUNS:-runs}/$1" "$STEPS" "$WANT"; }

requeued() {
  local job
  job=$(launch requeued --nodes 2 --sbatch 'comment=a "b" #c' --sbatch mem=500M) &&
    [[ $(scontrol show job "$job") == *MinMemoryNode=500M*'Comment=a "b" #c'* ]] &&
    within 40 has_steps runs/requeued 20 && scancel --batch --signal=USR1 "$job" &&
    resumes_and_completes "$job" && grep -q "continuing from" "requeued-$job.ranks.log" && has_result requeued
}

one_cache() {
  local RUNS=together first second
  first=$(launch first --sbatch nodelist=n1 --sbatch hold) && second=$(launch second --sbatch nodelist=n2 --sbatch hold) &&
    scontrol release "$first,$second" && completes "$first" && completes "$second" &&
    has_result first && has_result second && [ "$(find together/.datasets -name manifest.json | wc -l)" = 1 ]
}

paused() {
  local job
  job=$(LAUNCH=plain launch paused --nodes 2) && within 40 has_steps runs/paused 20 || return
  touch "$WORK/paused"
  # A checkpoint is due soon, and then both ranks wait for longer than a lock's lease.
  sleep 20
  rm "$WORK/paused"
  completes "$job" && ! grep -q again "paused-$job.out" && has_result paused
}

# The ranks would give up after ten seconds of silence.
suspended() {
  local job
  job=$(NEUROSHARD_TIMEOUT_S=0 launch suspended --nodes 2) && within 40 has_steps runs/suspended 20 &&
    scontrol suspend "$job" && sleep 15 && ! has_steps runs/suspended $((STEPS - 1)) && scontrol resume "$job" &&
    completes "$job" && ! grep -q again "suspended-$job.out" && has_result suspended
}

unshared() {
  local RUNS=$WORK/local job
  job=$(launch unshared --nodes 2) && within 60 ended "$job" && is "$job" FAILED &&
    grep -q '^error.*share' "unshared-$job.out" && ! has_steps "$WORK/disk.n1/unshared" 0
}

check "launch fine-tunes a model of the Hub on a dataset of the Hub, through a requeue: the same state" requeued
check "two jobs on two hosts fill one cache of datasets: the same state" one_cache
check "the file server pauses: the job waits, the same state" paused
check "scontrol suspend, for longer than the timeout: the same state" suspended
check "a directory on each host's own disk is refused before the first step" unshared
summary
