//! Finds pages that a running process has in common with its parent, and that the target has of the parent already.
//!
//! A fork copies no page until one of both processes writes to it. Until then both page tables name one frame, and its
//! contents do not change. If the parent's page is still armed, the target has got these contents since.

use crate::ranges::Ranges;
use linux::mapping::PAGE;
use linux::proc;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Largest number of entries that are read at a time.
const BATCH: u64 = 4096;

/// The parent of a process that is followed, and what the target has of the parent.
#[derive(Debug)]
pub struct Parent {
    tables: [File; 2],
    given: Ranges,
}

impl Parent {
    /// `given`: ranges of the parent's memory whose contents the target has. Of a page that was written since, it may
    /// have older contents.
    pub fn of(pid: i32, parent: i32, given: Ranges) -> io::Result<Parent> {
        let open = |pid: i32| File::open(format!("/proc/{}/pagemap", proc::live_tid(pid)));
        Ok(Parent { tables: [open(pid)?, open(parent)?], given })
    }

    /// Splits a range into parts: start, end, and whether the pages are the parent's. If that cannot be found out, they
    /// are not.
    pub(super) fn split(&self, start: u64, end: u64) -> Vec<(u64, u64, bool)> {
        let (mut parts, mut at): (Vec<(u64, u64, bool)>, u64) = (Vec::new(), start);
        let mut add = |start: u64, end: u64, is_common: bool| match parts.last_mut() {
            Some(last) if last.2 == is_common => last.1 = end,
            _ if start < end => parts.push((start, end, is_common)),
            _ => {}
        };
        for (from, to) in self.given.parts(start, end) {
            add(at, from, false);
            for some in (from..to).step_by((BATCH * PAGE) as usize) {
                let until = to.min(some + BATCH * PAGE);
                match self.entries(some, until) {
                    Ok([own, theirs]) => {
                        for (page, (own, theirs)) in
                            (some..).step_by(PAGE as usize).zip(own.into_iter().zip(theirs))
                        {
                            add(page, page + PAGE, is_common(own, theirs));
                        }
                    }
                    Err(_) => add(some, until, false),
                }
            }
            at = to;
        }
        add(at, end, false);
        parts
    }

    /// The entries of a range in both page tables.
    fn entries(&self, start: u64, end: u64) -> io::Result<[Vec<u64>; 2]> {
        let read = |table: &File| -> io::Result<Vec<u64>> {
            let mut bytes = vec![0; ((end - start) / PAGE * 8) as usize];
            table.read_exact_at(&mut bytes, start / PAGE * 8)?;
            Ok(bytes.as_chunks().0.iter().map(|entry| u64::from_ne_bytes(*entry)).collect())
        };
        Ok([read(&self.tables[0])?, read(&self.tables[1])?])
    }
}

/// Whether two entries (Documentation/admin-guide/mm/pagemap.rst) name one private frame that the parent has not written
/// since it was armed.
fn is_common(own: u64, theirs: u64) -> bool {
    const PRESENT: u64 = 1 << 63;
    const OF_FILE: u64 = 1 << 61;
    const ARMED: u64 = 1 << 57;
    const FRAME: u64 = (1 << 55) - 1;
    let is_private = own & (PRESENT | OF_FILE) == PRESENT && theirs & (PRESENT | OF_FILE) == PRESENT;
    is_private && theirs & ARMED != 0 && own & FRAME != 0 && own & FRAME == theirs & FRAME
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_frame_that_the_parent_has_not_written_is_common() {
        let (present, of_file, armed) = (1 << 63, 1 << 61, 1 << 57);
        assert!(is_common(present | 0x1234, present | armed | 0x1234));
        for (own, theirs) in [
            (present | 0x1234, present | 0x1234),
            (present | 0x1234, present | armed | 0x1235),
            (present | of_file | 0x1234, present | of_file | armed | 0x1234),
            // The frames are hidden, or in swap.
            (present, present | armed),
            (1 << 62 | 0x1234, 1 << 62 | armed | 0x1234),
        ] {
            assert!(!is_common(own, theirs), "{own:x} {theirs:x}");
        }
    }

    #[test]
    fn what_the_target_lacks_of_the_parent_is_not_common() {
        let pid = std::process::id() as i32;
        let parent = Parent::of(pid, pid, Ranges::default()).expect("opens");
        assert_eq!(parent.split(0x1000, 0x9000), [(0x1000, 0x9000, false)]);
        let given = [(0x2000, 0x3000)].into_iter().collect();
        let parent = Parent::of(pid, pid, given).expect("opens");
        assert_eq!(parent.split(0x1000, 0x9000), [(0x1000, 0x9000, false)], "nothing is mapped there");
    }
}
