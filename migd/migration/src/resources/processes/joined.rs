//! Tells home which processes share writable memory. They cannot part, so the balancer must not bring them home for that.

use crate::stay::guests::Guests;
use linux::proc;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;
use wire::session::ToHome;

/// The pause after a look, in times of its duration.
const PAUSE: u32 = 100;

/// The last look at the processes. It ends with what home knows, and the earliest time of the next one.
#[derive(Default)]
pub struct Joined(Option<JoinHandle<(BTreeSet<i32>, Instant)>>);

impl Joined {
    /// Looks at the processes on another thread: their mappings are locked while they wait for some answers of home's.
    pub fn tell(&mut self, guests: &Guests) {
        let known: Vec<(i32, i32)> = guests.known.iter().map(|guest| (guest.inside, guest.pid)).collect();
        let local_children = guests.local_children().into_iter().map(|found| (found.ids.pid, found.pid));
        let all: Vec<(i32, i32)> = local_children.chain(known).collect();
        if all.len() < 2 || self.0.as_ref().is_some_and(|look| !look.is_finished()) {
            return;
        }
        let (told, due) =
            self.0.take().and_then(|look| look.join().ok()).unwrap_or((BTreeSet::new(), Instant::now()));
        let stay = Arc::clone(&guests.stay);
        let look = move || {
            let begun = Instant::now();
            if begun < due {
                return (told, due);
            }
            let now = joined(
                all.into_iter().filter_map(|(inside, pid)| Some((inside, proc::read(pid, "maps").ok()?))),
            );
            if now != told {
                stay.tell(&ToHome::Joined(now.clone()));
            }
            (now, begun + begun.elapsed() * PAUSE)
        };
        self.0 = linux::threads::spawn("joined", look).ok();
    }
}

/// The processes that write to the same shared mapping as another one, by the texts of their `/proc/PID/maps`.
fn joined(all: impl Iterator<Item = (i32, Vec<u8>)>) -> BTreeSet<i32> {
    let mut writers: BTreeMap<Vec<u8>, BTreeSet<i32>> = BTreeMap::new();
    for (pid, maps) in all {
        for line in maps.split(|&byte| byte == b'\n') {
            let mut words = line.split(|&byte| byte == b' ');
            if let (Some([_, b'w', _, b's']), Some(device), Some(inode)) =
                (words.nth(1), words.nth(1), words.next())
                && !may_be_semaphore(line)
            {
                writers.entry([device, inode].join(&b' ')).or_default().insert(pid);
            }
        }
    }
    writers.into_values().filter(|pids| pids.len() > 1).flatten().collect()
}

/// Whether a line of `maps` may show a POSIX semaphore. One that has a name at home is known here only by a handle.
fn may_be_semaphore(line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    (text.contains("/dev/shm/sem.") || text.contains(" /.migd-"))
        && proc::maps::parse(line).iter().any(|vma| vma.end - vma.start == 1 << linux::mapping::PAGE_SHIFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writers_of_one_shared_file_are_joined() {
        let all = [
            (1, "rw-s", 7),
            (2, "rw-s", 7),
            (3, "rw-s", 8),
            (3, "rw-s", 8),
            (4, "r--s", 9),
            (5, "r--s", 9),
            (6, "rw-p", 7),
        ];
        let maps = all.map(|(pid, rights, inode)| {
            (pid, format!("1000-2000 {rights} 0000 00:01 {inode}   /x\n").into_bytes())
        });
        assert_eq!(joined(maps.into_iter()), [1, 2].into());
    }
}
