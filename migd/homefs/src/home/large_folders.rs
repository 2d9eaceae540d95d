//! Chooses the next files of a folder, which may be too large for one notice (`foresight.rs`).
//!
//! `grep -r` takes files in the order of the folder's list, and `cat *` in that of their names. fts(3) sorts very large folders by
//! inode numbers, which is often the order of making too. Home takes the order in which the guest has left out the fewest files.

use std::time::{Duration, Instant};

use super::leases::Watch;
use crate::abi::Dirent;
use crate::foresight::Asked;

/// Most folders that are known at a time.
const MOST: usize = 8;
/// Time without a new part after which a folder is read anew.
const LASTS: Duration = Duration::from_secs(5);

struct File {
    /// The place of the file's entry in the list.
    at: usize,
    /// The questions that were answered for the file: a bit for each of [`LargeFolder::questions`].
    told: u32,
}

/// A folder whose files a guest takes one after the other.
pub struct LargeFolder {
    /// The node, and the watch with which the answers end.
    key: (u64, Option<Watch>),
    list: Vec<u8>,
    files: Vec<File>,
    /// The indices of the files, in each order.
    orders: [Vec<usize>; 3],
    questions: Vec<Asked>,
    /// The file for which the guest has asked last, and the order in which it seemed to go.
    last: Option<usize>,
    order: usize,
    used: Instant,
}

/// The large folders that were used last. A thread takes one out while it works on it.
#[derive(Default)]
pub struct LargeFolders(Vec<LargeFolder>);

impl LargeFolders {
    pub fn take(&mut self, key: (u64, Option<Watch>)) -> Option<LargeFolder> {
        self.0.retain(|folder| folder.used.elapsed() < LASTS);
        Some(self.0.remove(self.0.iter().position(|folder| folder.key == key)?))
    }

    pub fn put(&mut self, folder: LargeFolder) {
        self.0.retain(|other| other.key.0 != folder.key.0);
        self.0.truncate(MOST - 1);
        self.0.insert(0, folder);
    }
}

impl LargeFolder {
    /// Sorts a whole list of `struct fuse_dirent`.
    pub fn new(key: (u64, Option<Watch>), list: Vec<u8>) -> LargeFolder {
        let (mut entries, mut files, mut at) = (Vec::new(), Vec::new(), 0);
        for entry in Dirent::all(&list) {
            if !matches!(entry.name, b"." | b"..") {
                entries.push(entry);
                files.push(File { at, told: 0 });
            }
            at += entry.size();
        }
        let sorted = |compare: &dyn Fn(&Dirent<'_>, &Dirent<'_>) -> std::cmp::Ordering| {
            let mut order: Vec<usize> = (0..entries.len()).collect();
            order.sort_unstable_by(|&a, &b| compare(&entries[a], &entries[b]));
            order
        };
        let orders = [
            (0..entries.len()).collect(),
            sorted(&|a, b| a.name.cmp(b.name)),
            sorted(&|a, b| a.inode.cmp(&b.inode)),
        ];
        LargeFolder {
            key,
            list,
            files,
            orders,
            questions: Vec::new(),
            last: None,
            order: 0,
            used: Instant::now(),
        }
    }

    /// Notes that these questions have been answered up to a position in the list.
    pub fn was_told(&mut self, questions: &[Asked], position: u64) {
        let told = self.bits_of(questions);
        let ends_there =
            |file: &File| Dirent::all(&self.list[file.at..]).next().is_some_and(|it| it.next == position);
        let count = self.files.iter().position(ends_there).map_or(0, |last| last + 1);
        self.files[..count].iter_mut().for_each(|file| file.told |= told);
    }

    /// Calls `tell` for the file that `is_asked` and for the next ones, unless these questions were answered for them, until it
    /// returns `false`. Returns whether nothing is left to tell.
    pub fn go_on(
        &mut self,
        questions: &[Asked],
        is_asked: impl Fn(&Dirent<'_>) -> bool,
        tell: &mut dyn FnMut(Dirent<'_>) -> bool,
    ) -> bool {
        let wanted = self.bits_of(questions);
        let entry = |file: &File| Dirent::all(&self.list[file.at..]).next();
        let found = self.files.iter().position(|file| entry(file).is_some_and(|it| is_asked(&it)));
        // The name may be missing, or newer than the list.
        let asked = found.or(self.last).unwrap_or(0);
        let (order, from) = self.order_to(asked, wanted);
        let (before, behind) = self.orders[order].split_at(from);
        for &index in behind.iter().chain(before) {
            let file = &mut self.files[index];
            if file.told & wanted != wanted {
                if !entry(file).is_some_and(&mut *tell) {
                    break;
                }
                (file.told, self.used) = (file.told | wanted, Instant::now());
            }
        }
        (self.last, self.order) = (Some(asked), order);
        self.files.iter().all(|file| file.told & wanted == wanted)
    }

    /// The order in which the guest has most likely come to a file, and the file's place there.
    fn order_to(&self, asked: usize, wanted: u32) -> (usize, usize) {
        let judge = |(number, order): (usize, &Vec<usize>)| {
            let place = |file| order.iter().position(|&other| other == file).unwrap_or(0);
            let to = place(asked);
            let from = self.last.map(place).filter(|&from| from <= to).unwrap_or(0);
            let left_out =
                order[from..to].iter().filter(|&&file| self.files[file].told & wanted != wanted).count();
            // A guest that opens the file which it has just looked up shows no order.
            (left_out, number != self.order, number, to)
        };
        self.orders.iter().enumerate().map(judge).min().map_or((0, 0), |(.., number, to)| (number, to))
    }

    fn bits_of(&mut self, questions: &[Asked]) -> u32 {
        if self.questions.len() + questions.len() > u32::BITS as usize {
            self.questions.clear();
            self.files.iter_mut().for_each(|file| file.told = 0);
        }
        questions.iter().fold(0, |bits, question| {
            let known = self.questions.iter().position(|other| other == question);
            self.questions.extend(known.is_none().then(|| question.clone()));
            bits | 1 << known.unwrap_or(self.questions.len() - 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::{Reply, op};

    #[test]
    fn a_guest_waits_once_for_each_part_in_any_of_the_orders() {
        let names: Vec<String> = (0..1000).map(|n| format!("{:03}", n * 377 % 1000)).collect();
        let entry = |n: usize| Dirent {
            inode: n as u64 * 613 % 1000,
            next: n as u64 + 1,
            kind: 0,
            name: names[n].as_bytes(),
        };
        let mut list = Reply::empty();
        (0..1000).for_each(|n| entry(n).put(&mut list));
        let keys: [&dyn Fn(&usize) -> usize; 3] = [&|n| *n, &|n| n * 377 % 1000, &|n| n * 613 % 1000];
        for (key, first) in keys.into_iter().flat_map(|key| [(key, 0), (key, 450)]) {
            let mut guest: Vec<usize> = (0..1000).collect();
            guest.sort_by_key(key);
            let (mut folder, mut told, mut waits) =
                (LargeFolder::new((1, None), list.body().to_vec()), Vec::new(), 0);
            for wanted in guest[first..].iter().map(|&n| entry(n).inode) {
                if !told.contains(&wanted) {
                    let most = told.len() + 100;
                    waits += 1;
                    folder.go_on(&[(op::LOOKUP, Vec::new())], |it| it.inode == wanted, &mut |it| {
                        assert!(!told.contains(&it.inode), "no file comes twice");
                        (told.len() < most).then(|| told.push(it.inode)).is_some()
                    });
                }
            }
            assert!(waits <= if first == 0 { 10 } else { 7 }, "{waits} waits from file {first} on");
        }
    }
}
