//! Files whose name is gone, was changed, or belongs to another file.

use super::open_files::{prepared, survives, survives_as_tree};
use crate::harness::{Case, can_run};
use std::fs;

const FILES: &str = r#"
def create(name, flags=os.O_RDWR):
    return os.open(name, flags | os.O_CREAT | os.O_TRUNC, 0o640)
gone = create("gone"); os.write(gone, b"contents"); again = os.open("gone", os.O_RDONLY); os.read(again, 3)
append = os.open("gone", os.O_WRONLY | os.O_APPEND); os.unlink("gone")
os.fchown(gone, 1234, 4321); os.fchmod(gone, 0o4755); os.utime(gone, ns=(1000000000123456789, 1100000000987654321))
# Sparse: a hole, something in the middle, and a hole at the end; larger than any image.
sparse = create("sparse"); os.pwrite(sparse, b"middle", 1 << 30); os.ftruncate(sparse, 1 << 40); os.unlink("sparse")
blocks = os.fstat(sparse).st_blocks
renamed = create("old name"); os.write(renamed, b"renamed"); os.rename("old name", "new name")
replaced = create("replaced"); os.write(replaced, b"the old one")
with open("other", "w") as file: file.write("the new one")
os.rename("other", "replaced")
temporary = os.open(".", os.O_TMPFILE | os.O_RDWR, 0o600); os.write(temporary, b"temporary")
writing = os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o600); os.write(writing, b"never read")
os.mkdir("d"); os.mkdir("d/e")
deep = create("d/e/deep"); os.write(deep, b"deep"); os.unlink("d/e/deep"); os.rmdir("d/e"); os.rmdir("d")
os.mkdir("removed"); removed = os.open("removed", os.O_RDONLY); os.rmdir("removed")
beyond = create("beyond"); os.lseek(beyond, 1 << 33, os.SEEK_SET)
fcntl.flock(gone, fcntl.LOCK_EX)
direct = create("direct", os.O_RDWR | os.O_DIRECT | os.O_SYNC | os.O_NOATIME)
fds = (gone, again, append, sparse, renamed, replaced, temporary, writing, deep, removed, beyond, direct)
def link(fd):
    return os.path.basename(os.readlink(f"/proc/self/fd/{fd}"))
def look():
    stat = [os.fstat(fd) for fd in fds]
    return [(fcntl.fcntl(fd, fcntl.F_GETFL), os.lseek(fd, 0, os.SEEK_CUR), s.st_size, oct(s.st_mode), s.st_nlink, s.st_uid, s.st_gid)
            for fd, s in zip(fds, stat)]
before, links = look(), [link(fd) for fd in (gone, sparse, renamed, removed)]
times = os.fstat(gone).st_mtime_ns
pause()
check("descriptions", look(), before)
check("links", [link(fd) for fd in (gone, sparse, renamed, removed)], links)
check("time", os.fstat(gone).st_mtime_ns, times)
check("holes", os.fstat(sparse).st_blocks <= blocks, True)
check("sparse", (os.pread(sparse, 8, (1 << 30) - 1), os.lseek(sparse, 0, os.SEEK_DATA) >> 29), (b"\0middle\0", 2))
check("gone", os.pread(gone, 100, 0), b"contents")
os.write(append, b" and more"); check("the same file", os.read(again, 100), b"tents and more")
check("renamed", os.pread(renamed, 100, 0), b"renamed"); check("its name", os.fstat(renamed).st_ino, os.stat("new name").st_ino)
check("replaced", (os.pread(replaced, 100, 0), open("replaced").read()), (b"the old one", "the new one"))
check("nothing was left", sorted(name for name in os.listdir(".") if "replaced" in name or "gone" in name), ["replaced"])
libc.linkat(-100, f"/proc/self/fd/{temporary}".encode(), -100, b"found", 0x400)
check("a temporary file gets a name", open("found").read(), "temporary")
check("only written", os.pread(os.open(f"/proc/self/fd/{writing}", os.O_RDONLY), 100, 0), b"never read")
check("deep", os.pread(deep, 100, 0), b"deep")
check("removed", os.listdir(removed), [])
os.write(beyond, b"x"); check("beyond the end", os.fstat(beyond).st_size, (1 << 33) + 1)
check("lock", len(info(gone, "lock:")), 1)
"#;

#[test]
fn unlinked_renamed_and_replaced_files() {
    survives(FILES);
}

