//! Has the kernel drop the names that it remembers, and the pages of open files, when their leases have ended.
//!
//! The kernel can do that only while nobody holds the folder, and a guest that holds one may be waiting for home. So a thread of
//! its own tells the kernel. Whoever is about to give a guest news takes a *ticket*, and waits until all names before it are
//! dropped.

use super::stat_cache::{Closure, StatCaches};
use crate::client::device::Device;
use crate::client::tree::Tree;
use crate::client::worker::Worker;
use crate::proto::fuse::{InHeader, InvalEntryOut, InvalInodeOut, notify};
use foldhash::HashMap;
use linux::proc::{self, status::Stat};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use zerocopy::IntoBytes;

/// `FUSE_EXPIRE_ONLY`: the kernel asks again for the name, and keeps the file if it is the same.
const EXPIRE_ONLY: u32 = 1;
/// Longest wait for the kernel. Only a file server that hangs at home keeps a folder held for longer.
const SETTLED_WITHIN: Duration = Duration::from_secs(5);
/// Longest time from a reply until its thread has taken it, on a busy node.
const TAKEN_WITHIN: Duration = Duration::from_secs(2);
/// The CPU time in which a thread has surely taken a reply, ns.
const TAKES_NS: u64 = 100_000;

/// A name with a time-out that is on its way to a thread.
struct Answered {
    unique: u64,
    place: (u64, Vec<u8>),
    at: Instant,
}

pub struct Dentries {
    device: Arc<Device>,
    stat_caches: Arc<StatCaches>,
    tree: Arc<Tree>,
    /// The kernel can be told to drop a name.
    is_able: AtomicBool,
    /// The numbers of the expiries that have been ordered and made. They change under `answered`'s lock.
    ordered: AtomicU64,
    made: AtomicU64,
    answered: Mutex<HashMap<i32, Answered>>,
    changed: Condvar,
    worker: Worker,
}

impl Dentries {
    pub fn new(device: Arc<Device>, stat_caches: Arc<StatCaches>, tree: Arc<Tree>) -> Dentries {
        let (is_able, ordered, made, answered, changed, worker) = Default::default();
        Dentries { device, stat_caches, tree, is_able, ordered, made, answered, changed, worker }
    }

    pub fn set_able(&self, is_able: bool) {
        self.is_able.store(is_able, SeqCst);
    }

    pub fn is_able(&self) -> bool {
        self.is_able.load(SeqCst)
    }

    /// Notes that a LOOKUP is answered with a time-out. Its thread sets that when it runs next, even after an expiry
    /// (`fuse_dentry_revalidate`, fs/fuse/dir.c).
    pub fn answered(&self, lookup: &InHeader, name: &[u8]) {
        let answered =
            Answered { unique: lookup.unique, place: (lookup.nodeid, name.to_vec()), at: Instant::now() };
        self.answered.lock().insert(lookup.tid(), answered);
    }

    /// Notes a request, whose thread has taken all earlier replies.
    pub fn asked(&self, header: &InHeader) {
        let mut answered = self.answered.lock();
        if answered.get(&header.tid()).is_some_and(|last| last.unique < header.unique) {
            answered.remove(&header.tid());
        }
    }

    pub fn forget_old_answers(&self) {
        self.answered.lock().retain(|_, last| last.at.elapsed() < TAKEN_WITHIN);
    }

    /// Has the kernel drop these names and the pages of these files, and learn the lengths of the `mapped` ones. A guest that uses the
    /// stat cache makes no request that could wait, so the stat cache is closed meanwhile.
    pub fn expire(self: &Arc<Self>, mut names: Vec<(u64, Vec<u8>)>, files: Vec<u64>, mapped: Vec<u64>) {
        names.retain(|_| self.is_able());
        if names.is_empty() && files.is_empty() && mapped.is_empty() {
            return;
        }
        let answered = self.answered.lock();
        let late = answered.iter().filter(|(_, last)| names.contains(&last.place));
        let late: Vec<(i32, u64, Instant)> = late.map(|(tid, last)| (*tid, last.unique, last.at)).collect();
        self.stat_caches.set(Closure::Names, true);
        let (ticket, dentries) = (self.ordered.fetch_add(1, SeqCst) + 1, Arc::clone(self));
        // Without the thread, each wait is in vain.
        self.worker.soon(move || {
            late.into_iter().for_each(|(tid, unique, at)| dentries.await_taken(tid, unique, at));
            for (parent, name) in names {
                let head = InvalEntryOut { parent, namelen: name.len() as u32, flags: EXPIRE_ONLY };
                dentries.device.notify(notify::INVAL_ENTRY, &[head.as_bytes(), &name, &[0]].concat());
            }
            for ino in files {
                dentries.device.notify(notify::INVAL_INODE, InvalInodeOut { ino, off: 0, len: 0 }.as_bytes());
            }
            mapped.into_iter().for_each(|node| _ = dentries.tree.renew(node, None));
            dentries.pass(ticket);
        });
    }

    /// Waits until a thread has taken the reply to this request: it has asked again, gone to sleep, or run for a while.
    fn await_taken(&self, tid: i32, unique: u64, answered_at: Instant) {
        let cpu_time = || {
            String::from_utf8(proc::read(tid, "schedstat").ok()?).ok()?.split(' ').next()?.parse::<u64>().ok()
        };
        let before = cpu_time();
        while self.answered.lock().get(&tid).is_some_and(|last| last.unique == unique)
            && answered_at.elapsed() < TAKEN_WITHIN
            && Stat::read(tid).is_ok_and(|stat| matches!(stat.field(3), Some("R" | "D")))
            && cpu_time().zip(before).is_some_and(|(now, before)| now < before + TAKES_NS)
        {
            std::thread::sleep(Duration::from_micros(50));
        }
    }

    fn pass(&self, ticket: u64) {
        let _answered = self.answered.lock();
        self.made.fetch_max(ticket, SeqCst);
        self.stat_caches.set(Closure::Names, !self.is_settled(self.ticket()));
        self.changed.notify_all();
    }

    /// The ticket for all names whose leases have ended so far.
    pub fn ticket(&self) -> u64 {
        self.ordered.load(SeqCst)
    }

    pub fn is_settled(&self, ticket: u64) -> bool {
        self.made.load(SeqCst) >= ticket
    }

    pub fn settle_within(&self, ticket: u64, limit: Duration) -> bool {
        if !self.is_settled(ticket) {
            self.changed.wait_while_for(&mut self.answered.lock(), |_| !self.is_settled(ticket), limit);
        }
        self.is_settled(ticket)
    }

    /// Waits until the kernel has dropped the names before a ticket. `false`: the wait was in vain, and nobody waits for them again.
    pub fn settle(&self, ticket: u64) -> bool {
        let is_settled = self.settle_within(ticket, SETTLED_WITHIN);
        if !is_settled {
            tracing::warn!("a guest may use an old name for a while, as another one holds its folder");
            self.pass(ticket);
        }
        is_settled
    }
}
