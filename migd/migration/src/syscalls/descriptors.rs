//! Calls that are native for pipes and memory of the host, and concern home if a descriptor is one of its files: shared
//! mappings, splice(2) and its like, capacities of pipes, seals.

use super::{Outcome, SupervisorHooks, device, person_of};
use crate::messages::session::Question;
use linux::apart;
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::file_identity;
use linux::seccomp::Call;
use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

/// An open file of home's.
pub struct Open {
    pub handle: u64,
    /// The file is a pipe or a terminal.
    pub is_stream: bool,
}

/// The open file behind a guest's descriptor, or the outcome of a call that does not concern home.
pub fn look_at(guest: BorrowedFd<'_>, descriptor: u64) -> Result<Open, Outcome> {
    // The question and the closing of the copy are requests that this process serves itself.
    apart::ask(|| {
        let file = pidfd_open(std::process::id() as i32)
            .and_then(|own| pidfd_getfd(own.as_fd(), guest.as_raw_fd()))
            .and_then(|guest| pidfd_getfd(guest.as_fd(), descriptor as i32));
        match file {
            Ok(file) => {
                let handle = homefs::handle_of(file.as_fd()).map_err(|_| Outcome::NATIVE)?;
                Ok(Open { handle, is_stream: device::is_stream(&file) })
            }
            // This process has reached its own limit of open files.
            Err(Errno::EMFILE | Errno::ENFILE) => Err(Outcome::Again),
            Err(_) => Err(Outcome::NATIVE),
        }
    })
}

/// Home's handle of a guest's descriptor, like [`look_at`].
pub fn handle_of(guest: BorrowedFd<'_>, descriptor: u64) -> Result<u64, Outcome> {
    look_at(guest, descriptor).map(|open| open.handle)
}

/// The descriptors among the arguments of a call that are files of home's.
fn of_home(call: &Call) -> impl Iterator<Item = i32> {
    let places: &[usize] = match call.nr {
        libc::SYS_mmap => &[4],
        libc::SYS_splice => &[0, 2],
        libc::SYS_tee => &[0, 1],
        _ => &[0],
    };
    let device = |link: &str| {
        file_identity::of(Path::new(&format!("/proc/{}/{link}", call.tid))).ok().map(|found| found.dev)
    };
    let home = device("root");
    places.iter().map(|&place| call.args[place] as i32).filter(move |fd| device(&format!("fd/{fd}")) == home)
}

/// Whether a call names a file of home's. Nobody is asked for that.
pub fn concerns_home(call: &Call) -> bool {
    of_home(call).next().is_some()
}

/// Decides about a mapping that is shared and writable. Home allows it if nobody else uses the file.
pub fn map(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    const REASON: &str = "mmap of a shared, writable file";
    // Further descriptors of the file have no cache, and older kernels cannot map these (`FUSE_DIRECT_IO_ALLOW_MMAP`).
    if linux::kernel::version() < (6, 7) {
        return Outcome::Retreat(REASON.into());
    }
    hooks.has_mapped();
    match handle_of(guest, call.args[4]) {
        Ok(handle) => Outcome::native_if(hooks.ask(Question::MayMap(handle)), 1, REASON),
        Err(outcome) => outcome,
    }
}

/// Decides about splice(2), tee(2) and vmsplice(2). The kernel here does not know that a stream of home's is a pipe.
pub fn splice(call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
    match of_home(call).all(|fd| look_at(guest, fd as u64).is_ok_and(|open| !open.is_stream)) {
        true => Outcome::NATIVE,
        false => Outcome::Retreat(format!("{name} with a pipe at home")),
    }
}

/// Decides about the commands of fcntl(2) that are no locks.
pub fn control(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let wanted = match call.args[1] as i32 {
        libc::F_GETPIPE_SZ => None,
        libc::F_SETPIPE_SZ => Some(call.args[2] as i32),
        libc::F_ADD_SEALS if !concerns_home(call) => return Outcome::NATIVE,
        _ => return Outcome::Retreat(name.into()),
    };
    match handle_of(guest, call.args[0]) {
        Ok(handle) => {
            Outcome::of(hooks.ask(Question::PipeSize { handle, wanted, person: person_of(call.tid) }))
        }
        Err(outcome) => outcome,
    }
}
