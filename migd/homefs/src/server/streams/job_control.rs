//! Job control of terminals, as the deputy's process group would meet it (`__tty_check_change`).
//!
//! The kernel checks the *calling* process, which at home is the shepherd, outside of the job's
//! session; so the check is made here, with the deputy's place in its session.

use std::os::fd::BorrowedFd;

use linux::proc::status::Stat;
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{LocalFlags, tcgetattr};
use nix::unistd::Pid;

/// Access to a terminal that the deputy's group wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wants {
    Input,
    Output,
}

/// The process group of the deputies (the first one's, of several), if they are in the background of the terminal
/// `device` and may therefore not do what they want. The terminal must be their controlling terminal. Unless the
/// request names the caller's group, one deputy in the foreground is enough.
pub fn background_group(
    deputies: &[i32],
    caller: Option<i32>,
    device: u64,
    terminal: BorrowedFd<'_>,
    wants: Wants,
) -> Option<i32> {
    if wants == Wants::Output
        && !tcgetattr(terminal).is_ok_and(|t| t.local_flags.contains(LocalFlags::TOSTOP))
    {
        return None;
    }
    let places: Vec<Place> = deputies.iter().filter_map(|&deputy| Place::of(deputy)).collect();
    if let Some(group) = caller {
        let foreground = places.iter().find(|place| place.terminal == device)?.foreground;
        // A group in another session is not held up. One without a deputy waits until it has one.
        let is_elsewhere = places.iter().any(|place| place.group == group && place.terminal != device);
        return (foreground > 0 && foreground != group && !is_elsewhere).then_some(group);
    }
    let here = || places.iter().filter(|place| place.terminal == device && place.foreground > 0);
    here().all(|place| place.foreground != place.group).then_some(here().next()?.group)
}

/// Tells the group that it is in the background. `false`: none of the deputies is in it yet.
pub fn refuse(deputies: &[i32], group: i32, wants: Wants) -> bool {
    // The number may come from a host, which can say anything.
    if group <= 1
        || !deputies.iter().filter_map(|&deputy| Place::of(deputy)).any(|place| place.group == group)
    {
        return false;
    }
    let signal = match wants {
        Wants::Input => Signal::SIGTTIN,
        Wants::Output => Signal::SIGTTOU,
    };
    if let Err(errno) = kill(Pid::from_raw(-group), signal) {
        tracing::debug!(%errno, group, "the background group could not be signalled");
    }
    true
}

struct Place {
    group: i32,
    terminal: u64,
    foreground: i32,
}

impl Place {
    fn of(pid: i32) -> Option<Place> {
        let stat = Stat::read(pid).ok()?;
        let field = |n| stat.field(n)?.parse::<i32>().ok();
        Some(Place { group: field(5)?, terminal: u64::from(field(7)? as u32), foreground: field(8)? })
    }
}
