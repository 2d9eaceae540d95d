//! Drops the notes of shepherds for names that a note of the watcher puts back as a whole.
//!
//! A shepherd's notes undo its own changes step by step, and fail on a file that another part of the job has changed in between.
//! The watcher sees that, and notes how the name was at the mark, if it knows.

use super::read::Generation;
use super::{Note, Undo, crc_of};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// `marked`: the files that the restore judges by itself.
pub(super) fn prefer_wholes(generations: &mut [Generation], marked: &BTreeSet<PathBuf>) {
    let mut wholes = Wholes::default();
    for group in generations.chunk_by_mut(|_, next| next.is_of_stay()) {
        let (stays, at_home): (Vec<_>, Vec<_>) = group.iter_mut().partition(|one| one.is_of_stay());
        if stays.is_empty() {
            continue;
        }
        let at_home = at_home.iter().flat_map(|one| &one.notes).map(|(note, _)| note);
        wholes.0.extend(at_home.filter(|note| is_whole(note, marked)).map(|note| note.path.clone().into()));
        let away = stays.iter().flat_map(|one| one.notes.iter().chain(&one.pending)).map(|(note, _)| note);
        while away.clone().filter(|note| wholes.drop_if_left_by(note)).count() > 0 {}
        for notes in stays.into_iter().flat_map(|one| [&mut one.notes, &mut one.pending]) {
            notes.retain(|(note, _)| matches!(note.undo, Undo::Impossible(_)) || !wholes.has(&note.path));
        }
    }
}

/// Whether a note of the watcher gives its name, and all below it, the state of the mark.
fn is_whole(note: &Note, marked: &BTreeSet<PathBuf>) -> bool {
    let path = Path::new(&note.path);
    match &note.undo {
        Undo::Discard => true,
        Undo::Restore(former) => former.kind() == libc::S_IFREG,
        Undo::Shorten(former, crc) => {
            !marked.contains(path) && crc_of(path, 0..former.size, 0).ok() == Some(*crc)
        }
        _ => false,
    }
}

/// The names that are put back as a whole.
#[derive(Default)]
struct Wholes(BTreeSet<PathBuf>);

impl Wholes {
    fn has(&self, path: impl AsRef<Path>) -> bool {
        path.as_ref().ancestors().any(|above| self.0.contains(above))
    }

    /// Forgets a name if a change there has an effect on other names. Returns whether it has done so.
    fn drop_if_left_by(&mut self, note: &Note) -> bool {
        let name = match &note.undo {
            Undo::Rename(to, _) if self.has(to) != self.has(&note.path) => {
                if self.has(to) {
                    to
                } else {
                    &note.path
                }
            }
            Undo::Attributes(_, former) if former.kind() == libc::S_IFREG && former.links > 1 => &note.path,
            _ => return false,
        };
        Path::new(name).ancestors().filter(|above| self.0.remove(*above)).count() > 0
    }
}
