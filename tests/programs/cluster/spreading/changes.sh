mkdir in
for n in 1 2 3 3 1 3 2 1; do
    rm -rf work in/named*; mkdir work; cd work
    [ $n != 2 ] || rm ../lib/last.so
    cat ../$n.so >../lib/last.so
    echo $n >../in/rewritten; echo $n >new; mv new ../in/replaced; echo $n >../in/named$n; echo $n >here
    [ $n = 3 ] || sleep 0.5
    said=$(../placed sh -c 'cat - ../in/* here; cp /bin/echo made; exec 3>>made; exit $0' $n <../in/replaced) || ./made $said $?
    ../placed sh -c 'echo $(($PPID - $0))' $$
    pgrep -n -f '[s]hepherd home' >>../shepherds || true
    cd ..
done
