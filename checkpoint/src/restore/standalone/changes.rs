//! Finds files that are not as they were when the processes were saved ([`crate::image::marks`]).
//!
//! A program must not go on with half of one input and half of another, nor with the code of another library. That is
//! refused, unless the user has said that it is right.
//!
//! An output that the program was writing at its end (a log, the output of a script that went on) is continued at its
//! present end. In any other output, the program would write over what it does not know, or leave a hole. That is
//! refused too. A checkpoint may have a copy of such a file, from which it is set back ([`crate::series::copies`]).

use super::Standalone;
use crate::image::marks::{FileMark, SpareFile};
use crate::image::{Backing, FileKind, ProcessImage};
use crate::inspect::marks::{Change, compare, compare_mapped};
use crate::restore::RestoreError;
use crate::restore::cleanup::{Cleanup, Created};
use crate::series::copies::{self, Copies};
use linux::kernel::boot_id;
use nix::errno::Errno;
use nix::unistd::{Gid, Uid, chown};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Endings of the files in which SQLite keeps changes of a database. It would apply those of a later time to a database that
/// was set back.
const JOURNALS: [&str; 3] = ["-journal", "-wal", "-shm"];

/// How the processes use a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Use {
    /// The file is mapped, with pages that are the process' alone: programs, libraries, tables.
    maps: bool,
    reads: bool,
    /// The file is mapped, to be written there.
    shares: bool,
    /// The file is written, always at its end (`O_APPEND`).
    appends: bool,
    /// The file is written at any place.
    writes: bool,
    /// The file is written without being read: the least and the greatest position.
    writes_at: Option<(u64, u64)>,
}

impl Use {
    /// Whether the processes only add to the file.
    fn is_only_added_to(&self, mark: &FileMark) -> bool {
        let only_appends = self.appends && !(self.writes || self.reads || self.maps || self.shares);
        only_appends || self.is_at_end(mark)
    }

    /// Whether the processes only write at the file's end.
    fn is_at_end(&self, mark: &FileMark) -> bool {
        let only_writes = !(self.reads || self.maps || self.shares);
        only_writes && self.writes && self.writes_at == Some((mark.size, mark.size))
    }
}

/// Changes that were found, and what follows from them.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Notes for the user, a line each.
    pub notes: Vec<String>,
    /// Files to be set back to these lengths when the processes go on.
    cut: Vec<(Vec<u8>, u64)>,
    /// Files that get the contents of these copies when the processes go on.
    pub copied: BTreeMap<Vec<u8>, PathBuf>,
    /// Files that are kept under other names before that. Those without a copy are removed.
    replaced: Vec<(PathBuf, PathBuf)>,
    /// Outputs that are continued at an end that has moved, by their names.
    pub ends: BTreeMap<Vec<u8>, u64>,
    /// Outputs that are made again, empty.
    pub gone: BTreeSet<Vec<u8>>,
}

impl Changes {
    /// Compares all files with their marks. `copies`: those of the checkpoint, if the image is one.
    pub fn find(
        images: &[ProcessImage],
        how: Standalone,
        copies: Option<&Copies>,
    ) -> Result<Changes, RestoreError> {
        let mut changes = Changes::default();
        let Some(first) = images.first() else { return Ok(changes) };
        let uses = uses(images);
        // A process that went on after the dump writes again what it has written since.
        let went_on = first.supplement.went_on || how.again;
        let copies = copies.filter(|_| how.truncate_outputs && !how.changed_files);
        for mark in &first.supplement.marks {
            let used = uses.get(mark.path.as_slice()).copied().unwrap_or_default();
            match copies.and_then(|copies| Some((copies, copies.find(mark)?))) {
                Some((copies, copy)) => {
                    changes.take_from_copy(mark, used, (copies, copy), &first.supplement.marks)
                }
                None => changes.judge(mark, used, how, went_on)?,
            }
        }
        changes.look_at_places(first);
        Ok(changes)
    }

