#!/bin/bash
# Situations of the batch queue's users, in a lab whose nodes have two CPUs and 4 GiB each, and share /data.
#   situations.sh NAME [ARG...]     runs the function of that name
# shellcheck disable=SC2016,SC2317 # jobs expand their own variables, and `await` calls functions
set -u
cd /data || exit

fail() { echo "lines ${BASH_LINENO[*]}: $*" >&2; mosq list --all --json >&2; exit 1; }
is() { [ "$1" = "$2" ] || fail "\`$1\` is not \`$2\`"; }
has() { [[ $1 == *"$2"* ]] || fail "\`$1\` lacks \`$2\`"; }
await() {
  local end=$((SECONDS + 120))
  until "$@"; do [ $SECONDS -lt $end ] || fail "waited in vain: $*"; sleep 0.1; done
}
# The values of one field of a job's entries.
field() { mosq list --json "$1" | python3 -S /srv/field.py "$2"; }
shows() { [ "$(field "$1" "$2")" = "$3" ]; }
put() { mosq submit -o /dev/null "$@"; }
status_of() { mosq wait "$1" >/dev/null 2>&1; echo $?; }
refusal() { "$@" 2>&1 && fail "it was taken: $*"; }
# Counts until the file `end` is there.
counter=(sh -c 'echo $$ >>starts; n=0; until [ -e end ]; do n=$((n + 1)); echo $n; sleep 0.05; done')
counts_on() { [ "$(wc -l <"$1")" -gt "$2" ]; }
goes_on() { await counts_on "$1" $(($(wc -l <"$1") + 2)); }
is_whole() { is "$(awk '$1 != NR' "$1")" ""; }
# Takes so many MiB, and waits for the file `end`.
eater='import os, sys, time
kept = [b"x" * (1 << 20) for _ in range(int(sys.argv[1]))]
open("full", "w")
while not os.path.exists("end"): time.sleep(0.05)'

cancel_ends_all_descendants() {
  id=$(put --on node1 sh -c 'touch "$TMPDIR/left"; (trap "" TERM; setsid sleep 987 &); echo "$TMPDIR" >tmp; sleep 986')
  await test -s tmp
  mosq cancel "$id"
  is "$(status_of "$id") $(field "$id" state)" "143 cancelled"
  is "$(pgrep -c -f '^sleep 98')" 0
  await test ! -e "$(cat tmp)"
}

escaped_processes_end() {
  leave='for procs in /sys/fs/cgroup/cgroup.procs /sys/fs/cgroup/*/cgroup.procs; do echo $$ >"$procs"; done 2>/dev/null'
  echo "$leave; trap 'touch warned' TERM; cat /proc/self/cgroup >left; while :; do sleep 0.1; done" >escapee
  id=$(put --on node1 sh -c 'cat /proc/self/cgroup >given; (setsid sh escapee &); sleep 986')
  await test -s left
  cmp -s given left && fail "it has not left"
  mosq cancel "$id"
  is "$(status_of "$id") $(pgrep -c -f '^sh escapee') $(ls warned)" "143 0 warned"
}

outputs_behind_a_link_stay_on_their_node() {
  mkdir /srv/results && ln -s /srv/results results
  mosq submit --wait -a 1-6 -o results/%a sh -c 'sleep 1; echo done' >/dev/null
  is "$(cat /srv/results/* | uniq -c | xargs)" "6 done"
}

singletons_go_on_after_cancelled_ones() {
  mosq shims bin >/dev/null
  busy=$(put -N 3 --exclusive sleep 986)
  await shows "$busy" state running
  chain() { bin/sbatch --parsable -J chain -d singleton -o /dev/null --wrap "echo $1 >>ran"; }
  first=$(chain 1) second=$(chain 2) third=$(chain 3) fourth=$(chain 4)
  mosq cancel "$first" "$second"
  mosq cancel "$busy"
  is "$(status_of "$third") $(status_of "$fourth") $(xargs <ran)" "0 0 3 4"
}

