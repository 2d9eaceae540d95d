//! Tests files that a guest has open while a process at home changes them.

use crate::steps::{WAIT, tour};
use systest::lab::Lab;

/// `warm` reads a file until the host has its pages. `at_home` has a shell there run a command.
const READER: &str = include_str!("../../../programs/files/strangers/reader.py");

/// Runs a program behind [`READER`], and moves it to these nodes at its steps.
pub fn run(program: &str, nodes: &[&str]) {
    run_in(&still_lab!(3), program, nodes);
}

/// [`run`] in a lab that the caller has prepared.
pub fn run_in(lab: &Lab, program: &str, nodes: &[&str]) {
    lab.put("jobs/job.py", format!("{WAIT}{READER}{program}"));
    let job = "cd /srv/jobs; mkfifo back; { mosrun -J away /usr/bin/python3 job.py <back; echo $? >&2; } | sh >back";
    let running = lab.start_job("away", job);
    tour(lab, nodes);
    assert_eq!(running.end().stderr, "0\n");
}

#[test]
fn only_one_of_two_renames_to_the_same_name_wins() {
    // The guest's kernel still has the old name when home tells it of the new one.
    const RENAMES: &str = include_str!("../../../programs/files/strangers/renames.py");
    run(RENAMES, &["node2"]);
}

#[test]
fn a_mapping_has_the_length_that_a_truncate_by_name_gives() {
    const GROWS: &str = r#"
import ctypes
mmap = ctypes.CDLL(None).mmap; mmap.restype = ctypes.c_void_p
address = mmap(None, 99 << 12, 1, 1, new_file("file", False), None)
for pages in range(2, 40):
    if pages == 20: wait("1")
    at_home(f"perl -e 'truncate q(file), {pages << 12}'")
    assert ctypes.string_at(address + (pages << 12) - 1, 1) == b"\0"
"#;
    run(GROWS, &["node2", "node3"]);
}

#[test]
fn the_next_read_has_each_change() {
    const CHANGES: &str = include_str!("../../../programs/files/strangers/reads.py");
    run(CHANGES, &["node2"]);
}

/// The host spares the kernel its question before a copy if it knows the answer (`is_ready_to_copy`).
#[test]
fn the_next_copy_has_each_change() {
    const CHANGES: &str = include_str!("../../../programs/files/strangers/copies.py");
    run(CHANGES, &["node2"]);
}

#[test]
fn a_new_private_mapping_of_an_open_file_has_each_change() {
    // Python's own `mmap` would ask for the file's attributes just before.
    const MAPS: &str = r#"
import ctypes, mmap
libc = ctypes.CDLL(None); libc.mmap.restype = ctypes.c_size_t
mapped = lambda: ctypes.string_at(libc.mmap(0, 4096, mmap.PROT_READ, mmap.MAP_PRIVATE, fd, 0), 3)
fd = new_file("file", False); assert mapped() == b"old"
at_home("exec 3<>file")
for turn in range(100, 150):
    at_home(f"printf {turn} 1<>file"); assert mapped() == b"%d" % turn, turn
"#;
    run(MAPS, &["node2"]);
}

#[test]
fn stat_has_homes_numbers() {
    // stat(1) asks only for the attributes that it prints.
    const LOOKS: &str = r#"
for is_own in True, False:
    name = str(is_own); fd = new_file(name, is_own); right = at_home("stat --printf %d:%i " + name)
    shown = lambda found: f"{found.st_dev}:{found.st_ino}"
    for _ in range(40):
        warm(fd); assert shown(os.fstat(fd)) == right
        warm(fd); assert shown(os.stat(name)) == right
    warm(fd); assert subprocess.getoutput("stat -c %d:%i " + name) == right
"#;
    run(LOOKS, &["node2"]);
}

#[test]
fn a_file_that_comes_along_shows_each_change() {
    const BRINGS: &str = r#"
installed = os.open("/etc/passwd", os.O_RDONLY)
for step in "123":
    fd = new_file("file" + step, False); right = os.fstat(fd)[1:3]; warm(fd); wait(step)
    for each in installed, fd: warm(each)
    at_home(f"printf {step} 1<>file{step}")
    assert (os.pread(fd, 1, 0).decode(), os.fstat(fd)[1:3]) == (step, right)
"#;
    run(BRINGS, &["node2", "node1", "node2", "node3"]);
}

#[test]
fn an_append_ends_behind_those_of_others() {
    const APPENDS: &str = r#"
fd = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for turn in range(1, 50):
    at_home("printf abc >>log"); os.write(fd, b"de")
    assert os.lseek(fd, 0, os.SEEK_CUR) == 5 * turn
"#;
    run(APPENDS, &["node2"]);
}

#[test]
fn a_descriptor_for_direct_access_comes_along() {
    const DIRECT: &str = include_str!("../../../programs/files/strangers/direct.py");
    run(DIRECT, &["node2", "node1", "node2", "node3", "node1"]);
}

#[test]
fn a_program_that_has_just_started_cannot_be_overwritten() {
    const STARTS: &str = r#"
at_home("cp /bin/cat own")
child = subprocess.Popen(["./own"], stdin=subprocess.PIPE)
assert at_home("cp /bin/true own 2>&1 | grep -c 'Text file busy' | head -c 1") == "1"
child.communicate()
"#;
    run(STARTS, &["node2"]);
}
