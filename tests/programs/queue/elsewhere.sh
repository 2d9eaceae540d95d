#!/bin/bash
# Plays situations of the queue on a machine without the tests' own program, such as a virtual one with control groups of version 2:
#
#   COUNTED=1 tests/kernels run bookworm tests/programs/queue/elsewhere.sh "$PWD/target/release/moslab"
set -u
unset CARGO
moslab=$1 status=0
export MOSLAB_NAME=queue$$
trap '"$moslab" down >/dev/null 2>&1' EXIT
for situation in cancel_ends_all_descendants cpus_are_enforced_and_counted memory_grows_by_moving_or_waiting "time_limits_are_outlived /data"; do
  "$moslab" up -n 3 --cpus-per-node 0 --mem-per-node 4G --shared /data --set cpus=2 --set queue.kill_wait=1s >/dev/null || exit
  tar -c -C "${0%/*}" situations.sh field.py | "$moslab" exec node1 -- sh -c 'tar -x -C /srv && chmod 777 /data /srv'
  "$moslab" exec --user nobody node1 -- sh -c "bash /srv/situations.sh $situation" </dev/null || status=1
  echo "$situation: status so far $status"
  "$moslab" down >/dev/null
done
exit $status
