//! Arithmetic of amounts. All of it saturates, since jobs outside of the queue may hold more than a node has.

use super::{Amount, KINDS};
use std::ops::{Add, AddAssign, Sub, SubAssign};

impl Amount {
    /// Whether `room` has at least as much of each resource.
    pub fn fits(&self, room: &Amount) -> bool {
        self.cpus <= room.cpus
            && self.memory <= room.memory
            && self.counted.iter().zip(&room.counted).all(|(wanted, there)| wanted <= there)
    }

    /// The smaller amount of each resource.
    pub fn min(self, other: Amount) -> Amount {
        self - (self - other)
    }

    /// The larger amount of each resource.
    pub fn max(self, other: Amount) -> Amount {
        self + (other - self)
    }

    /// Its CPUs and its counted resources, each of which counts as so many CPUs.
    pub(super) fn weight(&self, weights: &[u32; KINDS]) -> u64 {
        let counted =
            self.counted.iter().zip(weights).map(|(&count, &weight)| u64::from(count) * u64::from(weight));
        counted.fold(self.cpus.into(), u64::saturating_add)
    }

    /// Orders rooms for best fit. Counted resources come first, so that nodes with GPUs stay free for those who need them.
    pub(super) fn size(&self) -> (u64, u32, u64) {
        (self.counted.iter().map(|&count| u64::from(count)).sum(), self.cpus, self.memory)
    }
}

/// The CPUs of all rooms.
pub fn cpus(rooms: &[Amount]) -> u64 {
    rooms.iter().map(|room| u64::from(room.cpus)).sum()
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Amount) {
        self.cpus = self.cpus.saturating_add(other.cpus);
        self.memory = self.memory.saturating_add(other.memory);
        for (count, other) in self.counted.iter_mut().zip(other.counted) {
            *count = count.saturating_add(other);
        }
    }
}

impl SubAssign for Amount {
    fn sub_assign(&mut self, other: Amount) {
        self.cpus = self.cpus.saturating_sub(other.cpus);
        self.memory = self.memory.saturating_sub(other.memory);
        for (count, other) in self.counted.iter_mut().zip(other.counted) {
            *count = count.saturating_sub(other);
        }
    }
}

impl Add for Amount {
    type Output = Amount;

    fn add(mut self, other: Amount) -> Amount {
        self += other;
        self
    }
}

impl Sub for Amount {
    type Output = Amount;

    fn sub(mut self, other: Amount) -> Amount {
        self -= other;
        self
    }
}
