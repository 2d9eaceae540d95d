//! The two sources from which a tracker learns which pages a process has written.

use super::noted::PageTableSnapshot;
use crate::live::LiveError;
use crate::live::attach::{InheritedFd, attach};
use crate::live::identity;
use linux::pagemap_scan::{Part, Region, Scanner};
use linux::proc;
use linux::userfaultfd::{self, Tracking};
use nix::errno::Errno;

/// The pages that were found, and the address up to which the table was searched.
pub type Found = Result<(Vec<Region>, u64), Errno>;

/// The page table of one program. Its methods return what those of [`Scanner`] do.
pub enum Table {
    /// Pages are armed one by one, while the process runs.
    Armed {
        /// The userfaultfd that arms pages.
        tracking: Tracking,
        /// The scanner that reports written pages.
        scanner: Scanner,
    },
    /// Kernels before 6.7: the process is stopped for a moment at the beginning of each round.
    PageTableSnapshot(PageTableSnapshot),
}

impl Table {
    /// Begins to follow a process.
    pub fn follow(pid: i32) -> Result<(Table, Option<InheritedFd>), LiveError> {
        if !userfaultfd::can_track() && PageTableSnapshot::is_possible() {
            return Ok((Table::PageTableSnapshot(PageTableSnapshot::of(pid)), None));
        }
        let (tracking, stray) = attach(pid)?;
        let stray = stray.and_then(|stray| stray.sweep(pid, &tracking));
        Ok((Table::Armed { tracking, scanner: open_scanner(pid)? }, stray))
    }

    /// Follows a frozen process that has executed another program. None of its pages are armed.
    pub fn follow_frozen(&mut self, pid: i32) -> Result<(), LiveError> {
        match self {
            Table::Armed { scanner, .. } => *scanner = open_scanner(pid)?,
            Table::PageTableSnapshot(noted) => *noted = PageTableSnapshot::of(pid),
        }
        Ok(())
    }

    /// Begins a round. Returns the text of `maps` that the round goes by.
    pub fn begin_round(&mut self, pid: i32) -> Result<Vec<u8>, LiveError> {
        match self {
            Table::Armed { .. } => identity::read(pid, "maps"),
            Table::PageTableSnapshot(noted) => noted.begin_round(),
        }
    }

    /// Begins the last look, at a frozen process with these mappings.
    pub fn begin_last(&mut self, maps: &[u8]) -> Result<(), LiveError> {
        match self {
            Table::Armed { .. } => Ok(()),
            Table::PageTableSnapshot(noted) => noted.look(maps),
        }
    }

    /// Registers the mappings in a range ([`Tracking::register`]).
    pub fn register(&self, start: u64, end: u64) -> Result<(), Errno> {
        match self {
            Table::Armed { tracking, .. } => tracking.register(start, end),
            Table::PageTableSnapshot(_) => Ok(()),
        }
    }

    /// See [`Scanner::rearm`].
    pub fn rearm(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.rearm(part)),
            Table::PageTableSnapshot(noted) => noted.written(part),
        }
    }

    /// See [`Scanner::arm_all`].
    pub fn arm_all(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.arm_all(part)),
            Table::PageTableSnapshot(noted) => noted.present(part),
        }
    }

    /// Written pages of a frozen process. See [`Scanner::written`].
    pub fn written(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.written(part)),
            Table::PageTableSnapshot(noted) => noted.written(part),
        }
    }

    /// Pages that another round would give.
    pub fn dirty(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.written(part)),
            Table::PageTableSnapshot(noted) => noted.dirty(part),
        }
    }

    /// Pages that this round has armed, and that were written again since.
    pub fn written_again(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.written(part)),
            Table::PageTableSnapshot(noted) => noted.written_again(part),
        }
    }

    /// See [`Scanner::present`].
    pub fn present(&mut self, part: Part) -> Found {
        match self {
            Table::Armed { scanner, .. } => owned(scanner.present(part)),
            Table::PageTableSnapshot(noted) => noted.present(part),
        }
    }

    /// See [`Scanner::first`].
    pub fn first(&mut self, start: u64, end: u64) -> Result<Option<u64>, Errno> {
        match self {
            Table::Armed { scanner, .. } => scanner.first(start, end),
            Table::PageTableSnapshot(noted) => Ok(noted.first(start, end)),
        }
    }

    /// See [`Scanner::absent`].
    pub fn absent(&mut self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        match self {
            Table::Armed { scanner, .. } => scanner.absent(start, end),
            Table::PageTableSnapshot(noted) => Ok(noted.absent(start, end)),
        }
    }

    /// See [`Scanner::written_or_absent`].
    pub fn written_or_absent(&mut self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        match self {
            Table::Armed { scanner, .. } => scanner.written_or_absent(start, end),
            Table::PageTableSnapshot(noted) => {
                let (mut found, _) = noted.written(Part { start, end, own: false })?;
                found.extend(noted.absent(start, end));
                Ok(found)
            }
        }
    }
}

fn owned(found: Result<(&[Region], u64), Errno>) -> Found {
    found.map(|(found, until)| (found.to_vec(), until))
}

pub fn open_scanner(pid: i32) -> Result<Scanner, LiveError> {
    Scanner::open(proc::live_tid(pid)).map_err(LiveError::proc("pagemap", pid))
}
