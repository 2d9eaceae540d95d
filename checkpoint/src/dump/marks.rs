//! Records the state of the named files of frozen processes ([`crate::image::marks`]), for the restore to compare.

use crate::image::ForegroundImage;
use crate::image::marks::{FileMark, PlaceMark, SpareFile, Temporary};
use crate::image::{Backing, FdImage, FileKind, FilesImage, LockKind, OpenFile, ProcessImage};
use crate::inspect::marks;
use linux::proc::status::Stat;
use linux::{fd, file_identity};
use nix::fcntl::readlinkat;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Limit on the bytes read from all files together, because their processes are frozen meanwhile.
const BUDGET: u64 = 4 << 20;
/// Longest file that is copied as a spare, bytes, and the largest number of spares.
const SPARE: u64 = 256 << 10;
const SPARES: usize = 64;

/// Puts marks and spares of all processes into the first image. Each image gets the targets of the removed links that
/// its own process has open.
pub fn add(pids: &[i32], images: &mut [ProcessImage]) {
    for (image, &pid) in images.iter_mut().zip(pids) {
        image.supplement.links = removed_links(pid, &image.files);
        image.supplement.boot_id = linux::kernel::boot_id();
    }
    let (marks, spares, places) = (of_files(images), spares(images), places(pids, images));
    let foreground = foreground(pids, images);
    if let Some(first) = images.first_mut() {
        (first.supplement.marks, first.supplement.spares) = (marks, spares);
        (first.supplement.places, first.supplement.foreground) = (places, foreground);
        first.supplement.has_unread_input = has_unread_input(pids[0], &first.files);
        first.supplement.temporaries = temporaries(pids[0], first.creds.uids[3]).unwrap_or_default();
    }
}

fn foreground(pids: &[i32], images: &[ProcessImage]) -> Option<ForegroundImage> {
    // proc_pid_stat(5): tpgid.
    let group = Stat::read(*pids.first()?).ok()?.number(8)? as i32;
    let (image, &pid) = images.iter().zip(pids).find(|(image, _)| image.pgid == group)?;
    let is_terminal = |fd: &&FdImage| image.files.files[fd.file as usize].kind == FileKind::Tty;
    let terminal = fd::copy_of(pid, image.files.fds.iter().find(is_terminal)?.fd).ok()?;
    Some(ForegroundImage { modes: linux::pty::termios(terminal.as_fd()).ok()?.to_vec(), group })
}

fn has_unread_input(pid: i32, files: &FilesImage) -> bool {
    let input = files.fds.iter().find(|fd| fd.fd == 0).map(|fd| &files.files[fd.file as usize].kind);
    input == Some(&FileKind::Pipe { internal: false })
        && fd::copy_of(pid, 0).and_then(|pipe| linux::pipe::filled(pipe.as_fd())).is_ok_and(|bytes| bytes > 0)
}

/// The entries of a process' `$TMPDIR` that may be its own, and that folder if it was made for the process.
fn temporaries(pid: i32, user: u32) -> Option<Vec<Temporary>> {
    const MOST_ENTRIES: usize = 1024;
    const TICKS_IN_A_SECOND: f64 = 100.0;
    let environment = linux::proc::read(pid, "environ").unwrap_or_default();
    let named = environment.split(|byte| *byte == 0).find_map(|word| word.strip_prefix(b"TMPDIR=/"));
    let folder = Path::new("/").join(OsStr::from_bytes(named.unwrap_or(b"tmp")));
    let started = Duration::from_secs_f64(Stat::read(pid).ok()?.number(22)? as f64 / TICKS_IN_A_SECOND);
    let uptime = Duration::from(nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).ok()?);
    // Files get their times from a coarse clock.
    let since = SystemTime::now() - uptime.saturating_sub(started) - Duration::from_millis(20);
    let temporary = |path: std::path::PathBuf| {
        let found = path
            .symlink_metadata()
            .ok()
            .filter(|found| found.uid() == user && (found.is_dir() || found.is_file()))?;
        (found.created().or_else(|_| found.modified()).ok()? >= since).then_some(())?;
        // The entries of `$TMPDIR` itself are judged one by one.
        let is_empty = path == folder || fs::read_dir(&path).is_ok_and(|mut all| all.next().is_none());
        let empty_folder = is_empty.then(|| (found.mode() & 0o7777, found.uid(), found.gid()));
        Some(Temporary { path: path.into_os_string().into_vec(), empty_folder })
    };
    let entries = fs::read_dir(&folder).ok()?.flatten().take(MOST_ENTRIES).map(|entry| entry.path());
    Some(named.map(|_| folder.clone()).into_iter().chain(entries).filter_map(temporary).collect())
}

