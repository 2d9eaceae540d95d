#!/bin/bash
# Jobs with dependencies that check the queue's promises, while a test kills its parts. Broken promises go to the file `broken`.
#   crowd.sh submit JOBS SEED | job NUMBER AFTER | life | judge JOBS
set -u
cd /data || exit

# A submission whose answer was lost may have been taken.
submit_once() {
  until mosq submit -J "$1" -o /dev/null "${@:2}" 2>/dev/null; do
    until known=$(mosq list --all --json -J "$1" 2>/dev/null); do sleep 0.2; done
    python3 -S /srv/field.py job <<<"$known" | grep . && return
  done
}

# Names this node until its next start.
life() { echo "$HOSTNAME $(cut -d ' ' -f 22 /proc/1/stat)"; }

# It goes on where an earlier one was killed.
submit() {
  mkdir -p ids locks ends
  for ((n = 1; n <= $1; n++)); do
    [ ! -s "ids/$n" ] || continue
    RANDOM=$(($2 * 10000 + n))
    after=$((RANDOM % 2 ? 0 : RANDOM % n)) options=()
    [ "$after" = 0 ] || options=(--after "ok:$(<"ids/$after")")
    if [ -e "ids/$n" ]; then
      until known=$(mosq list --all --json -J "j$n" 2>/dev/null); do sleep 0.2; done
      python3 -S /srv/field.py job <<<"$known" | grep . >"ids/$n" && continue
    fi
    submit_once "j$n" "${options[@]}" bash crowd.sh job "$n" "$after" >"ids/$n"
  done
  touch submitted
}

job() {
  exec 3>"locks/$1" 4>/dev/shm/cpu0 5>/dev/shm/cpu1
  flock -n 3 || echo "$1 runs twice at a time" >>broken
  flock -n 4 || flock -n 5 || flock -n 4 || echo "$1 is the third job on $HOSTNAME" >>broken
  [ "$2" = 0 ] || [ -s "ends/$2" ] || echo "$1 runs before $2" >>broken
  # A node that dies takes with it what it has not told yet. Any other end is final.
  [ ! -s "ends/$1" ] || grep -qxFf "ends/$1" killed || echo "$1 has ended before" >>broken
  sleep 0.1
  life >"ends/$1"
}

judge() {
  for ((n = 1; n <= $1; n++)); do [ -s "ends/$n" ] || echo "$n is lost" >>broken; done
  mosq list --all --json >all
  touch broken
  echo "$(python3 -S /srv/field.py state <all | xargs -n 1 | uniq -c | xargs), $(python3 -S /srv/field.py name <all | xargs -n 1 | sort -u | wc -l) names"
  head broken
}

"$@"
