cd /srv; sent() { awk '$1 != "lo:" { sum += $2 + $10 } END { print sum }' /proc/net/dev; }
mosrun perl -e 'open R, "/dev/urandom"; sysread R, $a, 1e6; mkdir "runs" until select $b, $b, $b, 0.02' & job=$!
await() { for n in $(seq 1000); do eval "$1" && return; sleep 0.02; done; echo "$to, $signal: not $1"; kill -9 $job; exit; }
await '[ -e runs ]'
for to in node2 node3 node1 node2 node3 node1; do
    [ "$signal" = STOP ] && signal=CONT || signal=STOP
    before=$(sent); migrate --stop $job $to >/dev/null &
    while [ $(sent) -lt $((before + 500000)) ] && kill -0 $!; do sleep 0.02; done
    kill -$signal $job; wait $!
    if [ $signal = STOP ]; then await 'mosps | grep -q stopped && rm -rf runs && sleep 0.2 && [ ! -e runs ]'
    else await '[ -e runs ]'; fi
done
kill $job
