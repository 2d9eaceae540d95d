#!/bin/bash
# replay.sh TRANSCRIPT: runs the lines that begin with `$ ` in /data, and prints the transcript as it is now: each such line, its
# output, its errors, and its status unless that is 0. Lines that begin with `# ` are comments. Dates become TIME.
cd /data && mosq shims bin >/dev/null || exit
PATH=/data/bin:$PATH
export HOME=/data

await() {
  local end=$((SECONDS + 30))
  until eval "$1"; do
    ((SECONDS < end)) || return 1
    sleep 0.05
  done
}
# is JOB STATE: waits for that.
is() { await "[[ \$(sacct -XPn -j $1 -o State) == $2* ]]"; }

while IFS= read -r line <&3; do
  case $line in
    '# '* | '') printf '%s\n' "$line" ;;
    '$ '*)
      printf '%s\n' "$line"
      eval "${line#'$ '}" >/data/.out 2>/data/.err </dev/null 3<&-
      status=$?
      sed 's/^/[stderr] /' /data/.err | cat /data/.out - |
        sed -E 's/[0-9-]{10}[T ][0-9:]{8}|[0-9/]{10} [0-9:]{8}/TIME/g; s/ +$//; /^$/d'
      ((status == 0)) || echo "[exit $status]"
      ;;
  esac
done 3<"$1"
