//! Acts for a moment as another process: with its PID and its ids.
//!
//! The kernel records which process makes a connection (`SO_PEERCRED`, unix(7)).
//! So a child does the work and ends. It shares the table of descriptors, and what it has opened stays open
//! here.

use crate::fork::{Side, exit_now, fork};
use crate::wait;
use nix::errno::Errno;

/// The process to act as.
#[derive(Debug, Clone, Default)]
pub struct Impersonation<'a> {
    /// PID of the child, which must be free.
    pub pid: Option<i32>,
    /// Effective and real user and group, and supplementary groups.
    pub ids: Option<(u32, u32, &'a [u32])>,
}

/// Runs `work` in a child that shares the descriptors of this process, and returns its result. `work` must not keep
/// anything that has to be dropped: the child's memory ends with it. `EEXIST`: the PID is taken.
pub fn act(
    who: &Impersonation<'_>,
    work: impl FnOnce() -> Result<[i32; 2], Errno>,
) -> Result<[i32; 2], Errno> {
    let done = act_many(who, || work().map(|one| vec![one]))?;
    done.first().copied().ok_or(Errno::ECHILD)
}

/// Largest number of results of [`act_many`]. They stay in a pipe until the child has ended.
pub const MOST: usize = 4096;

/// Runs `work` in a child like [`act`], with many results at once. Making a child takes longer than most work in it.
pub fn act_many(
    who: &Impersonation<'_>,
    work: impl FnOnce() -> Result<Vec<[i32; 2]>, Errno>,
) -> Result<Vec<[i32; 2]>, Errno> {
    let (ours, theirs) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    // A user who has many pipes gets small ones (pipe(7)). Root may make them larger.
    let _ = nix::fcntl::fcntl(&ours, nix::fcntl::FcntlArg::F_SETPIPE_SZ(4 + MOST as i32 * 8));
    match fork(libc::CLONE_FILES, who.pid)? {
        Side::Child => {
            let done = become_other(who).and_then(|()| work());
            let words: Vec<i32> = match done {
                Ok(all) => std::iter::once(0).chain(all.into_iter().take(MOST).flatten()).collect(),
                Err(errno) => vec![errno as i32],
            };
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
            let _ = nix::unistd::write(&theirs, &bytes);
            exit_now(0)
        }
        Side::Parent(child) => {
            let mut bytes = vec![0u8; 4 + MOST * 8];
            let ended = wait::child(child);
            // The child has ended, and the pipe has room for its whole answer: what is not there never comes.
            let flags = nix::fcntl::OFlag::O_NONBLOCK;
            nix::fcntl::fcntl(&ours, nix::fcntl::FcntlArg::F_SETFL(flags))?;
            let got = nix::unistd::read(&ours, &mut bytes);
            ended?;
            let (words, _) = bytes[..got?].as_chunks();
            let words: Vec<i32> = words.iter().copied().map(i32::from_ne_bytes).collect();
            match words.split_first() {
                Some((0, all)) => Ok(all.as_chunks().0.to_vec()),
                Some((&errno, _)) => Err(Errno::from_raw(errno)),
                None => Err(Errno::ECHILD),
            }
        }
    }
}

fn become_other(who: &Impersonation<'_>) -> Result<(), Errno> {
    // An ordinary user's own ids need no change, and in that user's namespace setgroups(2) is forbidden.
    let own = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let Some((uid, gid, groups)) = who.ids.filter(|&(uid, gid, _)| uid == 0 || (uid, gid) != own) else {
        return Ok(());
    };
    /// `SECBIT_NO_SETUID_FIXUP` (linux/securebits.h): the capabilities stay when the user changes.
    const KEEP: libc::c_ulong = 1 << 2;
    // SAFETY: plain numbers, and a list that outlives the call with its length; the raw system calls
    // act on this process' only thread.
    unsafe {
        Errno::result(libc::prctl(libc::PR_SET_SECUREBITS, KEEP))?;
        match Errno::result(libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr())) {
            // Root of a user namespace may lack this right too.
            Err(Errno::EPERM) if (uid, gid) == own => {}
            set => _ = set?,
        }
        Errno::result(libc::syscall(libc::SYS_setresgid, gid, gid, gid))?;
        Errno::result(libc::syscall(libc::SYS_setresuid, uid, uid, uid))?;
    }
    Ok(())
}
