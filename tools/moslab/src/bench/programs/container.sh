#!/bin/bash
# Runs a victim in a container, moves it to the node $1 and home, and saves and restores it. Prints the times before and after the
# first move, those around the dump and the restore, and the victim's record.
node=$1
shift
folder=$(mktemp -dp /srv)
cd "$folder" || exit
trap 'mosctl kill -s KILL job:box >/dev/null 2>&1 || true; rm -rf "$folder"' EXIT
# A pipe to a stranger cannot be in an image.
for fd in "/proc/$$/fd"/*; do [ "${fd##*/}" -le 2 ] || eval "exec ${fd##*/}>&-"; done
await() { until grep -qs "$1" "$2"; do kill -0 $! && sleep 0.05 || exit; done; }
now() { date +%s%N; }

mosrun -J box bwrap --unshare-all --ro-bind / / --tmpfs /tmp --proc /proc --dev /dev "$@" >>said 2>&1 </dev/null &
await ready said
sleep 1
times=$(now)
migrate job:box "$node" >/dev/null
sleep 0.5
times+=,$(now)
migrate job:box home >/dev/null
times+=,$(now)
migckpt dump $! --tree --to image >/dev/null
wait $! 2>/dev/null || true
mosrun -J box migckpt restore image >>said 2>restored </dev/null &
await 'here it is process' restored
sleep 0.5
times+=,$(now)
kill $!
wait $!
echo "[[$times], $(sed -n 's/^record //p' said)]"
