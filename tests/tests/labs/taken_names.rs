//! Moves jobs whose directories and mapped files have given their names to others. A move may fail, but must not take the other.

use crate::steps::{await_step, go_on, lab, start, tour};
use systest::require_labs;

const JOB: &str = r#"
import mmap
os.chdir("disk/a")
mapped = mmap.mmap(os.open("file", 0), 0, mmap.MAP_PRIVATE)
folders = [os.open("empty", how) for how in (0, 0, os.O_PATH)]
look = lambda: (os.listdir().count("file"), open("file").read(), mapped[:], [os.fstat(fd).st_ino for fd in folders])
before = look()
for step in "012345":
    wait(step)
    try: print(look() == before or look())
    except OSError as error: print(error)
"#;

/// Mounts a file system with the folders `a` and `b`, and files that differ each time.
const MOUNT: &str = "mount -t tmpfs disk /srv/jobs/disk && cd /srv/jobs/disk && mkdir -p a/empty b && echo $$ >a/file && echo b >b/file";

const SWAPS: &str = r#"python3 -c 'import ctypes, os, time
while not os.path.exists("../5.on"): ctypes.CDLL(None).renameat2(-100, b"a", -100, b"b", 2); time.sleep(0.002)'"#;

#[test]
fn a_job_keeps_what_is_unmounted_covered_made_anew_or_swapped() {
    require_labs!();
    let lab = lab();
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
    require_labs!();
    let lab = lab();
    let job = start(&lab, "os.chdir('/dev'); wait('0'); print(os.getcwd())");
    tour(&lab, &["node2"]);
    assert_eq!(job.end().ok(), "/dev\n");
}
