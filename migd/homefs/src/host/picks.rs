//! Guests that pick single files out of folders, as compilers and interpreters do.
//!
//! Such a guest looks a name up, and mostly opens the file next. If it has done so with other files of the same ending, the open
//! file comes with the look-up. So do the answers to access(2), which shells and cmake call first.
//! The guest also tries many folders in vain, so the second miss in a folder brings the folder's names.
//! A library's name is mostly a link to a file beside it, which comes along.

use std::collections::VecDeque;

use foldhash::{HashMap, HashSet};

use crate::abi::{ATTR, ENTRY, InHeader, MODE_AT, Reader, op};
use crate::foresight::Asked;

/// Files whose open is waited for.
const RECENT: usize = 16;
/// Number of files in a row that are opened in vain, at most.
const PATIENCE: u8 = 3;
/// Most kinds of ACCESS that are expected of one file.
const CHECKS: usize = 4;
/// Most endings, and most folders, of which something is known.
const MOST: usize = 1024;
/// Files that trails may bring in vain, beside two for each that is used.
const IN_VAIN: usize = 64;

/// The files that trails have brought (`home/trails.rs`).
#[derive(Default)]
struct Trails {
    /// Each node, and whether a guest has wanted it.
    files: HashMap<u64, bool>,
    used: usize,
    /// The thread and the folder of the last look-up, and the file that it has picked.
    last: (u32, u64),
    picked: u64,
    /// The number of look-ups before the last one in its folder.
    stayed: u32,
    /// The number of picks.
    count: usize,
}

/// The guests' recent look-ups at home.
#[derive(Default)]
pub struct Picks {
    /// The last OPEN of a file with each ending, and the number of files for which it is still expected.
    opens: HashMap<Vec<u8>, (Vec<u8>, u8)>,
    /// The last kinds of ACCESS to files with each ending, and the number of files for which each is still expected.
    checks: HashMap<Vec<u8>, Vec<(Vec<u8>, u8)>>,
    /// The last files that were found, with their endings.
    found: VecDeque<(u64, Vec<u8>)>,
    /// Folders in which a name was missing.
    missed: HashSet<u64>,
    trails: Trails,
}

/// The ending of libraries, behind which their names have a version.
const LIBRARY: &[u8] = b".so";

fn ending(name: &[u8]) -> &[u8] {
    if name.windows(4).any(|part| part == b".so.") {
        return LIBRARY;
    }
    name.iter().rposition(|&byte| byte == b'.').map_or(&[], |dot| &name[dot..])
}

impl Picks {
    /// The questions that are to go home with a look-up.
    pub fn questions(&self, folder: u64, name: &[u8]) -> Vec<Asked> {
        let open = self
            .opens
            .get(ending(name))
            .filter(|(_, left)| *left > 0)
            .map(|(body, _)| (op::OPEN, body.clone()));
        let checks = self.checks.get(ending(name)).into_iter().flatten();
        let list = self.missed.contains(&folder).then(|| (op::READDIR, Vec::new()));
        checks.map(|(body, _)| (op::ACCESS, body.clone())).chain(open).chain(list).collect()
    }

    /// Whether guests are loading libraries, and this is one. A program has few of the thousands in their folder.
    pub fn is_loaded(&self, name: &[u8]) -> bool {
        ending(name) == LIBRARY && self.opens.get(LIBRARY).is_some_and(|(_, left)| *left > 0)
    }

    /// Notes home's answer to a look-up.
    pub fn looked_up(&mut self, folder: u64, name: &[u8], entry: &[u8]) {
        if self.opens.len().max(self.checks.len()).max(self.missed.len()) >= MOST {
            *self = Picks { trails: std::mem::take(&mut self.trails), ..Picks::default() };
        }
        let mode = Reader(entry.get(ENTRY - ATTR + MODE_AT..).unwrap_or_default()).u32().unwrap_or(0);
        match Reader(entry).u64().unwrap_or(0) {
            0 => _ = self.missed.insert(folder),
            node if mode & libc::S_IFMT == libc::S_IFREG => {
                self.opens
                    .get_mut(ending(name))
                    .into_iter()
                    .for_each(|(_, left)| *left = left.saturating_sub(1));
                if let Some(checks) = self.checks.get_mut(ending(name)) {
                    checks.retain_mut(|(_, left)| {
                        *left -= 1;
                        *left > 0
                    });
                }
                self.found.truncate(RECENT - 1);
                self.found.push_front((node, ending(name).to_vec()));
            }
            _ => {}
        }
    }

    /// Notes that a trail has brought a file.
    pub fn trail_brings(&mut self, node: u64) {
        self.trails.files.entry(node).or_default();
    }

    /// Notes that a guest wants a file that has come ahead. Returns whether a trail has brought it, which says nothing of a walk.
    pub fn is_on_trail(&mut self, node: u64) -> bool {
        let Some(is_used) = self.trails.files.get_mut(&node) else { return false };
        self.trails.used += usize::from(!std::mem::replace(is_used, true));
        true
    }

    /// Notes a request that no trail has answered, and the file that a LOOKUP has `found`. Returns whether it belongs into a
    /// trail: a walker stays in its folder, and a picker goes to and fro.
    pub fn is_for_trail(&mut self, header: &InHeader, found: Option<u64>) -> bool {
        let trails = &mut self.trails;
        let Some(found) = found else { return header.opcode == op::OPEN && header.nodeid == trails.picked };
        let (thread, folder) = std::mem::replace(&mut trails.last, (header.pid, header.nodeid));
        trails.stayed = if folder == header.nodeid { trails.stayed.saturating_add(1) } else { 0 };
        let is_picked = thread == header.pid && trails.stayed < 2 && trails.count < MOST;
        trails.count += usize::from(is_picked);
        trails.picked = if is_picked { found } else { 0 };
        is_picked
    }

    /// Whether the guests use enough of what trails bring. Otherwise their own trails take the places of the old ones.
    pub fn do_trails_pay(&self) -> bool {
        self.trails.files.len() <= IN_VAIN + 3 * self.trails.used
    }

    /// Notes an ACCESS.
    pub fn checks(&mut self, node: u64, body: &[u8]) {
        let Some((_, ending)) = self.found.iter().find(|(found, _)| *found == node) else { return };
        let checks = self.checks.entry(ending.clone()).or_default();
        checks.retain(|(other, _)| other != body);
        checks.truncate(CHECKS - 1);
        checks.insert(0, (body.to_vec(), PATIENCE));
    }

    /// Notes an OPEN. Returns whether its file was looked up by itself.
    pub fn opens(&mut self, node: u64, body: &[u8]) -> bool {
        let at = self.found.iter().position(|(found, _)| *found == node);
        let Some((_, ending)) = at.and_then(|at| self.found.remove(at)) else { return false };
        let (last, left) = self.opens.entry(ending).or_default();
        (*last, *left) = (body.to_vec(), PATIENCE.min(*left + 2));
        true
    }
}
