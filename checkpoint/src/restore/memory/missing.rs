//! The target's side of post-copy: a process runs while some of its pages are still elsewhere.
//!
//! A thread that touches a missing page waits in the kernel until the page is there. [`Missing::faults`] reports such
//! threads, and [`Missing::place`] makes the page. The process may change its mappings meanwhile, and with them the
//! set of missing pages: the kernel lets it go on when the change was read.
//!
//! A page that is neither present nor missing is one that the process never had. It reads as zeros, as in any memory.

use super::mappings;
use crate::image::{Vma, VmaFlags};
use crate::inspect;
use crate::page_set::PageSet;
use crate::restore::RestoreError;
use crate::tracee::Tracee;
use crate::tracee::fds::pass_one;
use linux::fd::{copy_of, pidfd_open, pidfd_send_signal};
use linux::mapping::PAGE;
use linux::pagemap_scan::Scanner;
use linux::proc;
use linux::rlimit::Lifted;
use linux::userfaultfd::{self, Event, FAULTS_FLAGS, Faults, USERFAULTFD_IOC_NEW};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

/// Pause before another try while the process changes its mappings. The process goes on when that event has been read.
const CHANGING: Duration = Duration::from_micros(200);
/// Longest wait of one poll. Another thread of this program may have read the event of a thread that waits for a page.
const TOLD: Duration = Duration::from_millis(2);
/// Most bytes that are made at once: a thread that waits for one page waits for all of them.
const MOST_MADE: u64 = 16 * PAGE;
/// Most events of one memory that are read before the others get their turn.
const AT_ONCE: usize = 256;

/// Pages that a process still misses, and the threads that wait for them.
#[derive(Debug)]
pub struct Missing {
    state: Mutex<State>,
    /// A pidfd of the process.
    process: OwnedFd,
}

/// Missing pages of one memory, with their addresses here and at the source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Missed {
    /// Pages with the same address here and at the source.
    same: PageSet,
    /// Pages that the process has moved since (mremap(2)).
    moved: Vec<Part>,
}

/// Pages side by side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Part {
    /// First address here.
    start: u64,
    /// One past the last.
    end: u64,
    /// First address at the source.
    origin: u64,
}

impl Part {
    /// The piece of the part that is in a range here.
    fn within(&self, start: u64, end: u64) -> Option<Part> {
        let (from, to) = (self.start.max(start), self.end.min(end));
        (from < to).then(|| Part { start: from, end: to, origin: self.origin + (from - self.start) })
    }
}

impl Missed {
    fn is_empty(&self) -> bool {
        self.same.is_empty() && self.moved.is_empty()
    }

    fn pages(&self) -> u64 {
        self.same.pages() + self.moved.iter().map(|part| (part.end - part.start) / PAGE).sum::<u64>()
    }

    /// The source's addresses of all missing pages.
    fn origins(&self) -> impl Iterator<Item = u64> {
        let moved = self.moved.iter().map(|part| (part.origin, part.origin + (part.end - part.start)));
        self.same.iter().chain(moved).flat_map(|(start, end)| (start..end).step_by(PAGE as usize))
    }

    /// The first missing part in a range of the source's addresses.
    fn first(&self, start: u64, end: u64) -> Option<Part> {
        if let Some((start, end)) = self.same.parts(start, end).next() {
            return Some(Part { start, end, origin: start });
        }
        self.moved.iter().find_map(|part| {
            // Offsets of the range in this part.
            let (start, end) = (start.max(part.origin) - part.origin, end.saturating_sub(part.origin));
            part.within(part.start + start, part.start.saturating_add(end))
        })
    }

    /// The source's address of a page that is missing here.
    fn origin(&self, page: u64) -> Option<u64> {
        let moved = || self.moved.iter().find_map(|part| part.within(page, page + PAGE));
        if self.same.contains(page) { Some(page) } else { moved().map(|part| part.origin) }
    }

    /// Takes a range here out of the missing pages. Gives the parts that were missing.
    fn remove(&mut self, start: u64, end: u64) -> Vec<Part> {
        let same = self.same.remove(start, end).into_iter();
        let mut removed: Vec<Part> = same.map(|(start, end)| Part { start, end, origin: start }).collect();
        if self.moved.iter().any(|part| part.within(start, end).is_some()) {
            for part in std::mem::take(&mut self.moved) {
                removed.extend(part.within(start, end));
                self.moved.extend(part.within(0, start));
                self.moved.extend(part.within(end, u64::MAX));
            }
        }
        removed
    }

