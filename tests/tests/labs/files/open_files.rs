//! Files and pipes that a job keeps open for long: no answer about them is out of date.

use crate::files::strangers::run;

#[test]
fn scratch_files_are_read_back_with_each_change() {
    const SCRATCH: &str = r#"
import tempfile
files = [tempfile.TemporaryFile(dir=".", buffering=0), open("named", "w+b", 0), open("removed", "w+b", 0)]
os.unlink("removed"); data = os.urandom(2 << 20)
for file in files: file.write(data)
assert [os.fstat(file.fileno()).st_nlink for file in files] == [0, 1, 0] and not os.path.exists("removed")
assert all(os.pread(file.fileno(), 3 << 20, 0) == data for file in files)
at_home("printf new 1<>$(find /proc/[0-9]*/fd -lname '/srv/jobs/removed*' -print -quit 2>/dev/null)")
assert os.pread(files[2].fileno(), 3, 0) == b"new"
"#;
    run(SCRATCH, &["node2"]);
}

#[test]
fn a_file_has_its_own_and_strangers_changes_through_moves() {
    const TURNS: &str = include_str!("../../../programs/files/open_files/turns.py");
    run(TURNS, &["node2", "node3", "node1", "node2", "node1"]);
}

#[test]
fn a_strangers_write_through_memory_shows_at_once() {
    const MAPS: &str = r#"
with open("maps.py", "w") as file: file.write("""
import mmap, os
memory = mmap.mmap(os.open("file", os.O_RDWR), 0); open("turn", "w").close(); open("next").read(); memory[:] = b"new"
""")
fd = os.open("file", os.O_RDWR | os.O_CREAT); os.write(fd, b"old"); warm(fd)
at_home("mkfifo turn next; /usr/bin/python3 maps.py & cat turn")
warm(fd); at_home(": >next; wait")
assert os.pread(fd, 3, 0) == b"new"
"#;
    run(MAPS, &["node2"]);
}

#[test]
fn a_poll_of_an_idle_pipe_misses_nothing() {
    const POLLS: &str = include_str!("../../../programs/files/open_files/polls.py");
    run(POLLS, &["node2"]);
}

#[test]
fn a_pipe_between_threads_goes_along_with_its_bytes() {
    const THREADS: &str = include_str!("../../../programs/files/open_files/threads.py");
    run(THREADS, &["node1", "node2", "node3", "node1"]);
}

/// git looks at each object that it has linked, and rm at each folder that it has opened.
#[test]
fn a_new_link_and_an_opened_folder_have_homes_attributes() {
    const LOOKS: &str = include_str!("../../../programs/files/open_files/looks.py");
    run(LOOKS, &["node2"]);
}
