//! Turns the events of one generation into notes. Each name gets one, at the job's first change of it.
//!
//! The events say what is new, and never what a file had. So all depends on one question: did the name exist at the mark?
//!
//! | the job's first event of a name | |
//! |---|---|
//! | it is made, or a file is renamed to it | new, and to be discarded |
//! | the same, but some file loses a link before the rename ends (`fsnotify_move`) | it has replaced a file |
//! | it is a further link of an older file | changes through it would be that file's |
//! | it is written, removed or renamed | old. It can be put back if it was [saved](super::saved) |
//!
//! A shepherd notes the changes of its guests itself. Such a name gets a note here only when another part of the job changes it too.

use super::events::{CONTENTS, Event, Inode};
use super::saved::Saved;
use checkpoint::series::journal::{Note, Undo, now};
use std::collections::{HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The most by which the clock of a file server is taken to be behind, ns.
const SKEW: i64 = 2_000_000_000;

#[derive(Default)]
pub struct Names {
    pub saved: Saved,
    /// The notes that have not been written yet, with their bytes.
    pub notes: Vec<(Note, Vec<u8>)>,
    begun: i64,
    /// The names that have a note, and whether they are new.
    noted: HashMap<PathBuf, bool>,
    /// The names with [`Undo::Changed`]. A checkpoint that has the file open does without that note, so a removal needs its own.
    changed: HashSet<PathBuf>,
    /// The files that the job has made.
    made: HashSet<Inode>,
    /// By PIDs: the files whose renames to new names may not have ended, and the older file whose links have just changed.
    renames: HashMap<i32, Vec<(Inode, PathBuf)>>,
    relinked: HashMap<i32, Inode>,
    away: HashMap<PathBuf, Away>,
}

/// The first change of a name, which a shepherd has made.
struct Away {
    shepherd: i32,
    is_new: bool,
}

impl Names {
    /// Forgets the generation that has ended.
    pub fn begin_anew(&mut self) {
        *self = Names { saved: std::mem::take(&mut self.saved), begun: now(), ..Names::default() };
    }

    pub fn count(&self) -> usize {
        self.noted.len() + self.changed.len() + self.made.len() + self.away.len()
    }

    pub fn has_made(&self, file: &Inode) -> bool {
        self.made.contains(file)
    }

    fn is_new(&self, path: &Path) -> bool {
        path.ancestors().any(|above| self.noted.get(above) == Some(&true))
    }

    fn note(&mut self, path: &Path, (undo, bytes): (Undo, Vec<u8>)) {
        self.noted.insert(path.into(), undo == Undo::Discard);
        self.notes.push((Note::at_home(path, undo), bytes));
    }

    fn refuse(&mut self, path: &Path, why: &str) {
        let note = (Note::at_home(path, Undo::Impossible(why.into())), Vec::new());
        self.noted.entry(path.into()).or_insert(false);
        if self.notes.last() != Some(&note) {
            self.notes.push(note);
        }
    }

    /// The file of an event, unless the job has made it. Notes a change of its links.
    fn older(&mut self, event: &Event, path: Option<&Path>) -> Option<Inode> {
        let older = event.file.clone().filter(|file| !self.made.contains(file))?;
        if event.has(libc::FAN_ATTRIB) && (path.is_none() || event.has(libc::FAN_ONDIR)) {
            for (_, name) in self.renames.remove(&event.pid).unwrap_or_default() {
                self.refuse(&name, "the job has replaced it, and there is no copy");
            }
            self.relinked.insert(event.pid, older.clone());
        }
        Some(older)
    }

    /// Takes an event of a shepherd of the job's.
    pub fn of_shepherd(&mut self, event: &Event, path: Option<&Path>) {
        let older = self.older(event, path);
        let Some(path) = path else { return };
        self.take_from_shepherd(path, Some(event.pid));
        let is_made =
            event.has(libc::FAN_CREATE) && (older.is_none() || self.relinked.remove(&event.pid) != older);
        self.made.extend(event.file.clone().filter(|_| is_made));
        if !self.is_new(path) && !self.noted.contains_key(path) {
            self.away.entry(path.into()).or_insert(Away { shepherd: event.pid, is_new: is_made });
        }
    }

    /// Notes how a name was at the mark, if a shepherd has changed it, and now `other` does: another shepherd, or a process at home.
    fn take_from_shepherd(&mut self, path: &Path, other: Option<i32>) {
        let first = |path: &Path| self.away.get(path).filter(|first| Some(first.shepherd) != other);
        if self.is_new(path) || self.noted.contains_key(path) {
            return;
        }
        if let Some(new) = path.ancestors().filter(|above| first(above).is_some_and(|it| it.is_new)).last() {
            self.note(new, (Undo::Discard, Vec::new()));
        } else if first(path).is_some()
            && let Some(copy) = self.saved.take_copy(path)
        {
            self.note(path, copy);
        }
    }

    /// Takes an event of the job's. `path`: that of its entry.
    pub fn own(&mut self, event: &Event, path: Option<&Path>) {
        let older = self.older(event, path);
        if let Some(renames) = self.renames.get_mut(&event.pid).filter(|_| event.has(libc::FAN_MOVE_SELF)) {
            renames.retain(|(file, _)| Some(file) != event.file.as_ref());
        }
        let Some(path) = path.filter(|_| event.mask & !(libc::FAN_MOVE_SELF | libc::FAN_ONDIR) != 0) else {
            return;
        };
        self.take_from_shepherd(path, None);
        let leaves = event.has(libc::FAN_DELETE | libc::FAN_MOVED_FROM);
        if event.has(libc::FAN_CREATE) {
            if older.is_some() && self.relinked.remove(&event.pid) == older {
                return self.refuse(path, "the job has made it a further name of an older file");
            }
            self.made.extend(event.file.clone());
            self.arrives(path);
        } else if event.has(libc::FAN_MOVED_TO)
            && (older.is_none() || !event.has(libc::FAN_MOVED_FROM))
            && self.arrives(path)
        {
            self.renames
                .entry(event.pid)
                .or_default()
                .extend(event.file.clone().map(|file| (file, path.into())));
        }
        if event.has(libc::FAN_MOVED_FROM) && event.has(libc::FAN_ONDIR) && older.is_some() {
            self.refuse(path, "the job has renamed this folder");
        } else if leaves && !self.is_new(path) && !self.noted.contains_key(path) {
            match self.saved.take_copy(path) {
                Some(way_back) => self.note(path, way_back),
                None => self.refuse(path, "the job has removed or renamed it, and there is no copy"),
            }
        } else if event.has(CONTENTS) {
            self.written(path);
        }
    }

    /// Notes that a name has got a file. Returns whether it is taken to be new from now on.
    fn arrives(&mut self, path: &Path) -> bool {
        if self.is_new(path) || self.noted.contains_key(path) {
            return false;
        }
        if self.away.contains_key(path) {
            self.refuse(path, "the job has replaced it, and there is no copy");
            return false;
        }
        let way_back = self.saved.take(path);
        let is_new = way_back.is_none();
        self.note(path, way_back.unwrap_or((Undo::Discard, Vec::new())));
        is_new
    }

    /// Notes that the job has had a file open for writing, or has changed its attributes.
    pub fn written(&mut self, path: &Path) {
        self.take_from_shepherd(path, None);
        if self.is_new(path) || self.noted.contains_key(path) {
            return;
        }
        let has_changed = |found: std::fs::Metadata| {
            (found.is_file() || found.is_dir())
                && found.ctime() * 1_000_000_000 + found.ctime_nsec() >= self.begun - SKEW
        };
        match self.saved.take(path) {
            Some(way_back) => self.note(path, way_back),
            // A file that is gone has a further event, or has never had a name.
            None if path.symlink_metadata().is_ok_and(has_changed) && self.changed.insert(path.into()) => {
                self.notes.push((Note::at_home(path, Undo::Changed), Vec::new()));
            }
            None => {}
        }
    }

    /// Takes an event of another process.
    pub fn foreign(&mut self, event: &Event, path: &Path) {
        self.saved.take(path);
        if !event.has(CONTENTS | libc::FAN_CREATE | libc::FAN_MOVED_TO) {
            return;
        }
        for above in path.ancestors() {
            self.away.get_mut(above).into_iter().for_each(|first| first.is_new = false);
        }
        if self.is_new(path) || self.noted.contains_key(path) {
            self.refuse(path, "others have changed it too");
        }
    }
}