    /// Fails as a restore with [`Standalone::truncate_outputs`] would for its files. This changes nothing.
    pub fn check(images: &[ProcessImage], copies: &Copies) -> Result<(), RestoreError> {
        Changes::find(images, Standalone { truncate_outputs: true, ..Standalone::default() }, Some(copies))
            .map(drop)
    }

    /// Has a file set back from its copy, if it may have changed. `all`: the marks of all files.
    fn take_from_copy(
        &mut self,
        mark: &FileMark,
        used: Use,
        (copies, copy): (&Copies, PathBuf),
        all: &[FileMark],
    ) {
        let mut replace = |path: &[u8], what: &str| {
            let path = Path::new(OsStr::from_bytes(path));
            let kept = copies.place_for_replaced(path);
            self.notes.push(format!(
                "the file {} {what}; its later contents go to {}",
                path.display(),
                kept.display()
            ));
            self.replaced.push((path.into(), kept));
        };
        match compare(mark) {
            // A write through memory need not show in the file's times.
            Change::None if !used.shares => return,
            Change::Gone => drop(self.gone.insert(mark.path.clone())),
            _ => replace(&mark.path, "is set back to the checkpoint"),
        }
        for journal in JOURNALS.map(|ending| [&mark.path, ending.as_bytes()].concat()) {
            if Path::new(OsStr::from_bytes(&journal)).is_file()
                && all.iter().all(|other| other.path != journal)
            {
                replace(&journal, "is younger than the checkpoint, and is removed");
            }
        }
        self.copied.insert(mark.path.clone(), copy);
    }

    /// Notes directories that are other ones than before. Directories are used by their names: one that was made anew
    /// is the right one more often than not.
    fn look_at_places(&mut self, first: &ProcessImage) {
        if first.supplement.boot_id != boot_id() {
            // Device numbers are those of another machine, or of this one before a restart.
            return;
        }
        for place in first.supplement.places.iter().filter(|place| place.is_another()) {
            let name = String::from_utf8_lossy(&place.path);
            self.notes.push(format!("the directory {name} is another one than when the process was saved"));
        }
    }

