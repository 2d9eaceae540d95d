//! Looks for files that have changed in a time of which a journal knows nothing. Only the folders that the job is known to use are
//! looked at, and nothing tells who has made a change.

use super::{FileId, parse_name};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, Metadata};
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Most entries that are looked at, the nearest ones first.
const MOST_ENTRIES: usize = 100_000;

/// A time in which changes may have been missed, as [`super::now`] tells it.
pub struct Gap {
    pub files: RangeInclusive<i64>,
    /// A folder changes with each of its names, also with those of which the journal tells. So only a later time counts.
    pub folders_from: i64,
    /// The devices on which that is so. `None`: all.
    pub devices: Option<BTreeSet<u64>>,
}

impl Gap {
    fn has(&self, found: &Metadata) -> bool {
        let changed = found.ctime() * 1_000_000_000 + found.ctime_nsec();
        self.files.contains(&changed)
            && (!found.is_dir() || changed >= self.folders_from)
            && self.devices.as_ref().is_none_or(|devices| devices.contains(&found.dev()))
    }
}

/// The files and folders that have changed in a gap: in `folders`, and in all that is not hidden below `trees`.
pub fn changed(
    gaps: &[Gap],
    folders: &BTreeSet<PathBuf>,
    trees: &BTreeSet<PathBuf>,
) -> Vec<(PathBuf, Metadata)> {
    let is_tree = |folder: &Path| trees.contains(folder) && folder != Path::new("/");
    let mut due: VecDeque<_> = folders.union(trees).map(|folder| (folder.clone(), is_tree(folder))).collect();
    let (mut changed, mut room) = (Vec::new(), if gaps.is_empty() { 0 } else { MOST_ENTRIES });
    while let Some((folder, is_tree)) = due.pop_front().filter(|_| room > 0) {
        let Ok((own, entries)) = fs::metadata(&folder).and_then(|own| Ok((own, fs::read_dir(&folder)?)))
        else {
            continue;
        };
        let entries: Vec<_> = entries.flatten().take(room).collect();
        room -= entries.len();
        let is_of_checkpoints =
            |entry: &fs::DirEntry| entry.file_name().to_str().and_then(parse_name).is_some();
        if entries.iter().any(is_of_checkpoints) {
            continue;
        }
        for (entry, found) in entries.iter().filter_map(|entry| Some((entry, entry.metadata().ok()?))) {
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if found.is_dir() && is_tree && !is_hidden && found.dev() == own.dev() {
                due.push_back((entry.path(), true));
            } else if (found.is_file() || found.is_symlink()) && gaps.iter().any(|gap| gap.has(&found)) {
                changed.push((entry.path(), found));
            }
        }
        changed.extend(gaps.iter().any(|gap| gap.has(&own)).then_some((folder, own)));
    }
    if !changed.is_empty() {
        let of_others = being_written();
        changed.retain(|(_, found)| !of_others.contains(&(found.dev(), found.ino())));
    }
    changed
}

/// The files that living processes have open for writing. The job has ended, so these are other programs' outputs.
fn being_written() -> BTreeSet<FileId> {
    let of_process = |pid| fs::read_dir(format!("/proc/{pid}/fd"));
    let links = linux::proc::pids().into_iter().flat_map(of_process).flatten().flatten();
    // The mode of such a link tells how the file was opened (proc_pid_fd(5)).
    let written = links.filter(|link| link.metadata().is_ok_and(|found| found.mode() & 0o200 != 0));
    written
        .filter_map(|link| linux::file_identity::of(&link.path()).ok())
        .map(|it| (it.dev, it.ino))
        .collect()
}
