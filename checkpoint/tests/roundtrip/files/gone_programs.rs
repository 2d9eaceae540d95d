//! Programs whose file is gone: deleted, replaced by an upgrade, or never in any directory.

use super::open_files::{prepared, survives};
use crate::harness::{Case, run};
use std::fs;
use std::process::Command;

/// A program that runs `begin` once, which starts another copy of Python in its place. `then` runs in that copy.
fn in_another(begin: &str, then: &str) -> String {
    format!(
        r#"
import shutil
real = os.path.realpath("/usr/bin/python3")
if "ANOTHER" not in os.environ:
    os.environ.update(ANOTHER="1", PYTHONHOME="/usr")
    arguments = ["python3", "-c", sys.orig_argv[2]]
{begin}
def same_program():
    with open("/proc/self/exe", "rb") as ours, open(real, "rb") as theirs:
        return ours.read() == theirs.read()
def started_again(path, fds=()):
    done = subprocess.run([path, "-c", "print(1 + 1)"], stdout=subprocess.PIPE, pass_fds=fds)
    return done.stdout
{then}
"#
    )
}

#[test]
fn a_deleted_program() {
    let begin = "    shutil.copy(real, 'copy'); os.execv('copy', arguments)";
    let then = r#"
os.unlink("copy")
was = os.readlink("/proc/self/exe")
pause()
check("its name", os.readlink("/proc/self/exe"), was)
check("its contents", same_program(), True)
check("started again", started_again("/proc/self/exe"), b"2\n")
"#;
    survives(&in_another(begin, then));
}

#[test]
fn a_replaced_program() {
    let begin = "    shutil.copy(real, 'copy'); os.execv('copy', arguments)";
    let then = r#"
with open("new", "w") as file: file.write("the next version")
os.rename("new", "copy")
pause()
check("its contents", same_program(), True)
check("the new one", open("copy").read(), "the next version")
check("nothing was left", [name for name in os.listdir(".") if name.startswith("copy")], ["copy"])
"#;
    survives(&in_another(begin, then));
}

#[test]
fn a_program_in_memory() {
    let begin = r#"
    fd = os.memfd_create("program", 0)
    with open(real, "rb") as file: os.write(fd, file.read())
    os.environ["MEMFD"] = str(fd)
    os.execve(fd, arguments, os.environ)
"#;
    let then = r#"
fd = int(os.environ["MEMFD"])
was = os.readlink("/proc/self/exe")
pause()
check("its name", os.readlink("/proc/self/exe"), was)
check("its contents", same_program(), True)
check("started again", started_again(f"/proc/self/fd/{fd}", [fd]), b"2\n")
"#;
    survives(&in_another(begin, then));
}

#[test]
fn a_program_with_an_odd_name() {
    let begin = "    shutil.copy(real, 'copy (deleted)'); os.execv('copy (deleted)', arguments)";
    let then = r#"
pause()
check("its name", os.path.basename(os.readlink("/proc/self/exe")), "copy (deleted)")
check("it is there", os.path.samefile("/proc/self/exe", "copy (deleted)"), True)
"#;
    survives(&in_another(begin, then));
}

/// A deleted program of two processes, as after an upgrade: each can be saved alone.
#[test]
fn a_deleted_program_of_two() {
    let Some(case) = Case::begin() else { return };
    let program = case.path("program");
    let mut running = case.start_until_go(&program);
    let other = case.start(program.to_str().expect("UTF-8"), &["-c", "sleep 60; :"]);
    fs::remove_file(&program).expect("removes");
    case.dump(&mut running);
    case.finish(case.restore());
    drop(other);
}

/// An image with its programs, which needs none of the installed ones.
#[test]
fn programs_in_the_image() {
    let Some(case) = Case::begin() else { return };
    let program = case.path("program");
    let mut running = case.start_until_go(&program);
    let (pid, image) = (running.pid().to_string(), case.path("img"));
    let image = image.to_str().expect("UTF-8");
    case.save(&pid, &["--with-programs"]);
    running.end();
    case.go();
    fs::remove_file(&program).expect("removes");
    case.restore_ends_with(0, &[]);
    let shown = String::from_utf8_lossy(&run(&["inspect", image]).stdout).into_owned();
    assert!(!shown.contains(" /lib") && !shown.contains(" /usr/lib"), "{shown}");
}

/// A program that is built anew, or upgraded, while one of its processes is an image.
#[test]
fn a_program_that_was_replaced_since_the_dump() {
    let Some(case) = Case::begin() else { return };
    let (program, other) = (case.path("program"), case.path("other"));
    let mut running = case.start_until_go(&program);
    case.dump(&mut running);
    case.go();
    fs::copy("/bin/false", &other).and_then(|_| fs::rename(&other, &program)).expect("replaces");
    // An image that is copied to another place, or to another disk, still has its programs.
    let copied =
        Command::new("cp").arg("-a").arg(case.path("img")).arg(case.path("copy")).status().expect("runs");
    assert!(copied.success());
    for image in ["img", "copy"] {
        let done = run(&["restore", case.path(image).to_str().expect("UTF-8")]);
        let text = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success() && text.contains("/program has been replaced"), "{text}");
    }
}

/// A process that works in the `/proc` directory of a process that has ended.
#[test]
fn in_the_folder_of_a_process_that_ended() {
    survives(
        r#"
top = os.getcwd()
child = subprocess.Popen(["sleep", "60"])
os.chdir(f"/proc/{child.pid}")
child.kill(); child.wait()
def pause():
    open(top + "/ready", "w").close()
    wait_for(top + "/go")
pause()
check("its directory", os.path.exists("/proc/self/cwd/status"), False)
os.chdir(top)
"#,
    );
}

/// An object that a restore cannot make again is named while the process still runs.
#[test]
fn what_a_restore_could_not_make() {
    let Some(case) = Case::needing("python3") else { return };
    // The file is on a file system that was since taken out of the tree (umount -l).
    let program = "import ctypes\nos.mkdir('m')\nassert libc.unshare(0) == 0\nf = os.open('m', os.O_RDONLY)\n\
                   assert libc.mount(b'none', b'm', b'tmpfs', 0, None) == 0\nf = open('m/data', 'w+'); f.write('kept'); f.flush()\n\
                   assert libc.umount2(b'm', 2) == 0\npause()\ncheck('contents', os.pread(f.fileno(), 9, 0), b'kept')";
    let running = prepared(&case, program);
    let (code, text) = case.try_save(running.pid(), &[]);
    assert!(code == Some(4) && text.contains("fd ") && text.contains("data"), "{code:?}: {text}");
    assert_eq!(case.finish(running), "as it was\n");
}