    /// Makes outputs that are gone. Their directories must be there.
    pub fn begin_anew(&self, images: &[ProcessImage], made: &Cleanup) -> Result<(), RestoreError> {
        for image in images {
            let ids = [image.creds.uids[3], image.creds.gids[3]];
            for file in image.files.files.iter().filter(|file| self.gone.contains(&file.link)) {
                let path = Path::new(OsStr::from_bytes(&file.link));
                let mut new = File::options();
                match new.append(true).create_new(true).mode(file.stat.2 & 0o777).open(path) {
                    Ok(_) => made.add(Created::Name(path.into())),
                    // Another process of the image has the file too.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                    Err(source) => {
                        let what = format!("making {}", path.display());
                        return Err(RestoreError::file(what, source));
                    }
                }
                // A file that an ordinary user has made is that user's anyway.
                let _ = chown(path, Some(Uid::from_raw(ids[0])), Some(Gid::from_raw(ids[1])));
            }
        }
        Ok(())
    }

    /// Lets the processes continue outputs at their present ends.
    pub fn follow_ends(&self, images: &mut [ProcessImage]) {
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            let is_output = file.kind == (FileKind::Regular { deleted: false })
                && file.flags as i32 & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY;
            if let Some(&end) = self.ends.get(&file.link).filter(|_| is_output) {
                file.pos = end;
            }
        }
    }

    fn judge(
        &mut self,
        mark: &FileMark,
        used: Use,
        how: Standalone,
        went_on: bool,
    ) -> Result<(), RestoreError> {
        let name = String::from_utf8_lossy(&mark.path);
        let is_output = used.writes || used.appends || used.shares;
        // Such a file is to be exactly as at the checkpoint. An image of a process that has ended leaves its outputs to others.
        let is_set_back = went_on && how.truncate_outputs && !how.changed_files;
        let change = if used.shares && is_set_back { compare_mapped(mark) } else { compare(mark) };
        let refuse = |what: &str| {
            let does = if is_output { "writes" } else { "reads" };
            Err(RestoreError::Changed {
                why: format!("the file {name}, which it {does}, {what}"),
                option: "--changed-files",
            })
        };
        let too_large = "has been written since the process was saved, and is too large to be compared";
        let is_updated = used.shares || used.writes && used.reads;
        let what = match change {
            Change::Gone | Change::Shorter | Change::Other if is_set_back && is_output && !used.maps => {
                return refuse("lacks what it had when the process was saved");
            }
            Change::Grown(_) | Change::Rewritten
                if went_on && is_updated && !mark.is_known && !how.changed_files =>
            {
                return refuse(too_large);
            }
            Change::Rewritten if used.reads && !how.changed_files && !how.other_files => {
                return refuse(too_large);
            }
            // The file is an output of which nothing is read again.
            Change::Gone if used.is_only_added_to(mark) => {
                self.gone.insert(mark.path.clone());
                self.ends.insert(mark.path.clone(), 0);
                self.notes.push(format!("the file {name}, which it writes, was gone, and begins anew"));
                return Ok(());
            }
            // The restore reports a missing file when it opens the file.
            Change::None | Change::Gone => return Ok(()),
            // The process itself has written this since the dump, and writes it again.
            Change::Grown(more) if went_on => {
                if is_output {
                    self.grown(mark, more, used, how);
                }
                return Ok(());
            }
            // Others have written this, and it stays: a script, say, that had the same output.
            Change::Grown(more) => {
                if used.is_at_end(mark) {
                    self.follow_end(mark, &format!("has grown by {more} bytes since the dump"));
                }
                return Ok(());
            }
            Change::Shorter => "has become shorter",
            Change::Rewritten => {
                if used.maps || used.reads {
                    let parts = "the parts of it that were compared are as they were";
                    self.notes.push(format!("the file {name} has been written since the dump; {parts}"));
                }
                return Ok(());
            }
            Change::Other => "has other contents",
        };
        if used.maps && !how.other_files {
            let why = format!("the mapped file {name} {what} than when the process was saved");
            return Err(RestoreError::Changed { why, option: "--other-files" });
        }
        let what = format!("{what} than when the process was saved");
        if used.is_at_end(mark) {
            self.follow_end(mark, &what);
            return Ok(());
        }
        let does = if used.reads { "reads" } else { "writes" };
        let by_place = used.reads || used.writes;
        if by_place && !used.maps && !how.changed_files {
            let why = format!("the file {name}, which it {does}, {what}");
            return Err(RestoreError::Changed { why, option: "--changed-files" });
        }
        // A file that is only appended to is continued, as by a process that had not been away.
        if used.maps || by_place || used.shares {
            self.notes.push(format!("the file {name} {what}"));
        }
        Ok(())
    }

    fn follow_end(&mut self, mark: &FileMark, what: &str) {
        let name = String::from_utf8_lossy(&mark.path);
        let Ok(found) = fs::metadata(OsStr::from_bytes(&mark.path)) else { return };
        self.notes.push(format!("the file {name} {what}: the process writes on at its end"));
        self.ends.insert(mark.path.clone(), found.len());
    }

    fn grown(&mut self, mark: &FileMark, more: u64, used: Use, how: Standalone) {
        let name = String::from_utf8_lossy(&mark.path);
        let grown = format!("the file {name} has grown by {more} bytes since the dump");
        self.notes.push(if how.truncate_outputs {
            self.cut.push((mark.path.clone(), mark.size));
            format!("{grown}, and is set back to the {} bytes that it had", mark.size)
        } else if !used.writes {
            format!(
                "{grown}: what the process has appended since comes twice (--truncate-outputs sets it back)"
            )
        } else {
            format!("{grown}: the process writes over that (--truncate-outputs sets it back)")
        });
    }

    /// Sets files back to their old contents or lengths, at the moment at which the processes go on.
    pub fn set_back(&self) -> Result<(), RestoreError> {
        let failed = |doing: &str, path: &[u8]| {
            let what = format!("{doing} {}", String::from_utf8_lossy(path));
            move |source| RestoreError::file(what, source)
        };
        for (path, kept) in &self.replaced {
            copies::keep(path, kept).map_err(failed("writing", kept.as_os_str().as_bytes()))?;
        }
        for path in self.replaced.iter().map(|(path, _)| path.as_os_str().as_bytes()) {
            if !self.copied.contains_key(path) {
                fs::remove_file(OsStr::from_bytes(path)).map_err(failed("removing", path))?;
            }
        }
        for (path, copy) in &self.copied {
            copies::put_back(copy, path).map_err(failed("setting back", path))?;
        }
        for (path, size) in &self.cut {
            let file = File::options().write(true).open(OsStr::from_bytes(path));
            file.and_then(|file| file.set_len(*size)).map_err(failed("setting back", path))?;
        }
        Ok(())
    }
}

