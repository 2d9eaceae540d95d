//! Tests that the files which a guest has touched do not use up home's disk or descriptors.

use crate::steps::{await_step, go_on, pass_at, start, tour, toured};
use systest::lab::wait_until;

const WRITER: &str = include_str!("../../../programs/files/long_stays/writer.py");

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
    wait_until("the room of the closed file", || used().ends_with(" 3\n"));
    go_on(&lab, "made");
    pass_at(&lab, "end", "node2");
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
    assert_eq!(toured(&lab, walker, &["node2"]), "5000 /srv/jobs\n");
}
