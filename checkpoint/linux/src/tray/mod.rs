//! A tray: memory that one process shares with the server of a FUSE mount, to read and append without a request.
//!
//! The server puts the contents of a small file there when the process opens it. It also opens a *log* there: a ring that takes
//! the process' appends to one file. The process' [`code`] asks the kernel which file a descriptor is of, so it may do with its
//! descriptors what it likes.
//!
//! ```text
//! +0      the mount's id
//! +64     the file:  turn; node; length
//! +128    the log:   turn and number of bytes so far; inode; length of the file before these; bytes that were taken; device
//! +4096   the file's contents
//! +69632  the ring
//! ```
//!
//! A turn is 0 while its part is not to be used, and a new number for each use. So memory full of zeros is an empty tray.
//! The process can write all of the tray. The server believes only the log's bytes and their number.

pub mod code;

use crate::sealed_memory::SealedMemory;
use crate::statx::Statx;
use nix::fcntl::SealFlag;
use std::ffi::CStr;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Name of a tray's memory (memfd_create(2)).
pub const NAME: &CStr = c"mos-tray";
/// Length of a tray, bytes.
pub const LEN: usize = RING + RING_LEN;
/// Length of the largest file that fits, bytes.
pub const LARGEST_FILE: usize = 64 << 10;
/// Length of the longest append that a log takes, bytes. Longer ones would fill the ring faster than a server empties it.
pub const LONGEST_APPEND: usize = 1 << 10;
/// The sixth argument of the code's own lseek(2) and name_to_handle_at(2), by which a seccomp filter can tell them.
pub const OWN_CALL: u32 = 0x7472_6179;

const MOUNT: usize = 0;
const FILE: usize = 64;
const LOG: usize = 128;
/// Places in the file's and the log's part, behind the turn.
const NODE: usize = 8;
const LENGTH: usize = 16;
const TAKEN: usize = 24;
const DEVICE: usize = 32;
const CONTENTS: usize = 4096;
const RING: usize = CONTENTS + LARGEST_FILE;
const RING_LEN: usize = 256 << 10;
/// Bits of the log's first word that count bytes.
const COUNT_BITS: u32 = 40;

/// The server's side of a tray. One thread at a time may change its file, and one its log.
#[derive(Debug)]
pub struct Tray {
    memory: SealedMemory,
    last_turn: AtomicU64,
    /// The log's bytes that were taken.
    taken: AtomicU64,
}

impl Tray {
    /// Makes an empty tray for the mount with this id (`/proc/PID/mountinfo`).
    pub fn new(mount: u32) -> io::Result<Tray> {
        let memory = SealedMemory::new(NAME, LEN, SealFlag::empty())?;
        // A call may begin with one tray and end with another, on another node: their turns must differ.
        let last_turn = AtomicU64::new(RandomState::new().hash_one(mount) >> 1);
        let tray = Tray { memory, last_turn, taken: AtomicU64::new(0) };
        tray.word(MOUNT).store(mount.into(), SeqCst);
        Ok(tray)
    }

    fn word(&self, place: usize) -> &AtomicU64 {
        &self.memory.words()[place / 8]
    }

    /// A turn whose lowest bit is set, so that it is not 0 in any number of bits.
    fn next_turn(&self) -> u64 {
        self.last_turn.fetch_add(2, SeqCst) | 1
    }

    /// Lets the process read these contents in place of a node's. They have to fit.
    pub fn show(&self, node: u64, contents: &[u8]) {
        assert!(contents.len() <= LARGEST_FILE);
        self.hide();
        self.word(FILE + NODE).store(node, SeqCst);
        self.word(FILE + LENGTH).store(contents.len() as u64, SeqCst);
        self.memory.write(CONTENTS, contents);
        self.word(FILE).store(self.next_turn(), SeqCst);
    }

    /// Takes the file away. A read that is under way asks the kernel.
    pub fn hide(&self) {
        self.word(FILE).store(0, SeqCst);
    }

    /// Lets the process append to a file as long as the kernel gives it this length, through an open file that stands at its end.
    pub fn open_log(&self, file: &Statx, length: u64) {
        let device = u64::from(file.stx_dev_major) | u64::from(file.stx_dev_minor) << 32;
        self.taken.store(0, SeqCst);
        for (place, value) in [(DEVICE, device), (NODE, file.stx_ino), (LENGTH, length), (TAKEN, 0)] {
            self.word(LOG + place).store(value, SeqCst);
        }
        self.word(LOG).store(self.next_turn() << COUNT_BITS, SeqCst);
    }

    /// Takes the appends since the last call. Each one is whole.
    pub fn take_appends(&self) -> Vec<u8> {
        self.take_up_to(self.word(LOG).load(SeqCst))
    }

    /// Takes the last appends. One that is under way asks the kernel.
    pub fn close_log(&self) -> Vec<u8> {
        self.take_up_to(self.word(LOG).swap(0, SeqCst))
    }

    /// Whether the log may stay open. Its count must not run over into its turn.
    pub fn has_room(&self) -> bool {
        self.taken.load(SeqCst) < 1 << (COUNT_BITS - 1)
    }

    fn take_up_to(&self, word: u64) -> Vec<u8> {
        let (from, to) = (self.taken.load(SeqCst), word & ((1 << COUNT_BITS) - 1));
        let Some(length @ 1..=RING_LEN) = to.checked_sub(from).map(|length| length as usize) else {
            return Vec::new();
        };
        let (mut bytes, start) = (vec![0; length], from as usize % RING_LEN);
        let (first, rest) = bytes.split_at_mut(length.min(RING_LEN - start));
        self.memory.read(RING + start, first);
        self.memory.read(RING, rest);
        self.taken.store(to, SeqCst);
        self.word(LOG + TAKEN).store(to, SeqCst);
        bytes
    }
}

impl AsFd for Tray {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.memory.as_fd()
    }
}

impl Drop for Tray {
    fn drop(&mut self) {
        self.hide();
        self.word(LOG).store(0, SeqCst);
    }
}

#[cfg(test)]
mod tests;
