#!/usr/bin/env bash
# A temporary, real Slurm on one machine: munged, slurmctld and N slurmd. All its files are in one
# directory. It does not use or change /etc, systemd, cgroups or a database.
#
#     slurm-sandbox.sh with DIR NODES COMMAND...   private namespaces: up, COMMAND, everything gone
#     slurm-sandbox.sh up DIR NODES                inside namespaces made by somebody else (netlab.sh)
#
# COMMAND gets SLURM_CONF, and nodes n1 .. nN with 4 CPUs and 4 fake GPUs each, in the partitions
# `debug` (jobs can be preempted and requeued) and `high` (preempts). Inside netlab.sh, node nI runs
# on host nI. Else all nodes share this host, with one port each. SANDBOX_SECS (300) limits the
# total time. Needs root and the Debian packages slurm-wlm, munge (libpmix-dev for `srun
# --mpi=pmix`). For several clusters in one netlab.sh, SANDBOX_NAME replaces the `n` of the hosts, and SANDBOX_NET
# the beginning of their addresses.
set -euo pipefail

CPUS=4
PORT=27000
NAME=${SANDBOX_NAME:-n}
NET=${SANDBOX_NET:-10.77.0}

# Creates the namespaces, runs this script again there as `up`, then runs the command.
with() {
  export SLURM_CONF=$dir/slurm.conf
  exec timeout -k 5 "${SANDBOX_SECS:-300}" unshare --pid --fork --kill-child --mount-proc \
    --net --uts --ipc --mount bash "$self" inside "$dir" "$@"
}

inside() {
  local nodes=$1
  shift
  hostname sandbox
  mount -t tmpfs tmpfs /dev/shm
  ip link set lo up
  # Slurm asks the resolver only for address families that the machine has. The loopback interface
  # does not count, so another interface must have an address.
  ip link add br0 type bridge
  ip addr add 10.77.9.1/32 dev br0
  ip link set br0 up
  echo "127.0.0.1 localhost sandbox" > "$dir/hosts"
  for i in $(seq 1 "$nodes"); do echo "127.0.0.1 $NAME$i" >> "$dir/hosts"; done
  mount --bind "$dir/hosts" /etc/hosts
  up "$nodes"
  local rc=0
  "$@" || rc=$?
  exit $rc
}

# Runs a command on the host of a node.
on() {
  local node=$1
  shift
  if [ -n "${NETLAB:-}" ]; then "$NETLAB/host" "$node" "$@"; else "$@"; fi
}

up() {
  local nodes=$1
  mkdir -p "$dir"/{state,log,run}
  chmod 755 "$dir" "$dir"/*
  (umask 077; head -c 1024 /dev/urandom > "$dir/munge.key")
  # Four more copies of /dev/null, which Slurm treats as GPUs.
  for i in 0 1 2 3; do mknod "$dir/gpu$i" c 1 3; done
  configuration "$nodes" > "$dir/slurm.conf"
  : > "$dir/plugstack.conf"
  echo "Name=gpu File=$dir/gpu[0-3]" > "$dir/gres.conf"
  # Slurm loads this at the start, even if nothing uses it.
  echo "CgroupPlugin=cgroup/v1" > "$dir/cgroup.conf"
  munged --force --key-file="$dir/munge.key" --socket="$dir/run/munge.sock" --num-threads=2 \
    --pid-file="$dir/run/munged.pid" --log-file="$dir/log/munged.log" --seed-file="$dir/run/munge.seed"
  export SLURM_CONF=$dir/slurm.conf
  on "${NAME}1" slurmctld -c -f "$SLURM_CONF"
  for i in $(seq 1 "$nodes"); do
    on "$NAME$i" slurmd -N "$NAME$i" -f "$SLURM_CONF"
  done
  for _ in $(seq 100); do
    [ "$(on "${NAME}1" timeout 2 sinfo -h -N -p debug -o %T 2>/dev/null | sort -u)" = idle ] && return
    sleep 0.2
  done
  echo "Slurm did not come up:" >&2
  tail -n 20 "$dir"/log/*.log >&2
  exit 1
}

# The text of slurm.conf.
configuration() {
  local controller="localhost(127.0.0.1)"
  [ -z "${NETLAB:-}" ] || controller="${NAME}1($NET.1)"
  cat <<CONF
ClusterName=sandbox
SlurmctldHost=$controller
SlurmctldPort=$PORT
SrunPortRange=$((PORT + 100))-$((PORT + 900))
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket=$dir/run/munge.sock
CredType=cred/munge
# Each slurmd listens on the address of its own node only.
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
StateSaveLocation=$dir/state
SlurmdSpoolDir=$dir/spool/%n
TmpFS=$dir/tmp/%n
SlurmctldPidFile=$dir/run/slurmctld.pid
SlurmdPidFile=$dir/run/slurmd.%n.pid
SlurmctldLogFile=$dir/log/slurmctld.log
SlurmdLogFile=$dir/log/slurmd.%n.log
PlugStackConfig=$dir/plugstack.conf
MpiDefault=none
ProctrackType=proctrack/linuxproc
# As at most sites, tasks are bound to their cores. Cores that the machine lacks wrap around.
TaskPlugin=task/affinity
SwitchType=switch/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
JobCompType=jobcomp/filetxt
JobCompLoc=$dir/log/jobcomp.txt
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
# Jobs start within a second. On a real cluster this takes half a minute.
SchedulerType=sched/backfill
SchedulerParameters=sched_interval=1,sched_min_interval=0,bf_interval=1,batch_sched_delay=0
# Nodes may have more CPUs than the machine.
SlurmdParameters=config_overrides
GresTypes=gpu
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
JobRequeue=1
ReturnToService=2
KillWait=${SANDBOX_KILLWAIT:-2}
MinJobAge=300
SlurmctldTimeout=30
SlurmdTimeout=10
InactiveLimit=0
UnkillableStepTimeout=30
CONF
  local i address
  for i in $(seq 1 "$1"); do
    mkdir -p "$dir/tmp/$NAME$i" "$dir/spool/$NAME$i"
    address="NodeAddr=127.0.0.1 NodeHostname=$(hostname) Port=$((PORT + i))"
    [ -z "${NETLAB:-}" ] || address="NodeAddr=$NET.$i NodeHostname=$NAME$i Port=$((PORT + 1))"
    echo "NodeName=$NAME$i $address CPUs=$CPUS RealMemory=4000 Gres=gpu:4 State=UNKNOWN"
  done
  cat <<CONF
PartitionName=debug Nodes=ALL Default=YES MaxTime=60 DefaultTime=5 PriorityTier=1 GraceTime=${SANDBOX_GRACE:-5} PreemptMode=REQUEUE
PartitionName=high Nodes=ALL MaxTime=60 DefaultTime=5 PriorityTier=10 PreemptMode=OFF
CONF
}

self=$(readlink -f "$0")
command=${1:?with or up}
dir=$(mkdir -p "$2" && cd "$2" && pwd)
shift 2
case $command in
  with | inside | up) "$command" "$@" ;;
  *) echo "usage: $0 with DIR NODES COMMAND... | up DIR NODES" >&2; exit 2 ;;
esac
