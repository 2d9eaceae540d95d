#!/bin/bash
# A job of the queue that notices if it begins anew, runs twice, or loses its scratch or its PID. It counts until `end` is there.
set -eu
echo $$ >>"starts-${MOSQ_INDEX:-0}"
trap 'echo TERM >>"signals-${MOSQ_INDEX:-0}"; exit 7' TERM
mkdir "$TMPDIR/below"
exec 3>"$TMPDIR/open"
read -r first _ </proc/self/stat
n=0
until [ -e end ]; do
  n=$((n + 1))
  echo $n >&3
  echo $n >>"$TMPDIR/below/closed"
  echo $n
  sleep 0.4
done
read -r last _ </proc/self/stat
[ "$first" = "$last" ]
seq $n | cmp - "$TMPDIR/open"
seq $n | cmp - "$TMPDIR/below/closed"