/// Whether a file that was opened with these flags can be changed in place and read again.
pub fn is_for_update(flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_RDWR
}

/// The marks of the files that the processes change in place, and that can be read without their noticing.
pub fn changed_in_place(images: &[ProcessImage]) -> impl Iterator<Item = &FileMark> {
    let files = || images.iter().flat_map(|image| &image.files.files);
    let open = files().filter(|file| is_named(file) && is_for_update(file.flags as i32));
    let mut paths: BTreeSet<&[u8]> =
        open.map(|file| file.link.as_slice()).chain(written_by_memory(images)).collect();
    for leased in files().filter(|file| file.locks.iter().any(|lock| lock.kind == LockKind::Lease)) {
        paths.remove(leased.link.as_slice());
    }
    let first = images.first().filter(|_| !files().any(hears_of_reading));
    first
        .into_iter()
        .flat_map(|first| &first.supplement.marks)
        .filter(move |mark| paths.contains(&mark.path[..]))
}

/// Whether the processes would notice that this program reads the files in a folder.
pub fn hear_of_copy(images: &[ProcessImage], folder: &Path) -> bool {
    let is_leased = |file: &OpenFile| {
        Path::new(OsStr::from_bytes(&file.link)).starts_with(folder)
            && file.locks.iter().any(|lock| lock.kind == LockKind::Lease)
    };
    images.iter().flat_map(|image| &image.files.files).any(|file| hears_of_reading(file) || is_leased(file))
}

/// Directories with a name that processes have open, or have as their working directory or root.
fn places(pids: &[i32], images: &[ProcessImage]) -> Vec<PlaceMark> {
    let mut found = BTreeSet::new();
    for (image, &pid) in images.iter().zip(pids) {
        let fs = &image.fs;
        for (link, path) in [("cwd", &fs.cwd), ("root", &fs.root)] {
            let identity = file_identity::of(Path::new(&format!("/proc/{pid}/{link}")));
            if let (Ok(at), false) = (identity, link == "cwd" && fs.cwd_deleted) {
                found.insert(PlaceMark { path: path.clone(), id: (at.dev, at.ino) });
            }
        }
        let directories = image.files.files.iter().filter(|file| file.kind == FileKind::Directory);
        // A restore creates removed directories again.
        let named = directories.filter(|file| !file.link.ends_with(b" (deleted)"));
        found.extend(named.map(|file| PlaceMark { path: file.link.clone(), id: (file.stat.0, file.stat.1) }));
    }
    found.into_iter().collect()
}

/// Targets of open symbolic links (`O_PATH | O_NOFOLLOW`) that have lost their name.
fn removed_links(pid: i32, files: &FilesImage) -> Vec<(u32, Vec<u8>)> {
    let is_one = |file: &OpenFile| {
        file.kind == (FileKind::Path { deleted: true }) && file.stat.2 & libc::S_IFMT == libc::S_IFLNK
    };
    let target = |(index, _): (usize, &OpenFile)| {
        let number = files.fds.iter().find(|fd| fd.file as usize == index)?.fd;
        let copy = fd::copy_of(pid, number).ok()?;
        Some((index as u32, readlinkat(copy, "").ok()?.into_vec()))
    };
    files.files.iter().enumerate().filter(|(_, file)| is_one(file)).filter_map(target).collect()
}

