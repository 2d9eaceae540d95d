cd /srv/w; mkdir todo made; for n in $(seq 60); do echo "todo $n" > todo/$n; done
run() { name=$1; shift; choom -n 1000 -- mosrun -J $name -A 1s -C /srv/c --patience $PATIENCE "$@" 2> $name.err; echo $? > $name.status; }
long() { perl lines 500 '%d %2$s %2$s %2$s %2$s %2$s %2$s'; }
sql() {
  echo 'pragma synchronous=off; create table t(n primary key, sum); create table all_(n); insert into all_ values(0);'
  perl lines 300 "begin; insert into t values(%d, '%s'); update all_ set n = n + 1; commit;"
}
export -f long sql
STATE=1 run counter perl lines 500 '%d %s' >> counter.log &
run make make -s -j4 &
