//! Guesses what guests want next of a file system that cannot be watched, for a glimpse (`glimpses.rs`).
//!
//! Each glimpse ends the one before, so it has to bring the folders on the guests' ways again. A walker gets the next files of its folder,
//! and more of them the more it has come to since the last glimpse. A wrong guess costs time only.

use std::collections::VecDeque;

use crate::abi::{Dirent, op};
use crate::foresight::Asked;
use crate::glimpse::{MOST, Name, Wanted, steps_of};

/// Most ways, folders and questions that are kept, and most names of a folder.
const WAYS: usize = 48;
const FOLDERS: usize = 32;
const QUESTIONS: usize = 4;
const NAMES: usize = 1 << 17;
/// The number of glimpses that bring a way or an answer after its last use.
const RENEWALS: u8 = 3;
/// A walker's next name is among so many.
const NEAR: usize = 3;
/// The number of files in a glimpse from which on the guests count as walkers.
const WALKING: usize = 8;

/// A folder in which guests have looked names up.
#[derive(Default)]
struct Folder {
    node: u64,
    /// The names in the order of the list, and their places by the order of their bytes. Empty: the list is not known.
    names: Vec<Vec<u8>>,
    sorted: Vec<usize>,
    /// The last name, and the places behind it in both orders.
    last: Vec<u8>,
    next: (usize, usize),
    goes_by_bytes: bool,
}

impl Folder {
    /// Notes a look-up, and returns whether a walker would have made it next.
    fn comes_to(&mut self, name: &[u8]) -> bool {
        if self.last == name {
            return false;
        }
        let last = std::mem::replace(&mut self.last, name.to_vec());
        if self.sorted.len() < self.names.len() {
            self.sorted.extend(self.sorted.len()..self.names.len());
            self.sorted.sort_by_key(|place| &self.names[*place]);
        }
        let Ok(rank) = self.sorted.binary_search_by_key(&name, |place| &self.names[*place]) else {
            return self.names.is_empty() && !last.is_empty() && *last < *name;
        };
        let place = self.sorted[rank];
        let (in_list, by_bytes) = (place.wrapping_sub(self.next.0), rank.wrapping_sub(self.next.1));
        self.next = (place + 1, rank + 1);
        if in_list != by_bytes {
            self.goes_by_bytes = in_list >= NEAR.min(by_bytes);
        }
        in_list.min(by_bytes) < NEAR
    }

    fn next_names(&self, count: usize) -> Vec<Name> {
        let name = |step| match self.goes_by_bytes {
            true => self.names.get(*self.sorted.get(self.next.1 + step)?),
            false => self.names.get(self.next.0 + step),
        };
        (0..count).map_while(name).map(|name| (self.node, name.clone())).collect()
    }
}

/// The guests' recent requests.
#[derive(Default)]
pub struct Guesses {
    /// The names that have led to folders, with these folders and the renewals that are left.
    ways: Vec<(Name, u64, u8)>,
    questions: Vec<(Asked, u8)>,
    /// The folders in which a name was tried that was missing in another one, as on a compiler's search path, and their renewals.
    searched: Vec<(u64, u8)>,
    /// The last name that was missing, and whether it is another one than before, or in another folder.
    missed: Name,
    has_missed_anew: bool,
    /// The folder of the last look-up comes first.
    folders: VecDeque<Folder>,
    /// Whether a walker would have made that look-up, until its answer comes.
    is_next: bool,
    /// The number of files to which walkers have come since the last glimpse, and the number that this one was to have.
    walked: usize,
    count: usize,
    /// The guests have read a list since they last opened a folder.
    has_listed: bool,
}

impl Guesses {
    fn folder(&mut self, node: u64) -> &mut Folder {
        let known = self.folders.iter().position(|it| it.node == node).and_then(|at| self.folders.remove(at));
        self.folders.truncate(FOLDERS - 1);
        self.folders.push_front(known.unwrap_or_else(|| Folder { node, ..Folder::default() }));
        &mut self.folders[0]
    }

    /// Notes a LOOKUP.
    pub fn looks_up(&mut self, folder: u64, name: &[u8]) {
        self.is_next = self.folder(folder).comes_to(name);
        if self.missed.1 == name && self.missed.0 != folder {
            self.searched.retain(|(other, _)| *other != folder);
            self.searched.truncate(FOLDERS - 1);
            self.searched.push((folder, RENEWALS));
        }
    }

