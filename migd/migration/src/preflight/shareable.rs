//! The memory and the files of a subtree that other processes could have too.

use super::Inventories;
use checkpoint::image::{Backing, FilesImage, Vma};
use checkpoint::inspect::family::Family;
use checkpoint::inspect::objects::segment_of;
use checkpoint::inspect::{self, semaphores, tree};
use std::collections::BTreeSet;

/// Device and inode number; the device is 0 for anonymous memory.
type Key = (u64, u64);

/// The memory and the files of a subtree that others could have too.
#[derive(Default)]
pub struct Shareable {
    pub keys: BTreeSet<Key>,
    /// The processes that have any of them, with these mappings.
    pub holders: Vec<(i32, Vec<Vma>, FilesImage)>,
}

fn key_of(vma: &Vma) -> Option<Key> {
    match &vma.backing {
        Backing::File(file)
            if vma.shared && file.may_write
                || file.path.starts_with(b"/memfd:")
                || segment_of(file).is_some() =>
        {
            Some((file.dev, file.ino))
        }
        _ => vma.anonymous_id().map(|id| (0, id)),
    }
}

impl Shareable {
    pub fn of<'a>(processes: impl Iterator<Item = (i32, &'a [Vma], &'a FilesImage)>) -> Shareable {
        let mut all = Shareable::default();
        for (pid, vmas, files) in processes {
            let memfds =
                files.files.iter().filter(|file| file.kind.is_memfd()).map(|file| (file.stat.0, file.stat.1));
            let keys: Vec<Key> = vmas.iter().filter_map(key_of).chain(memfds).collect();
            if !keys.is_empty() {
                all.keys.extend(keys);
                all.holders.push((
                    pid,
                    vmas.iter().filter(|vma| key_of(vma).is_some()).cloned().collect(),
                    files.clone(),
                ));
            }
        }
        all
    }

    pub fn of_found(found: &Inventories) -> Shareable {
        Shareable::of(found.iter().map(|(pid, one)| (*pid, &one.vmas[..], &one.files)))
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Takes out the semaphores that others use too. Only those need a look that are new since `cleared`.
    pub fn take_common_semaphores(&mut self, root: i32, cleared: &Cleared) -> Vec<Key> {
        let is_new = |key| !cleared.keys.contains(&key) && !cleared.semaphores.contains(&key);
        let all = self.holders.iter().flat_map(|(pid, vmas, _)| vmas.iter().map(|vma| (*pid, vma)));
        let new: Vec<_> = all
            .filter(|(_, vma)| semaphores::file_of(vma).is_some_and(|file| is_new((file.dev, file.ino))))
            .collect();
        let mut common = cleared.semaphores.clone();
        if !new.is_empty() {
            common.extend(semaphores::common(&Family::of_tree(tree::descendants(root)), &new));
        }
        for (_, vmas, _) in &mut self.holders {
            vmas.retain(|vma| {
                semaphores::file_of(vma).is_none_or(|file| !common.contains(&(file.dev, file.ino)))
            });
        }
        common.iter().for_each(|key| _ = self.keys.remove(key));
        common
    }

    pub fn blockers(&self, family: &Family) -> impl Iterator<Item = (i32, inspect::Blocker)> {
        self.holders.iter().flat_map(|(pid, vmas, files)| {
            inspect::shared_outside(*pid, family, vmas, files).into_iter().map(|blocker| (*pid, blocker))
        })
    }
}

/// Processes that had none of these things.
#[derive(Default)]
pub struct Cleared {
    pub keys: BTreeSet<Key>,
    pub pids: BTreeSet<i32>,
    /// The number of rivals that had come to guarded files by then.
    pub rivals: u64,
    /// The semaphores that others have too, which stay at home and are not among `keys`.
    pub semaphores: Vec<Key>,
}
