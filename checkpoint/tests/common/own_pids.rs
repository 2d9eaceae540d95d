//! Runs a test in a PID namespace of its own.
//!
//! A restore needs the old PIDs. There, no other program takes them meanwhile, orphans are reaped at once, and whatever
//! the test leaves behind ends with it.

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{ForkResult, fork, setsid};
use std::cell::Cell;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Set for the test program in the namespace.
const INSIDE: &str = "CHECKPOINT_TEST_HAS_OWN_PIDS";

thread_local! {
    static HAS_PASSED: Cell<bool> = const { Cell::new(false) };
}

/// Returns `true` in the namespace, and where none can be made. Otherwise it runs the calling test in one, with the command
/// that `prepare` has seen, fails if that fails, and returns `false`.
pub fn enter(prepare: impl FnOnce(&mut Command)) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    if HAS_PASSED.get() {
        return false;
    }
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    let thread = std::thread::current();
    command.args(["--exact", thread.name().expect("a test"), "--include-ignored", "--nocapture"]);
    prepare(command.env(INSIDE, "1"));
    // SAFETY: `become_init` makes only system calls, and allocates nothing.
    unsafe { command.pre_exec(become_init) };
    // Only the first child of a thread becomes PID 1, and the thread can have no other.
    let run =
        move || unshare(CloneFlags::CLONE_NEWPID).map_err(io::Error::from).and_then(|()| command.output());
    let output = match std::thread::spawn(run).join().expect("no panic") {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return true,
        ran => ran.expect("the test starts"),
    };
    let said = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    print!("{said}{errors}");
    // A skip is shown even if the test passes, so it must get past the test runner's capture.
    for skip in errors.lines().filter(|line| line.starts_with("skipped ")) {
        writeln!(io::stderr(), "{skip}").expect("written");
    }
    assert!(output.status.success() && said.contains("ok. 1 passed"), "it has failed in its PID namespace");
    HAS_PASSED.set(true);
    false
}

/// Mounts the namespace's `/proc`, and forks. The child returns. The parent reaps all processes until the child has ended.
fn become_init() -> io::Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), none)?;
    // A session or group from outside would have no number here.
    setsid()?;
    // SAFETY: this process has one thread.
    let ForkResult::Parent { child } = (unsafe { fork() })? else { return Ok(()) };
    // The caller waits until a pipe is closed, as an execve(2) would do.
    linux::close_range::close_range(0, u32::MAX)?;
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call.
        match Errno::result(unsafe { libc::waitpid(-1, &mut status, libc::__WALL) }) {
            Ok(ended) if ended == child.as_raw() => linux::fork::exit_now(i32::from(status != 0)),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => linux::fork::exit_now(1),
        }
    }
}
