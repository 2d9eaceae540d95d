//! Lets guests that call stat(2) often answer it themselves.
//!
//! The answers about attributes that may be used again ([`super::answers`]) are shown on a board ([`linux::stat_board`]).
//! A guest that finds the kernel's attributes of a file there needs no request, and is not held. A guest gets the board when
//! one place of its code has made many calls that the board could have answered.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use linux::stat_board::{Attributes, Board, Notice};

use super::HostView;
use crate::abi::{Answer, Reader, op};
use crate::home_stat::HomeStat;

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
    /// The last stat(2) was of a file that home does not watch. A guest that tries the board in vain looks its path up twice.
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
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says whether a reason holds.
    pub fn set(&self, closure: Closure, holds: bool) {
        let mut state = self.lock();
        state.closures = state.closures & !(closure as u8) | if holds { closure as u8 } else { 0 };
        state.board.as_ref().inspect(|board| board.set_open(state.closures == 0));
    }

    /// Counts a call that the board could have answered. Returns whether the board is to be offered.
    pub fn count(&self, behind: u64) -> bool {
        let calls = &mut self.lock().calls;
        if calls.len() >= MOST_PLACES {
            calls.clear();
        }
        let count = calls.entry(behind).or_default();
        *count = count.saturating_add(1);
        *count >= OFTEN && count.is_power_of_two()
    }
}

impl HostView {
    /// The board for guests. The first call makes it, for the mount that has the device number `mount`.
    pub fn board(&self, mount: impl FnOnce() -> io::Result<u64>) -> io::Result<Arc<Board>> {
        if let Some(board) = &self.boards.lock().board {
            return Ok(board.clone());
        }
        let board = Arc::new(Board::new(mount()?)?);
        self.answers.show_on(Some(board.clone()));
        let mut state = self.boards.lock();
        board.set_open(state.closures == 0);
        Ok(state.board.insert(board).clone())
    }

    /// Closes the board for good. Returns whether there was one.
    pub fn end_board(&self) -> bool {
        let mut state = self.boards.lock();
        state.calls.clear();
        let had_one = state.board.take().inspect(|board| board.set_open(false)).is_some();
        drop(state);
        self.answers.show_on(None);
        had_one
    }
}

/// The notice for home's answer to the GETATTR or STATX of a stat(2).
pub fn notice_of(opcode: u32, body: &[u8]) -> Option<Notice> {
    let (reply, home) = HomeStat::split_off(body).ok()?;
    // Both replies begin with time-outs.
    let file = match opcode {
        op::GETATTR => of_attr(Reader(reply.get(16..)?)),
        _ => of_statx(Reader(reply.get(32..)?)),
    };
    let file = file.ok().filter(|file| u32::from(file.mode) == home.mode)?;
    let is_plain = matches!(home.mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK);
    Notice::new(&file, home.device, home.inode).filter(|_| is_plain)
}

/// Reads `struct fuse_attr`.
pub fn of_attr(mut r: Reader<'_>) -> Answer<Attributes> {
    let (inode, size, blocks) = (r.u64()?, r.u64()?, r.u64()?);
    let ((_, modified, changed), nanoseconds) =
        ((r.u64()?, r.u64()?, r.u64()?), (r.u32()?, r.u32()?, r.u32()?));
    let (modified, changed) = ((modified, nanoseconds.1), (changed, nanoseconds.2));
    let (mode, links, owner) = (r.u32()? as u16, r.u32()?, (r.u32()?, r.u32()?));
    Ok(Attributes { inode, mode, links, owner, size, blocks, changed, modified })
}

/// Reads `struct fuse_statx`.
pub fn of_statx(mut r: Reader<'_>) -> Answer<Attributes> {
    r.bytes(16)?; // mask, block size, flags
    let (links, owner, mode) = (r.u32()?, (r.u32()?, r.u32()?), r.u32()? as u16);
    let (inode, size, blocks) = (r.u64()?, r.u64()?, r.u64()?);
    r.bytes(40)?; // mask of the flags, times of the last access and of birth
    let (changed, modified) = ((r.u64()?, r.u64()? as u32), (r.u64()?, r.u64()? as u32));
    Ok(Attributes { inode, mode, links, owner, size, blocks, changed, modified })
}
