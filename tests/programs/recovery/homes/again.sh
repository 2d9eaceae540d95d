#!/usr/bin/env bash
# Saves a script, restores it by a command that has a child already, and saves it again by the PID of that command.
set -e
await() { until "$@"; do sleep 0.02; done; }

sh -c 'touch begun; until [ -e end ]; do : >alive; sleep 0.02; done; echo the script has gone on' </dev/null >log 2>&1 &
await test -e begun
migckpt dump $! --tree --to first >/dev/null
wait
rm -f alive
(
  sleep 600 &
  echo $! >other
  exec migckpt restore first
) </dev/null >/dev/null 2>&1 &
await test -e alive
migckpt dump $! --tree --to second >/dev/null
kill "$(cat other)" && echo the other child lives
wait
touch end
migckpt restore second
cat log
