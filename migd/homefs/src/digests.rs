//! Hashes of whole programs and libraries, which all shepherds of a node share.
//!
//! If home's file and the host's have one hash, the host reads its own without asking (`client/local/copies.rs`). A hash is
//! made in the background when it is first wanted. It counts as long as the file's size and times stay, so only files are
//! taken whose times show every change (`devices/times.rs`).
//!
//! Each hash is the target of a symbolic link, which is made and read in one step. The folder has a fixed number of names.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use blake3::Hash;
use nix::sys::stat::fstat;

/// Sizes of the files that are worth it, bytes. Smaller ones come with the answer to their open.
const SIZES: std::ops::Range<i64> = 64 << 10..512 << 20;
/// The same for programs such as `cat`. Each start reads one five times, and each of these reads is a request.
const OF_PROGRAMS: std::ops::Range<i64> = 32 << 10..SIZES.end;
/// Number of names in the folder.
const SLOTS: u64 = 16_381;
/// Most files that wait to be hashed.
const BACKLOG: usize = 64;

static FOLDER: OnceLock<PathBuf> = OnceLock::new();

/// Has the hashes of files kept in this folder, which no restart of the machine may outlive. Without it there are none.
pub fn keep_digests_in(folder: PathBuf) {
    let _ = FOLDER.set(folder);
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileState {
    slot: u64,
    text: String,
}

impl FileState {
    /// The state of a file of the system. `None`: the file is a user's, or has the wrong size.
    pub fn of(file: BorrowedFd<'_>) -> Option<FileState> {
        let found = fstat(file).ok()?;
        let libc::stat { st_dev, st_ino, st_size, st_ctime, st_ctime_nsec, .. } = found;
        let is_worth_it =
            || SIZES.contains(&st_size) || OF_PROGRAMS.contains(&st_size) && is_program(file, found.st_mode);
        (found.st_uid == 0 && found.st_mode & libc::S_IROTH != 0 && is_worth_it()).then(|| FileState {
            slot: (st_ino ^ st_dev) % SLOTS,
            text: format!("{st_dev} {st_ino} {st_size} {st_ctime}.{st_ctime_nsec} "),
        })
    }

    /// The state of such a file, if only root may write it.
    pub fn of_protected(file: BorrowedFd<'_>) -> Option<FileState> {
        FileState::of(file).filter(|_| fstat(file).is_ok_and(|found| found.st_mode & 0o022 == 0))
    }

    /// The hash of `file` in this state, if it has been made. Otherwise it will be.
    pub fn digest(&self, file: BorrowedFd<'_>) -> Option<Hash> {
        let folder = FOLDER.get()?;
        let known = self.known(folder);
        if known.is_none() {
            make_soon(folder, file);
        }
        known
    }

    fn known(&self, folder: &Path) -> Option<Hash> {
        let target = fs::read_link(folder.join(self.slot.to_string())).ok()?;
        Hash::from_hex(target.to_str()?.strip_prefix(&self.text)?).ok()
    }
}

/// Whether a file is a compiled program. People edit scripts in place.
fn is_program(file: BorrowedFd<'_>, mode: u32) -> bool {
    let mut magic = [0; 4];
    mode & libc::S_IXOTH != 0 && nix::sys::uio::pread(file, &mut magic, 0).is_ok() && magic == *b"\x7fELF"
}

/// The caller has to act as root, as the thread that is started here keeps its ids.
fn make_soon(folder: &'static Path, file: BorrowedFd<'_>) {
    static WAITING: OnceLock<SyncSender<File>> = OnceLock::new();
    let waiting = WAITING.get_or_init(|| {
        let (give, take) = sync_channel::<File>(BACKLOG);
        // Without the thread, home confirms each read.
        let _ =
            linux::threads::spawn("digests", move || take.iter().for_each(|file| _ = make(folder, &file)));
        give
    });
    // A copy of the descriptor would share position and locks with the guest.
    let _ = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(|own| waiting.try_send(own));
}

fn make(folder: &Path, file: &File) -> Option<()> {
    let state = FileState::of(file.as_fd())?;
    if state.known(folder).is_some() || !crate::devices::times::shows_changes(file.as_fd()) {
        return None;
    }
    let hash = blake3::Hasher::new().update_reader(file).ok()?.finalize();
    (FileState::of(file.as_fd())? == state).then_some(())?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder).ok()?;
    let link = folder.join(state.slot.to_string());
    let _ = fs::remove_file(&link);
    symlink(format!("{}{hash}", state.text), link).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn scripts_and_libraries_are_no_programs() {
        for (start, mode, wanted) in
            [("\x7fELF", 0o755, true), ("\x7fELF", 0o644, false), ("#!/bin/sh", 0o755, false)]
        {
            let mut file = tempfile::tempfile().expect("made");
            file.write_all(start.as_bytes()).expect("written");
            assert_eq!(is_program(file.as_fd(), mode), wanted, "{start:?} {mode:o}");
        }
    }
}
