#!/bin/bash
# The users' side of the test with random faults, in the shared folder /data.
#   chaos.sh submit NAME     submits jobs until the file `enough` is there, and writes the accepted ones into `accepted`
#   chaos.sh job NAME STATUS one of them: it writes a line into `runs/NAME` again and again, and a last one with its node and the time
#   chaos.sh ask PORT NAME   asks a route until then, and notes each failure in `failed`, and each answer of another service in `foreign`
set -u
case $1 in
  submit)
    count=0
    until [ -e enough ]; do
      count=$((count + 1)) status=$((count % 5 == 0 ? 3 : 0))
      id=$(mosq submit -o "outputs/$2.$count" bash chaos.sh job "$2.$count" $status) && echo "$id $2.$count $status" >>accepted
      sleep 1.5
    done
    ;;
  job)
    run=$RANDOM$RANDOM
    for _ in $(seq $((1 + RANDOM % 12))); do
      echo "$run" >>"runs/$2"
      sleep 0.3
    done
    echo "$2"
    echo "$run $(hostname) $(date +%s)" >>"runs/$2"
    exit "$3"
    ;;
  ask)
    until [ -e enough ]; do
      if ! said=$(curl -sSf -m 30 "localhost:$2" 2>&1); then
        echo "$(date +%T) $3: $said" >>failed
      elif [[ $said != "$3 "* ]]; then
        echo "$3: $said" >>foreign
      fi
      sleep 0.2
    done
    ;;
esac
