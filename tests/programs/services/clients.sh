#!/bin/bash
# Real clients ask the routes at the address $1 until the file `enough` is there. Each writes a line to its file for each success, and
# what has failed to `failed`.
again() {
  until [ -e enough ]; do
    if said=$("${@:2}" 2>&1) && [[ $said != *'Socket errors'* && $said != *Non-2xx* ]]; then echo >>"$1"; else echo "$1: $said" >>failed; fi
    sleep 0.1
  done
}
tls() { curl -sSf -m 30 --cacert both.pem --resolve "$2:8443:$1" "https://$2:8443/" | grep -q "^$3"; }
again wrk-http wrk -t 1 -c 2 -d 3s --timeout 30s "http://$1:8080/" &
again wrk-nginx wrk -t 1 -c 1 -d 1s --timeout 30s https://nginx.test:8443/ &
again wrk-app wrk -t 1 -c 1 -d 1s --timeout 30s https://app.test:8443/ &
again curl-nginx tls "$1" nginx.test nginx &
again curl-app tls "$1" app.test secure &
again swaks swaks --silent 2 --timeout 30s --server "$1:2525" --from a@example.org --to b@example.org &
again psql psql -h "$1" -p 5433 -U postgres -qc 'insert into calls default values' &
wait
