//! Decides how far home goes ahead of a guest that walks through a tree, and what it tells of each file (`home/tree_walk.rs`).
//!
//! Most folders have few files, so a guest that waited for each folder would spend its time waiting. Each folder that came
//! ahead and is used pays for three more. Home answers the questions that the guest asks of a third of the files.

use linux::sorting::Sorting;
use std::cmp::Reverse;
use std::time::Instant;

use foldhash::{HashMap, HashSet};

use super::closed::{CONFIRMED, UNASKED};
use crate::abi::op;
use crate::foresight::{Asked, MOST_QUESTIONS, Part, Wish};

/// Credit, in folders: for one that a guest has waited for, for one that came ahead and was used, and at most.
const FOR_WAITING: f32 = 0.34;
const FOR_USE: f32 = 3.0;
const MOST_CREDIT: f32 = 64.0;
/// Least credit for a wish that no guest waits for.
const WORTH_A_WISH: f32 = 8.0;
/// Names that are ahead of the guest, below which home is to go on. A folder counts as several, and so do contents of more bytes.
const LOW: u32 = 256;
const FOLDER: u32 = 4;
const BYTES_OF_A_NAME: usize = 16 << 10;
/// Number of names after which the older ones count half.
const HALF_LIFE: u32 = 512;
/// Extended attributes are cheap, and some are asked only of folders. So they come ahead after this many questions.
const FEW_TIMES: u32 = 8;
/// Most folders of which something is known.
const MOST: usize = 4096;

/// The guests' walk.
#[derive(Default)]
pub struct TreeWalk {
    /// Threads that have opened folders.
    threads: HashSet<u32>,
    /// The time at which a guest last came to a new folder.
    last: Option<Instant>,
    /// Folders to which guests have come, and recent numbers of them and of their files.
    entered: HashSet<u64>,
    newest: u64,
    folders: u32,
    files: u32,
    /// Questions about these files, and how often they were asked.
    habits: Vec<(Asked, u32)>,
    /// Folders that were wished for a second time.
    repeated: HashSet<u64>,
    /// The bodies of the last OPENDIR, and of the usual one.
    last_open: Option<Vec<u8>>,
    opens_folders: Option<Vec<u8>>,
    /// Folders that have come ahead, with their numbers of files, the names for which they count, and their times.
    stock: HashMap<u64, (u32, u32, Instant)>,
    ahead: u32,
    /// The last folder that was taken from the stock.
    taken: u64,
    credit: f32,
    /// Home knows further folders, and works on no wish.
    can_go_on: bool,
}

impl TreeWalk {
    /// Notes the first request of its kind about a file in a folder, or the folder's OPENDIR.
    pub fn note(&mut self, thread: u32, folder: u64, opcode: u32, body: &[u8]) {
        // The next program of a script has other habits.
        let is_new = opcode == op::OPENDIR && self.threads.insert(thread);
        if is_new || self.last.is_some_and(|last| last.elapsed() > CONFIRMED) {
            let threads =
                Some(std::mem::take(&mut self.threads)).filter(|all| all.len() < MOST).unwrap_or_default();
            *self = TreeWalk { threads, ..TreeWalk::default() };
        }
        if let Some((files, names, came)) = self.stock.remove(&folder) {
            self.ahead = self.ahead.saturating_sub(names);
            self.taken = folder;
            self.enter(folder, if came.elapsed() < UNASKED { FOR_USE } else { 0.0 });
            self.files += files;
        }
        if opcode == op::OPENDIR {
            // Walkers open the folders of their command line in another way.
            if self.last_open.replace(body.to_vec()).is_none_or(|last| last == body) {
                self.opens_folders = Some(body.to_vec());
            }
        } else if self.entered.contains(&folder) {
            let is_full = self.habits.len() >= 2 * MOST_QUESTIONS;
            match self.habits.iter_mut().find(|(asked, _)| asked.0 == opcode && asked.1 == body) {
                Some((_, count)) => *count = count.saturating_add(1),
                None if is_full => {}
                None => self.habits.push(((opcode, body.to_vec()), 1)),
            }
        }
    }

    /// Notes that a thread starts another program. A shell lists a folder for a pattern, and then becomes the walker.
    pub fn executes(&mut self, thread: u32) {
        self.threads.remove(&thread);
    }

    fn enter(&mut self, folder: u64, credit: f32) {
        if self.folders + self.files > HALF_LIFE {
            (self.folders, self.files) = (self.folders / 2, self.files / 2);
            self.habits.iter_mut().for_each(|(_, count)| *count /= 2);
            self.habits.retain(|(_, count)| *count > 0);
        }
        if self.entered.len() >= MOST {
            self.entered.clear();
            self.repeated.clear();
        }
        if self.entered.insert(folder) {
            self.newest = folder;
        }
        self.folders += 1;
        self.credit = MOST_CREDIT.min(self.credit + credit);
        self.last = Some(Instant::now());
    }

