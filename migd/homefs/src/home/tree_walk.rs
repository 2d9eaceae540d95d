//! Home's walk through a tree, ahead of a guest's (`host/tree_walk.rs`).
//!
//! Home goes depth first, in the order of the lists, as fts(3) does. A guest that sorts names, or leaves folders out, asks for
//! another folder than the next one. Home then goes on from there, and by names if that folder's is the first of those left.
//!
//! `du -s *` walks one tree after the other, and never opens the folder above. From its second tree on, home takes the next names.

use std::cmp::Reverse;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use linux::sorting::Sorting;

use super::foresight::{self, BYTES_FOR_A_FILE, MOST, Told};
use super::leases::Watch;
use super::{Call, Shared};
use crate::abi::{NOTIFY_WALKED, Reply, op};
use crate::foresight::{Asked, Part, Wish};

/// Names and time after which a wish gets no further folder. A guest may be waiting, and the disk may be slow.
const MOST_NAMES: usize = 192;
const LONGEST: Duration = Duration::from_millis(50);
/// Time for which a host keeps all that it was told.
const LASTS: Duration = Duration::from_secs(1);
/// Most folders that are left for later.
const MOST_LEFT: usize = 4096;

/// The state of the walk.
#[derive(Default)]
pub struct TreeWalk {
    /// Folders that are left, each with the one above it. The next one is the last.
    left: Vec<(u64, u64)>,
    /// Folders of which the host was told lately.
    told: HashMap<u64, Answered>,
    /// The place of the last folder to which the guest has come unexpectedly: the folder above, and its name there.
    top: Option<(u64, Vec<u8>)>,
    /// The guest seems to take folders in the order of their names.
    sorts: bool,
}

/// The questions that were answered in a folder.
struct Answered {
    questions: Vec<Asked>,
    since: Instant,
    /// The folder's watch, with which the answers end.
    watch: Option<Watch>,
}

/// Tells of the folder that a wish names, and of the further ones. `asked` is the body of the guest's request.
pub(super) fn tell(call: &mut Call<'_>, wish: &Wish, asked: &[u8]) {
    let shared = call.shared;
    let mut walk = shared.tree_walk.lock().unwrap_or_else(PoisonError::into_inner);
    walk.begin(wish);
    walk.learn_order(shared, wish.folder);
    let is_expected = walk.turn_to(wish.folder) || walk.told.contains_key(&wish.folder);
    if !is_expected && call.header.opcode == op::OPENDIR {
        walk.begin_tree(call, wish.folder);
    }
    if wish.folder == 0 {
        walk.go_on(call, wish);
    } else if let Some(wish_left) = walk.left_of(shared, wish) {
        // Guests that work side by side are not to wait for each other.
        drop(walk);
        let Ok(told) = foresight::of_folder(call, &wish_left, call.header.opcode, asked) else { return };
        walk = shared.tree_walk.lock().unwrap_or_else(PoisonError::into_inner);
        walk.note(shared, wish_left, &told);
        walk.go_on(call, wish);
    }
    let mut notice = Reply::empty();
    notice.u64(walk.left.len() as u64);
    let notice = notice.finish_notification(NOTIFY_WALKED);
    let is_last = call.header.opcode == op::FORESEE;
    call.connection.send_by(|wire| if is_last { wire.send(notice) } else { wire.send_soon(notice) });
}

fn name_of(shared: &Shared, folder: u64) -> Option<Vec<u8>> {
    Some(shared.nodes.get(folder).ok()?.place.get()?.1)
}

impl TreeWalk {
    fn begin(&mut self, wish: &Wish) {
        let now = Instant::now();
        self.told.retain(|_, answered| now - answered.since < LASTS);
        if wish.is_first {
            *self = TreeWalk::default();
        }
    }

    /// The part of a wish that has not been fulfilled lately. The request of a guest that catches up crosses the notice.
    fn left_of(&mut self, shared: &Shared, wish: &Wish) -> Option<Wish> {
        if self.told.get(&wish.folder).is_some_and(|it| it.watch != shared.leases.watch_of(wish.folder)) {
            self.told.remove(&wish.folder);
        }
        let mut left = wish.clone();
        if let Some(answered) = self.told.get(&wish.folder) {
            left.questions.retain(|question| !answered.questions.contains(question));
        }
        (!left.questions.is_empty()).then_some(left)
    }

