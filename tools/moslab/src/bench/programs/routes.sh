#!/bin/bash
# The parts of `moslab bench --only routes`, each a function. The working directory is shared.
set -eu

# nginx on the port $1, which answers at once.
quick() {
  echo "daemon off; master_process off; pid $TMPDIR/pid; events {} http { access_log off; keepalive_requests 1000000;
    client_body_temp_path $TMPDIR; proxy_temp_path $TMPDIR; fastcgi_temp_path $TMPDIR; uwsgi_temp_path $TMPDIR; scgi_temp_path $TMPDIR;
    server { listen $1; return 200 hello; } }" >"$TMPDIR/nginx.conf"
  exec nginx -e stderr -c "$TMPDIR/nginx.conf"
}

# HAProxy as one would configure it by hand: on the port $1, for the servers that follow.
by_hand() {
  {
    printf 'defaults\n mode http\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n'
    printf 'listen web\n bind :%s\n option forwardfor\n balance leastconn\n' "$1"
    for server in "${@:2}"; do echo " server $server $server check"; done
  } >"/srv/$1.cfg"
  haproxy -D -f "/srv/$1.cfg" -p "/srv/$1.pid"
}

# The addresses of the copies of the service $1.
copies() { mosctl service list | awk -v name="$1" '$1 == name { print $6 }'; }

# Prints the requests a second and the 99th percentile in ms of $2 connections to the address $1, for $3 seconds. Each pauses for $4 ms
# between two requests.
load() {
  if (($4 > 0)); then echo "function delay() return $4 end"; fi >/srv/wrk.lua
  wrk -s /srv/wrk.lua -t 1 -c "$2" -d "$3" --timeout 20s --latency "http://$1/" | awk '
    /errors|Non-2xx/ { print > "/dev/stderr"; failed = 1 }
    $1 == "99%" { ms = $2 * ($2 ~ /us/ ? 0.001 : $2 ~ /ms/ ? 1 : 1000) }
    $1 == "Requests/sec:" { printf "[%s, %s]", $2, ms }
    END { exit failed }'
}

# Prints the seconds from the moment at which the node $2 counts as down until the service $1 has three healthy copies without it.
restored() {
  until mosctl nodes | grep -q " $2 .*down"; do sleep 0.05; done
  TIMEFORMAT=%R
  { time until [ "$(mosctl service list | grep "^$1 .* healthy " | grep -vc " $2 ")" = 3 ]; do sleep 0.05; done; } 2>&1
}

"$@"
