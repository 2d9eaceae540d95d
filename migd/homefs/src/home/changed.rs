//! Open files that change at home. A host's kernel looks whether its pages of a file are still right before each read(2), but
//! never for a mapping. So home looks at the open files once a second, and has hosts read those again that have changed.
//! That also finds writes through memory, of which inotify(7) tells nothing.
//!
//! The target of a move opens files while the process still changes them at its source. So home also looks before the commit.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};

use linux::statx;
use nix::fcntl::{FcntlArg, fcntl};

use super::handles::Handle;
use super::nodes::Key;
use super::{HomeView, Shared};
use crate::abi::{Answer, NOTIFY_INVAL_INODE, Reply};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The stamp of a file when it was last looked at.
#[derive(Default)]
pub struct LastChange(AtomicI64);

impl LastChange {
    const IGNORED: i64 = i64::MIN;

    /// Leaves this file out of the looks. A program that runs away can be overwritten at home, and then has only its
    /// old pages.
    pub fn ignore(&self) {
        self.0.store(Self::IGNORED, Ordering::Relaxed);
    }

    /// Looks at the file, and says whether it has changed. No server is asked.
    pub fn renew(&self, file: BorrowedFd<'_>) -> bool {
        let Some(now) = stamp(file) else { return false };
        let other = |last| (last != now && last != Self::IGNORED).then_some(now);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, other).is_ok()
    }

    /// Like [`LastChange::renew`], but the next look finds the change too.
    fn is_old(&self, file: BorrowedFd<'_>) -> bool {
        let last = self.0.load(Ordering::Relaxed);
        last != Self::IGNORED && stamp(file).is_some_and(|now| now != last)
    }
}

/// A number made of a file's time of last change and its length. The time alone may miss a change within a tick of the clock.
fn stamp(file: BorrowedFd<'_>) -> Option<i64> {
    let found = statx::statx_fd(file, libc::AT_STATX_DONT_SYNC).ok()?;
    let ns = found.stx_ctime.tv_sec.wrapping_mul(1_000_000_000).wrapping_add(found.stx_ctime.tv_nsec.into());
    Some(ns ^ found.stx_size.reverse_bits() as i64)
}

/// The looks of one thread.
#[derive(Default)]
pub struct Looks {
    last: Option<Instant>,
    turns: u64,
    /// Files that had changed at the last look. A write sets the time before it changes the bytes, so hosts hear of them twice.
    changed: Vec<Weak<Handle>>,
}

impl Looks {
    /// Looks at all open files, if that is due.
    pub fn attend(&mut self, shared: &Shared) {
        if self.last.is_some_and(|last| last.elapsed() < LOOK_EVERY) {
            return;
        }
        self.last = Some(Instant::now());
        super::loans::attend(shared);
        super::spares::free_old(shared);
        self.turns += 1;
        super::removed::free(shared, self.turns);
        shared.leases.find_silent_changes(shared, self.turns);
        let _looking = shared.looking.lock().unwrap_or_else(PoisonError::into_inner);
        // A file that a guest closes meanwhile must not stay open: its locks end with it.
        let mut changed: Vec<Weak<Handle>> = shared.handles.regular().iter().map(Arc::downgrade).collect();
        let has_changed = |it: Arc<Handle>| {
            let file = it.file.as_fd();
            it.last_change.is_old(file) && !only_writes(&it) && it.last_change.renew(file)
        };
        changed.retain(|handle| handle.upgrade().is_some_and(has_changed));
        let before = std::mem::replace(&mut self.changed, changed);
        let handles = before.iter().chain(&self.changed).filter_map(Weak::upgrade);
        let mut nodes: Vec<u64> = handles.filter_map(|it| node_to_read_again(shared, &it).ok()?).collect();
        nodes.sort_unstable();
        nodes.dedup();
        shared.leases.have_changed(shared, &nodes);
        for node in nodes {
            shared.tell_hosts(&pages_notice(node));
        }
    }
}

impl HomeView {
    /// Tells a host of all open files that have changed since the last look.
    pub(super) fn tell_changed_files(&self, connection: u64) {
        let shared = &self.shared;
        let Some(connection) = shared.connection(connection) else { return };
        let _looking = shared.looking.lock().unwrap_or_else(PoisonError::into_inner);
        let changed =
            shared.handles.regular().into_iter().filter(|it| it.last_change.is_old(it.file.as_fd()));
        // After an append, the position is the length that the host's kernel knows.
        let changed = changed.filter(|it| it.append.load(Ordering::Relaxed) || !only_writes(it));
        for node in changed.filter_map(|it| node_to_read_again(shared, &it).ok()?) {
            connection.send(&pages_notice(node));
        }
    }
}

fn only_writes(handle: &Handle) -> bool {
    fcntl(&handle.file, FcntlArg::F_GETFL).is_ok_and(|flags| flags & libc::O_ACCMODE == libc::O_WRONLY)
}

/// The notification that has a kernel drop its pages of a file.
pub fn pages_notice(node: u64) -> Vec<u8> {
    let mut notice = Reply::empty();
    // From the beginning, to the end.
    [node, 0, 0].into_iter().for_each(|word| notice.u64(word));
    notice.finish_notification(NOTIFY_INVAL_INODE).to_vec()
}

/// The node of a file that guests may have mapped for reading. One that they write through memory changes by their own doing.
fn node_to_read_again(shared: &Shared, handle: &Handle) -> Answer<Option<u64>> {
    let file = handle.file.as_fd();
    if shared.is_mapped(file) {
        return Ok(None);
    }
    let found = shared.devices.find(file)?;
    let key = Key::of(&found, 0);
    // A descriptor of `O_PATH` may be of any kind of file.
    let has_pages = found.device.cached && u32::from(found.st.stx_mode) & libc::S_IFMT == libc::S_IFREG;
    Ok(shared.nodes.number(&key).filter(|_| has_pages))
}
