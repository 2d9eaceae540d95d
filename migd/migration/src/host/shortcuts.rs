//! Gives busy guests the means to spare requests for home's files: the board of attributes (`homefs/src/host/board.rs`) and
//! trays (`homefs/src/host/trays.rs`). Takes both away before the guests are read for a move or a checkpoint.

use super::Host;
use checkpoint::tracee::{Tracee, TraceeError, stat_board, tray};
use homefs::HostView;
use homefs::host::WantedTray;
use linux::proc::status::Status;
use linux::tray::Tray;
use linux::tray::code::Site;

/// Most looks for children that were born with the board while their parents lost it.
const MOST_LOOKS: usize = 20;

impl Host {
    /// The process of a thread, and the view, if that process may be changed now.
    fn fit_for_shortcuts(&self, tid: i32) -> Option<(i32, &HostView)> {
        let pid = Status::read(tid).ok()?.decimal("Tgid")? as i32;
        // Their memory would take room that the program may need.
        let is_limited =
            linux::rlimit::get(tid, libc::RLIMIT_AS).is_ok_and(|limit| limit.0 != libc::RLIM_INFINITY);
        (self.may_act() && !is_limited && self.wiring.is_guest(tid)).then_some((pid, self.wiring.view.get()?))
    }

    /// Gives the board to the process of a thread, whose calls end at the address `behind`.
    pub(super) fn give_board(&self, tid: i32, behind: u64) {
        let Some((pid, view)) = self.fit_for_shortcuts(tid) else { return };
        let board = view.board(|| homefs::device_of(tid)).map_err(anyhow::Error::from);
        let given =
            board.and_then(|board| Ok(self.act_in(pid, |tracee| stat_board::give(tracee, behind, &board))?));
        tracing::debug!(pid, ?given, "the board of attributes was offered");
    }

    /// Gives a thread a tray, unless its calls use one already or cannot be led there.
    pub(super) fn give_tray(&self, wanted: &WantedTray) {
        let Some((pid, view)) = self.fit_for_shortcuts(wanted.tid) else { return };
        let Some(site) = tray::site_of(wanted.tid, wanted.behind) else { return };
        if matches!(site, Site::Led(_)) && view.serves_by_tray(wanted) && tray::has(pid) {
            return;
        }
        let give = || -> anyhow::Result<bool> {
            let new = Tray::new(homefs::host::mount_of(wanted.tid)?.0)?;
            let is_given = self.act_in(pid, |tracee| tray::give(tracee, wanted.behind, &new))?;
            is_given.then(|| view.serve_by_tray(wanted, pid, new));
            Ok(is_given)
        };
        let given = give();
        tracing::debug!(pid, ?given, "a tray was offered");
    }

    /// Takes the board and the trays away from all guests. What one of them keeps is closed, and travels like other shared memory.
    pub(super) fn take_shortcuts(&mut self) {
        let Some(view) = self.wiring.view.get() else { return };
        if [view.end_board(), view.end_trays()] == [false; 2] {
            return;
        }
        let take = |tracee: &mut Tracee| stat_board::take(tracee).and_then(|()| tray::take(tracee));
        for _ in 0..MOST_LOOKS {
            let natives = self.natives().into_iter().map(|found| found.pid);
            let all = self.guests.iter().map(|guest| guest.pid).chain(natives);
            let holders: Vec<i32> = all.filter(|&pid| stat_board::has(pid) || tray::has(pid)).collect();
            if holders.is_empty() {
                return;
            }
            for pid in holders {
                match self.act_in(pid, take) {
                    Ok(()) | Err(TraceeError::Died { .. }) => {}
                    Err(error) => return tracing::warn!(pid, %error, "a guest keeps its board or its tray"),
                }
            }
        }
    }
}