    /// Learns from a folder that a guest waits for whether it sorts names.
    fn learn_order(&mut self, shared: &Shared, folder: u64) -> Option<()> {
        let &(_, above) = self.left.iter().rfind(|(other, _)| *other == folder)?;
        let beside: Vec<u64> =
            self.left.iter().filter(|(_, it)| *it == above).map(|(other, _)| *other).collect();
        let is_first = beside.iter().min_by_key(|other| name_of(shared, **other)) == Some(&folder);
        if !is_first {
            self.sorts = false;
        } else if !self.sorts && beside.last() != Some(&folder) {
            self.sorts = true;
            for some in self.left.chunk_by_mut(|one, other| one.1 == other.1) {
                some.order_by(|(folder, _)| Reverse(name_of(shared, *folder)));
            }
        }
        Some(())
    }

    /// Gives up the tree that the guest has passed over to get to this folder. `false`: the folder was not among those left.
    fn turn_to(&mut self, folder: u64) -> bool {
        let Some(at) = self.left.iter().rposition(|(other, _)| *other == folder) else { return false };
        let passed = self.left.split_off(at);
        let is_beside = |(_, above): &(u64, u64)| *above == passed[0].1;
        // The guest more likely goes on behind this folder than back to those before it.
        let behind =
            self.left.split_off(self.left.iter().rposition(|other| !is_beside(other)).map_or(0, |at| at + 1));
        self.left.extend(passed[1..].iter().copied().filter(is_beside).chain(behind));
        true
    }

    /// Notes the top of a tree. If it follows the last one in the same folder, the next ones are left for later.
    fn begin_tree(&mut self, call: &mut Call<'_>, folder: u64) -> Option<()> {
        let (above, name) = call.shared.nodes.get(folder).ok()?.place.get()?;
        let last = self.top.replace((above, name.clone()))?;
        (last.0 == above && last.1 < name && self.left.is_empty()).then_some(())?;
        let told = foresight::of_siblings(call, above, &name).ok()?;
        self.left.extend(told.folders.iter().rev().map(|&sibling| (sibling, above)));
        Some(())
    }

    fn note(
        &mut self,
        shared: &Shared,
        Wish { folder, questions, descends, position, .. }: Wish,
        told: &Told,
    ) {
        if told.is_whole && position == 0 {
            let first = Answered {
                questions: Vec::new(),
                since: Instant::now(),
                watch: shared.leases.watch_of(folder),
            };
            self.told.entry(folder).or_insert(first).questions.extend(questions);
        }
        // A later part of a large folder comes after what is left of the earlier ones.
        let earlier = self.left.iter().position(|(_, above)| *above == folder).filter(|_| position != 0);
        let earlier = self.left.split_off(earlier.unwrap_or(self.left.len()));
        let mut below = if descends { told.folders.clone() } else { Vec::new() };
        if self.sorts {
            below.order_by(|folder| name_of(shared, *folder));
        }
        self.left.extend(below.iter().rev().map(|&below| (below, folder)).chain(earlier));
        self.left.drain(..self.left.len().saturating_sub(MOST_LEFT));
    }

    fn go_on(&mut self, call: &mut Call<'_>, wish: &Wish) {
        let (begun, mut names, mut next) =
            (Instant::now(), 0, Wish { position: 0, count: MOST, descends: true, ..wish.clone() });
        while next.further > 0
            && names < MOST_NAMES
            && begun.elapsed() < LONGEST
            && call.shared.has_descriptors()
            && let Some((folder, _)) = self.left.pop()
        {
            next.folder = folder;
            if let Some(left) = self.left_of(call.shared, &next)
                && let Ok(told) = foresight::of_folder(call, &left, Part::FURTHER, &[])
            {
                self.note(call.shared, left, &told);
                names += 1 + told.names.max(told.bytes / BYTES_FOR_A_FILE);
                next.further -= 1;
            }
        }
    }
}
