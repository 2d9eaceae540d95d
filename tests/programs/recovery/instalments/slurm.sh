#!/bin/bash
# slurm.sh USER WARNINGS: starts a Slurm of one node, in the current folder. The user submits python.sbatch and openmp.sbatch, which end
# when there is a file `end`. That comes after three requeues of each.
# WARNINGS: `limits` waits for Slurm's own warnings of a time limit of a minute, `sent` sends them with scancel.
set -eu
user=$1 warnings=$2 here=$PWD daemons=()
trap 'kill "${daemons[@]}"; wait' EXIT
mkdir -m 755 /run/slurm-test{,/state,/spool}
cd /run/slurm-test
export SLURM_CONF=$PWD/slurm.conf
address=$(hostname -I | cut -d' ' -f1)
cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=$(hostname)($address)
SlurmUser=root
AuthInfo=socket=$PWD/munge.socket,cred_expire=5
StateSaveLocation=$PWD/state
SlurmdSpoolDir=$PWD/spool
SlurmctldPidFile=$PWD/slurmctld.pid
SlurmdPidFile=$PWD/slurmd.pid
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
NodeName=$(hostname) NodeAddr=$address CPUs=2
PartitionName=main Nodes=ALL Default=YES State=UP
END
await() {
  local end=$((SECONDS + 170))
  until "$@"; do
    ((SECONDS < end)) || { echo "waited in vain: $*"; tail ./*.log "$here"/*.out; exit 1; } >&2
    sleep 0.2
  done
}
(umask 077 && head -c 128 /dev/urandom >munge.key)
munged -F -f --socket "$PWD/munge.socket" --key-file munge.key --pid-file munge.pid --seed-file munge.seed &>munged.log &
daemons+=($!)
await test -S munge.socket
slurmctld -D -c &>slurmctld.log &
daemons+=($!)
slurmd -D &>slurmd.log &
daemons+=($!)
is_idle() { [ "$(sinfo -h -o %t 2>/dev/null)" = idle ]; }
await is_idle

as_user() { (cd "$here" && setpriv --reuid "$user" --regid "$(id -g "$user")" --clear-groups "$@"); }
has_restarts() { scontrol show job "$1" | grep -q "Restarts=$2"; }
computes() {
  local before
  before=$(wc -c <"$here/$1.log") && sleep 0.3 && (($(wc -c <"$here/$1.log") > before))
}
is_empty() { [ -z "$(squeue -h)" ]; }
declare -A job
for kind in python openmp; do
  as_user touch $kind.log
  job[$kind]=$(as_user sbatch --parsable --time 1 --output $kind.out $kind.sbatch)
done
for round in 1 2 3; do
  for kind in python openmp; do
    [ "$warnings" = sent ] || continue
    await computes $kind
    scancel --batch --signal=USR1 "${job[$kind]}"
  done
  for kind in python openmp; do await has_restarts "${job[$kind]}" $round; done
done
for kind in python openmp; do await computes $kind; done
touch "$here/end"
await is_empty
for kind in python openmp; do scontrol show job "${job[$kind]}" | grep -o 'JobState=[A-Z]*'; done
