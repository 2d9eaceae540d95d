# Job control in a terminal: jobs are stopped, seen, continued in the foreground and in the background, and waited for.
set -m
work() { sh -c 'i=0; while [ $i -lt 30000 ]; do i=$((i + 1)); done; echo worked; exit 3'; }
for turn in 1 2 3 4 5 6; do
    work > "$1.$turn" &
    kill -STOP %%
    until jobs %% | grep -q Stopped; do sleep 0.01; done
    case $turn in
        *[135]) fg %% > /dev/null; echo "turn $turn: $?" ;;
        *) bg %% > /dev/null; wait %%; echo "turn $turn: $?" ;;
    esac
    cat "$1.$turn"
done
