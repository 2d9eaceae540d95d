//! Keeps the device and inode numbers of files as the processes know them ([`linux::renumbering`]), or refuses the processes.

use crate::image::{FileKind, ProcessImage};
use crate::inspect::ties::is_installed;
use crate::restore::RestoreError;
use crate::tracee::Tracee;
use crate::tracee::renumbering::{self, KnownSites, Led};
use linux::renumbering::Renumbered;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The files that processes know by other numbers.
#[derive(Debug, Default)]
pub struct Numbers {
    /// All of them.
    pub files: Vec<Renumbered>,
    /// How many of the first ones a process may use only if it is shown their old numbers.
    pub binding: usize,
}

/// Has each process see these files as before.
pub(super) fn keep(
    images: &[ProcessImage],
    tracees: &mut [Tracee],
    Numbers { files, binding }: &Numbers,
) -> Result<Vec<Led>, RestoreError> {
    let mut known = KnownSites::default();
    let of_one = |(image, tracee): (&ProcessImage, &mut Tracee)| {
        if image.shares.memory != 0 || files.iter().all(|file| file.here == file.was) {
            return Ok(Led::default());
        }
        match (
            renumbering::give(tracee, image, files, &mut known)?,
            in_use(&images[0], image, &files[..*binding]),
        ) {
            (Some(led), _) => Ok(led),
            (None, None) => Ok(Led::default()),
            (None, Some(path)) => Err(RestoreError::Unfit(format!(
                "process {} uses {}, which has another device or inode number here, and only programs that call glibc can be shown \
                 the old one: try again when it has closed that, or mount a shared folder with one device number on all nodes",
                image.pid,
                path.display()
            ))),
        }
    };
    images.iter().zip(tracees).map(of_one).collect()
}

/// A file that a process has open or works in, and whose numbers have changed. Installed software does not count.
fn in_use<'a>(first: &'a ProcessImage, image: &'a ProcessImage, files: &[Renumbered]) -> Option<&'a Path> {
    let is_named =
        |kind: &FileKind| matches!(kind, FileKind::Regular { deleted: false } | FileKind::Directory);
    let open = image.files.files.iter().filter(|file| is_named(&file.kind));
    let folder = first.supplement.places.iter().filter(|place| place.path == image.fs.cwd);
    open.map(|file| (&file.link, (file.stat.0, file.stat.1)))
        .chain(folder.map(|place| (&place.path, place.id)))
        .filter(|(_, id)| files.iter().any(|file| file.was.id == *id && file.here.id != *id))
        .map(|(path, _)| Path::new(OsStr::from_bytes(path)))
        .find(|path| !is_installed(path))
}