fn uses(images: &[ProcessImage]) -> BTreeMap<&[u8], Use> {
    let mut uses: BTreeMap<&[u8], Use> = BTreeMap::new();
    for image in images {
        for file in
            image.files.files.iter().filter(|file| file.kind == (FileKind::Regular { deleted: false }))
        {
            let access = file.flags as i32 & libc::O_ACCMODE;
            let appends = file.flags as i32 & libc::O_APPEND != 0;
            let used = uses.entry(&file.link).or_default();
            used.reads |= access != libc::O_WRONLY;
            used.appends |= access != libc::O_RDONLY && appends;
            used.writes |= access != libc::O_RDONLY && !appends;
            if access == libc::O_WRONLY && !appends {
                let (least, greatest) = used.writes_at.unwrap_or((file.pos, file.pos));
                used.writes_at = Some((least.min(file.pos), greatest.max(file.pos)));
            }
        }
        for vma in &image.mm.vmas {
            let Backing::File(file) = &vma.backing else { continue };
            let used = uses.entry(&file.path).or_default();
            // A process that maps a file shared wants to see what others write to it.
            used.maps |= !vma.shared;
            used.shares |= vma.shared && file.may_write;
        }
    }
    uses
}

/// Puts back small files that have been removed since the dump. Gives their paths.
pub(super) fn put_back(images: &[ProcessImage]) -> Result<Vec<Vec<u8>>, RestoreError> {
    let spares = images.first().map_or(&[][..], |first| &first.supplement.spares);
    let gone = spares.iter().filter(|spare| !Path::new(OsStr::from_bytes(&spare.path)).exists());
    gone.map(|spare| match write(spare) {
        Ok(()) => Ok(spare.path.clone()),
        Err(source) => {
            let what = format!("putting back {}", String::from_utf8_lossy(&spare.path));
            Err(RestoreError::file(what, source))
        }
    })
    .collect()
}

fn write(spare: &SpareFile) -> io::Result<()> {
    let path = Path::new(OsStr::from_bytes(&spare.path));
    let own =
        |path: &Path, user, group| match chown(path, Some(Uid::from_raw(user)), Some(Gid::from_raw(group))) {
            // An ordinary user has made the file, and is its owner.
            Err(Errno::EPERM) => Ok(()),
            done => done.map_err(io::Error::from),
        };
    if let Some(above) = path.parent().filter(|above| !above.exists()) {
        let (mode, user, group) = spare.directory;
        DirBuilder::new().mode(mode).create(above)?;
        own(above, user, group)?;
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&spare.contents)?;
    own(path, spare.owner.0, spare.owner.1)?;
    fs::set_permissions(path, fs::Permissions::from_mode(spare.mode))
}
