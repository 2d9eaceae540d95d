#!/bin/bash
# What users do with GPUs, in a lab whose nodes have four CPUs and stand-in GPUs, and share /data.
#   scheduling.sh NAME     runs the function of that name
# shellcheck disable=SC2016,SC2317 # jobs expand their own variables, and `await` calls functions
set -u
cd /data || exit
mkdir -p bin && mosq shims bin >/dev/null
PATH=$PWD/bin:$PATH
gpus=/run/stand-in-gpus

fail() { echo "lines ${BASH_LINENO[*]}: $*" >&2; mosq nodes >&2; mosq list --all >&2; exit 1; }
is() { [ "$1" = "$2" ] || fail "\`$1\` is not \`$2\`"; }
has() { [[ $1 == *"$2"* ]] || fail "\`$1\` lacks \`$2\`"; }
await() {
  local end=$((SECONDS + 120))
  until "$@"; do [ $SECONDS -lt $end ] || fail "waited in vain: $*"; sleep 0.1; done
}
prints() { local pattern=$1; shift; "$@" | tr -s ' ' | grep -q -e "$pattern"; }
refusal() { "$@" 2>&1 && fail "it was taken: $*"; }
put() { mosq submit -o /dev/null "$@"; }
sorted() { "$@" | sort | xargs; }
# The output of a batch job: batch OPTION... SCRIPT
batch() { sbatch -Q -W -o out "${@:1:$#-1}" --wrap "${!#}"; cat out; }
# Prints the GPUs that the caller can open, and those that CUDA would use: "1,2/0,1".
cat >reach <<'SCRIPT'
for file in /run/stand-in-gpus/*/device; do
  (true <"$file") 2>&1 | grep -q 'not permitted' || open=$open${open:+,}$(basename "${file%/*}")
done
echo "$open/$CUDA_VISIBLE_DEVICES"
SCRIPT

a_job_can_open_only_its_own_gpus() {
  id=$(mosq submit --on node1 --gres gpu:1 -o first sh -c 'sh reach; sleep 600')
  await test -s first
  is "$(cat first)" 0/0
  is "$(batch -w node1 --gres gpu:2 'sh reach; echo $SLURM_JOB_GPUS' | xargs)" "1,2/0,1 1,2"
  is "$(batch -w node1 'sh reach')" /
  is "$(srun -w node1 --gres gpu:1 sh reach)" 1/0
  mosq cancel "$id"
  is "$(batch -w node1 --exclusive 'sh reach')" 0,1,2/0,1,2
  # Short runs take over the control groups of those before them.
  for _ in 1 2 3; do
    is "$(batch -w node1 --gres gpu:3 'exec cat /run/stand-in-gpus/0/device' | grep -c permitted)" 0
    is "$(batch -w node1 'exec cat /run/stand-in-gpus/0/device' | grep -c permitted)" 1
  done
}

a_job_without_gpus_stays_confined_when_it_is_resumed() {
  id=$(mosq submit --on node1 -t 1s -o out sh -c 'until [ -e resumed ]; do sleep 0.1; done; sh reach')
  for _ in 1 2; do
    mosq wait "$id" >/dev/null 2>&1
    has "$(mosq why "$id")" "mosq resume"
    mosq resume "$id" -t 2s
  done
  touch resumed
  mosq wait "$id"
  is "$(cat out)" /
}

a_job_without_gpus_stays_confined_at_another_home() {
  id=$(mosq submit -o out sh -c 'uname -n >home; until [ -e moved ]; do sleep 0.1; done; sh reach')
  await test -s home
  mosctl evacuate "$(cat home)"
  touch moved
  mosq wait "$id"
  is "$(cat out)" /
}

a_service_and_its_check_get_no_gpu() {
  mosctl service start idle --check-command 'sh reach >>checked' -- sh -c 'sh reach >served; sleep 600'
  await test -s checked -a -s served
  is "$(cat served) $(head -n 1 checked)" "/ /"
}

steps_and_ranks_get_their_share() {
  rank='echo $SLURMD_NODENAME:$SLURM_PROCID:$CUDA_VISIBLE_DEVICES'
  echo "$rank" >rank
  is "$(sorted srun -n4 --gpus-per-task=1 sh rank)" "node1:0:0 node1:1:1 node2:2:0 node2:3:1"
  is "$(sorted batch -n4 --gpus-per-task=1 'srun sh rank')" "node1:0:0 node1:1:1 node2:2:0 node2:3:1"
  is "$(sorted srun -w node2 -G2 --ntasks-per-gpu=2 sh rank)" "node2:0:0 node2:1:0 node2:2:1 node2:3:1"
  is "$(sorted batch -w node1 -n2 -G2 'srun --gpu-bind=map_gpu:1,0 sh rank')" "node1:0:1 node1:1:0"
  is "$(sorted srun -G3 sh -c 'echo $SLURM_GPUS:$SLURM_GPUS_ON_NODE')" "3:1 3:2"
  is "$(batch -w node1 -G1 'srun --gres=none sh rank')" "node1:0:"
  is "$(batch -G2 --cpus-per-gpu=2 --mem-per-gpu=100 'echo $SLURM_CPUS_ON_NODE $SLURM_MEM_PER_GPU')" "4 100"
  has "$(sacct -X -n -P -o AllocTRES | tail -n 1)" "cpu=4,gres/gpu=2,mem=200M"
  is "$(batch -t 5 'echo $((SLURM_JOB_END_TIME - SLURM_JOB_START_TIME))')" 300

  # Three steps share two GPUs: the third waits. A step fails if another has its GPU.
  echo 'mkdir "gpu$CUDA_VISIBLE_DEVICES" && sleep 0.5 && rmdir "gpu$CUDA_VISIBLE_DEVICES" && echo $CUDA_DEVICE_ORDER' >alone
  steps='export CUDA_DEVICE_ORDER=FASTEST_FIRST; for n in 1 2 3; do srun -n1 --gres=gpu:1 sh alone & done; wait'
  is "$(sorted batch -n3 -N1 --gres=gpu:2 "$steps")" "PCI_BUS_ID PCI_BUS_ID PCI_BUS_ID"

  has "$(batch -G1 'srun --gres=gpu:2 true')" "the step needs gpu:2"
  has "$(refusal sbatch -G5 --wrap true)" "gpu:5 in all"
  has "$(refusal sbatch -G2 -c2 --cpus-per-gpu=1 --wrap true)" "exclude each other"
  has "$(refusal sbatch --mem-per-gpu=1G --wrap true)" "need a number of GPUs"
}

gpus_are_chosen_by_type() {
  has "$(sinfo -h -n node1 -o %G)" "gpu:a100_1g.5gb:1,gpu:a100_3g.20gb:1,gpu:t4:1"
  is "$(srun --gres gpu:h200:1 sh -c 'uname -n; sh reach' | xargs)" "node2 0/0"
  is "$(srun --gres gpu:a100_1g.5gb:1 sh reach)" "0/$(cat $gpus/0/mig/1/uuid)"
  is "$(srun -w node1 --gres gpu:1 sh reach)" 1/0
  has "$(refusal put --gres gpu:t4:2 true)" "gpu:t4:2"
  # The second job for the only T4 waits, though other GPUs of its node are free.
  first=$(put --gres gpu:t4:1 sleep 600)
  second=$(put --gres gpu:t4:1 true)
  await prints "not free yet" mosq why "$second"
  mosq cancel "$first"
  mosq wait "$second"
  mosctl policy set classes=fast >/dev/null
  await prints "^node1 .* fast" mosq nodes
  is "$(srun --gres gpu:fast:3 printenv SLURM_STEP_GPUS)" 0,1,2
}

a_failed_gpu_is_out_of_service_until_it_is_well() {
  id=$(put --gres gpu:1 sleep 600)
  await prints "^node1 0 h200 .* $id ok" mosq nodes
  echo lost >$gpus/0/failed
  echo ecc >$gpus/1/failed
  await prints "^node1 1 h200 .* out of service: its memory has had uncorrectable" mosq nodes
  await prints "its GPU 0 on node1 has failed: the driver cannot reach it" mosq list --json "$id"
  is "$(srun --gres gpu:1 sh -c 'sh reach; echo $SLURM_STEP_GPUS' | xargs)" "2/0 2"
  mosq cancel "$id"
  wide=$(mosq submit --gres gpu:2 -o out printenv MOSQ_RESOURCE_GPU)
  await prints "down or drained" mosq why "$wide"
  rm $gpus/0/failed
  mosq wait "$wide"
  is "$(cat out)" 0,2
}

a_driver_that_hangs_holds_up_nothing_else() {
  mosq submit --gres gpu:1 -o out sh -c 'sh reach; until [ -e again ]; do sleep 0.1; done; sh reach' >id
  await test -s out
  touch $gpus/hangs
  await prints "out of service: the driver does not answer" mosq nodes
  is "$(srun sh reach)" /
}

# Follows that situation and a restart of the daemon, which learns of no GPU. The job still has its own and no other.
a_job_stays_confined_while_the_driver_hangs() {
  await prints "^node1 up.* - -$" mosq nodes
  touch again
  mosq wait "$(cat id)"
  is "$(xargs <out)" "0/0 0/0"
  rm $gpus/hangs
  await prints "^node1 0 h200 .* ok" mosq nodes
  is "$(srun --gres gpu:1 sh reach)" 0/0
}

use_is_shown_and_accounted() {
  id=$(sbatch --parsable -o /dev/null -G1 --wrap 'echo "$((2 << 30)) 80" >/run/stand-in-gpus/0/processes/$$
    until [ -e end ]; do sleep 0.1; done; sleep 3')
  await prints "^node1 0 h200 80% 2.*/80.* $id ok" mosq show "$id"
  has "$(mosq nodes --json)" "$(cat $gpus/0/uuid)"
  prints "^node1 0 h200 80%" mosmon --queue --once || fail "mosmon lacks the GPU"
  metrics=$(bash -c 'exec 3<>/dev/tcp/127.0.0.1/7780; printf "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n" >&3; cat <&3')
  has "$metrics" "migd_queue_gpu_busy_ratio{node=\"node1\",gpu=\"0\",type=\"h200\",uuid=\"$(cat $gpus/0/uuid)\"} 0.8"
  touch end
  mosq wait "$id"
  prints "gres/gpumem=2G,gres/gpuutil=[1-8]" sacct -n -P -j "$id" -o TRESUsageInTot || fail "$(sacct -P -o TRESUsageInTot)"
  prints "^GPU use .* of computing, 2.* of GPU memory at most" mosq show "$id" || fail "$(mosq show "$id")"
  has "$(mosq usage)" "GPU-HOURS"
  has "$(mosq usage --json)" $((2 << 30))
}

"$@"