    /// Moves missing pages, as the process has moved that memory.
    fn shift(&mut self, from: u64, to: u64, len: u64) {
        let there = |at: u64| at - from + to;
        let moved = self.remove(from, from.saturating_add(len)).into_iter();
        self.moved.extend(moved.map(|part| Part { start: there(part.start), end: there(part.end), ..part }));
    }
}

/// Memory with missing pages: the process' own, or that of a child which it has forked since.
#[derive(Debug)]
struct Memory {
    /// The process; `None`: a child, whose PID no event tells.
    pid: Option<i32>,
    missed: Missed,
    faults: Faults,
    /// Pages that threads wait for, and that have not been reported yet.
    asked: Vec<u64>,
}

/// Gets the userfaultfd of each memory, and gets it once more when nothing of that memory is missing any more.
///
/// While any process has the userfaultfd open, a thread that misses a page waits, whatever becomes of this program. A
/// thread that changes its mappings waits too, if nobody reads its event.
pub type Witness = Box<dyn Fn(BorrowedFd<'_>) + Send + Sync>;

struct State {
    /// Memories with missing pages. Empty: nothing is missing any more, or all processes have ended.
    memories: Vec<Memory>,
    witness: Witness,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("memories", &self.memories).finish_non_exhaustive()
    }
}

