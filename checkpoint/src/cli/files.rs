//! Makes the files of an image as they were, or says why that cannot be done. Files that its processes have open are judged later, by
//! their marks.

use super::{FAILED, Failure, Location, NOT_MIGRATABLE, note, place};
use crate::image::ProcessImage;
use crate::image::marks::Temporary;
use crate::image::stream::{Item, StreamReader};
use crate::restore::changes::Changes;
use crate::series::copies::Copies;
use crate::series::journal::{Review, Running, Writer};
use crate::series::scratch::{Saved, unmark};
use crate::series::store::Checkpoint;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub const GO_ON: &str =
    "let the job go on with its files as they are, at the risk of a wrong result: --changed-files";

/// The processes of an image that can be read twice.
pub fn states(image: &Location) -> Option<Vec<ProcessImage>> {
    (*image != Location::Stream).then_some(())?;
    StreamReader::new(place::open(image).ok()?.0).ok()?.states().ok()
}

fn refusal(checkpoint: &Checkpoint, why: Vec<String>, next: &str) -> Failure {
    let what = format!("the files cannot be put back as they were at {}", checkpoint.path().display());
    Failure { exit: NOT_MIGRATABLE, what, why, next: next.into() }
}

fn failure(checkpoint: &Checkpoint, error: &io::Error) -> Failure {
    let is_busy = error.kind() == io::ErrorKind::ResourceBusy;
    let next = if is_busy { "end the job first: `mosps` at its home shows it" } else { GO_ON };
    refusal(checkpoint, vec![error.to_string()], next)
}

pub fn review(checkpoint: &Checkpoint, images: &[ProcessImage], running: Running) -> Result<Review, Failure> {
    Review::of(checkpoint, images, running).map_err(|error| failure(checkpoint, &error))
}

/// Fails unless all can be put back. `may_change`: the user allows that.
pub fn check(checkpoint: &Checkpoint, review: &Review, may_change: bool) -> Result<(), Failure> {
    if !review.obstacles.is_empty() {
        return Err(refusal(checkpoint, review.reasons(), GO_ON));
    }
    if review.has_changes() && !may_change {
        let next = format!("have the changes taken back: --truncate-outputs; or {GO_ON}");
        return Err(refusal(checkpoint, vec!["the job has changed files since".into()], &next));
    }
    Ok(())
}

pub fn put_back(checkpoint: &Checkpoint, review: &mut Review) -> Result<Option<Writer>, Failure> {
    let has_changes = review.has_changes();
    let (undone, writer) = match review.put_back() {
        // The checkpoint is on a disk that cannot be written, and the journal is still true.
        Err(_) if !has_changes => return Ok(None),
        done => done.map_err(|error| failure(checkpoint, &error))?,
    };
    if undone.changes > 0 {
        note("changes of files since the checkpoint were taken back");
    }
    check(checkpoint, review, true).map(|()| writer)
}

/// Fails as `mosrun -R` would for the job's files. Those of a job that runs change all the time, and are not judged.
pub fn verify(checkpoint: &Checkpoint, mut images: Vec<ProcessImage>) -> Result<(), Failure> {
    let review = review(checkpoint, &images, Running::Ignore)?;
    check(checkpoint, &review, true)?;
    review.amend(&mut images, true);
    if let Some(name) = checkpoint.manifest.scratch_name() {
        let saved = Saved::open(&checkpoint.folder.join(name));
        let saved =
            saved.map_err(|error| refusal(checkpoint, vec![error.to_string()], "take another checkpoint"))?;
        unmark(&mut images, &saved.tops);
    }
    match Changes::check(&images, &Copies::of(&checkpoint.path())) {
        Err(error) if !review.is_live() => Err(refusal(checkpoint, vec![error.to_string()], GO_ON)),
        _ => Ok(()),
    }
}

fn path_of(temporary: &Temporary) -> &Path {
    Path::new(OsStr::from_bytes(&temporary.path))
}

/// Fails if temporary files are gone whose paths the processes know. Empty folders are made again.
pub fn check_temporaries(
    image: &Location,
    images: &[ProcessImage],
    review: &Review,
    is_trial: bool,
) -> Result<(), Failure> {
    let first = &images[0].supplement;
    // The restore sees to what the processes have open, and a trial has put nothing back.
    let open = first.marks.iter().map(|mark| &mark.path).chain(first.places.iter().map(|place| &place.path));
    let is_open = |one: &Temporary| {
        open.clone().any(|path| Path::new(OsStr::from_bytes(path)).starts_with(path_of(one)))
    };
    let is_gone =
        |one: &&Temporary| !(path_of(one).exists() || is_open(one) || is_trial && review.has_changes());
    let known = in_memory(image, first.temporaries.iter().filter(is_gone).collect());
    let what = || format!("{} was not restored", image.name());
    let lost = known.iter().filter(|one| one.empty_folder.is_none());
    let why: Vec<String> =
        lost.map(|one| format!("its temporary {} is gone", path_of(one).display())).collect();
    if !why.is_empty() {
        return Err(Failure {
            exit: NOT_MIGRATABLE,
            what: what(),
            why,
            next: format!("put that back, or {GO_ON}"),
        });
    }
    for (path, (mode, user, group)) in known.iter().filter_map(|one| Some((path_of(one), one.empty_folder?)))
    {
        if !is_trial {
            let made = fs::create_dir_all(path)
                .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)));
            made.map_err(|error| {
                Failure::new(FAILED, what(), format!("{}: {error}", path.display()), GO_ON)
            })?;
            // A folder that an ordinary user has made is that user's anyway.
            let _ = std::os::unix::fs::lchown(path, Some(user), Some(group));
            note(&format!("its temporary folder {} was gone, and is there again", path.display()));
        }
    }
    Ok(())
}

/// The temporaries whose paths are in an image's memory.
fn in_memory<'a>(image: &Location, mut wanted: Vec<&'a Temporary>) -> Vec<&'a Temporary> {
    let mut found = Vec::new();
    let mut search = || {
        let folder = path_of(wanted.first()?).parent()?.as_os_str().as_bytes();
        let mut stream = StreamReader::new(place::open(image).ok()?.0).ok()?;
        loop {
            match stream.next().ok()? {
                Item::Data { bytes, .. } => {
                    for at in memchr::memmem::find_iter(bytes, folder) {
                        found.extend(wanted.extract_if(.., |one| bytes[at..].starts_with(&one.path)));
                    }
                }
                Item::End => return Some(()),
                _ => {}
            }
        }
    };
    // The restore says why an image cannot be read.
    search();
    found
}
