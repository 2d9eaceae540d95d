//! Home's side of a guest's terminal requests: they are made on the open file that home holds, as
//! the deputy would have made them.
//!
//! The kernel looks at the *calling* process for what concerns job control, and the shepherd is
//! outside of the job's session; so that part is answered from the deputy's place in it.

use super::messages::DESPITE_BACKGROUND;
use linux::namespaces::{PidNamespace, inner_session};
use linux::proc::status::Stat;
use linux::terminal_ioctl;
use linux::wait::kill;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};
use wire::session::{IN_BACKGROUND, Reply};

const TIOCGPGRP: u32 = 0x540f;

const TIOCGSID: u32 = 0x5429;

const TIOCGDEV: u32 = 0x8004_5432;

/// A deputy, with the inner group and session of the caller if that is another process, or ahead of its deputy.
pub type Caller = (i32, Option<(i32, i32)>);

/// Makes the request on `file` for a guest.
pub fn answer(file: BorrowedFd<'_>, caller: Caller, request: u64, value: u64, bytes: &[u8]) -> Reply {
    let told = |number: i32| Reply { result: 0, bytes: number.to_le_bytes().to_vec() };
    match (request as u32, Place::on(file, caller)) {
        (TIOCGPGRP, Some(place)) => {
            told(PidNamespace::of(caller.0).inner_group(place.foreground.max(0), &[caller.0]))
        }
        (TIOCGSID, Some(place)) => told(inner_session(caller.0).unwrap_or(place.session)),
        (number, Some(place)) if terminal_ioctl::needs_foreground(number) && !place.may_change(request) => {
            Reply::number(IN_BACKGROUND)
        }
        (number, _) => terminal_ioctl::call(file, number, value, bytes)
            .map_or_else(Reply::refused, |(result, bytes)| Reply { result, bytes }),
    }
}

/// Whether a guest may call tcsetpgrp(3) on `file` now. If not, its group has been sent SIGTTOU.
pub fn may_set_foreground(file: BorrowedFd<'_>, caller: Caller, request: u64) -> Result<bool, Errno> {
    Ok(Place::on(file, caller).ok_or(Errno::ENOTTY)?.may_change(request))
}

/// A process' place in its session (`/proc/PID/stat`, proc(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    group: i32,
    session: i32,
    terminal: u64,
    foreground: i32,
}

impl Place {
    fn of(pid: i32) -> Option<Place> {
        Place::parse(&Stat::read(pid).ok()?)
    }

    /// The place of a caller whose controlling terminal is `file`.
    fn on(file: BorrowedFd<'_>, (deputy, own): Caller) -> Option<Place> {
        let place = Place::of(deputy).filter(|place| place.controls(file))?;
        let Some((group, session)) = own else { return Some(place) };
        // A group that home does not have yet is in the background.
        let group = PidNamespace::of(deputy).outer_group(group, &[deputy]).unwrap_or(-1);
        (Some(session) == inner_session(deputy)).then_some(Place { group, ..place })
    }

    /// Whether the process may change its terminal by this request. If not, its group is sent SIGTTOU.
    fn may_change(&self, request: u64) -> bool {
        let may = request & DESPITE_BACKGROUND != 0 || !self.in_background();
        // The group's number may come from a host, which can say anything. A group that was just made there has no deputy
        // yet: the guest asks again, and is stopped then.
        let is_in_session = |pid| {
            Place::of(pid).is_some_and(|place| (place.group, place.session) == (self.group, self.session))
        };
        if !may && self.group > 1 && linux::proc::pids().into_iter().any(is_in_session) {
            let _ = kill(-self.group, libc::SIGTTOU);
        }
        may
    }

    fn parse(stat: &Stat) -> Option<Place> {
        let field = |n| stat.field(n)?.parse::<i32>().ok();
        let terminal = u64::from(field(7)? as u32);
        Some(Place { group: field(5)?, session: field(6)?, terminal, foreground: field(8)? })
    }

    fn in_background(&self) -> bool {
        self.foreground > 0 && self.foreground != self.group
    }

    /// Whether `file` is the process' controlling terminal.
    fn controls(&self, file: BorrowedFd<'_>) -> bool {
        let Ok(stat) = nix::sys::stat::fstat(file.as_fd()) else { return false };
        let (major, minor) = (nix::sys::stat::major(stat.st_rdev), nix::sys::stat::minor(stat.st_rdev));
        // new_encode_dev() (include/linux/kdev_t.h).
        let number = (minor & 0xff) | major << 8 | (minor & !0xff) << 12;
        // `/dev/tty` tells for which terminal it stands.
        let behind = || {
            Some(u32::from_le_bytes(terminal_ioctl::call(file, TIOCGDEV, 0, &[]).ok()?.1.try_into().ok()?))
        };
        let number = if (major, minor) == (5, 0) { behind().map_or(0, u64::from) } else { number };
        let character = stat.st_mode & libc::S_IFMT == libc::S_IFCHR;
        character && self.terminal != 0 && number == self.terminal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_read_whatever_the_name() {
        let stat = Stat::parse("77 (a) b) S 1 70 60 34819 71 4194304 0 0");
        let place = Place { group: 70, session: 60, terminal: 34819, foreground: 71 };
        assert_eq!(Place::parse(&stat), Some(place));
        assert!(place.in_background());
        assert_eq!(Place::parse(&Stat::parse("77 (a")), None);
    }

    #[test]
    fn a_foreign_terminal_is_asked_itself() {
        let pty = nix::pty::openpty(None, None).expect("a pty");
        let own = std::process::id() as i32;
        let reply = answer(pty.slave.as_fd(), (own, None), 0x5413, 0, &[]);
        assert_eq!((reply.result, reply.bytes.len()), (0, 8));
        // This is not our controlling terminal, so its foreground is not ours to know.
        let reply = answer(pty.slave.as_fd(), (own, None), TIOCGPGRP.into(), 0, &[]);
        assert_eq!(reply.result, -i64::from(libc::ENOTTY));
    }
}
