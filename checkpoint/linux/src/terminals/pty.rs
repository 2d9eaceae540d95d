//! Pseudo-terminals (pty(7), ioctl_tty(2)).

use crate::fd::{copy_of, own};
use crate::proc::status::{Stat, Status};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::{fstat, stat};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// Length of `struct termios2` (asm-generic/termbits.h), bytes.
pub const TERMIOS: usize = 44;
/// Length of `struct winsize`, bytes.
pub const WINDOW: usize = 8;

fn get<const N: usize>(fd: BorrowedFd<'_>, request: libc::c_ulong) -> Result<[u8; N], Errno> {
    let mut value = [0u8; N];
    // SAFETY: only called with requests that write exactly N bytes.
    Errno::result(unsafe { libc::ioctl(fd.as_raw_fd(), request, value.as_mut_ptr()) })?;
    Ok(value)
}

fn set<const N: usize>(fd: BorrowedFd<'_>, request: libc::c_ulong, value: &[u8; N]) -> Result<(), Errno> {
    // SAFETY: only called with requests that read exactly N bytes.
    Errno::result(unsafe { libc::ioctl(fd.as_raw_fd(), request, value.as_ptr()) }).map(drop)
}

/// The path of a process' controlling terminal: `/dev/pts/N` or `/dev/ttyN`.
pub fn controlling(pid: i32) -> Option<String> {
    let stat = Stat::read(pid).ok()?;
    let (session, device) = (stat.number(6)? as i32, stat.number(7)?);
    let (major, minor) = (libc::major(device), libc::minor(device));
    match major {
        // Unix98 pseudo-terminals: eight majors of 256 (Documentation/admin-guide/devices.txt).
        136..=143 => {
            Some(format!("/dev/pts/{}", (major - 136) * 256 + minor)).filter(|path| is_of(pid, session, path))
        }
        4 if minor < 64 => Some(format!("/dev/tty{minor}")),
        4 => Some(format!("/dev/ttyS{}", minor - 64)),
        _ => None,
    }
}

/// Whether a terminal is that of a process' user, or is read in its session. Each mount of devpts has its own numbers, so the
/// one with the number of the process' terminal may be a stranger's.
fn is_of(pid: i32, session: i32, path: &str) -> bool {
    let Ok(terminal) = stat(path) else { return false };
    let user = Status::read(pid).ok().and_then(|status| status.numbers("Uid").last().copied());
    // A copy, as the process may swap its descriptors between two looks.
    let reads = |pid: i32, fd: i32| {
        let copy = copy_of(pid, fd).ok()?;
        let (found, flags) = (fstat(&copy).ok()?, fcntl(&copy, FcntlArg::F_GETFL).ok()?);
        Some(
            (found.st_dev, found.st_ino) == (terminal.st_dev, terminal.st_ino)
                && flags & (libc::O_PATH | libc::O_WRONLY) == 0,
        )
    };
    let is_read_by = |pid: i32| (0..3).any(|fd| reads(pid, fd) == Some(true));
    // A container must not get a terminal of its user's that it does not have.
    let is_users = user.is_some_and(|user| user == 0 || user == terminal.st_uid)
        && !crate::namespaces::Namespaces::of(pid).has_own("mnt");
    is_users || is_read_by(pid) || is_read_by(session)
}

/// Number of the pseudo-terminal of a master (`TIOCGPTN`).
pub fn index(master: BorrowedFd<'_>) -> Result<u32, Errno> {
    get::<4>(master, libc::TIOCGPTN).map(u32::from_ne_bytes)
}

/// Opens the slave of a master with these flags (`TIOCGPTPEER`).
pub fn peer(master: BorrowedFd<'_>, flags: i32) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) };
    Errno::result(got).map(own)
}

/// Reads the terminal's settings (`TCGETS2`). A master reports those of its slave.
pub fn termios(fd: BorrowedFd<'_>) -> Result<[u8; TERMIOS], Errno> {
    get(fd, libc::TCGETS2)
}

