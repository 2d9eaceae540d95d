#!/bin/bash
# real.sh serve|call NAME: runs a server as Debian ships it, or a client of node1's that checks it until the file `end` is there.
# Each round of a client adds a line to the file NAME.rounds.
set -euo pipefail
role=$1 name=$2
cd /srv/jobs
postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
rounds() { while [ ! -e end ]; do "$@"; echo >>"$name.rounds"; done; }
serve() { exec mosrun -J "$name" "$@"; }
ready() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; "$@"; }
# Copies its input and notes each line, which must be the next number.
count() { local line next=1; while read -r line; do [ "${line%$'\r'}" = $((next++)) ]; echo >>"$name.rounds"; done; [ -e end ]; }
numbers() { local next=1; while [ ! -e end ]; do echo "$1$((next++))"; sleep 0.01; done; }

case $role-$name in
serve-redis) serve redis-server --protected-mode no --save '' ;;
call-redis)
  ready redis-cli -h node1 ping
  numbers 'echo ' | redis-cli -h node1 | count &
  rounds redis-benchmark -h node1 -e -q -t set,get -c 10 -n 500 >/dev/null
  wait $!
  ;;
serve-nginx)
  # The same bytes on each node.
  head -c "${DOWNLOAD_MIB:-8}M" <(seq 1000000000) >large
  head -c 20000 large >small
  printf '%s\n' 'daemon off; worker_processes 2; pid /srv/jobs/nginx.pid; events {}' 'http { access_log off; sendfile on; tcp_nopush on;' \
    'server { listen 8080; root /srv/jobs; }' /srv/jobs/{client_body,proxy,fastcgi,uwsgi,scgi} '}' |
    sed 's|^/srv/jobs/\(.*\)|\1_temp_path &;|' >nginx.conf
  serve /usr/sbin/nginx -e stderr -c /srv/jobs/nginx.conf
  ;;
call-nginx)
  ready curl -sf http://node1:8080/small
  large() { curl -sSf http://node1:8080/large | cmp - <(head -c "${DOWNLOAD_MIB:-8}M" <(seq 1000000000)); }
  small() { curl -sSf 'http://node1:8080/small?[1-20]' | cmp - <(for _ in $(seq 20); do head -c 20000 <(seq 10000); done); }
  rounds large &
  rounds small
  wait $!
  ;;
serve-postgres)
  as=(setpriv --reuid postgres --regid postgres --init-groups)
  "${as[@]}" "$postgres/initdb" -N -A trust db >/dev/null
  echo 'host all all samenet trust' >>db/pg_hba.conf
  exec "${as[@]}" mosrun -J postgres "$postgres/postgres" -D db -k /tmp -h '*' -c shared_buffers=16MB
  ;;
call-postgres)
  db=(-h node1 -U postgres postgres)
  ready "$postgres/pg_isready" -h node1
  "$postgres/pgbench" -i -q "${db[@]}"
  rounds "$postgres/pgbench" -n -c 2 -t 20 "${db[@]}" >/dev/null
  [ "$("$postgres/psql" -Atc 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)' "${db[@]}")" = t ]
  ;;
serve-memcached) serve memcached -u nobody ;;
call-memcached)
  ready bash -c ': </dev/tcp/node1/11211'
  exec 3<>/dev/tcp/node1/11211
  printf 'set n 0 0 1 noreply\r\n0\r\n' >&3
  while [ ! -e end ]; do printf 'incr n 1\r\n' >&3; read -r line <&3; echo "$line"; sleep 0.002; done | count
  ;;
serve-sshd)
  mkdir -p /run/sshd
  serve /usr/sbin/sshd -D -e -p 2222 -f /dev/null -h /srv/jobs/key -o AuthorizedKeysFile=/srv/jobs/key.pub -o StrictModes=no
  ;;
call-sshd)
  login=(ssh -F none -i key -p 2222 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error -o BatchMode=yes node1)
  ready "${login[@]}" true
  # The terminal's echo gives each number back.
  { ready test -e begun; numbers ''; printf '\4'; } | "${login[@]}" -tt 'echo; exec cat >/dev/null' | { read -r; : >begun; count; }
  ;;
serve-jupyter) HOME=$PWD JUPYTER_TOKEN=t serve jupyter-server --allow-root --no-browser --ip 0.0.0.0 --port 8888 ;;
call-jupyter)
  ask() { curl -sSf -H 'Authorization: token t' "${@:2}" "http://node1:8888/api/$1"; }
  ready ask status
  kernel=$(ask kernels -X POST | sed 's/.*"id": "\([^"]*\)".*/\1/')
  lives() { ask "kernels/$kernel" | grep -v dead >/dev/null && ask contents >/dev/null; }
  rounds lives
  ;;
*) exit 2 ;;
esac
