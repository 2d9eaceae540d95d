cd /srv && set -e
work() {
    while :; do
        prepare; mosrun -J $1 "$@" & p=$!
        until [ "$(cat /proc/$p/comm || echo $1)" = $1 ]; do :; done 2>/dev/null
        if kill -STOP $p 2>/dev/null; then
            until grep -q '^State:.[TZ]' /proc/$p/status; do :; done
            # libselinux reads /proc/filesystems at the start, which keeps a program at home for that moment.
            if grep -q '^State:.T' /proc/$p/status && ! ls -l /proc/$p/fd | grep -q ' /proc/'; then break; fi
            kill -CONT $p 2>/dev/null || :
        fi
        wait $p
    done
    migrate job:$1 node2 >/dev/null; kill -CONT $p; wait $p
}