/// Changes the terminal's settings (`TCSETS2`).
pub fn set_termios(fd: BorrowedFd<'_>, value: &[u8; TERMIOS]) -> Result<(), Errno> {
    set(fd, libc::TCSETS2, value)
}

/// Reads the window size (`TIOCGWINSZ`).
pub fn window(fd: BorrowedFd<'_>) -> Result<[u8; WINDOW], Errno> {
    get(fd, libc::TIOCGWINSZ)
}

/// Changes the window size (`TIOCSWINSZ`).
pub fn set_window(fd: BorrowedFd<'_>, value: &[u8; WINDOW]) -> Result<(), Errno> {
    set(fd, libc::TIOCSWINSZ, value)
}

/// A switch of a pseudo-terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    /// Packet mode, of a master (`TIOCPKT`).
    Packet,
    /// The lock of the slave, of a master (`TIOCSPTLCK`).
    Lock,
    /// Exclusive mode, of a slave (`TIOCEXCL`).
    Exclusive,
}

/// Whether a switch is on.
pub fn is_on(fd: BorrowedFd<'_>, which: Switch) -> Result<bool, Errno> {
    let request = match which {
        Switch::Packet => libc::TIOCGPKT,
        Switch::Lock => libc::TIOCGPTLCK,
        Switch::Exclusive => libc::TIOCGEXCL,
    };
    get::<4>(fd, request).map(|value| i32::from_ne_bytes(value) != 0)
}

/// Turns a switch on or off.
pub fn turn(fd: BorrowedFd<'_>, which: Switch, on: bool) -> Result<(), Errno> {
    let request = match (which, on) {
        (Switch::Packet, _) => libc::TIOCPKT,
        (Switch::Lock, _) => libc::TIOCSPTLCK,
        (Switch::Exclusive, true) => libc::TIOCEXCL,
        (Switch::Exclusive, false) => libc::TIOCNXCL,
    };
    set(fd, request, &i32::from(on).to_ne_bytes())
}

/// Session and foreground process group of a terminal, 0 if there is none. A master reports those of its slave.
pub fn session(fd: BorrowedFd<'_>) -> (i32, i32) {
    let number = |request| get::<4>(fd, request).map_or(0, i32::from_ne_bytes);
    (number(libc::TIOCGSID), number(libc::TIOCGPGRP))
}

/// Makes the terminal the controlling terminal of the calling session leader (`TIOCSCTTY`).
pub fn control(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: no pointers.
    Errno::result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCSCTTY, 0) }).map(drop)
}

/// Opens `/dev/tty` as the leader of a new session, which this terminal controls. Then gives the terminal up again
/// (`TIOCNOTTY`, which does not hang up a pseudo-terminal). This is for a child that ends afterwards.
pub fn open_as_controlling(fd: BorrowedFd<'_>, flags: i32) -> Result<i32, Errno> {
    use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None)?;
    nix::unistd::setsid()?;
    control(fd)?;
    // SAFETY: a string with its NUL.
    let opened = Errno::result(unsafe { libc::open(c"/dev/tty".as_ptr(), flags) })?;
    // SAFETY: no pointers.
    Errno::result(unsafe { libc::ioctl(opened, libc::TIOCNOTTY, 0) })?;
    Ok(opened)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn what_a_master_tells_of_its_slave() {
        let pty = nix::pty::openpty(None, None).expect("a pty");
        let (master, slave) = (pty.master.as_fd(), pty.slave.as_fd());
        let link = std::fs::read_link(format!("/proc/self/fd/{}", slave.as_raw_fd())).expect("a link");
        assert_eq!(link.to_str(), Some(format!("/dev/pts/{}", index(master).expect("told")).as_str()));
        let mut changed = termios(slave).expect("told");
        changed[0] ^= 1;
        set_termios(slave, &changed).expect("set");
        assert_eq!(termios(master), Ok(changed));
        set_window(master, &[9; 8]).expect("set");
        assert_eq!(window(slave), Ok([9; 8]));
        turn(master, Switch::Packet, true).expect("set");
        assert_eq!(is_on(master, Switch::Packet), Ok(true));
        assert_eq!(session(master), (0, 0));
    }
}
