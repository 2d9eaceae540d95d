//! Tests leases (`F_SETLEASE`) of jobs that are away.

use crate::steps::{expect_at, go_on, start, tour};
use systest::lab::{Lab, wait_until};

const CALLS: &str = r#"
import fcntl, signal
from fcntl import F_GETLEASE, F_GETSIG, F_SETLEASE, F_SETSIG, F_RDLCK, F_UNLCK, F_WRLCK
def leased(name, kind=F_RDLCK, told_by=0):
    open(name, "w").write(name); fd = os.open(name, os.O_RDONLY)
    fcntl.fcntl(fd, F_SETSIG, told_by); fcntl.fcntl(fd, F_SETLEASE, kind)
    return fd
"#;

/// A signal of its own names the descriptor in the place of a sender's status.
const HOLDER: &str = include_str!("../../../programs/io/leases/holder.py");

fn leases_at_home(lab: &Lab) -> usize {
    let of_jobs = "cd /srv/jobs; for n in $(stat -c %i *); do grep \"LEASE .*:$n \" /proc/locks; done; true";
    lab.sh("node1", of_jobs).ok().lines().count()
}

#[test]
fn a_read_lease_lasts_through_moves_and_holds_writers_up() {
    let lab = still_lab!(3);
    let job = start(&lab, &format!("{CALLS}{HOLDER}"));
    tour(&lab, &["node2", "node3", "node1", "node2"]);
    expect_at(&lab, "held", "node2");
    assert_eq!(leases_at_home(&lab), 2);
    lab.sh("node1", "mosctl checkpoint job:away").complains("its lease is saved only at home");
    go_on(&lab, "held");
    lab.sh("node1", "cd /srv/jobs; echo new >brought; echo new >taken").ok();
    expect_at(&lab, "broken", "node2");
    assert_eq!(leases_at_home(&lab), 0);
    go_on(&lab, "broken");
    job.end().ok();
}

const CLOSES: &str = r#"
wait("0")
first = leased("first"); wait("taken"); os.close(first); wait("closed")
second = leased("second", F_WRLCK); wait("write")
"#;

#[test]
fn a_lease_ends_with_its_file_and_a_write_lease_needs_home() {
    let lab = still_lab!(3);
    let job = start(&lab, &format!("{CALLS}{CLOSES}"));
    tour(&lab, &["node2"]);
    for (step, node, leases) in [("taken", "node2", 1), ("closed", "node2", 0), ("write", "node1", 1)] {
        expect_at(&lab, step, node);
        wait_until(step, || leases_at_home(&lab) == leases);
        if node == "node1" {
            lab.sh("node1", "migrate job:away node2").complains("cannot be held for it at home");
        }
        go_on(&lab, step);
    }
    job.end().ok();
}
