//! Puts the filter into a guest that is being built.

use super::filter::{self, Instruction};
use super::policy::{Differences, Native, Reported};
use anyhow::{Context, Result};
use checkpoint::tracee::Tracee;
use linux::fd::copy_of;
use linux::seccomp;
use nix::errno::Errno;
use std::os::fd::OwnedFd;
use wire::sandbox::ProcessIds;

const PAGE: usize = 4096;

/// Length of `struct sock_fprog`.
const FPROG: usize = 16;

/// The parts of a job that stay at home, and for which further calls are told.
#[derive(Debug, Clone, Default)]
pub struct LeftAtHome {
    /// How this node differs from home.
    pub differences: Differences,
    /// Sockets of the job stay.
    pub sockets: bool,
    /// The calls that are told because of shared open files.
    pub reported: Reported,
}

impl LeftAtHome {
    fn native(&self, pid: i32, home: &ProcessIds) -> Native {
        Native {
            differences: self.differences,
            sockets: !self.sockets,
            shared: self.reported,
            ..Native::of(pid, home)
        }
    }
}

/// Installs the filter in every thread of a frozen guest, and returns the listener. `home`: how the guest is
/// related there. To be called while the guest still has the right to install a filter (CAP_SYS_ADMIN), and
/// with the stub in it: calls from the stub's code page are not filtered, so that the rest can still be
/// injected.
pub fn install(tracee: &mut Tracee, home: &ProcessIds, left: &LeftAtHome) -> Result<OwnedFd> {
    let (stub, _) = tracee.stub_range().context("the guest has no stub")?;
    let native = Native { children: true, ..left.native(tracee.pid(), home) };
    put(tracee, &filter::program(home.pid, stub, native))
}

/// Like [`install`], for a guest that is in a Landlock domain at home.
pub fn install_confined(tracee: &mut Tracee, home: &ProcessIds, left: &LeftAtHome) -> Result<OwnedFd> {
    tracee.suspend_filters()?;
    put(tracee, &filter::of_confined(home.pid, left.native(tracee.pid(), home)))
}

fn put(tracee: &mut Tracee, program: &[Instruction]) -> Result<OwnedFd> {
    let instructions = filter::to_bytes(program);
    if FPROG + instructions.len() <= Tracee::SCRATCH_LEN {
        let at = tracee.scratch();
        return load(tracee, at, program, &instructions);
    }
    let len = (FPROG + instructions.len()).next_multiple_of(PAGE) as u64;
    let prot = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
    let at = tracee.must(0, "mapping memory", libc::SYS_mmap, [0, len, prot, flags, u64::MAX, 0])? as u64;
    let installed = load(tracee, at, program, &instructions);
    let unmapped = tracee.must(0, "unmapping memory", libc::SYS_munmap, [at, len, 0, 0, 0, 0]);
    let listener = installed?;
    unmapped?;
    Ok(listener)
}

fn load(tracee: &mut Tracee, at: u64, program: &[Instruction], instructions: &[u8]) -> Result<OwnedFd> {
    // struct sock_fprog: length, padding, pointer.
    let mut bytes = (program.len() as u64).to_le_bytes().to_vec();
    bytes.extend_from_slice(&(at + FPROG as u64).to_le_bytes());
    bytes.extend_from_slice(instructions);
    tracee.write_mem(at, &bytes)?;
    let flags = seccomp::FLAG_NEW_LISTENER
        | seccomp::FLAG_TSYNC
        | seccomp::FLAG_TSYNC_ESRCH
        | seccomp::FLAG_SPEC_ALLOW;
    let args = |flags| [seccomp::SET_MODE_FILTER, flags, at, 0, 0, 0];
    let mut inside = tracee.syscall(0, libc::SYS_seccomp, args(flags | seccomp::FLAG_WAIT_KILLABLE))?;
    if inside == -i64::from(libc::EINVAL) {
        // The kernel is older than 5.19: a signal whose action has no SA_RESTART ends a held call with EINTR.
        inside = tracee.must(0, "installing the system-call filter", libc::SYS_seccomp, args(flags))?;
    }
    if inside < 0 {
        let errno = Errno::from_raw(i32::try_from(-inside).unwrap_or(libc::EIO));
        return Err(errno).context("installing the system-call filter");
    }
    let taken = copy_of(tracee.pid(), inside as i32);
    tracee.must(0, "closing the listener", libc::SYS_close, [inside as u64, 0, 0, 0, 0, 0])?;
    taken.context("taking the listener out of the guest")
}
