//! Finds processes that have begun to share memory or a mapped file with a subtree while its memory was copied.
//!
//! Each side would go on with pages of its own. A look at all processes of a machine is too slow for a freeze, so it is made
//! before the copying. The freeze then looks only at new processes and at those that have left the subtree, unless the subtree
//! has mapped something else, or somebody has opened one of its files.

use super::{Home, MoveError};
use crate::preflight;
use checkpoint::image::{Backing, FilesImage, Vma};
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::inspect::objects::{segment_of, writes_to_deleted};
use checkpoint::inspect::{self, family::Family, semaphores, tree};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, fstat};
use std::collections::BTreeSet;
use std::os::fd::AsFd;

/// Device and inode number; the device is 0 for anonymous memory.
type Key = (u64, u64);

/// The memory and the files of a subtree that others could have too.
#[derive(Default)]
pub(crate) struct Shareable {
    keys: BTreeSet<Key>,
    /// The processes that have any of them, with these mappings.
    holders: Vec<(i32, Vec<Vma>, FilesImage)>,
}

/// Processes that had none of these things.
#[derive(Default)]
pub(super) struct Cleared {
    keys: BTreeSet<Key>,
    pids: BTreeSet<i32>,
    /// The number of rivals that had come to guarded files by then.
    rivals: u64,
    /// The semaphores that others have too, which stay at home and are not among `keys`.
    semaphores: Vec<Key>,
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

    pub fn of_found(found: &preflight::Found) -> Shareable {
        Shareable::of(found.iter().map(|(pid, one)| (*pid, &one.vmas[..], &one.files)))
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Takes out the semaphores that others use too. Only those need a look that are new since `cleared`.
    pub(super) fn take_common_semaphores(&mut self, root: i32, cleared: &Cleared) -> Vec<Key> {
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

    fn blockers(&self, family: &Family) -> impl Iterator<Item = (i32, inspect::Blocker)> {
        self.holders.iter().flat_map(|(pid, vmas, files)| {
            inspect::shared_outside(*pid, family, vmas, files).into_iter().map(|blocker| (*pid, blocker))
        })
    }
}

impl Home {
    /// Looks at all other processes, while the subtree runs.
    pub(super) fn clear_outsiders(&self, mut shareable: Shareable) -> Result<Cleared, MoveError> {
        let semaphores = shareable.take_common_semaphores(self.args.pid, &Cleared::default());
        if !semaphores.is_empty() {
            self.check_semaphores()?;
        }
        Ok(Cleared { semaphores, ..self.find_cleared(shareable).unwrap_or_default() })
    }

    /// The processes that have nothing of `shareable`. `None`: the look spares the freeze nothing.
    fn find_cleared(&self, shareable: Shareable) -> Option<Cleared> {
        (!shareable.is_empty()).then_some(())?;
        for (pid, vmas, _) in &shareable.holders {
            for vma in vmas.iter().filter(|vma| named_and_written(vma).is_some() || writes_to_deleted(vma)) {
                let link = format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end);
                let file = open(link.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
                if fstat(&file).ok()?.st_nlink > 0 {
                    self.guard_mapped(file.as_fd(), true).ok()?;
                }
            }
        }
        let (rivals, family) =
            (self.mapped_files.early_rivals(), Family::of(tree::descendants(self.args.pid)));
        let pids = family.outsiders().collect();
        let is_clear = shareable.blockers(&family).next().is_none();
        is_clear.then_some(Cleared { keys: shareable.keys, pids, rivals, semaphores: Vec::new() })
    }

    /// Refuses the move of frozen processes that share something with others. Their mapped files must be guarded by now.
    pub(super) fn check_outsiders(
        &self,
        pids: Vec<i32>,
        now: &Shareable,
        cleared: &Cleared,
    ) -> Result<(), MoveError> {
        let holds = now.keys.is_subset(&cleared.keys) && cleared.rivals == self.mapped_files.early_rivals();
        let family =
            Family::of(pids).with_cleared(if holds { cleared.pids.clone() } else { BTreeSet::new() });
        let blockers = preflight::of_each(self.args.pid, now.blockers(&family));
        if blockers.is_empty() { Ok(()) } else { Err(MoveError::Blocked(blockers)) }
    }
}
