//! Reads pages of a running process. A page that existed when the tracker found it may be gone when it is read.

use crate::dump::parents::{Frames, PageOwner};
use crate::tracee::{Memory, TraceeError};
use linux::mapping::PAGE;
use linux::process_vm;
use nix::errno::Errno;
use std::ops::Deref;

/// Size of the buffer, bytes: small enough to stay in the CPU's cache.
const PIECE: usize = 1 << 20;
/// Size of a whole buffer, bytes. Parts of a long range that begin at a multiple of it are read into a buffer of their
/// own.
pub const WHOLE: usize = 256 << 10;
/// Largest number of ranges in one read (`IOV_MAX`, readv(2)).
const MAX_RANGES: usize = 1024;
/// Length up to which it is quicker to read pages like common ones than to ask whose they are, bytes.
const SHORT: u64 = 4 * PAGE;

/// Contents of pages. A receiver that keeps them can take a whole buffer instead of copying it.
#[derive(Debug)]
pub enum Contents<'a> {
    /// Contents in a buffer that the reader uses again.
    Part(&'a [u8]),
    /// A whole buffer of [`WHOLE`] bytes. The receiver may take it, and leaves one of the same length or an empty one
    /// in its place.
    Whole(&'a mut Vec<u8>),
}

impl Deref for Contents<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Contents::Part(bytes) => bytes,
            Contents::Whole(buffer) => buffer,
        }
    }
}

/// Reads pages, and gathers small ranges into one read.
pub struct Reader {
    memory: Memory,
    buffer: Vec<u8>,
    whole: Vec<u8>,
    ranges: Vec<(u64, usize)>,
    filled: usize,
    /// The page frames of the process, if some pages may also belong to its parent or its children.
    frames: Option<Frames>,
}

/// A result of the reader: contents, or a page that could not be read.
pub enum Page<'a> {
    /// Contents of whole pages.
    Data(u64, Contents<'a>),
    /// Address of one page that could not be read, and the kernel's error.
    Unread(u64, Errno),
}

impl Reader {
    /// A reader for the memory that the process has at this moment.
    pub fn of(pid: i32) -> Result<Reader, TraceeError> {
        let (memory, buffer) = (Memory::of(pid)?, vec![0; PIECE]);
        Ok(Reader { memory, buffer, whole: Vec::new(), ranges: Vec::new(), filled: 0, frames: None })
    }

    /// Sets whether some pages may also belong to the parent or the children of the process. process_vm_readv(2) must
    /// not read such pages ([`crate::dump::parents`]).
    pub fn heed_common(&mut self, may_be_common: bool) {
        let pid = self.memory.pid();
        self.frames = may_be_common.then(|| Frames::of_running(pid).ok()).flatten();
    }

    /// See [`Frames::common`].
    pub fn common_frames(&mut self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let Some(frames) = self.frames.as_mut().filter(|_| end - start > SHORT) else { return Vec::new() };
        frames.forget();
        frames.common(start, end).unwrap_or_default()
    }

    /// Adds a range to read. Calls `each` with the contents that were read meanwhile.
    pub fn add<E>(
        &mut self,
        start: u64,
        end: u64,
        each: &mut impl FnMut(Page<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(frames) = &mut self.frames else { return self.add_own(start, end, each) };
        if end - start <= SHORT {
            return self.read_common(start, end, each);
        }
        frames.forget();
        // If the owners of the pages are unknown, the pages are read as the process' own: their contents matter most.
        let parts = frames.split(start, end).unwrap_or_else(|_| vec![(start, end, PageOwner::Own)]);
        for (from, to, whose) in parts {
            match whose {
                PageOwner::Own => self.add_own(from, to, each)?,
                PageOwner::Common | PageOwner::Parents => self.read_common(from, to, each)?,
            }
        }
        Ok(())
    }

    fn read_common<E>(
        &mut self,
        start: u64,
        end: u64,
        each: &mut impl FnMut(Page<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.flush(each)?;
        for at in (start..end).step_by(PIECE) {
            let length = (end - at).min(PIECE as u64) as usize;
            page_by_page(&self.memory, at, &mut self.buffer[..length], each)?;
        }
        Ok(())
    }

    fn add_own<E>(
        &mut self,
        start: u64,
        end: u64,
        each: &mut impl FnMut(Page<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut at = start;
        while at < end {
            let whole = at.next_multiple_of(WHOLE as u64);
            let until = if whole + WHOLE as u64 <= end { whole } else { end };
            if until == at {
                // Ranges that were added before this buffer are given before it.
                self.flush(each)?;
                self.read_whole(at, each)?;
                at += WHOLE as u64;
                continue;
            }
            let length = (until - at).min((PIECE - self.filled) as u64) as usize;
            self.ranges.push((at, length));
            self.filled += length;
            at += length as u64;
            if self.filled == PIECE || self.ranges.len() == MAX_RANGES {
                self.flush(each)?;
            }
        }
        Ok(())
    }

    fn read_whole<E>(
        &mut self,
        addr: u64,
        each: &mut impl FnMut(Page<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        // This allocates only if the receiver took the buffer and left an empty one.
        self.whole.resize(WHOLE, 0);
        match process_vm::read(self.memory.pid(), addr, &mut self.whole) {
            Ok(()) => each(Page::Data(addr, Contents::Whole(&mut self.whole))),
            Err(_) => page_by_page(&self.memory, addr, &mut self.whole, each),
        }
    }

    /// Reads the ranges that were added and not read yet.
    pub fn flush<E>(&mut self, each: &mut impl FnMut(Page<'_>) -> Result<(), E>) -> Result<(), E> {
        if self.ranges.is_empty() {
            return Ok(());
        }
        let ranges = std::mem::take(&mut self.ranges);
        let pid = self.memory.pid();
        let whole = process_vm::read_ranges(pid, &ranges, &mut self.buffer[..self.filled]).is_ok();
        self.filled = 0;
        let mut at = 0;
        for &(addr, length) in &ranges {
            let bytes = &mut self.buffer[at..at + length];
            at += length;
            match whole || process_vm::read(pid, addr, bytes).is_ok() {
                true => each(Page::Data(addr, Contents::Part(bytes)))?,
                false => page_by_page(&self.memory, addr, bytes, each)?,
            }
        }
        self.ranges = ranges;
        self.ranges.clear();
        Ok(())
    }
}

/// Reads a range through `/proc/PID/mem`, which also reads memory without PROT_READ (FOLL_FORCE). process_vm_readv(2)
/// refuses such memory. If the whole range cannot be read, each page is read for itself.
fn page_by_page<E>(
    memory: &Memory,
    addr: u64,
    bytes: &mut [u8],
    each: &mut impl FnMut(Page<'_>) -> Result<(), E>,
) -> Result<(), E> {
    if memory.read(addr, bytes).is_ok() {
        return each(Page::Data(addr, Contents::Part(bytes)));
    }
    for (page, bytes) in (addr..).step_by(PAGE as usize).zip(bytes.as_chunks_mut::<{ PAGE as usize }>().0) {
        match memory.read(page, bytes) {
            Ok(()) => each(Page::Data(page, Contents::Part(bytes)))?,
            Err(TraceeError::Kernel { errno, .. }) => each(Page::Unread(page, errno))?,
            Err(_) => each(Page::Unread(page, Errno::ESRCH))?,
        }
    }
    Ok(())
}