/// Files that have lost their names in other ways than by unlink(2) alone: their directory has gone, or they have
/// another name.
const VANISHED: &str = r#"
import shutil, stat
os.makedirs("tree/of/folders/in"); inner = os.open("tree/of/folders/in", os.O_RDONLY); place = os.open("tree/of", os.O_PATH)
file = os.open("tree/of/file", os.O_RDWR | os.O_CREAT); os.write(file, b"in a tree"); shutil.rmtree("tree")
os.symlink("where it led", "link"); link = os.open("link", os.O_PATH | os.O_NOFOLLOW); os.unlink("link")
with open("read later", "w") as f: f.write("by its place")
later = os.open("read later", os.O_PATH); os.unlink("read later")
os.mkdir("tmp"); os.mkdir("new")
with open("tmp/mail", "w") as f: f.write("a letter")
mail = os.open("tmp/mail", os.O_RDWR); os.link("tmp/mail", "new/mail"); os.unlink("tmp/mail")
with open("tmp/table", "wb") as f: f.write(b"0123456789")
table = os.open("tmp/table", os.O_RDWR); import mmap; mapped = mmap.mmap(table, 10); os.link("tmp/table", "new/table"); os.unlink("tmp/table")
os.mknod("null", 0o666 | stat.S_IFCHR, os.makedev(1, 3)); null = os.open("null", os.O_RDWR); os.unlink("null")
with open("odd (deleted)", "w") as f: f.write("odd")
odd = os.open("odd (deleted)", os.O_RDONLY); os.mkdir("d (deleted)"); oddly = os.open("d (deleted)", os.O_RDONLY)
def links(): return [os.readlink(f"/proc/self/fd/{fd}") for fd in (inner, place, file, link, later, odd, oddly)]
were = links()
top = os.getcwd()
os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone")
def pause():
    open(top + "/ready", "w").close()
    wait_for(top + "/go")
pause()
check("links", links(), were)
check("a folder of a removed tree", (os.listdir(inner), os.fstat(inner).st_nlink, os.fstat(place).st_nlink), ([], 0, 0))
check("a file of it", os.pread(file, 100, 0), b"in a tree")
check("a link", os.readlink("", dir_fd=link), "where it led")
check("what has but a place", open(f"/proc/self/fd/{later}").read(), "by its place")
os.pwrite(mail, b"A", 0); check("another name", open(top + "/new/mail").read(), "A letter")
mapped[0:1] = b"X"; check("through memory", open(top + "/new/table").read(), "X123456789")
check("a device", (os.write(null, b"x"), os.read(null, 1)), (1, b""))
check("odd names", (os.read(odd, 9), os.path.samestat(os.fstat(oddly), os.stat(top + "/d (deleted)"))), (b"odd", True))
try: check("its directory", os.getcwd(), None)
except FileNotFoundError: pass
check("nothing in it", os.listdir("."), [])
os.chdir(top)
check("nothing was left", [name for name in os.listdir(".") if name in ("tree", "gone", "link", "read later", "null")], [])
"#;

#[test]
fn removed_with_all_that_led_there() {
    survives(VANISHED);
}

/// A deleted file, as of a shell's here-document, that a parent and a child have open with one position.
const SHARED: &str = r#"
fd = os.open("shared", os.O_RDWR | os.O_CREAT); os.write(fd, b"0123456789"); os.lseek(fd, 2, os.SEEK_SET); os.unlink("shared")
child = os.fork()
if child == 0:
    own = os.open(f"/proc/self/fd/{fd}", os.O_RDWR)
    wait_for("ask")
    os.lseek(fd, 1, os.SEEK_CUR)
    os._exit(os.pwrite(own, b"XY", 3))
pause()
open("ask", "w").close()
check("child", os.waitpid(child, 0)[1], 2 << 8)
check("one position, one file", os.read(fd, 4), b"XY56")
"#;

#[test]
fn a_nameless_file_of_two_processes() {
    survives_as_tree(SHARED);
}

#[test]
fn nameless_files_that_are_not_carried() {
    if !can_run() {
        return;
    }
    for (program, words) in [
        (
            "f = open('x', 'w'); os.makedirs('a/b/c'); os.link('x', 'a/b/c/y'); os.unlink('x')",
            "/x (deleted), which has another name that was not found",
        ),
        ("f = open('x', 'w'); os.unlink('x') # held", "has open as well"),
    ] {
        let case = Case::new();
        let running = prepared(&case, &format!("{program}\npause()"));
        let other =
            program.ends_with("held").then(|| fs::File::open(format!("/proc/{}/fd/3", running.pid())));
        assert!(!matches!(other, Some(Err(_))));
        case.refuses(running.pid(), &[], words);
    }
}
