mkdir -m 750 closed; echo secret >closed/file; chgrp 77 closed; sleep 0.5
./placed cat closed/file
for groups in 77 78 77; do
    setpriv --reuid 1234 --regid 1234 --groups $groups ./placed cat closed/file 2>/dev/null || echo refused
done
./placed; ./placed flock script true; flock -n script echo unlocked
./placed; ./placed sh -c '(sleep 0.2; echo orphan) &' | cat
./placed; ./placed unshare --uts echo retreat
./placed; ./placed sh -c 'echo >there; exec sleep 100' &
until [ -e there ]; do sleep 0.1; done; kill $!; wait $! || echo $?
./placed; pkill -9 -f '[s]hepherd home' || true; ./placed echo without its shepherd
./placed; touch vacant; while [ -e vacant ]; do sleep 0.1; done; ./placed echo without its house
