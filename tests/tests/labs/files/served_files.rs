//! Tests jobs whose files a server has, as on NFS. bindfs stands for one here, and `tests/nfs` has a real one.

use crate::steps::toured;
use systest::lab::{Lab, Running};
use systest::skip;

/// Serves the folder `plain` as `served`. The file `server` has the server's PID.
fn serve(lab: &Lab, options: &str) -> Option<Running> {
    if lab.sh("node1", "command -v bindfs").status != 0 {
        skip("there is no bindfs here");
        return None;
    }
    let folders = "cd /srv/jobs; mkdir -m 777 plain served; echo $$ >server";
    let server = lab.start("node1", &format!("{folders}; exec bindfs -f {options} plain served"));
    lab.until("node1", "mountpoint /srv/jobs/served");
    Some(server)
}

#[test]
fn a_new_file_is_not_taken_for_a_removed_one_with_its_number() {
    const REMAKES: &str = r#"
import pathlib, shutil
wait("0")
for turn in range(100):
    file = pathlib.Path(f"served/{turn}/file"); file.parent.mkdir(); file.write_text(str(turn))
    os.link(file, f"{file}2"); assert os.path.samefile(file, f"{file}2") and file.read_text() == str(turn)
    shutil.rmtree(f"served/{turn}" if turn % 2 else f"plain/{turn}")
"#;
    let lab = still_lab!(3);
    let Some(_server) = serve(&lab, "") else { return };
    toured(&lab, REMAKES, &["node2"]);
}

/// Not every kernel has autofs, so the folder `tracing` of debugfs is the automount. `tests/nfs` has the other kinds.
#[test]
fn an_automount_is_made_for_a_guest_that_enters_it_and_not_for_a_look() {
    const ENTERS: &str = r#"
def mounts(): return int(at_home("printf $(grep -c /srv/jobs/.*tracefs /proc/mounts)"))
os.chdir("in"); os.symlink("4/tracing/README", "tracing")
ways = ["test -f 0/tracing/README", "ls 1/tracing | grep -q README", "test -d 2/tracing/", "cd 3/tracing; test -e README", "test -f tracing"]
for number, way in enumerate(ways):
    os.lstat(f"{number}/tracing"); assert os.system(f"ls -l ./{number} >/dev/null") == 0 and mounts() == number, way
    assert os.system(way) == 0 and mounts() == number + 1, way
wait("1")
"#;
    let lab = still_lab!(3);
    let mounts = "mkdir /srv/jobs/in; cd /srv/jobs/in; for n in 0 1 2 3 4; do mkdir $n; mount -t debugfs none $n; done; test -d 0/tracing";
    if lab.sh("node1", mounts).status != 0 {
        return skip("debugfs has no automount here");
    }
    crate::files::strangers::run_in(&lab, ENTERS, &["node2", "node1"]);
}

#[test]
fn guests_that_wait_for_a_dead_server_can_be_killed_and_hold_no_others_up() {
    const WAITS: &str = include_str!("../../../programs/files/served_files/waits.py");
    // Without the client's cache, the wait begins at the mount point.
    std::thread::scope(|scope| {
        for seconds in [0, 999] {
            scope.spawn(move || {
                let lab = still_lab!(3);
                let Some(_server) =
                    serve(&lab, &format!("-o entry_timeout={seconds},attr_timeout={seconds}"))
                else {
                    return;
                };
                crate::files::strangers::run_in(&lab, WAITS, &["node2", "node3"]);
            });
        }
    });
}

#[test]
fn files_to_which_a_server_gives_one_inode_number_stay_two() {
    require_linux!(6, 7, "mapped files that stay away");
    const TWINS: &str = include_str!("../../../programs/files/served_files/twins.py");
    let lab = still_lab!(3);
    let Some(_server) = serve(&lab, "") else { return };
    crate::files::strangers::run_in(&lab, TWINS, &["node2", "node1", "node2", "node3", "node1"]);
}

#[test]
fn a_walker_sees_what_it_hears_of() {
    const WALKS: &str = r#"
os.makedirs("served/a/b/c"); files = [f"served/a/b/c/{n}" for n in range(100, 400)]
at_home("touch " + " ".join(files))
for step in 1, 2, 3:
    for number in range(3, 60):
        [os.stat(file) for file in files[number - 3:number + 1]]
        at_home(f"echo >>{files[number]}"); assert os.stat(files[number]).st_size == step
    assert at_home("stat --printf %d:%i " + files[9]) == "{0.st_dev}:{0.st_ino}".format(os.stat(files[9]))
    wait(str(step))
"#;
    let lab = still_lab!(3);
    let Some(_server) = serve(&lab, "-o attr_timeout=60") else { return };
    crate::files::strangers::run_in(&lab, WALKS, &["node2", "node3", "node2", "node1"]);
}