    /// Notes that a LOOKUP has found nothing.
    pub fn missed(&mut self, folder: u64, name: &[u8]) {
        self.has_missed_anew = self.missed.0 != folder || self.missed.1 != name;
        self.missed = (folder, name.to_vec());
    }

    /// Notes that a LOOKUP has found a node.
    pub fn found(&mut self, above: u64, name: &[u8], node: u64, is_folder: bool) {
        self.walked += usize::from(std::mem::take(&mut self.is_next) && !is_folder);
        if let Some(way) = self.ways.iter_mut().find(|((of, its), ..)| *of == above && its == name) {
            (way.1, way.2) = (node, RENEWALS);
        } else if is_folder {
            self.ways.drain(..self.ways.len().saturating_sub(WAYS - 1));
            self.ways.push(((above, name.to_vec()), node, RENEWALS));
        }
    }

    /// Notes a question about extended attributes.
    pub fn asks(&mut self, opcode: u32, body: &[u8]) {
        self.questions.retain(|((kind, its), _)| (*kind, &its[..]) != (opcode, body));
        self.questions.truncate(QUESTIONS - 1);
        self.questions.insert(0, ((opcode, body.to_vec()), RENEWALS));
    }

    /// Notes a part of a folder's list, which begins at `position`.
    pub fn listed(&mut self, node: u64, position: u64, entries: &[u8]) {
        self.has_listed = true;
        let folder = self.folder(node);
        if position == 0 || folder.names.len() >= NAMES {
            *folder = Folder { node, ..Folder::default() };
        }
        let names =
            Dirent::all(entries).map(|entry| entry.name).filter(|name| !matches!(*name, b"." | b".."));
        folder.names.extend(names.map(<[u8]>::to_vec));
    }

    /// The glimpse that is to come with a request. `path`: the name of a LOOKUP, and the rest of its path.
    pub fn wanted(&mut self, opcode: u32, node: u64, (name, rest): (&[u8], &[u8])) -> Wanted {
        let walked = std::mem::take(&mut self.walked);
        // The next open ends the glimpse, so one that comes with an open has to last for as many files as the last one.
        self.count = MOST.min(if opcode == op::OPEN { walked } else { (self.count * 3 / 4).max(4 * walked) });
        let mut wanted = Wanted {
            rest: rest.to_vec(),
            ways: self.ways.iter().map(|(name, ..)| name.clone()).collect(),
            questions: self.questions.iter().map(|(asked, _)| asked.clone()).collect(),
            ..Wanted::default()
        };
        let count = self.count;
        match opcode {
            op::OPENDIR => wanted.list = std::mem::take(&mut self.has_listed).then_some(count as u32),
            op::OPEN => {
                wanted.files = self.folders.front().map(|it| it.next_names(count)).unwrap_or_default()
            }
            _ => match self.last_folder(node, name, rest).filter(|folder| !folder.names.is_empty()) {
                Some(folder) => wanted.files = folder.next_names(count),
                None if count >= WALKING || walked > 0 && self.is_next => wanted.list = Some(count as u32),
                None => {}
            },
        }
        if opcode == op::LOOKUP {
            let again = steps_of(rest).chain([name]).find(|step| *step == self.missed.1);
            let sought = again.or(steps_of(rest).next_back()).unwrap_or(name);
            wanted.ways.extend(self.searched.iter().map(|(folder, _)| (*folder, sought.to_vec())));
            // The first folders of a long search are needed again after its end.
            if again.is_some() && std::mem::take(&mut self.has_missed_anew) {
                return wanted;
            }
        }
        let is_renewed = |left: &mut u8| std::mem::replace(left, *left - 1) > 1;
        self.ways.retain_mut(|(.., left)| is_renewed(left));
        self.searched.retain_mut(|(_, left)| is_renewed(left));
        self.questions.retain_mut(|(_, left)| is_renewed(left));
        wanted
    }

    /// The folder that has the last name of a path, if the guests have been there lately.
    fn last_folder<'a>(&self, mut node: u64, mut name: &'a [u8], rest: &'a [u8]) -> Option<&Folder> {
        for next in steps_of(rest) {
            node = self.ways.iter().find(|((of, its), ..)| *of == node && its == name)?.1;
            name = next;
        }
        self.folders.iter().find(|folder| folder.node == node)
    }
}
