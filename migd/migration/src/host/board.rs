//! Gives guests that call stat(2) often the board of attributes (`homefs/src/client/cache/board.rs`), and takes it away before they
//! are read for a move or a checkpoint.

use super::Host;
use checkpoint::tracee::{TraceeError, stat_board};
use linux::proc::status::Status;

/// Most looks for children that were born with the board while their parents lost it.
const MOST_LOOKS: usize = 20;

impl Host {
    /// Gives the board to the process of a thread, whose calls end at the address `behind`.
    pub(super) fn give_board(&self, tid: i32, behind: u64) {
        let pid = Status::read(tid).ok().and_then(|status| status.decimal("Tgid"));
        // Its memory would take room that the program may need.
        let is_limited =
            linux::rlimit::get(tid, libc::RLIMIT_AS).is_ok_and(|limit| limit.0 != libc::RLIM_INFINITY);
        let view =
            self.wiring.view.get().filter(|_| self.may_act() && !is_limited && self.wiring.is_guest(tid));
        let Some((pid, view)) = pid.zip(view) else { return };
        let board = view.board(|| homefs::device_of(tid)).map_err(anyhow::Error::from);
        let given = board.and_then(|board| {
            Ok(self.act_in(pid as i32, |tracee| stat_board::give(tracee, behind, &board))?)
        });
        tracing::debug!(pid, ?given, "the board of attributes was offered");
    }

    /// Takes the board away from all guests. What one of them keeps is closed, and travels like other shared memory.
    pub(super) fn take_board(&mut self) {
        if !self.wiring.view.get().is_some_and(|view| view.end_board()) {
            return;
        }
        for _ in 0..MOST_LOOKS {
            let natives = self.natives().into_iter().map(|found| found.pid);
            let all = self.guests.iter().map(|guest| guest.pid).chain(natives);
            let holders: Vec<i32> = all.filter(|&pid| stat_board::has(pid)).collect();
            if holders.is_empty() {
                return;
            }
            for pid in holders {
                match self.act_in(pid, stat_board::take) {
                    Ok(()) | Err(TraceeError::Died { .. }) => {}
                    Err(error) => return tracing::warn!(pid, %error, "a guest keeps its board"),
                }
            }
        }
    }
}