statuses_99_and_100_are_those_of_grid_engine() {
  mosq shims bin >/dev/null
  printf '#!/bin/sh\necho >>tries\nexit $((98 + $(wc -l <tries) < 101 ? 98 + $(wc -l <tries) : 0))\n' >stage
  first=$(bin/qsub -terse -cwd -N stage stage) second=$(bin/qsub -terse -cwd -hold_jid stage -b y touch second)
  is_in_error() { [[ $(bin/qstat) == *Eqw* ]]; }
  await is_in_error
  is "$(wc -l <tries) $(field "$second" state)" "2 pending"
  bin/qrls "$first" >/dev/null
  is "$(status_of "$second") $(wc -l <tries)" "0 3"
}

all_nodes_of_a_job_give_it_its_grace() {
  mosq shims bin >/dev/null
  printf '#!/bin/bash\ntrap "sleep 0.2; echo >>graced; exit 1" TERM; sleep 986 & wait\n' >wide
  for _ in 1 2 3 4; do id=$(bin/sbatch --parsable -N 3 -t 0:02 -o /dev/null wide); done
  is_idle() { [ -z "$(bin/squeue -h)" ]; }
  await is_idle
  is "$(wc -l <graced)" 4
}

no_time_limit_is_written_as_0() {
  is "$(status_of "$(put -t 0 sleep 2)")" 0
}

failures_to_start_are_told() {
  is "$(status_of "$(mosq submit -o said no-such-program)")" 127
  has "$(cat said)" "cannot run no-such-program"
  id=$(mosq submit -o /etc/shadow true)
  is "$(status_of "$id")" 1
  has "$(mosq why "$id")" "cannot open /etc/shadow: Permission denied"
  has "$(refusal put -m 5G true)" "cannot give it"
  has "$(refusal put --after ok:999 true)" "no such other job"
  has "$(refusal put --urgent true)" "only root"
  has "$(refusal put -a 1-5000000 true)" "4000000 at most"
  is "$(put true)" $((id + 1))
}

arrays_depend_and_run_again() {
  first=$(put -a 1-6%2 sh -c '[ $((MOSQ_INDEX % 3)) != 0 ] || [ -e mended ] && echo $MOSQ_INDEX >>first')
  each=$(put -a 1-6 --after "each:$first" sh -c 'grep -qx $MOSQ_INDEX first && echo $MOSQ_INDEX >>each')
  all=$(put --after "ok:$first" touch all)
  is "$(status_of "$first") $(status_of "${each}_[1,2,4,5]")" "1 0"
  is "$(field "${each}_3" reason) $(field "$all" reason)" "dependency_never dependency_never"
  touch mended
  mosq rerun --failed "$first"
  is "$(status_of "$first") $(status_of "$each") $(status_of "$all")" "0 0 0"
  is "$(sort first | xargs) / $(sort each | xargs)" "1 2 3 4 5 6 / 1 2 3 4 5 6"
  for n in 1 2 3; do last=$(put -J one --after singleton sh -c "mkdir only && sleep 0.2 && rmdir only && echo $n >>turns"); done
  is "$(status_of "$last") $(xargs <turns)" "0 1 2 3"
  held=$(put --hold -a 1-1000000 true)
  mosq cancel "${held}_[3-1000000]" && mosq release "$held"
  is "$(status_of "${held}_[1-2]") $(field "$held" state)" "0 completed completed cancelled"
}

cpus_are_enforced_and_counted() {
  id=$(put sh -c 'for n in 1 2 3; do (timeout 2 sh -c "while :; do :; done" &); done; sleep 2.2')
  is "$(status_of "$id")" 0
  used=$(field "$id" cpu_ms)
  ((used > 50 && used <= $(field "$id" elapsed_ms) + 200)) || fail "$used ms of CPU time"
  has "$(mosq usage)" "$USER"
  is "$(mosq run nproc) $(mosq run -c 2 nproc) $(OMP_NUM_THREADS=5 mosq run nproc)" "1 2 5"
  is "$(status_of "$(put mosq submit -c 2 -o inner --wait nproc)") $(cat inner)" "0 2"
}

