//! Guests that walk through folders: `find`, `git status`, `grep -r`, `tar`.
//!
//! Such a guest would wait for home once or twice for each file. So one request asks for the next files of the folder as
//! well (`foresight.rs`). A compiler that picks a few headers out of hundreds would lose by that. The host therefore
//! tries it now and then, and goes on as long as the guests use a third of what has come.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashMap;

use super::closed::CONFIRMED;
use crate::abi::{WITH_ORDERS, op};

/// Files that are asked for at once: in a trial, and for guests that use them.
const FEW: u32 = 32;
pub const MANY: u32 = 128;
/// Requests that go home before the first trial, and most requests between two trials.
const FIRST_TRIAL: u32 = 24;
const SELDOM: u32 = 512;
/// Requests about one folder before a trial is made there.
const IN_ONE_FOLDER: u32 = 4;
/// Time after which a folder is begun anew. The files that were opened in it are of no use after that.
const LASTS: Duration = CONFIRMED;
/// Most folders of which something is known. Beyond them, all are forgotten.
const MOST: usize = 1024;

struct Folder {
    /// The position of the next files. `None`: they are on their way, or there are no more.
    next: Option<u64>,
    asked: u32,
    since: Instant,
}

/// The walk as one kind of request shows it.
#[derive(Default)]
struct Walk {
    folders: HashMap<u64, Folder>,
    /// Files that have come unasked, and those that were used. Old ones count less.
    came: f32,
    used: f32,
    /// Requests since the last trial, and trials in a row.
    asked: u32,
    trials: u32,
}

impl Walk {
    /// Notes a request that goes home. Returns the position and the number of the files that are to come with it.
    fn ask(&mut self, folder: u64, version: u32) -> Option<(u64, u32)> {
        self.make_room();
        let new = || Folder { next: Some(0), asked: 0, since: Instant::now() };
        let folder = self.folders.entry(folder).or_insert_with(new);
        if folder.since.elapsed() > LASTS {
            *folder = new();
        }
        (folder.asked, self.asked) = (folder.asked + 1, self.asked.saturating_add(1));
        let pays = self.used * 3.0 > self.came;
        // An older home begins with the folder's first files, which a late trial would get in vain.
        let is_in_time =
            folder.asked == IN_ONE_FOLDER || folder.asked > IN_ONE_FOLDER && version >= WITH_ORDERS;
        let is_due = self.asked >= SELDOM.min(FIRST_TRIAL << self.trials.min(8)) && is_in_time;
        // In one large folder, the trials have to catch up with the guest.
        let catches_up = folder.asked >= MANY && folder.asked.is_multiple_of(FEW);
        let position = folder.next.take_if(|_| pays || is_due || catches_up)?;
        let weight = if pays { 0.875 } else { 0.25 };
        (self.came, self.used, folder.since) = (self.came * weight + 1.0, self.used * weight, Instant::now());
        if position == 0 {
            // The files that the guest has asked for already come too.
            self.used += folder.asked.min(IN_ONE_FOLDER) as f32 - 1.0;
        }
        if pays || is_due {
            (self.asked, self.trials) = (0, if pays { 0 } else { self.trials + 1 });
        }
        let count = if pays || catches_up { MANY } else { FEW };
        Some((position, count))
    }

    fn have_come(&mut self, folder: u64, next: u64, count: u32) {
        self.came += count as f32;
        self.make_room();
        let asked = self.folders.get(&folder).map_or(0, |folder| folder.asked);
        self.folders.insert(
            folder,
            Folder { next: Some(next).filter(|&next| next != 0), asked, since: Instant::now() },
        );
    }

    fn make_room(&mut self) {
        if self.folders.len() >= MOST {
            self.folders.clear();
        }
    }
}

/// The guests' walks.
#[derive(Default)]
pub struct Walks {
    lookups: Mutex<Walk>,
    opens: Mutex<Walk>,
}

impl Walks {
    fn of(&self, opcode: u32) -> MutexGuard<'_, Walk> {
        let walk = if opcode == op::OPEN { &self.opens } else { &self.lookups };
        walk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a guest opens a folder, which is how a walk through it begins. The files of an earlier walk are used up.
    pub fn begin_anew(&self, folder: u64) {
        let mut walk = self.of(op::OPEN);
        if walk.folders.get(&folder).is_some_and(|known| known.next.is_none()) {
            walk.folders.remove(&folder);
        }
    }

    /// Notes that the names have ended that came of these folders (u64 each).
    pub fn changed(&self, folders: &[u8]) {
        let mut walk = self.of(op::LOOKUP);
        for folder in folders.as_chunks().0.iter().copied().map(u64::from_le_bytes) {
            walk.folders.entry(folder).and_modify(|known| known.next = Some(0));
        }
    }

    /// Notes that a guest has used an answer that came unasked.
    pub fn used(&self, opcode: u32) {
        let mut walk = self.of(opcode);
        // Files that have come for other reasons must not pay for long.
        walk.used = (walk.used + 1.0).min(walk.came + FEW as f32);
    }

    /// Notes a request that goes home. Returns the position and the number of the files that are to come with it.
    pub fn ask(&self, opcode: u32, folder: u64, version: u32) -> Option<(u64, u32)> {
        self.of(opcode).ask(folder, version)
    }

    /// Notes that answers of this kind have come up to the position `next`, `count` of them for [`Walks::ask`].
    pub fn have_come(&self, opcode: u32, folder: u64, next: u64, count: u32) {
        self.of(opcode).have_come(folder, next, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests that go home and files that come unasked, for a guest that wants every `step`th of 100 files in 200 folders.
    fn cost(step: usize, version: u32) -> (u32, u32) {
        let (mut walk, mut requests, mut files) = (Walk::default(), 0, 0);
        for folder in 0..200 {
            let mut known = 0;
            for file in (0..100).step_by(step) {
                if file < known {
                    walk.used += 1.0;
                    continue;
                }
                requests += 1;
                if let Some((from, count)) = walk.ask(folder, version) {
                    let from = if version >= WITH_ORDERS { file } else { from };
                    known = 100.min(from + u64::from(count));
                    files += (known - from) as u32;
                    walk.have_come(folder, known % 100, (known - from) as u32);
                }
            }
        }
        (requests, files)
    }

    #[test]
    fn a_walker_asks_seldom_and_others_get_little_that_they_do_not_want() {
        for version in [WITH_ORDERS - 1, WITH_ORDERS] {
            let (all, some) = (cost(1, version), cost(10, version));
            assert!(all.0 < 1000, "{all:?} for 20,000 files");
            assert!(some.1 < 400, "{some:?} for 2,000 files");
        }
    }
}
