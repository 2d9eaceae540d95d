//! Lets guests that call stat(2) often answer it themselves.
//!
//! The attributes that are leased are shown on a board ([`linux::stat_board`]). A guest that finds the kernel's attributes of a file
//! there needs no request, and is not held. A guest gets the board when one place of its code has made many calls that the board could
//! have answered.

use crate::proto::Stat;
use foldhash::HashMap;
use linux::stat_board::{Attributes, Board, Notice};
use parking_lot::Mutex;
use std::sync::Arc;

/// Calls from one place after which the board is offered. The freeze for that costs as much as they did. Other processes may
/// have the same place, so the offer is made again whenever the number has doubled.
const OFTEN: u32 = 32;
/// Most places whose calls are counted. Beyond them, all are forgotten.
const MOST_PLACES: usize = 1024;

/// A reason why guests are not to use the board.
#[derive(Debug, Clone, Copy)]
pub enum Closure {
    /// A name that the kernel remembers may lead to another file by now.
    Names = 1,
    /// The last stat(2) was of a file that is not leased. A guest that tries the board in vain looks its path up twice.
    InVain = 2,
    /// Home tells of no changes any more.
    Stopped = 4,
}

#[derive(Default)]
struct State {
    board: Option<Arc<Board>>,
    closures: u8,
    /// Calls by the address behind their instruction.
    calls: HashMap<u64, u32>,
}

/// The board of a house, if it has one.
#[derive(Default)]
pub struct Boards(Mutex<State>);

impl Boards {
    pub fn board(&self) -> Option<Arc<Board>> {
        self.0.lock().board.clone()
    }

    /// Puts up a board, unless there is one.
    pub fn put_up(&self, board: Board) -> Arc<Board> {
        let mut state = self.0.lock();
        board.set_open(state.closures == 0);
        Arc::clone(state.board.get_or_insert_with(|| Arc::new(board)))
    }

    /// Closes the board for good. Returns whether there was one.
    pub fn end(&self) -> bool {
        let mut state = self.0.lock();
        state.calls.clear();
        state.board.take().inspect(|board| board.set_open(false)).is_some()
    }

    pub fn show(&self, stat: &Stat) {
        self.0.lock().board.as_ref().and_then(|board| notice_of(stat).map(|notice| board.show(&notice)));
    }

    pub fn hide(&self, stat: &Stat) {
        self.0.lock().board.as_ref().and_then(|board| notice_of(stat).map(|notice| board.hide(&notice)));
    }

    /// Says whether a reason holds.
    pub fn set(&self, closure: Closure, holds: bool) {
        let mut state = self.0.lock();
        state.closures = state.closures & !(closure as u8) | if holds { closure as u8 } else { 0 };
        state.board.as_ref().inspect(|board| board.set_open(state.closures == 0));
    }

    /// Counts a call that the board could have answered. Returns whether the board is to be offered.
    pub fn count(&self, behind: u64) -> bool {
        let calls = &mut self.0.lock().calls;
        if calls.len() >= MOST_PLACES {
            calls.clear();
        }
        let count = calls.entry(behind).or_default();
        *count = count.saturating_add(1);
        *count >= OFTEN && count.is_power_of_two()
    }
}

fn notice_of(stat: &Stat) -> Option<Notice> {
    let (Stat { links, owner, size, blocks, .. }, time) =
        (*stat, |(seconds, nanoseconds)| (seconds as u64, nanoseconds));
    let (inode, mode, changed, modified) =
        (stat.shown_inode, stat.mode as u16, time(stat.changed), time(stat.modified));
    let is_plain = matches!(stat.kind(), libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK) && !stat.is_stream;
    let file = Attributes { inode, mode, links, owner, size, blocks, changed, modified };
    Notice::new(&file, stat.device, stat.inode).filter(|_| is_plain)
}