memory_grows_by_moving_or_waiting() {
  neighbour=$(put --on node2 -m 3950M sleep 900)
  await shows "$neighbour" state running
  put --on node1 -c 2 sleep 900 >/dev/null
  blocker=$(put --on node3 -c 2 sleep 900)
  await shows "$blocker" state running
  id=$(put -m 20M sh -c 'until [ -e go ]; do sleep 0.05; done; exec python3 -c "$0" 200' "$eater")
  await shows "$id" node node2
  mosq cancel "$blocker" && status_of "$blocker" >/dev/null && touch go
  await shows "$id" node node3
  await test -e full
  touch end
  is "$(status_of "$id") $(field "$id" restarts)" "0 0"
  [ "$(field "$id" peak_bytes)" -gt $((140 << 20)) ] || fail "a peak of $(field "$id" peak_bytes)"
  rm end
  id=$(mosq submit -o said --on node2 -m 20M sh -c '(sleep 900 &); exec python3 -c "$0" 200' "$eater")
  is "$(status_of "$id") $(field "$id" state)" "137 out_of_memory"
  has "$(cat said)" "is out of memory"
  id=$(put --on node2 -m 20M python3 -c "$eater" 200)
  await shows "$id" state parked
  mosq cancel "$neighbour" && touch end
  is "$(status_of "$id") $(field "$id" restarts)" "0 0"
}

# $1: the folder. In one that is not shared, the job is a guest.
time_limits_are_outlived() {
  cd "$1" || exit
  id=$(mosq submit --on node2 -t 2s -o log "${counter[@]}")
  for _ in 1 2; do
    status_of "$id" >/dev/null
    is "$(field "$id" state) $(field "$id" is_saved)" "timeout True"
    mosq resume "$id" -t 2s >/dev/null
  done
  goes_on log
  touch end
  until [ "$(status_of "$id")" = 0 ]; do mosq resume "$id" >/dev/null || fail "it has not completed"; done
  is_whole log
  is "$(wc -l <starts)" 1
}

what_cannot_be_saved_is_told() {
  id=$(mosq submit -t 1s -o said sh -c '(sleep 900 &); sleep 900')
  is "$(status_of "$id") $(field "$id" state) $(field "$id" is_saved)" "143 timeout False"
  has "$(cat said)" "has lost its parent"
  id=$(put -t 20s --warn USR1@19s sh -c 'trap "exit 5" USR1; while sleep 0.1; do :; done')
  is "$(status_of "$id")" 5
}

room_is_made_for_wide_and_urgent_jobs() {
  for n in 1 2 3; do
    blockers[n]=$(put --on "node$n" sleep 900)
    await shows "${blockers[n]}" state running
  done
  for n in 1 2 3; do ids[n]=$(mosq submit -o "log$n" "${counter[@]}"); done
  await test -s log1 -a -s log2 -a -s log3
  mosq cancel "${blockers[@]}"
  is "$(status_of "$(put -c 2 true)") $(status_of "$(put --urgent -N 3 -c 2 sleep 1)")" "0 0"
  for n in 1 2 3; do goes_on "log$n"; done
  touch end
  for n in 1 2 3; do is "$(status_of "${ids[n]}")" 0 && is_whole "log$n"; done
  is "$(wc -l <starts)" 3
}

named_queues_and_gpus() {
  has "$(refusal put -q short -t 2h true)" "at most"
  has "$(refusal put -q staff true)" "for other users"
  has "$(refusal put --gres gpu:3 true)" "gpu:3"
  id=$(put -q short -a 1-4 sh -c 'mkdir only && sleep 0.2 && rmdir only && uname -n >>nodes')
  is "$(status_of "$id") $(sort -u nodes) $(field "${id}_1" time_secs)" "0 node3 3600"
  id=$(put --on node2 -a 1-2 --gres gpu:1 sh -c 'echo $CUDA_VISIBLE_DEVICES >>gpus; until [ $(wc -l <gpus) = 2 ]; do sleep 0.05; done')
  is "$(status_of "$id") $(sort gpus | xargs)" "0 0 1"
  is "$(mosq run sh -c 'echo "<${CUDA_VISIBLE_DEVICES-all}>"')" "<>"
}

guests_end_as_others_do() {
  cd /srv && mkfifo fifo
  id=$(put --on node2 sh -c 'exit 121')
  is "$(status_of "$id") $(field "$id" restarts)" "121 0"
  id=$(mosq submit --on node2 -o fifo true)
  await shows "$id" state running
  mosq cancel "$id" && status_of "$id"
  is "$(field "$id" state)" cancelled
}

