# Answers each file ask.N with a line in `log` and the file done.N: N, the signals so far, and whether the PIDs are those of its start.
signals=0
trap 'signals=$((signals + 1))' USR1
exec 3> >(while read -r n parent; do
  [ "$parent" = $$ ] && kill -USR1 $$
  touch "sent.$n"
done)
helper=$!
exec 4>log
touch ready
until [ -e alive ]; do sleep 0.05; done
touch restored
n=1
until [ -e stop ]; do
  if [ -e "ask.$n" ]; then
    sh -c "echo $n \$PPID" >&3
    until [ -e "sent.$n" ] && [ $signals = $n ]; do sleep 0.02; done
    kill -0 $helper && read -r own _ </proc/self/stat && [ "$own" = $$ ] && echo "$n $signals same" >&4
    touch "done.$n"
    n=$((n + 1))
  fi
  sleep 0.02
done
exec 3>&-
wait $helper
