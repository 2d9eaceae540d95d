//! Tests blockers that appear while a job's memory is being copied, and that its image does not show.

use std::fs;
use systest::lab::Lab;
use systest::require_labs;

/// Runs its first argument, and its second one when a part of its memory has been sent. `outside` starts a process that is no
/// descendant.
const JOB: &str = "import ctypes, mmap, os, sys, time
libc, memory = ctypes.CDLL(None), os.urandom(3 << 20)
def after(name):
    while not os.path.exists(name): time.sleep(0.02)
def mapped(): return mmap.mmap(os.open('file', os.O_RDWR), 0)
def outside(work=int):
    if not os.fork():
        if not os.fork(): kept = work(); os.mkdir('done'); after('end')
        os._exit(0)
    os.wait()
exec(sys.argv[1]); os.mkdir('ready'); after('go')
exec(sys.argv[2]); after('end')";

const MOVE: &str = r#"mkdir /srv/$$; cd /srv/$$; echo text >file
sent() { awk '$1 != "lo:" { sum += $10 } END { print sum }' /proc/net/dev; }
mosrun /usr/bin/python3 -S ../job.py "$1" "$2" & job=$!
until [ -e ready ]; do sleep 0.02; done
before=$(sent); migrate $job node2 2>&1 &
while [ $(sent) -lt $((before + 500000)) ] && kill -0 $!; do sleep 0.02; done
touch go; wait $!; touch end; wait $job"#;

#[test]
fn a_job_stays_that_enters_a_sandbox_or_shares_memory_during_its_move() {
    require_labs!();
    let lab = Lab::up_with(2, &["--cpus-per-node", "0", "--bandwidth", "20mbit"]);
    lab.sh("node1", "mosctl policy set balance=off").ok();
    fs::write(lab.srv("node1", "job.py"), JOB).expect("written");
    fs::write(lab.srv("node1", "move"), MOVE).expect("written");
    let cases = [
        ("", "libc.unshare(0x40000000)", "another net namespace"),
        ("", "os.chroot('.')", "(chroot)"),
        ("outside(lambda: after('go') or mapped()); own = mapped()", "", "maps as well"),
        ("outside(mapped); after('done')", "own = mapped()", "maps as well"),
        ("own = mmap.mmap(-1, 4096)", "outside()", "with process"),
        ("own = os.memfd_create('own')", "outside()", "has open as well"),
    ];
    let said = cases.map(|(first, then, words)| {
        (words, lab.sh("node1", &format!("sh /srv/move \"{first}\" \"{then}\"")).stdout)
    });
    assert!(said.iter().all(|(words, said)| said.contains(words)), "{said:#?}");
}
