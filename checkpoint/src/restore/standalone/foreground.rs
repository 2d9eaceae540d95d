//! The terminal of the restoring program, which takes the place of the one from which the processes were started.

use crate::image::ProcessImage;
use linux::pty;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use std::fs::File;
use std::os::fd::AsFd;

/// This program's terminal, while the program is in its foreground.
pub struct Foreground(File);

impl Foreground {
    /// `None`: there is no terminal, or this program is in its background.
    pub fn of_this_program() -> Option<Foreground> {
        let terminal = File::open("/dev/tty").ok()?;
        (tcgetpgrp(&terminal) == Ok(getpgrp())).then_some(Foreground(terminal))
    }

    /// Gives the terminal the modes that the processes had set, and the group of a shell's job if that had it.
    pub(super) fn hand_to(&self, root: &ProcessImage) {
        let Some(had) = &root.supplement.foreground else { return };
        if let (Ok(now), Ok(mut modes)) = (pty::termios(self.0.as_fd()), had.modes.as_slice().try_into()) {
            let modes: &mut [u8; pty::TERMIOS] = &mut modes;
            // `c_cflag` and the speeds of `struct termios2` are the line's, not the program's.
            for of_line in [8..12, 36..44] {
                modes[of_line.clone()].copy_from_slice(&now[of_line]);
            }
            let _ = pty::set_termios(self.0.as_fd(), modes);
        }
        if controls_jobs(root) {
            self.give_to(Pid::from_raw(had.group));
        }
    }

    /// Takes the terminal back when the processes have ended.
    pub fn take_back(&self) {
        self.give_to(getpgrp());
    }

    fn give_to(&self, group: Pid) {
        // A program in the background may do this only with the signal blocked (tcsetpgrp(3)).
        if let Ok(before) = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK) {
            let _ = tcsetpgrp(&self.0, group);
            let _ = before.thread_set_mask();
        }
    }
}

/// Whether a process hands its terminal from group to group, as an interactive shell does. It has to lead a group, and
/// to ignore SIGTTOU. It names that group later, so it must have it again.
pub(super) fn controls_jobs(root: &ProcessImage) -> bool {
    let action = root.signals.actions.get(libc::SIGTTOU as usize - 1);
    root.pgid == root.pid
        && root.supplement.foreground.is_some()
        && action.is_some_and(|action| action[0] == libc::SIG_IGN as u64)
}
