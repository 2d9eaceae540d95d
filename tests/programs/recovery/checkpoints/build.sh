wait_at() { : >/srv/w/at-$1; until [ -e /srv/w/$1 ]; do sleep 0.05; done; }
wait_at away; mkdir build; cd build
mkfifo ../idle; cp /bin/bash program; cp /lib/x86_64-linux-gnu/libz.so.1 library
LD_PRELOAD=$PWD/library ./program -c ': >../runs; read' <>../idle &
until [ -e ../runs ]; do sleep 0.05; done
(flock 9; mkdir gone; cd gone; rmdir ../gone; wait_at go) 9>../lock
ls; kill $!; wait; rm program library
mkdir objects; echo >objects/new; ln objects/new objects/kept; rm objects/new
echo >one; ln one two; rm one two
(flock 9; wait_at end) 9>../lock
