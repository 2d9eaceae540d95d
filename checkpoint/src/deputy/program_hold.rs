//! Keeps the file of a program that runs away from being written at home.
//!
//! The kernel refuses writers with `ETXTBSY` only while the file is the program of some process, and a program that was started
//! away has no deputy for its first seconds. So an empty process that never runs, a *holder*, takes the file as its program
//! (`replace_mm_exe_file`, kernel/fork.c). One thread traces all holders, and keeps idle ones for the next programs.

use crate::restore::{RestoreError, set_program};
use crate::tracee::{Call, Tracee};
use nix::errno::Errno;
use std::collections::HashMap;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// The name of a holder. It has no command line, so `pidof` passes it over.
pub const HOLDER_NAME: &str = "mos-holder";
/// How long a writer may take to close the file: a guest's close reaches home a moment after it has returned.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// The descriptors of a holder: a pidfd of this process, the empty program of an idle holder, and a program for a moment.
const OWNER: u64 = 0;
const EMPTY: i32 = 1;
const PROGRAM: i32 = 2;

/// The device and the inode number of a program.
type Key = (u64, u64);
type Work = Box<dyn FnOnce(&mut Holders) + Send>;

static TRACER: OnceLock<Sender<Work>> = OnceLock::new();

/// While this lives, nobody can write a program's file.
#[derive(Debug)]
pub struct ProgramHold(Option<Key>);

impl ProgramHold {
    /// Starts the thread that traces the holders. The caller must have this process' own rights and descriptors. Until then, holds
    /// have no effect.
    pub fn start() -> std::io::Result<()> {
        let (give, take) = channel::<Work>();
        linux::threads::spawn("holders", move || {
            let mut holders = Holders::default();
            take.into_iter().for_each(|work| work(&mut holders));
        })?;
        _ = TRACER.set(give);
        Ok(())
    }

    /// Holds an open file. `ETXTBSY`: somebody has it open for writing, so execve(2) would fail.
    pub fn take(file: BorrowedFd<'_>) -> Result<ProgramHold, Errno> {
        let (found, fd, begun) = (nix::sys::stat::fstat(file)?, file.as_raw_fd(), Instant::now());
        let key = (found.st_dev, found.st_ino);
        loop {
            match ask(move |holders| holders.hold(key, fd)) {
                Some(Ok(true)) => return Ok(ProgramHold(Some(key))),
                Some(Ok(false)) if begun.elapsed() >= CLOSE_LIMIT => return Err(Errno::ETXTBSY),
                Some(Ok(false)) => std::thread::sleep(Duration::from_micros(200) + begun.elapsed() / 4),
                Some(Err(error)) => {
                    tracing::debug!(%error, "a program can be overwritten until its deputy has it");
                    return Ok(ProgramHold(None));
                }
                None => return Ok(ProgramHold(None)),
            }
        }
    }
}

impl Drop for ProgramHold {
    fn drop(&mut self) {
        if let Some(key) = self.0 {
            ask(move |holders| holders.release(key));
        }
    }
}

/// Has the tracer do work, and waits for the result.
fn ask<T: Send + 'static>(work: impl FnOnce(&mut Holders) -> T + Send + 'static) -> Option<T> {
    let (tell, told) = channel();
    TRACER.get()?.send(Box::new(move |holders| _ = tell.send(work(holders)))).ok()?;
    told.recv().ok()
}

#[derive(Default)]
struct Holders {
    /// The holder of each program, and the number of its holds.
    busy: HashMap<Key, (Holder, usize)>,
    idle: Vec<Holder>,
}

impl Holders {
    /// `false`: the file is open for writing.
    fn hold(&mut self, key: Key, fd: RawFd) -> Result<bool, RestoreError> {
        if let Some((_, holds)) = self.busy.get_mut(&key) {
            *holds += 1;
            return Ok(true);
        }
        self.idle.retain(|holder| holder.tracee.check_alive().is_ok());
        let mut holder = self.idle.pop().map_or_else(Holder::start, Ok)?;
        let taken = holder.take(fd);
        match taken {
            Ok(true) => _ = self.busy.insert(key, (holder, 1)),
            _ => self.retire(holder),
        }
        taken
    }

