//! Open files that change while guests read them.
//!
//! Before each read(2) the kernel asks for the attributes, and drops its pages if the file has another time or length
//! (`fuse_change_attributes`, fs/fuse/inode.c). Four changes would escape it:
//!
//! - One in the same tick of home's clock as the change before it. So the kernel is told another time after each word of home's,
//!   until the true one is too old for that. No stat(2) gets these answers.
//! - Any change, if another thread's write or look ends while the question is on its way: the kernel then discards the answer.
//!   That thread's request may be yet to come. So the host has the pages dropped before it answers, unless the file is new to it.
//! - A guest's own write, which the kernel copies into its page before it sends it (`fuse_fill_write_pages`, fs/fuse/file.c).
//!   Meanwhile the page may be dropped, and read again by another thread. After such a read, too, the host has the pages dropped.
//! - Before Linux 6.7, a guest's own write through a descriptor without a cache, which leaves the pages alone (`fuse_direct_io`).

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use foldhash::HashMap;

use super::delegated::fills_pages;
use super::places::{node_of_file, place_behind};
use super::{HostView, board};
use crate::abi::{ATTR, InHeader, MODE_AT, OUT_HEADER, Reader, SIZE_AT, changed_at, op};

/// Time after which no further change gets the same time stamp: some ticks of the slowest clock.
const TICKS: Duration = Duration::from_millis(30);
/// Age from which a file is at rest, although the clocks of the nodes differ, s.
const OLD_SECONDS: u64 = 60;
/// Most reads of a file that are told apart.
const MOST_READS: usize = 16;
/// A place in `struct fuse_attr`.
const MODIFIED_NS_AT: usize = 52;

/// The state of a file, as the kernel is told it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    size: u64,
    changed: (u64, u32),
    /// Nanoseconds that are added to the time of the last write.
    shift: u32,
}

#[derive(Default)]
struct File {
    /// The true state, and when it was first seen unless it was old by then.
    seen: Option<(Version, Option<Instant>)>,
    /// The kernel has no pages from before this state.
    renewed: Option<Version>,
    /// The first thread that has used the file.
    user: Option<u32>,
    /// The file has been read or written, or used by a second thread.
    is_in_use: bool,
    /// Threads and bytes of the reads since the last write. The kernel makes one write of a file at a time.
    reads: Vec<(u32, Range<u64>)>,
    /// The last write has left the old pages in the kernel.
    is_bypassed: bool,
    /// Number of writes that a read may have overtaken, and that number when the pages were last dropped.
    overtaken: u64,
    mended: u64,
}

/// These files, by their nodes.
#[derive(Default)]
pub struct Changing(Mutex<HashMap<u64, File>>);

impl Changing {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, File>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a request whose answer can make the kernel discard another one, or bring it old bytes.
    pub fn asked(&self, header: &InHeader, body: &[u8]) {
        if let (op::READ, Some(bytes)) = (header.opcode, bytes_of(body))
            && fills_pages(body)
        {
            let mut all = self.lock();
            let reads = &mut all.entry(header.nodeid).or_default().reads;
            match reads.get_mut(MOST_READS - 1) {
                Some((reader, all)) => {
                    *all = all.start.min(bytes.start)..all.end.max(bytes.end);
                    *reader = if *reader == header.pid { header.pid } else { 0 };
                }
                None => reads.push((header.pid, bytes)),
            }
        }
        if matches!(header.opcode, op::GETATTR | op::STATX | op::READ | op::WRITE | op::SETATTR) {
            let mut all = self.lock();
            let file = all.entry(header.nodeid).or_default();
            file.is_in_use |= *file.user.get_or_insert(header.pid) != header.pid
                || matches!(header.opcode, op::READ | op::WRITE);
            if header.opcode == op::WRITE {
                // The flag has the same place and value in a READ.
                file.is_bypassed = linux::kernel::version() < (6, 7) && !fills_pages(body);
            }
        }
    }

    /// Notes that a thread's write is about to be answered. All later reads have its bytes.
    pub fn written(&self, node: u64, writer: u32, bytes: Range<u64>) {
        if let Some(file) = self.lock().get_mut(&node) {
            let meets = |(reader, read): (u32, Range<u64>)| {
                reader != writer && read.start < bytes.end && bytes.start < read.end
            };
            file.overtaken += u64::from(file.reads.drain(..).any(meets) || file.is_bypassed);
        }
    }

    /// Has the pages of a file dropped before its next read, as if a write had been overtaken.
    pub fn distrust(&self, node: u64) {
        self.lock().entry(node).or_default().overtaken += 1;
    }

