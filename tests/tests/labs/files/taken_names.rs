//! Moves jobs whose directories and mapped files have given their names to others. A move may fail, but must not take the other.

use crate::steps::{await_step, go_on, start, tour, toured};
use systest::setting;

const JOB: &str = include_str!("../../../programs/files/taken_names/job.py");

/// Mounts a file system with the folders `a` and `b`, and files that differ each time.
const MOUNT: &str = "mount -t tmpfs disk /srv/jobs/disk && cd /srv/jobs/disk && mkdir -p a/empty b && echo $$ >a/file && echo b >b/file";

const SWAPS: &str = r#"python3 -c 'import ctypes, os, time
while not os.path.exists("../5.on"): ctypes.CDLL(None).renameat2(-100, b"a", -100, b"b", 2); time.sleep(0.002)'"#;

#[test]
fn a_job_keeps_what_is_unmounted_covered_made_anew_or_swapped() {
    let lab = still_lab!(3);
    for (before, meanwhile, may_fail) in [
        ("umount -l /srv/jobs/disk", ":", false),
        (MOUNT, ":", true),
        ("cd /srv/jobs/disk/a && rmdir empty && mkdir empty", ":", true),
        (":", SWAPS, true),
    ] {
        lab.sh("node1", &format!("rm -f /srv/jobs/[0-9]* && mkdir -p /srv/jobs/disk && {MOUNT}")).ok();
        let job = start(&lab, JOB);
        await_step(&lab, "0");
        lab.sh("node1", before).ok();
        let other = lab.start("node1", &format!("cd /srv/jobs/disk && {meanwhile}"));
        for (step, to) in ["node2", "node3", "home"].repeat(2).into_iter().enumerate() {
            await_step(&lab, &step.to_string());
            let said = lab.sh("node1", &format!("migrate job:away {to}")).stderr;
            assert!(
                said.is_empty() || may_fail && to != "home" && said.contains("it runs on"),
                "{before}: {said}"
            );
            go_on(&lab, &step.to_string());
        }
        assert_eq!(job.end().ok(), "True\n".repeat(6), "{before} {meanwhile}");
        other.end().ok();
    }
}

#[test]
fn a_job_may_work_in_a_directory_of_which_each_node_has_its_own() {
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, "os.chdir('/dev'); wait('0'); print(os.getcwd())", &["node2"]), "/dev\n");
}

#[test]
fn descriptors_that_change_back_and_forth_during_a_move_keep_their_files() {
    let lab = still_lab!(3);
    let mut job = start(&lab, include_str!("../../../programs/files/taken_names/flicker.py"));
    await_step(&lab, "ready");
    let moves = setting("STORM_MOVES", 12);
    for to in
        ["node2", "node1", "node3", "node2", "node1"].iter().cycle().take(moves).take_while(|_| job.runs())
    {
        lab.migrate("away", to);
    }
    lab.sh("node1", "touch /srv/jobs/stop").ok();
    assert_eq!(job.end().ok(), "right\n");
}

/// Hands folders through a queue, as a spool does. Another thread's renames keep the host's kernel from moving any folder.
const SPOOL: &str = include_str!("../../../programs/files/taken_names/spool.py");

#[test]
fn a_guest_finds_and_renames_folders_that_others_have_moved() {
    let lab = still_lab!(3);
    let job = start(&lab, SPOOL);
    tour(&lab, &["node2"]);
    await_step(&lab, "made");
    lab.sh("node1", "cd /srv/jobs && mv new/* work").ok();
    go_on(&lab, "made");
    assert_eq!(job.end().ok(), "10\n");
}