fn of_files(images: &[ProcessImage]) -> Vec<FileMark> {
    // Paths of named files, each with the position at which a process reads or writes it.
    let mut files: BTreeMap<&[u8], Option<u64>> = BTreeMap::new();
    let mut leased: Vec<&[u8]> = Vec::new();
    for image in images {
        for file in image.files.files.iter().filter(|file| is_named(file)) {
            let at = files.entry(&file.link).or_default();
            *at = (*at).or(Some(file.pos));
            if file.locks.iter().any(|lock| lock.kind == LockKind::Lease) {
                leased.push(&file.link);
            }
        }
        let mapped = image.mm.vmas.iter().filter_map(|vma| match &vma.backing {
            Backing::File(file) if !file.deleted => Some(file.path.as_slice()),
            _ => None,
        });
        for path in mapped {
            files.entry(path).or_default();
        }
    }
    let is_watched = images.iter().flat_map(|image| &image.files.files).any(hears_of_reading);
    // Files that the kernel generates at each read have no contents to compare.
    let is_made_up =
        |path: &[u8]| [b"/proc/".as_slice(), b"/sys/", b"/dev/"].iter().any(|at| path.starts_with(at));
    let is_plain = |path: &[u8]| !is_made_up(path) || path.starts_with(b"/dev/shm/");
    let plain = files.into_iter().filter(|(path, _)| is_plain(path));
    let mut budget = if is_watched { 0 } else { BUDGET };
    let mark = |(path, at): (&[u8], Option<u64>)| match leased.contains(&path) {
        true => marks::take(path, at, &mut 0),
        false => marks::take(path, at, &mut budget),
    };
    plain.filter_map(mark).collect()
}

fn is_named(file: &OpenFile) -> bool {
    file.kind == (FileKind::Regular { deleted: false })
}

/// Whether the file is an inotify that would tell its process when this program reads files.
fn hears_of_reading(file: &OpenFile) -> bool {
    const READING: u32 = libc::IN_ACCESS | libc::IN_OPEN | libc::IN_CLOSE_NOWRITE;
    matches!(&file.kind, FileKind::Inotify { watches } if watches.iter().any(|watch| watch.mask & READING != 0))
}

/// Copies small files that are written through memory. A program that has mapped such a file and closed it has no
/// other way to it, and a clean-up does not know that the file is still needed.
fn spares(images: &[ProcessImage]) -> Vec<SpareFile> {
    let paths: BTreeSet<&[u8]> = written_by_memory(images).collect();
    paths.into_iter().filter_map(spare).take(SPARES).collect()
}

/// Paths of the files that are mapped shared, and may be written there.
fn written_by_memory(images: &[ProcessImage]) -> impl Iterator<Item = &[u8]> {
    let shared = images.iter().flat_map(|image| &image.mm.vmas).filter(|vma| vma.shared);
    shared.filter_map(|vma| match &vma.backing {
        Backing::File(file) if !file.deleted && file.may_write => Some(file.path.as_slice()),
        _ => None,
    })
}

fn spare(path: &[u8]) -> Option<SpareFile> {
    let name = Path::new(OsStr::from_bytes(path));
    let found = fs::metadata(name).ok().filter(|found| found.is_file() && found.len() <= SPARE)?;
    let above = fs::metadata(name.parent()?).ok()?;
    let mut contents = Vec::new();
    marks::open_quietly(path).ok()?.take(SPARE).read_to_end(&mut contents).ok()?;
    Some(SpareFile {
        path: path.to_vec(),
        mode: found.mode() & 0o7777,
        owner: (found.uid(), found.gid()),
        directory: (above.mode() & 0o7777, above.uid(), above.gid()),
        contents,
    })
}
