#!/bin/bash
# Runs the ranks of /srv/ranks on the nodes $1 and $2, and moves the second one while the first watches. Prints what the first has found.
cd "$(mktemp -dp /srv)" || exit
trap 'mosctl kill -s KILL job:ranks >/dev/null 2>&1 || true; rm -rf "$PWD"' EXIT
OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 \
  mosrun -J ranks --spread mpiexec.openmpi --oversubscribe --bind-to none -n 2 /srv/ranks </dev/null &
until [ -s rank0 ] && [ -s rank1 ]; do kill -0 $! && sleep 0.05 || exit; done
{
  migrate "$(cat rank0)" "$1"
  migrate "$(cat rank1)" home
  touch watch
  sleep 0.2
  migrate "$(cat rank1)" "$2"
} >/dev/null
sleep 0.2
touch go
wait $!
