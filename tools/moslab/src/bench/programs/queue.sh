#!/bin/bash
# Times the work of a batch queue, ours or Slurm. Prints a time in µs on each line.
#   queue.sh each N COMMAND...      N runs of the command, each from its start to its end
#   queue.sh starts N COMMAND...    N runs, each from its start to that of its job; it gets `-o FILE` and the job's words
#   queue.sh all N COMMAND...       from the first of N runs until `squeue` lists no job
set -eu
work=$1 count=$2
shift 2
begun=${EPOCHREALTIME/[.,]/}
for ((run = 0; run < count; run++)); do
  case $work in
  each)
    begun=${EPOCHREALTIME/[.,]/}
    "$@" >/dev/null
    echo $((${EPOCHREALTIME/[.,]/} - begun))
    ;;
  starts)
    rm -f started
    # The job before has been cleared away by then.
    sleep 0.05
    begun=${EPOCHREALTIME/[.,]/}
    "$@" -o started date +%s%6N >/dev/null
    echo $(($(<started) - begun))
    ;;
  all) "$@" >/dev/null ;;
  esac
done
[ "$work" = all ] || exit 0
while true; do
  left=$(squeue -h -o %i)
  [ -n "$left" ] || break
  sleep 0.05
done
echo $((${EPOCHREALTIME/[.,]/} - begun))
