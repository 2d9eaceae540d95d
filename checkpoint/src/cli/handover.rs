//! Hands processes from one machine to another, by an image in a folder that both have (docs/internals/homes.md).
//!
//! The dump keeps the originals frozen, and puts the file `offer` beside the image. The side that renames this file goes on, and
//! the other one ends its processes. So one copy runs, whichever program or link fails. Each side has a daemon at its standard
//! input and output, and decides by the file alone when that is gone.

use super::{Failure, NOT_MIGRATABLE, line, place};
use crate::dump::tree::FrozenTree;
use crate::image::ProcessImage;
use crate::inspect::marks::{self, Change};
use crate::inspect::ties::is_installed;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

/// A command's line when its processes stand ready, and its daemon's line when the job is to run at the new home, or does.
pub const READY: &str = "ready";
/// See [`READY`].
pub const GO: &str = "go";
/// The restore's line when the processes run.
pub const RUNS: &str = "runs";

/// The names of the file: at first, and after a rename by the new home or the old one.
const OFFER: &str = "offer";
const TAKEN: &str = "taken";
const KEPT: &str = "kept";

/// Reads the daemon's line. Returns whether it is [`GO`].
fn hears_go() -> bool {
    line(READY);
    io::stdin().lines().next().is_some_and(|said| said.is_ok_and(|said| said == GO))
}

/// Renames the offer, or finds that it is gone. Returns whether it has this name afterwards.
fn claim(folder: &Path, name: &str) -> bool {
    let is_gone =
        |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle);
    // Nothing can be decided while the file server fails.
    while fs::rename(folder.join(OFFER), folder.join(name)).is_err_and(|error| !is_gone(&error)) {
        std::thread::sleep(Duration::from_secs(1));
    }
    // NFS may report a failure of a rename that it has made (rename(2)).
    folder.join(name).exists()
}

/// Gives installed files marks by which another machine can tell that it has equal ones.
pub(super) fn mark_whole(images: &mut [ProcessImage]) {
    let marks = images.iter_mut().flat_map(|image| &mut image.supplement.marks);
    marks.filter(|mark| is_installed(Path::new(OsStr::from_bytes(&mark.path)))).for_each(marks::complete);
}

/// Offers frozen processes whose image is whole. Returns whether the other machine has taken them.
pub(super) fn offer(frozen: &mut FrozenTree, folder: &Path) -> io::Result<bool> {
    // If this program is killed, they must not go on beside their copy.
    frozen.end_with_tracer().map_err(io::Error::other)?;
    File::create_new(folder.join(OFFER))?;
    let runs_there = hears_go();
    // If somebody has removed the folder, the offer has neither name.
    let is_taken = runs_there || !claim(folder, KEPT) && folder.join(TAKEN).exists();
    if runs_there || !is_taken {
        // Otherwise the image may be all that is left of the job.
        let _ = fs::remove_dir_all(folder);
    }
    Ok(is_taken)
}

fn refusal(why: impl std::fmt::Display) -> Failure {
    Failure::new(NOT_MIGRATABLE, "the job was not taken over", why, "it goes on at its home")
}

/// Fails unless this machine has the files of the processes as their own has them.
pub(super) fn check_files(images: &[ProcessImage]) -> Result<(), Failure> {
    let (first, path) = (&images[0].supplement, |bytes| Path::new(OsStr::from_bytes(bytes)));
    // An open has NFS ask its server for what it has cached (nfs(5), "Close-to-open cache consistency").
    first.places.iter().for_each(|place| drop(File::open(path(&place.path))));
    for mark in &first.marks {
        drop(marks::open_quietly(&mark.path));
        let mut opens =
            images.iter().flat_map(|image| &image.files.files).filter(|file| file.link == mark.path);
        match marks::compare(mark) {
            Change::None => {}
            Change::Grown(_) if opens.any(|file| file.flags as i32 & libc::O_APPEND != 0) => {}
            Change::Gone => return Err(refusal(format!("{} is not there", path(&mark.path).display()))),
            _ => return Err(refusal(format!("{} has other contents there", path(&mark.path).display()))),
        }
    }
    Ok(())
}

/// Takes the offer, when the processes have been rebuilt.
pub(super) fn take(folder: &Path) -> Result<(), Failure> {
    (hears_go() && claim(folder, TAKEN)).then_some(()).ok_or_else(|| refusal("its home has kept it"))
}

/// Reports that the processes run. Their image is behind their files from now on.
pub(super) fn finish(folder: &Path) {
    line(RUNS);
    place::remove(folder);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_side_gets_the_offer() {
        for _ in 0..200 {
            let folder = tempfile::tempdir().expect("a folder");
            File::create_new(folder.path().join(OFFER)).expect("made");
            let (taken, kept) = std::thread::scope(|scope| {
                let taken = scope.spawn(|| claim(folder.path(), TAKEN));
                (claim(folder.path(), KEPT), taken.join().expect("ends"))
            });
            assert_ne!(taken, kept);
        }
    }
}
