//! Remembers the kind of each mapping from one round to the next.
//!
//! A process may unmap memory and map something else in its place during a round. The new pages then reach the old
//! mapping at the target, and are lost with it when the next round reports the new mapping. If that mapping is
//! tracked already and its pages are armed, only a comparison with the last round reveals it.

use super::mapping_kind::Kind;
use crate::image::{Backing, Vma};

/// Range and memory of a mapping. They decide whether a target can keep its pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    start: u64,
    end: u64,
    memory: Memory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Memory {
    Anonymous,
    Huge,
    /// Device and inode number of the file, and the address at which its first byte would be mapped.
    File(u64, u64, u64),
    Other,
}

impl Place {
    /// The place of a mapping of this kind.
    pub fn of(vma: &Vma, kind: Kind) -> Place {
        let memory = match (&vma.backing, kind) {
            (Backing::Anon, Kind::Anonymous | Kind::Reported) => Memory::Anonymous,
            (Backing::Anon, _) => Memory::Huge,
            (Backing::File(file), Kind::Own) => {
                Memory::File(file.dev, file.ino, vma.start.wrapping_sub(file.offset))
            }
            _ => Memory::Other,
        };
        Place { start: vma.start, end: vma.end, memory }
    }

    /// The range of the mapping, if it is private anonymous memory of ordinary pages.
    pub fn anonymous(&self) -> Option<(u64, u64)> {
        (self.memory == Memory::Anonymous).then_some((self.start, self.end))
    }
}

/// Ranges that hold other memory than in the round before, in rising order. Both lists are in rising order.
pub fn replaced(before: &[Place], now: &[Place]) -> Vec<(u64, u64)> {
    let mut out: Vec<(u64, u64)> = Vec::new();
    let mut before = before.iter().peekable();
    for place in now {
        while before.next_if(|old| old.end <= place.start).is_some() {}
        let mut rest = before.clone();
        while let Some(old) = rest.next_if(|old| old.start < place.end) {
            if old.memory == place.memory {
                continue;
            }
            let (start, end) = (old.start.max(place.start), old.end.min(place.end));
            match out.last_mut() {
                Some(last) if last.1 == start => last.1 = end,
                _ => out.push((start, end)),
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_took_the_place_of_something_else_is_found() {
        let place = |start, end, memory| Place { start, end, memory };
        let file = Memory::File(1, 7, 0);
        let before = [
            place(1, 4, Memory::Anonymous),
            place(4, 8, file),
            place(8, 9, Memory::Other),
            place(12, 14, Memory::Anonymous),
        ];
        assert_eq!(replaced(&before, &before), []);
        assert_eq!(replaced(&[], &before), []);
        // The first mapping has grown over its neighbours, and the second one has moved within its file.
        let now = [place(2, 12, Memory::Anonymous), place(13, 14, Memory::File(1, 7, 1))];
        assert_eq!(replaced(&before, &now), [(4, 9), (13, 14)]);
        assert_eq!(replaced(&[place(4, 8, file)], &[place(5, 6, Memory::File(1, 7, 1))]), [(5, 6)]);
    }
}
