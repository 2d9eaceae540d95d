#!/bin/bash
# slurm.sh CPUS: runs a Slurm of one node in the current folder, which gets its slurm.conf. Prints `ready`, and ends with its input.
# The status is 1 if a job has failed. Slurm is tuned for many short jobs: its high-throughput guide, no delays of the
# scheduler, and an epilog, without which a free CPU gets its next job only once a second.
set -eu
daemons=()
trap 'kill "${daemons[@]}"; wait' EXIT
export SLURM_CONF=$PWD/slurm.conf PATH=$PATH:/usr/sbin
ulimit -n "$(ulimit -Hn)"
mkdir state spool
address=$(hostname -I | cut -d' ' -f1)
cat >slurm.conf <<END
ClusterName=bench
SlurmctldHost=$(hostname)($address)
SlurmctldPort=6820-6823
SlurmUser=root
AuthInfo=socket=$PWD/munge.socket
StateSaveLocation=$PWD/state
SlurmdSpoolDir=$PWD/spool
SlurmctldPidFile=$PWD/slurmctld.pid
SlurmdPidFile=$PWD/slurmd.pid
SlurmctldDebug=error
SlurmdDebug=error
MailProg=/bin/true
Epilog=/bin/true
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
JobAcctGatherType=jobacct_gather/none
JobCompType=jobcomp/none
PriorityType=priority/basic
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerType=sched/builtin
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,default_queue_depth=1000
MinJobAge=2
SlurmdParameters=config_overrides
NodeName=$(hostname) NodeAddr=$address CPUs=$1
PartitionName=main Nodes=ALL Default=YES State=UP
END
start() {
  "$@" &>"$1.log" &
  daemons+=($!)
}
await() {
  local end=$((SECONDS + 60))
  until "$@"; do
    ((SECONDS < end)) || { echo "waited in vain: $*"; tail ./*.log; exit 1; } >&2
    sleep 0.05
  done
}
(umask 077 && head -c 128 /dev/urandom >munge.key)
start munged -F -f --num-threads 10 --socket "$PWD/munge.socket" --key-file munge.key --pid-file munge.pid --seed-file munge.seed
await test -S munge.socket
start slurmctld -D -c
# A client that comes too early waits for a second before it tries again.
await bash -c ": </dev/tcp/$address/6820" 2>/dev/null
start slurmd -D
await bash -c "sinfo -h -o %t | grep -qx idle"
echo ready
read -r _ || true
sdiag | grep -q 'Jobs failed: *0$'