guests_are_held_to_their_cpus() {
  cd /srv || exit
  id=$(put --on node2 sh -c 'for n in 1 2 3; do timeout 4 sh -c "while :; do :; done" & done; wait')
  is "$(status_of "$id")" 0
  used=$(field "$id" cpu_ms)
  ((used > 50 && used <= $(field "$id" elapsed_ms) + 200)) || fail "$used ms of CPU time"
}

jobs_that_wait_for_one_node_hide_no_others() {
  await shows "$(put --on node2 -c 2 sleep 900)" state running
  for _ in $(seq 120); do put --on node2 true; done
  is "$(status_of "$(put true)")" 0
}

a_drained_node_gets_no_jobs() {
  id=$(put --on node2 sleep 900)
  await shows "$id" state running
  has "$(mosctl drain node2 2>&1)" "would start again after a reboot: $id"
  is_draining() { mosq nodes | grep -q '^node2 .*drain'; }
  await is_draining
  id=$(put --on node2 true)
  await shows "$id" reason nodes_down
  mosctl undrain node2
  is "$(status_of "$id")" 0
}

submit_a_secret() { TOKEN=hush mosq submit -o /dev/null sh -c 'sleep 900 # hush'; }

others_jobs_are_theirs() {
  await shows 1 state running
  [[ "$(mosq show 1 --json) $(mosq list --json)" != *hush* ]] || fail "the secret is shown"
  has "$(refusal mosq cancel 1)" "it is a job of root"
  has "$(MOSQ_JOB=1 MOSQ_NUMBER=1 MOSQ_SHARED=1 MOSQ_SUBMIT_NODE=node1 MOSQ_SHARES="$(field 1 node):1:1" refusal mosq run id)" "no job 1 of yours"
  is "$(grep -rls hush /run/mos/state /tmp)" ""
}

mosrun_and_the_queue_have_one_account() {
  id=$(put --on node2 -m 3G sleep 900)
  await shows "$id" state running
  is_refused() { ! mosrun --on node2 -m 2G true 2>said; }
  await is_refused
  has "$(cat said)" "promised to other jobs"
  mosrun --on node3 -m 3G sh -c 'touch up; until [ -e end ]; do sleep 0.05; done' &
  is_declared() { mosq nodes | grep -q '^node3 .* 3.0G/'; }
  await is_declared
  id=$(put --on node3 -m 2G true)
  await shows "$id" reason resources
  touch end
  is "$(status_of "$id")" 0
}

steps_run_on_all_nodes() {
  is "$(mosq run -N 3 -n 5 sh -c 'echo $MOSQ_RANK' | sort | xargs)" "0 1 2 3 4"
  is "$(seq 100000 | mosq run --on node2 cat | cksum)" "$(seq 100000 | cksum)"
  mosq run --on node3 sh -c 'exit 9'
  is $? 9
  is "$(status_of "$(mosq submit -N 2 --on node2,node3 -o names mosq run uname -n)") $(sort names | xargs)" "0 node2 node3"
  mosq run --on node2 sh -c 'touch up; sleep 900' &
  await test -e up
  kill -9 $!
  is_idle() { [ -z "$(mosq list --json | python3 -S /srv/field.py job)" ]; }
  await is_idle
}

start_counter() {
  cd "$1" || exit
  id=$(mosq submit -o log "${@:2}" "${counter[@]}")
  await test -s log
  echo "$id"
}

# $3: how often it has started.
end_counter() {
  cd "$1" || exit
  await counts_on starts $(($3 - 1))
  goes_on log
  touch end
  is "$(status_of "$2") $(wc -l <starts)" "0 $3"
  is_whole log
}

# The state folder has a file system of its own, which this fills.
a_full_disk_refuses_and_loses_nothing() {
  id=$(start_counter /data)
  cat /dev/zero >/run/mos/state/queue/filler 2>/dev/null
  has "$(refusal put true)" "cannot be stored"
  touch end
  has_ended() { ! mosq list | grep -q running; }
  await has_ended
  rm /run/mos/state/queue/filler
  is "$(status_of "$id") $(status_of "$(put true)") $(mosq list --all | grep -c completed)" "0 0 2"
}

"$@"