    /// The number of overtaken writes, if pages may be from before one of them.
    pub fn overtaken(&self, node: u64) -> Option<u64> {
        self.lock().get(&node).filter(|file| file.overtaken > file.mended).map(|file| file.overtaken)
    }

    /// Forgets a file that the kernel has forgotten.
    pub fn forget(&self, node: u64) {
        self.lock().remove(&node);
    }

    /// Shifts the time in the attributes of a file that has just changed, by the number of words `heard` from home. Returns its
    /// state if the kernel cannot be relied on to drop older pages.
    fn judge(&self, node: u64, attributes: &mut [u8; ATTR], heard: u64) -> Option<Version> {
        let at = |place: usize| Reader(&attributes[place..]);
        at(MODE_AT).u32().ok().filter(|mode| mode & libc::S_IFMT == libc::S_IFREG)?;
        let changed = changed_at(attributes)?;
        let (mut now, modified) =
            (Version { size: at(SIZE_AT).u64().ok()?, changed, shift: 0 }, at(MODIFIED_NS_AT).u32().ok()?);
        let mut all = self.lock();
        let file = all.get_mut(&node)?;
        let is_old = || {
            UNIX_EPOCH.elapsed().is_ok_and(|today| today.as_secs() > changed.0.saturating_add(OLD_SECONDS))
        };
        let since = match file.seen {
            Some((seen, since)) if seen == now => since,
            None if is_old() => {
                file.renewed = Some(now);
                None
            }
            _ => Some(Instant::now()),
        };
        file.is_in_use |= file.seen.replace((now, since)).is_some();
        if since.is_some_and(|since| since.elapsed() < TICKS) {
            now.shift = 1 + (heard % 1_000_000) as u32;
            let shifted = modified.wrapping_add(now.shift) % 1_000_000_000;
            attributes[MODIFIED_NS_AT..][..4].copy_from_slice(&shifted.to_le_bytes());
        }
        (file.is_in_use && file.renewed != Some(now)).then_some(now)
    }
}

/// The bytes of a READ or a WRITE, whose position and size follow the handle.
pub fn bytes_of(body: &[u8]) -> Option<Range<u64>> {
    let mut r = Reader(body.get(8..)?);
    let start = r.u64().ok()?;
    Some(start..start.saturating_add(r.u32().ok()?.into()))
}

impl HostView {
    /// Whether a guest's descriptor is of a file of home's with contents, of which the kernel would learn nothing by asking before
    /// a read of this `user`. No request is made.
    pub fn has_right_pages(&self, pid: i32, fd: i32, (uid, gid): (u32, u32)) -> bool {
        let compare = || {
            let file = place_behind(pid, &format!("fd/{fd}")).ok()??;
            let node = node_of_file(file.as_fd()).ok()?;
            let answer =
                self.known_for_read(&InHeader { uid, gid, ..InHeader::word(op::GETATTR, node, 0) })?;
            let right = board::of_attr(Reader(answer.get(OUT_HEADER + 16..)?)).ok()?;
            let kept = linux::statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
            let modified = (kept.stx_mtime.tv_sec as u64, kept.stx_mtime.tv_nsec);
            let is_same = right.size > 0 && (kept.stx_size, modified) == (right.size, right.modified);
            Some(is_same && self.changing.overtaken(node).is_none())
        };
        self.hooks.may_remember() && !self.refusing.load(Ordering::SeqCst) && compare() == Some(true)
    }

    /// Gives the kernel the attributes that it has asked for before a read. `may_change`: the file is neither leased nor delegated.
    pub(super) fn answer_for_pages(&self, node: u64, mut reply: Vec<u8>, may_change: bool) -> io::Result<()> {
        let attributes =
            reply.get_mut(OUT_HEADER + 16..).and_then(<[u8]>::first_chunk_mut).filter(|_| may_change);
        let version = attributes.and_then(|it| self.changing.judge(node, it, self.fresh.heard()));
        let overtaken = self.changing.overtaken(node);
        let view = self.weak.upgrade().filter(|_| version.is_some() || overtaken.is_some());
        let Some(view) = view else { return self.write(&reply) };
        let answer = reply.clone();
        // The kernel may wait for a page that comes behind this answer.
        let renew = move || {
            if view.renew_pages(node, version.map(|it| it.size))
                && let Some(file) = view.changing.lock().get_mut(&node)
            {
                file.renewed = version.or(file.renewed);
                file.mended = file.mended.max(overtaken.unwrap_or(0));
            }
            view.write(&answer)
        };
        self.attention.call_back();
        linux::threads::spawn("drop-pages", renew).map(drop).or_else(|_| self.write(&reply))
    }
}
