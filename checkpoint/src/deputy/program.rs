//! Has a deputy execute the program that its guest has started away. No instruction of the program runs.
//!
//! Only so `/proc/PID/exe` is right for every user, and the kernel keeps the file from being overwritten (`ETXTBSY`).

use super::{Deputy, children, pass_one, reconcile_threads, rights, set_cloexec};
use crate::image::ProcessImage;
use crate::patches::stub::Phase;
use crate::tracee::{NewChild, Tracee, TraceeError};
use linux::proc;
use linux::proc::status::Stat;
use std::os::fd::{AsFd, OwnedFd};

/// Most bytes of a command line that fit into the stub beside a path.
const LONGEST_TITLE: usize = 2048;
/// Room for later command lines, bytes. It lies as far below the top of the stack, of which a new program has 128 KiB.
const ROOM: u64 = 48 << 10;
/// The field `env_end` of `/proc/PID/stat`.
const ENV_END: usize = 51;

impl Deputy {
    /// Executes a program if that is possible, and is parked again without any memory. `open` gives the program's file, in case its name
    /// leads there no more. `known`: the deputy's state.
    pub fn take_program(
        self,
        program: &[u8],
        open: impl FnOnce() -> Option<OwnedFd>,
        command: &[u8],
        known: &mut ProcessImage,
    ) -> Result<Deputy, TraceeError> {
        let (mut tracee, caught) = self.freeze()?;
        if can_execute(&mut tracee, program) {
            tracee = execute(tracee, program, command, known, &[])?;
        } else if let Some(fd) = open().and_then(|file| pass_one(&mut tracee, file.as_fd()).ok()) {
            if can_execute(&mut tracee, &path_of(fd)) {
                tracee = execute(tracee, &path_of(fd), command, known, &[])?;
            }
            tracee.syscall(0, libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
        }
        Ok(Deputy { caught: caught.into(), ..Deputy::park_again(tracee, known)? })
    }
}

/// The path by which a deputy executes a file that it has open.
pub fn path_of(fd: i32) -> Vec<u8> {
    format!("/proc/self/fd/{fd}").into_bytes()
}

/// Has a child execute the program first. An execve(2) that fails late kills its caller, as for a program whose arrays fit
/// into the host's memory only.
pub fn can_execute(deputy: &mut Tracee, program: &[u8]) -> bool {
    let pid = deputy.pid();
    check(deputy, program)
        .inspect_err(|error| tracing::debug!(pid, %error, "a deputy keeps its old program"))
        .is_ok()
}

fn check(deputy: &mut Tracee, program: &[u8]) -> Result<(), TraceeError> {
    let mut child =
        deputy.make_child(0, NewChild { pid: 0, flags: libc::CLONE_VM as u64, exit_signal: 0 })?;
    let (pid, mut executed) = (child.inner_pid(), child.end_with_tracer());
    if executed.is_ok() {
        (child, executed) = child.execute_as(program, b"");
    }
    child.kill()?;
    children::forget(deputy, pid).and(executed)
}

/// Has a frozen deputy execute a program. It keeps its descriptors and locks, and gets a stub outside of the ranges `avoid`.
/// If the program is gone, it keeps its old one. An error behind the execve(2) kills it.
pub fn execute(
    mut tracee: Tracee,
    program: &[u8],
    command: &[u8],
    known: &mut ProcessImage,
    avoid: &[(u64, u64)],
) -> Result<Tracee, TraceeError> {
    let pid = tracee.pid();
    set_cloexec(&mut tracee, &proc::fds(pid).into_iter().map(|fd| (fd, false)).collect::<Vec<_>>())?;
    let leader = tracee.inner_pid();
    reconcile_threads(&mut tracee, &[leader])?;
    let before = rights::of(pid)?;
    // Until it is parked, it would run the program if its tracer died.
    tracee.end_with_tracer()?;
    let title: Vec<u8> =
        command.iter().take(LONGEST_TITLE).map(|&byte| if byte == 0 { b' ' } else { byte }).collect();
    let (mut tracee, executed) = tracee.execute_as(program, title.trim_ascii_end());
    if let Err(error) = executed {
        let program = String::from_utf8_lossy(program).into_owned();
        tracing::warn!(pid, program, %error, "/proc/PID/exe of a process names an earlier program");
    } else if let Some(top) = Stat::read(pid).ok().and_then(|stat| stat.number(ENV_END)) {
        let [.., arg_start, _, _, env_end] = &mut known.mm.layout;
        (*arg_start, *env_end) = (top.saturating_sub(2 * ROOM), top.saturating_sub(ROOM));
    }
    let mut ready = || {
        tracee.install_stub(avoid)?;
        rights::take_back(&mut tracee, &before)?;
        tracee.write_journal(Phase::Parked)?;
        tracee.outlive()
    };
    ready().inspect_err(|_| _ = linux::wait::kill(pid, libc::SIGKILL))?;
    Ok(tracee)
}
