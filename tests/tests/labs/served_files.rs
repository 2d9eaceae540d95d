//! Tests jobs whose files a server has, as on NFS. bindfs stands for one here, and `tests/nfs` has a real one.

use crate::steps::{lab, start, tour};
use systest::lab::wait_for;
use systest::require_labs;

#[test]
fn a_new_file_is_not_taken_for_a_removed_one_with_its_number() {
    require_labs!();
    const REMAKES: &str = r#"
import pathlib, shutil
wait("0")
for turn in range(100):
    file = pathlib.Path(f"served/{turn}/file"); file.parent.mkdir(); file.write_text(str(turn))
    os.link(file, f"{file}2"); assert os.path.samefile(file, f"{file}2") and file.read_text() == str(turn)
    shutil.rmtree(f"served/{turn}" if turn % 2 else f"plain/{turn}")
"#;
    let lab = lab();
    if lab.sh("node1", "command -v bindfs").status != 0 {
        return skips::skip_this("there is no bindfs here");
    }
    let _server =
        lab.start("node1", "cd /srv/jobs && mkdir -m 777 plain served && exec bindfs -f plain served");
    wait_for("the mount", || (lab.sh("node1", "mountpoint /srv/jobs/served").status == 0).then_some(()));
    let running = start(&lab, REMAKES);
    tour(&lab, &["node2"]);
    running.end().ok();
}

/// Not every kernel has autofs, so the folder `tracing` of debugfs is the automount. `tests/nfs` has the other kinds.
#[test]
fn an_automount_is_made_for_a_guest_that_enters_it_and_not_for_a_look() {
    require_labs!();
    const ENTERS: &str = r#"
def mounts(): return int(at_home("printf $(grep -c /srv/jobs/.*tracefs /proc/mounts)"))
os.chdir("in"); os.symlink("4/tracing/README", "tracing")
ways = ["test -f 0/tracing/README", "ls 1/tracing | grep -q README", "test -d 2/tracing/", "cd 3/tracing; test -e README", "test -f tracing"]
for number, way in enumerate(ways):
    os.lstat(f"{number}/tracing"); assert os.system(f"ls -l ./{number} >/dev/null") == 0 and mounts() == number, way
    assert os.system(way) == 0 and mounts() == number + 1, way
wait("1")
"#;
    let lab = lab();
    let mounts = "mkdir /srv/jobs/in; cd /srv/jobs/in; for n in 0 1 2 3 4; do mkdir $n; mount -t debugfs none $n; done; test -d 0/tracing";
    if lab.sh("node1", mounts).status != 0 {
        return skips::skip_this("debugfs has no automount here");
    }
    crate::free_reads::run_in(&lab, ENTERS, &["node2", "node1"]);
}
