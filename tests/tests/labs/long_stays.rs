//! Tests that the files which a guest has touched do not use up home's disk or descriptors.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use systest::lab::wait_for;

const WRITER: &str = r#"
def make(name):
    with open("disk/" + name, "wb+") as file: os.posix_fallocate(file.fileno(), 0, 3 << 20)
    return open("disk/" + name, "rb")
wait("0")
kept = make("kept")
make("first").read(1)
wait("made")
for _ in range(5): make("next").read(1); os.unlink("disk/next")
wait("end")
print(len(kept.read()), os.fstat(kept.fileno()).st_nlink)
"#;

#[test]
fn a_removed_file_frees_its_room_unless_a_guest_has_it_open() {
    let lab = still_lab!(3);
    let disk = "cd /srv/jobs && mkdir disk && mount -t tmpfs -o size=8M disk disk";
    lab.sh("node1", disk).ok();
    let job = start(&lab, WRITER);
    tour(&lab, &["node2"]);
    await_step(&lab, "made");
    lab.sh("node1", "rm /srv/jobs/disk/*").ok();
    let used = || lab.sh("node1", "df -m --output=used /srv/jobs/disk").ok();
    wait_for("the room of the closed file", || used().ends_with(" 3\n").then_some(()));
    go_on(&lab, "made");
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
    assert_eq!(job.end().ok(), format!("{} 0\n", 3 << 20));
}

/// Home cannot find a file of a ramfs again, so it needs a descriptor for each one that the host's kernel remembers.
#[test]
fn a_guest_touches_more_files_than_home_has_room_for() {
    let lab = still_lab!(3);
    let prepare = "prlimit --nofile=2048:2048 --pid $(pgrep -ox migd) && cd /srv/jobs && mkdir disk \
        && mount -t ramfs disk disk && cd disk && seq 5000 | xargs touch";
    lab.sh("node1", prepare).ok();
    let walker = "wait('0')
for name in os.listdir('disk'): open('disk/' + name).read()
print(len({os.stat('disk/' + name).st_ino for name in os.listdir('disk')}), os.getcwd())";
    let job = start(&lab, walker);
    tour(&lab, &["node2"]);
    assert_eq!(job.end().ok(), "5000 /srv/jobs\n");
}
