# Runs commands that share the position of a file with this shell, and prints what comes of it.
# The arguments are the nodes that each command visits before it begins; without any, it is no job.
nodes="$*"
seq 20000 >in

# beside OTHER COMMAND: this shell runs OTHER when COMMAND has got to its node. Then COMMAND begins.
beside() {
    rm -f ready go
    ${nodes:+mosrun} bash -c ': >ready; until [ -e go ]; do sleep 0.01; done; '"$2" <&0 &
    until [ -e ready ]; do sleep 0.01; done
    for node in $nodes; do migrate $! $node >/dev/null; done
    eval "$1"
    : >go
    wait $! || echo "failed: $2"
}
reads() { echo "$1: $({ beside 'read first' "$1"; head -2; } <in | tail -c 99 | xargs)"; }
writes() { { beside 'echo first' "$1"; echo last; } 1<>out; echo "$1: $(cksum <out)"; rm out; }
calls() { echo "python3 -S -c 'from os import *; $1'"; }

reads 'head -1; sed 1q; read a; read b; echo $a $b'
reads 'dd bs=1 skip=10 count=0 status=none'
reads "$(calls 'copy_file_range(dup(0), open("copy", O_CREAT | 1), 9)')"
reads 'cat >copy; cksum <copy; head -1 /dev/stdin'
reads "$(calls 'print(pread(0, 5, 0), pread(0, 5, 99), lseek(0, 0, 1), lseek(0, 0, 0), read(0, 4))')"
reads "$(calls 'copy_file_range(0, open("copy", 1), 9, 0); sendfile(1, 0, 0, 9); sendfile(1, 0, None, 9)')"
reads 'exec 5<&0 </dev/null; read -u5 a; read b <&5; echo $a $b'
reads "$(calls 'f = dup2(0, 700); close(0); print(lseek(f, 0, 1), read(f, 4), lseek(f, -3, 1))')"
# A lock counts from the true position.
reads "$(calls 'import fcntl as f; f.lockf(0, f.LOCK_SH, 1, 0, 1); print(f.fcntl(open("in", 2), f.F_OFD_GETLK, bytes([1] + 31 * [0]))[8])')"
# The list of processes brings the job home.
reads 'read a; exec 5<&0; read -u5 b; ls /proc >/dev/null; read c; echo $a $b $c'
writes 'cat in; echo between; cat in'
writes "$(calls 'pwrite(1, b"F", 0); write(1, b"abcdef"); lseek(1, -2, 1)')"
writes "$(calls 'sendfile(1, open("in", 0), 0, 9999); copy_file_range(open("in", 0), 1, 3, 0, 1)')"
# A job that comes home leaves alone the flags that others have set.
{
    beside "$(calls 'set_blocking(0, False)')" 'ls /proc >/dev/null'
    eval "$(calls 'print(get_blocking(0))')"
} < <(true)
# Flags that one side sets show on the other one.
{
    beside "$(calls 'set_blocking(0, False)')" "$(calls 'print(get_blocking(0)); set_blocking(0, True)')"
    eval "$(calls 'print(get_blocking(0))')"
} < <(true)
writes "$(calls 'import fcntl; fcntl.fcntl(dup(1), fcntl.F_SETFL, O_APPEND); lseek(1, 0, 0)')"
# The list of a folder has one position too.
mkdir -p folder && touch folder/{1..3}
next=$(calls 'import ctypes; c = ctypes; print(c.CDLL(None).syscall(217, 4, c.create_string_buffer(24), 24))')
{
    beside "$next" "$next; $next"
    for _ in 1 2 3; do eval "$next"; done
    beside true "$(calls 'lseek(4, 0, 0)')"
    eval "$next"
} 4<folder