    fn release(&mut self, key: Key) {
        match self.busy.remove(&key) {
            Some((holder, holds @ 2..)) => _ = self.busy.insert(key, (holder, holds - 1)),
            Some((holder, _)) => self.retire(holder),
            None => {}
        }
    }

    /// Keeps a holder for the next program, unless it cannot let go of its last one.
    fn retire(&mut self, mut holder: Holder) {
        if matches!(set_program(&mut holder.tracee, EMPTY), Ok(true)) {
            self.idle.push(holder);
        }
    }
}

/// A frozen process without memory. It is killed when this is dropped, before the tracee could let it go.
struct Holder {
    _child: Killed,
    tracee: Tracee,
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        // An error means that the process has ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Holder {
    fn start() -> Result<Holder, RestoreError> {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null());
        let child =
            shell.spawn().map_err(|error| RestoreError::Unfit(format!("starting /bin/sh: {error}")))?;
        let _child = Killed(child);
        let mut holder = Holder { tracee: Tracee::freeze(_child.0.id() as i32)?, _child };
        let tracee = &mut holder.tracee;
        tracee.end_with_tracer()?;
        tracee.install_stub(&[])?;
        // The kernel replaces no program that is still mapped.
        super::park::unmap_all(tracee)?;
        let name = [libc::PR_SET_NAME as u64, 0, 0, 0, 0, 0];
        let calls = [
            Call::must("naming a holder", libc::SYS_prctl, name).string(1, HOLDER_NAME.as_bytes()),
            Call::must("closing files", libc::SYS_close_range, [0, u32::MAX.into(), 0, 0, 0, 0]),
            Call::must("pidfd_open", libc::SYS_pidfd_open, [std::process::id().into(), 0, 0, 0, 0, 0]),
            Call::must("memfd_create", libc::SYS_memfd_create, [0; 6]).string(0, HOLDER_NAME.as_bytes()),
        ];
        tracee.must_all(0, &calls)?;
        // From here on, a refusal is due to the file.
        match set_program(tracee, EMPTY)? {
            true => Ok(holder),
            false => Err(RestoreError::Unfit("the kernel lets no process change its program".into())),
        }
    }

    fn take(&mut self, fd: RawFd) -> Result<bool, RestoreError> {
        let (program, flags) = (PROGRAM as u64, (libc::AT_EMPTY_PATH | libc::AT_EACCESS) as u64);
        let calls = [
            Call::must("taking a program", libc::SYS_pidfd_getfd, [OWNER, fd as u64, 0, 0, 0, 0]),
            // The kernel has one error for a file that is written, and for one that a file server refuses to the superuser.
            Call::must(
                "checking a program",
                libc::SYS_faccessat2,
                [program, 0, libc::X_OK as u64, flags, 0, 0],
            )
            .string(1, b""),
        ];
        let checked = self.tracee.must_all(0, &calls).map_err(RestoreError::from);
        let taken = checked.and_then(|_| set_program(&mut self.tracee, PROGRAM));
        self.tracee.syscall(0, libc::SYS_close, [program, 0, 0, 0, 0, 0])?;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::fd::AsFd;

    #[test]
    fn a_program_cannot_be_written_while_it_is_held() {
        if !nix::unistd::geteuid().is_root() {
            return skips::skip_this("needs root");
        }
        ProgramHold::start().expect("a thread");
        let folder = tempfile::tempdir().expect("a folder");
        let paths = ["one", "two"].map(|name| folder.path().join(name));
        paths.iter().for_each(|path| _ = std::fs::copy("/bin/sh", path).expect("a copy"));
        let write = |at: usize| File::options().write(true).open(&paths[at]);
        let refusals = || [0, 1].map(|at| write(at).err().and_then(|error| error.raw_os_error()));
        let hold = |at: usize| ProgramHold::take(File::open(&paths[at]).expect("it opens").as_fd());
        let [first, second, other] = [0, 0, 1].map(|at| hold(at).expect("a hold"));
        drop(first);
        assert_eq!(refusals(), [Some(libc::ETXTBSY); 2]);
        drop(second);
        assert_eq!(refusals(), [None, Some(libc::ETXTBSY)]);
        drop(other);
        let _writer = write(1).expect("nothing holds it");
        assert_eq!(hold(1).err(), Some(Errno::ETXTBSY));
    }
}
