//! Gives restored processes their scratch as it was, and adds a scratch to an image ([`crate::series::scratch`]).

use super::{FAILED, Failure, Location, NOT_MIGRATABLE, place};
use crate::image::ProcessImage;
use crate::series::scratch::{self, Saved};
use crate::series::store::Checkpoint;
use linux::renumbering::Renumbered;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct KeepArguments {
    /// The image's directory
    image: PathBuf,
    /// The most bytes that the copy may have
    most: u64,
    /// The files and folders
    tops: Vec<PathBuf>,
}

/// Carries out `migckpt keep-scratch`.
pub fn keep(KeepArguments { image, most, tops }: &KeepArguments) -> Result<(), Failure> {
    let (draft, name) = (image.join(".scratch"), image.join(place::SCRATCH));
    let write = || {
        scratch::save(tops, &draft, *most)?.sync_all()?;
        fs::rename(&draft, name)?;
        File::open(image)?.sync_all()
    };
    let next = "let the files stay until the processes are restored";
    write().map_err(|error| Failure::new(FAILED, "the image has no copy of the scratch", error, next))
}

fn refusal(why: impl std::fmt::Display, next: &str) -> Failure {
    Failure::new(NOT_MIGRATABLE, "the job's temporary files cannot be put back", why, next)
}

pub fn in_the_way(error: io::Error) -> Failure {
    refusal(error, "remove what is in the way, or go on with the job on another node")
}

/// The copy that belongs to an image or a checkpoint. A trial of an image takes the files as they are.
pub fn find(
    image: &Location,
    checkpoint: Option<&Checkpoint>,
    is_trial: bool,
) -> Result<Option<Saved>, Failure> {
    let path = match (checkpoint, image) {
        (Some(one), _) => one.manifest.scratch_name().map(|name| one.folder.join(name)),
        (None, Location::Directory(folder)) => {
            Some(folder.join(place::SCRATCH)).filter(|it| !is_trial && it.exists())
        }
        (None, Location::Stream) => None,
    };
    let Some(path) = path else { return Ok(None) };
    let saved = Saved::open(&path).map_err(|error| refusal(error, "take another checkpoint"))?;
    saved.check_owners().map(|()| Some(saved)).map_err(in_the_way)
}

/// Has the images use the files that have been made.
pub fn adopt(saved: &Saved, images: &mut [ProcessImage]) -> Result<(), Failure> {
    scratch::adopt(images, &saved.tops).map_err(|why| refusal(why, "take another checkpoint"))
}

/// The mount points that were made for a trial. Dropped, they are removed.
#[derive(Default)]
pub struct Trial(Vec<PathBuf>);

impl Trial {
    /// Makes the files without their contents, in mounts that nobody else sees.
    pub fn cover(&mut self, saved: &Saved) -> Result<Vec<Renumbered>, Failure> {
        let mut cover = || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
            for top in &saved.tops {
                self.0.extend(fs::create_dir(top).is_ok().then(|| top.clone()));
                mount(Some("trial"), top, Some("tmpfs"), MsFlags::empty(), none)?;
            }
            saved.outline()
        };
        cover().map_err(in_the_way)
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        for top in &self.0 {
            let _ = (umount2(top, MntFlags::MNT_DETACH), fs::remove_dir(top));
        }
    }
}