impl State {
    /// Reads the events of one memory: changes of its mappings, and threads that wait for a page. Gives whether all
    /// events have been read.
    ///
    /// The caller has the lock: the process goes on to drop pages when its event is read, and none of them must be made
    /// after that.
    fn hear(&mut self, at: usize) -> Result<bool, Errno> {
        for _ in 0..AT_ONCE {
            let Memory { pid, missed, faults, asked } = &mut self.memories[at];
            // A thread that forks goes on when its event is read, and may change the advice then.
            let wiped = pid.filter(|&pid| faults.is_changing() && is_forking(pid)).map(wiped_on_fork);
            match faults.next()? {
                Some(Event::Missing(addr)) => asked.push(addr & !(PAGE - 1)),
                Some(Event::Dropped(start, end)) => drop(missed.remove(start, end)),
                Some(Event::Moved(from, to, len)) => missed.shift(from, to, len),
                // No page was made in the parent since its mappings were copied: the kernel refuses that until this
                // event is read.
                Some(Event::Forked(faults)) => {
                    (self.witness)(faults.as_fd());
                    let mut missed = missed.clone();
                    for (start, end) in wiped.or_else(|| pid.map(wiped_on_fork)).unwrap_or_default() {
                        missed.remove(start, end);
                    }
                    self.memories.push(Memory { pid: None, missed, faults, asked: Vec::new() });
                }
                Some(Event::Other) => {}
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Releases memories that miss nothing any more.
    fn let_go(&mut self) -> Result<(), Errno> {
        let mut at = 0;
        while at < self.memories.len() {
            // A process that has forked just now has a child, which misses what was missing then.
            if self.memories[at].missed.is_empty() && self.hear(at)? {
                let whole = self.memories.swap_remove(at);
                (self.witness)(whole.faults.as_fd());
            } else {
                at += 1;
            }
        }
        Ok(())
    }
}

impl Missing {
    /// Makes `pages` of a task come later: all of them private and anonymous. The task stands in its stub. From here
    /// on its page faults must be served.
    pub fn of(
        tracee: &mut Tracee,
        vmas: &[Vma],
        pages: PageSet,
        witness: Witness,
    ) -> Result<Missing, RestoreError> {
        let failed = |errno| RestoreError::file("userfaultfd", errno);
        let faults = Faults::with(userfaultfd_of(tracee)?).map_err(failed)?;
        let concerned = |vma: &&Vma| pages.parts(vma.start, vma.end).next().is_some();
        for vma in vmas.iter().filter(concerned) {
            let registered = faults.register(vma.start, vma.end);
            registered.map_err(|errno| RestoreError::file("registering missing memory", errno))?;
        }
        let filled = filled(tracee.pid(), vmas.iter().filter(concerned), &pages)?;
        if !filled.is_empty() {
            drop_registered(tracee, &faults, filled)?;
        }
        let process =
            pidfd_open(tracee.process()).map_err(|errno| RestoreError::file("pidfd_open", errno))?;
        witness(faults.as_fd());
        let missed = Missed { same: pages, moved: Vec::new() };
        let memories = vec![Memory { pid: Some(tracee.process()), missed, faults, asked: Vec::new() }];
        Ok(Missing { state: Mutex::new(State { memories, witness }), process })
    }

    /// Whether the process has all of its memory, or has ended.
    pub fn is_whole(&self) -> bool {
        self.state.lock().memories.is_empty()
    }

    /// The number of missing pages, and the source's addresses of at most `most` of them.
    pub fn rest(&self, most: usize) -> (u64, Vec<u64>) {
        let state = self.state.lock();
        let missed = || state.memories.iter().map(|memory| &memory.missed);
        (missed().map(Missed::pages).sum(), missed().flat_map(Missed::origins).take(most).collect())
    }

    /// Gives up the missing pages: from here on they are zeros. Only for a process that is never to run with them.
    pub fn give_up(&self) {
        let State { memories, witness } = &mut *self.state.lock();
        // While the witness has its copy, each munmap(2) in the process waits for a reader of its event.
        memories.drain(..).for_each(|memory| witness(memory.faults.as_fd()));
    }

    /// Kills the process, whose missing pages are lost. `false`: children that it has forked still wait for these pages.
    pub fn kill(&self) -> bool {
        // The process may have ended already. Until it has, a call of it could carry zeros into a file.
        let _ = pidfd_send_signal(self.process.as_fd(), libc::SIGKILL);
        while poll(&mut [PollFd::new(self.process.as_fd(), PollFlags::POLLIN)], 2u8) != Ok(1) {
            let _ = self.faults(Duration::ZERO);
        }
        let is_alone =
            self.state.lock().memories.iter().all(|memory| memory.pid.is_some() || memory.faults.has_ended());
        if is_alone {
            self.give_up();
        }
        is_alone
    }

    /// Places pages, as far as they are still missing. `addr`: their address at the source.
    pub fn place(&self, addr: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.each_missing(addr, addr + bytes.len() as u64, |faults, part| {
            let (from, length) = ((part.origin - addr) as usize, (part.end - part.start) as usize);
            faults.copy(part.start, &bytes[from..from + length]).map(|done| done as u64)
        })
    }

    /// Places pages of zeros, as far as they are still missing. `addr`: their address at the source.
    pub fn zero(&self, addr: u64, len: u64) -> Result<(), Errno> {
        // One page at a time, as the kernel does not tell how many it has made.
        self.each_missing(addr, addr + len, |faults, part| faults.zero(part.start, PAGE).map(|()| PAGE))
    }

    /// Makes the missing pages in a range of the source's addresses. `make` makes some of a part, and gives their
    /// length.
    fn each_missing(
        &self,
        start: u64,
        end: u64,
        make: impl Fn(&Faults, Part) -> Result<u64, Errno>,
    ) -> Result<(), Errno> {
        let mut most = MOST_MADE;
        loop {
            // The lock is held while pages are made: dropped pages must not come back ([`Missing::faults`]).
            let mut state = self.state.lock();
            let mut each = state.memories.iter_mut().enumerate();
            let next = each.find_map(|(n, memory)| Some((n, memory.missed.first(start, end)?)));
            let Some((n, part)) = next else { return state.let_go() };
            let Memory { missed, faults, .. } = &mut state.memories[n];
            let at = part.start;
            let until = part.end.min(at.saturating_add(most));
            match make(faults, Part { end: until, ..part }) {
                Ok(done) => drop(missed.remove(at, at + done)),
                // There is a page already: that of another mapping, which has come to this place.
                Err(Errno::EEXIST) => drop(missed.remove(at, at + PAGE)),
                // The part reaches into another mapping. From here on pages are made one by one, as each may still be
                // missing.
                Err(Errno::ENOENT | Errno::EINVAL) if until - at > PAGE => most = PAGE,
                // There is no mapping any more.
                Err(Errno::ENOENT | Errno::EINVAL) => drop(missed.remove(at, at + PAGE)),
                Err(Errno::EAGAIN) => {
                    // The thread that reads the events otherwise may be in this function too.
                    state.hear(n)?;
                    drop(state);
                    std::thread::sleep(CHANGING);
                }
                Err(Errno::ESRCH) => {
                    let ended = state.memories.swap_remove(n);
                    (state.witness)(ended.faults.as_fd());
                }
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Waits up to `limit` for threads that miss pages. Gives the source's addresses of those pages.
    ///
    /// This also reads what the process does with its mappings, so it has to be called all the time.
    pub fn faults(&self, limit: Duration) -> Result<Vec<u64>, Errno> {
        let deadline = Instant::now() + limit;
        loop {
            let copies = {
                let state = self.state.lock();
                if state.memories.is_empty() {
                    return Ok(Vec::new());
                }
                if state.memories.iter().any(|memory| !memory.asked.is_empty()) {
                    break;
                }
                let copies = state.memories.iter().map(|memory| memory.faults.as_fd().try_clone_to_owned());
                copies.collect::<Result<Vec<OwnedFd>, _>>().map_err(|_| Errno::EMFILE)?
            };
            let mut asked: Vec<PollFd<'_>> =
                copies.iter().map(|copy| PollFd::new(copy.as_fd(), PollFlags::POLLIN)).collect();
            let left = deadline.saturating_duration_since(Instant::now()).min(TOLD);
            let timeout = PollTimeout::try_from(left.as_millis() as i32).unwrap_or(PollTimeout::ZERO);
            // The lock is free meanwhile, so that pages can be placed.
            match poll(&mut asked, timeout) {
                Ok(0) | Err(Errno::EINTR) if Instant::now() >= deadline => return Ok(Vec::new()),
                Ok(0) | Err(Errno::EINTR) => {}
                Ok(_) => break,
                Err(errno) => return Err(errno),
            }
        }
        let mut state = self.state.lock();
        let mut wanted = Vec::new();
        let mut at = 0;
        while at < state.memories.len() {
            state.hear(at)?;
            state.memories[at].answer(&mut wanted)?;
            at += 1;
        }
        state.let_go()?;
        Ok(wanted)
    }
}

impl Memory {
    /// Answers threads that wait for pages. Pages that have to come are added to `wanted`. All others are zeros, or are
    /// there by now.
    fn answer(&mut self, wanted: &mut Vec<u64>) -> Result<(), Errno> {
        for page in std::mem::take(&mut self.asked) {
            if let Some(origin) = self.missed.origin(page) {
                wanted.push(origin);
                continue;
            }
            match self.faults.zero(page, PAGE) {
                // Another thread was faster, or the mapping has gone. The waiting thread looks again.
                Ok(()) | Err(Errno::EEXIST | Errno::ENOENT | Errno::ESRCH | Errno::EINVAL) => {
                    let _ = self.faults.wake(page, PAGE);
                }
                // The mappings are changing, so the page may be missing after all. The thread looks again, and is
                // reported again.
                Err(Errno::EAGAIN) => drop(self.faults.wake(page, PAGE)),
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }
}

/// Whether a thread of the process waits in a fork. Threads that run are not waited for.
fn is_forking(pid: i32) -> bool {
    let call =
        |tid: i32| String::from_utf8(proc::read(tid, "syscall").ok()?).ok()?.split(' ').next()?.parse().ok();
    let mut calls = proc::tids(pid).into_iter().flatten().filter_map(call);
    calls.any(|call| [libc::SYS_fork, libc::SYS_clone, libc::SYS_clone3].contains(&call))
}

/// The ranges that are empty in a child of the process (`MADV_WIPEONFORK`).
fn wiped_on_fork(pid: i32) -> Vec<(u64, u64)> {
    let live_tid = proc::live_tid(pid);
    let vmas = proc::read(live_tid, "maps").and_then(|maps| inspect::mappings::read_passing(live_tid, &maps));
    vmas.iter()
        .flatten()
        .filter(|vma| vma.flags.contains(VmaFlags::WIPEONFORK))
        .map(|vma| (vma.start, vma.end))
        .collect()
}

/// The ranges of `pages` that are present, although they were dropped or never placed. When the kernel makes a huge page, at
/// a fault or at any time by khugepaged, it fills the holes with zeros. It leaves them only in registered memory.
fn filled<'a>(
    pid: i32,
    registered: impl Iterator<Item = &'a Vma>,
    pages: &PageSet,
) -> Result<Vec<(u64, u64)>, RestoreError> {
    let mut scanner = Scanner::open(pid).map_err(RestoreError::pagemap)?;
    let mut filled = Vec::new();
    for vma in registered {
        let there = scanner.occupied(vma.start, vma.end, false).map_err(RestoreError::pagemap)?;
        filled.extend(there.iter().flat_map(|region| pages.parts(region.start, region.end)));
    }
    Ok(filled)
}

/// Drops pages of registered memory. The task waits at each range until its event is read.
fn drop_registered(
    tracee: &mut Tracee,
    faults: &Faults,
    ranges: Vec<(u64, u64)>,
) -> Result<(), RestoreError> {
    std::thread::scope(|scope| {
        let (_dropping, dropped) = mpsc::channel::<()>();
        let read_events = move || {
            while dropped.try_recv() == Err(TryRecvError::Empty) {
                let _ = poll(&mut [PollFd::new(faults.as_fd(), PollFlags::POLLIN)], 1u8);
                let _ = faults.next();
            }
        };
        let started = std::thread::Builder::new().spawn_scoped(scope, read_events);
        started.map_err(|source| RestoreError::file("starting a thread", source))?;
        mappings::drop_pages(tracee, ranges)
    })
}

/// Makes a userfaultfd of a task, with [`FAULTS_FLAGS`]. A user's task may not call userfaultfd(2) for that, but may
/// use the device, which is opened for it.
fn userfaultfd_of(tracee: &mut Tracee) -> Result<OwnedFd, RestoreError> {
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let flags = FAULTS_FLAGS as u64;
    let made = tracee.syscall(0, libc::SYS_userfaultfd, [flags, 0, 0, 0, 0, 0])?;
    let inside = if made == -i64::from(libc::EPERM) {
        let device = userfaultfd::device().map_err(|error| RestoreError::file("/dev/userfaultfd", error))?;
        let device = pass_one(tracee, device.as_fd())?;
        let args = [device as u64, USERFAULTFD_IOC_NEW, flags, 0, 0, 0];
        let made = tracee.must(0, "USERFAULTFD_IOC_NEW", libc::SYS_ioctl, args);
        tracee.must(0, "closing a device", libc::SYS_close, [device as u64, 0, 0, 0, 0, 0])?;
        made?
    } else if made < 0 {
        return Err(RestoreError::file("userfaultfd", Errno::from_raw(-made as i32)));
    } else {
        made
    };
    let copy = copy_of(tracee.pid(), inside as i32);
    tracee.must(0, "closing a userfaultfd", libc::SYS_close, [inside as u64, 0, 0, 0, 0, 0])?;
    copy.map_err(|errno| RestoreError::file("userfaultfd", errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(start: u64, end: u64, origin: u64) -> Part {
        Part { start, end, origin }
    }

    #[test]
    fn what_has_moved_is_asked_for_where_it_was() {
        let mut missed = Missed { same: PageSet::from_iter([(0x1000, 0x9000)]), moved: Vec::new() };
        missed.shift(0x3000, 0x20000, 0x3000);
        assert_eq!(missed.same, PageSet::from_iter([(0x1000, 0x3000), (0x6000, 0x9000)]));
        assert_eq!((missed.origin(0x21000), missed.origin(0x3000)), (Some(0x4000), None));
        // Pages from the source find their place, whether they have moved or not.
        assert_eq!(missed.first(0x4000, 0x8000), Some(part(0x6000, 0x8000, 0x6000)));
        assert_eq!(missed.first(0x4000, 0x6000), Some(part(0x21000, 0x23000, 0x4000)));
        assert_eq!(missed.first(0x2_0000, 0x3_0000), None);
        // Moved pages move again, with a hole between them.
        assert_eq!(missed.remove(0x21000, 0x22000), [part(0x21000, 0x22000, 0x4000)]);
        missed.shift(0x20000, 0x50000, 0x10000);
        assert_eq!(missed.moved, [part(0x50000, 0x51000, 0x3000), part(0x52000, 0x53000, 0x5000)]);
        let origins: Vec<u64> = missed.origins().collect();
        assert_eq!(origins.len() as u64, missed.pages());
        assert!(origins.contains(&0x5000) && !origins.contains(&0x4000), "{origins:x?}");
        missed.remove(0, u64::MAX);
        assert!(missed.is_empty());
    }
}
