//! Lets guests that call stat(2) often answer it themselves.
//!
//! The attributes that are leased are shown in a stat cache ([`linux::stat_cache`]). A guest that finds the kernel's attributes of a file
//! there needs no request, and is not held. A guest gets the stat cache when one place of its code has made many calls that the stat cache could
//! have answered.

use crate::proto::Stat;
use foldhash::HashMap;
use linux::stat_cache::{Attributes, StatCache, StatEntry};
use parking_lot::Mutex;
use std::sync::Arc;

/// Calls from one place after which the stat cache is offered. The freeze for that costs as much as they did. Other processes may
/// have the same place, so the offer is made again whenever the number has doubled.
const OFTEN: u32 = 32;
/// Most places whose calls are counted. Beyond them, all are forgotten.
const MOST_PLACES: usize = 1024;

/// A reason why guests are not to use the stat cache.
#[derive(Debug, Clone, Copy)]
pub enum Closure {
    /// A name that the kernel remembers may lead to another file by now.
    Names = 1,
    /// The last stat(2) was of a file that is not leased. A guest that tries the stat cache in vain looks its path up twice.
    InVain = 2,
    /// Home tells of no changes any more.
    Stopped = 4,
}

#[derive(Default)]
struct State {
    stat_cache: Option<Arc<StatCache>>,
    closures: u8,
    /// Calls by the address behind their instruction.
    calls: HashMap<u64, u32>,
}

/// The stat cache of a sandbox, if it has one.
#[derive(Default)]
pub struct StatCaches(Mutex<State>);

impl StatCaches {
    pub fn stat_cache(&self) -> Option<Arc<StatCache>> {
        self.0.lock().stat_cache.clone()
    }

    /// Makes a stat cache, unless there is one.
    pub fn put_up(&self, stat_cache: StatCache) -> Arc<StatCache> {
        let mut state = self.0.lock();
        stat_cache.set_open(state.closures == 0);
        Arc::clone(state.stat_cache.get_or_insert_with(|| Arc::new(stat_cache)))
    }

    /// Closes the stat cache for good. Returns whether there was one.
    pub fn end(&self) -> bool {
        let mut state = self.0.lock();
        state.calls.clear();
        state.stat_cache.take().inspect(|stat_cache| stat_cache.set_open(false)).is_some()
    }

    pub fn show(&self, stat: &Stat) {
        if let Some(stat_cache) = &self.0.lock().stat_cache {
            stat_entry_of(stat).inspect(|entry| stat_cache.show(entry));
        }
    }

    pub fn hide(&self, stat: &Stat) {
        if let Some(stat_cache) = &self.0.lock().stat_cache {
            stat_entry_of(stat).inspect(|entry| stat_cache.hide(entry));
        }
    }

    /// Says whether a reason holds.
    pub fn set(&self, closure: Closure, holds: bool) {
        let mut state = self.0.lock();
        state.closures = state.closures & !(closure as u8) | if holds { closure as u8 } else { 0 };
        state.stat_cache.as_ref().inspect(|stat_cache| stat_cache.set_open(state.closures == 0));
    }

    /// Counts a call that the stat cache could have answered. Returns whether the stat cache is to be offered.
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

fn stat_entry_of(stat: &Stat) -> Option<StatEntry> {
    let (Stat { links, owner, size, blocks, .. }, time) =
        (*stat, |(seconds, nanoseconds)| (seconds as u64, nanoseconds));
    let (inode, mode, changed, modified) =
        (stat.shown_inode, stat.mode as u16, time(stat.changed), time(stat.modified));
    let is_plain = matches!(stat.kind(), libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK) && !stat.is_stream;
    let file = Attributes { inode, mode, links, owner, size, blocks, changed, modified };
    StatEntry::new(&file, stat.device, stat.inode).filter(|_| is_plain)
}