    /// Completes the wish of a guest that waits for a folder.
    pub fn complete(&mut self, wish: &mut Wish, is_opened: bool) {
        self.add_questions(wish);
        wish.is_first = self.last.is_none();
        // A guest that comes back to a folder has been below it.
        wish.descends = is_opened
            || wish.position != 0
            || wish.folder == self.newest
            || !self.entered.contains(&wish.folder);
        self.enter(wish.folder, FOR_WAITING);
        if wish.descends && wish.position == 0 {
            if wish.folder != self.taken {
                // The guest has left out whatever is in stock.
                self.ahead = 0;
            }
            // Files that come too far ahead push out those that the guest needs next.
            wish.further = if self.ahead < LOW { self.credit as u32 } else { 0 };
        }
    }

    /// Whether a thread has been in a folder on this walk. fts(3) opens the folders above it again on its way back.
    pub fn has_been_in(&self, thread: u32, folder: u64) -> bool {
        self.threads.contains(&thread)
            && self.entered.contains(&folder)
            && self.last.is_some_and(|last| last.elapsed() < CONFIRMED)
    }

    /// Whether a folder is to come once more, as it came before a question had become a habit.
    pub fn asks_again(&mut self, folder: u64, opcode: u32, body: &[u8]) -> bool {
        let is_habit = self
            .habits
            .iter()
            .any(|(asked, count)| asked.0 == opcode && asked.1 == body && *count > FEW_TIMES);
        is_habit && self.entered.contains(&folder) && self.repeated.insert(folder)
    }

    /// The wish for further folders, if one is due.
    pub fn top_up(&mut self) -> Option<Wish> {
        if !self.can_go_on || self.ahead >= LOW || self.credit < WORTH_A_WISH {
            return None;
        }
        self.can_go_on = false;
        let mut wish = Wish { further: self.credit as u32, ..Wish::default() };
        self.add_questions(&mut wish);
        Some(wish)
    }

    /// Adds the questions that the guest asks in each folder. One more has room in a wish.
    pub fn add_questions(&mut self, wish: &mut Wish) {
        self.habits.order_by(|(_, count)| Reverse(*count));
        for (asked, count) in &self.habits {
            // Each folder is looked up too.
            let of_files = count.saturating_sub(if asked.0 == op::LOOKUP { self.folders } else { 0 });
            let too_few = match asked.0 {
                op::GETXATTR | op::LISTXATTR => FEW_TIMES - 1,
                // Few files are large.
                op::READ => 0,
                _ => self.files / 3,
            };
            if of_files > too_few && !wish.questions.contains(asked) {
                wish.questions.push(asked.clone());
            }
        }
        wish.questions.truncate(MOST_QUESTIONS - 3);
        if !wish.questions.is_empty() && wish.asks(op::LOOKUP).is_none() {
            wish.questions.push((op::LOOKUP, Vec::new()));
        }
        wish.questions.extend(self.opens_folders.clone().map(|body| (op::OPENDIR, body)));
    }

    /// Notes that home has told of a folder.
    pub fn has_come(&mut self, part: &Part, bytes: usize) {
        let files = part.files.min(HALF_LIFE);
        if part.cause != Part::FURTHER {
            self.files += files;
            return;
        }
        if self.stock.len() >= MOST {
            self.stock.clear();
        }
        let names = FOLDER + files.max((bytes / BYTES_OF_A_NAME) as u32);
        self.stock.insert(part.folder, (files, names, Instant::now()));
        self.ahead += names;
        self.credit -= 1.0;
    }

    /// Notes that home is through with a wish, and knows this many further folders.
    pub fn has_walked(&mut self, left: u64) {
        self.can_go_on = left > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_in_a_folder_that_has_come_sends_home_no_further() {
        let mut walk = TreeWalk { credit: MOST_CREDIT, ..TreeWalk::default() };
        (1..=5).for_each(|folder| {
            walk.has_come(&Part { user: (0, 0), folder, next: 0, files: 100, cause: Part::FURTHER }, 0)
        });
        let mut further = |folder| {
            let mut wish = Wish { folder, ..Wish::default() };
            walk.note(7, folder, op::OPEN, &[]);
            walk.complete(&mut wish, false);
            wish.further
        };
        assert_eq!(further(1), 0);
        assert!(further(9) > 0, "the guest has gone another way");
    }
}
