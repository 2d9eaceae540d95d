//! The counts on which [prefetching](super::prefetch) rests.

/// The entries that a miss pays for, and those that a use pays for.
const FOR_MISS: usize = 4;
const FOR_USE: usize = 2;
/// Most credit, which is what comes in vain after a walk.
const MOST_CREDIT: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    LookUp,
    Open,
}

/// The number of entries that may be prefetched, for each [`Kind`].
#[derive(Default)]
pub struct Credit([usize; 2]);

impl Credit {
    pub fn note_use(&mut self, kind: Kind) {
        self.add(kind, FOR_USE);
    }

    /// Returns the credit that there is then.
    pub fn note_miss(&mut self, kind: Kind) -> usize {
        self.add(kind, FOR_MISS)
    }

    pub fn spend(&mut self, kind: Kind, entries: usize) {
        self.0[kind as usize] -= entries;
    }

    fn add(&mut self, kind: Kind, entries: usize) -> usize {
        self.0[kind as usize] = (self.0[kind as usize] + entries).min(MOST_CREDIT);
        self.0[kind as usize]
    }
}

/// The misses in a folder.
#[derive(Default)]
pub struct Misses {
    /// For each [`Kind`]: their number, and the bytes of the list that have been prefetched.
    pub kinds: [(usize, usize); 2],
    pub lost_lists: u32,
}

impl Misses {
    pub fn lose_list(&mut self) {
        *self = Misses { lost_lists: (self.lost_lists + 1).min(20), ..Misses::default() };
    }
}
