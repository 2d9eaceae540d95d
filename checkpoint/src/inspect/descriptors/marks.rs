//! Records the state of named files, and compares it later ([`crate::image::marks`]).
//!
//! Length and modification time reveal most changes. If only the time differs, as after touch(1) or a restored
//! backup, checksums decide: of a small file as a whole, of parts of a large one, and of a program's first page if it
//! has a build ID there.

use crate::image::marks::{FileMark, Sample};
use linux::rw_flags;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

/// Length up to which a file is compared whole, bytes.
const WHOLE: u64 = 256 << 10;
/// Number of parts of a larger file that are compared.
const PARTS: u64 = 32;
/// Length of each part, bytes.
const PART: u64 = 4096;

/// How a file differs from its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The file does not differ, as far as it matters.
    None,
    /// The path leads to nothing, or the file cannot be looked at.
    Gone,
    /// The file has become longer by this many bytes. Its former contents are unchanged.
    Grown(u64),
    /// The file has become shorter.
    Shorter,
    /// The file was written again with the same length, and the compared parts are unchanged.
    Rewritten,
    /// The file has other contents.
    Other,
}

/// Marks the file at `path`. `None` if it is no regular file, or cannot be looked at.
///
/// `at` is an offset of interest besides the beginning and the end. `budget` is the number of bytes that may be read;
/// the bytes read are taken off.
pub fn take(path: &[u8], at: Option<u64>, budget: &mut u64) -> Option<FileMark> {
    let name = OsStr::from_bytes(path);
    let found = fs::metadata(name).ok().filter(Metadata::is_file)?;
    let mut mark = FileMark {
        path: path.to_vec(),
        id: (found.dev(), found.ino()),
        size: found.len(),
        written: written(&found),
        samples: Vec::new(),
        is_known: found.len() == 0,
    };
    if *budget >= PART
        && mark.size > 0
        && let Ok(file) = open_quietly(path)
    {
        sample(&file, &mut mark, at, *budget);
        *budget -= mark.samples.iter().map(|part| u64::from(part.length)).sum::<u64>().min(*budget);
    }
    Some(mark)
}

fn written(found: &Metadata) -> (i64, i64) {
    (found.mtime(), found.mtime_nsec())
}

/// Opens a file for reading, and leaves its access time alone if possible. The open does not wait for a process that
/// has a lease on the file.
pub fn open_quietly(path: &[u8]) -> io::Result<File> {
    let open = |flags: i32| {
        let flags = flags | libc::O_NONBLOCK | libc::O_NOCTTY;
        OpenOptions::new().read(true).custom_flags(flags).open(OsStr::from_bytes(path))
    };
    // Only the file's owner may use O_NOATIME.
    open(libc::O_NOATIME).or_else(|_| open(0))
}

fn sample(file: &File, mark: &mut FileMark, at: Option<u64>, budget: u64) {
    let size = mark.size;
    let first = size.min(PART) as usize;
    let mut buffer = vec![0; first.max(PART as usize)];
    if read_at(file, &mut buffer[..first], 0, 0).is_err() {
        return;
    }
    let mut add = |offset: u64, bytes: &[u8]| {
        mark.samples.push(Sample { offset, length: bytes.len() as u32, crc: crc32c::crc32c(bytes) });
    };
    add(0, &buffer[..first]);
    if has_build_id(&buffer[..first]) || size <= PART {
        mark.is_known = true;
        return;
    }
    if size <= WHOLE.min(budget) {
        let mut rest = vec![0; (size - PART) as usize];
        if read_at(file, &mut rest, PART, 0).is_ok() {
            add(PART, &rest);
            mark.is_known = true;
        }
        return;
    }
    let last = size - PART;
    let spread = (1..PARTS).map(|n| (last / PARTS * n) & !(PART - 1));
    let around = at.filter(|&at| at <= last).map(|at| at & !(PART - 1));
    let parts = std::iter::once(last).chain(around).chain(spread);
    for offset in parts.take((budget / PART) as usize) {
        // Only pages in memory are read, as the process stands still meanwhile.
        if read_at(file, &mut buffer[..PART as usize], offset, rw_flags::NOWAIT).is_ok() {
            add(offset, &buffer[..PART as usize]);
        }
    }
}

/// Has a mark tell a file's contents, however long the reading takes. The mark of a file that cannot be read stays as it is.
pub fn complete(mark: &mut FileMark) {
    let whole = || {
        let (file, mut buffer) = (open_quietly(&mark.path)?, vec![0; WHOLE as usize]);
        let part = |offset: u64| {
            let bytes = &mut buffer[..(mark.size - offset).min(WHOLE) as usize];
            read_at(&file, bytes, offset, 0)?;
            Ok(Sample { offset, length: bytes.len() as u32, crc: crc32c::crc32c(bytes) })
        };
        (0..mark.size).step_by(WHOLE as usize).map(part).collect::<io::Result<_>>()
    };
    if !mark.is_known
        && let Ok(samples) = whole()
    {
        (mark.samples, mark.is_known) = (samples, true);
    }
}

/// Fills all of `out`.
fn read_at(file: &File, out: &mut [u8], offset: u64, flags: i32) -> io::Result<()> {
    match rw_flags::read(file.as_fd(), out, offset as i64, flags) {
        Ok(read) if read == out.len() => Ok(()),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        // File systems in memory do not know the flag. They never wait.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) && flags != 0 => {
            read_at(file, out, offset, 0)
        }
        Err(error) => Err(error),
    }
}

/// Whether a program's or library's first page has its build ID: a note of type 3 with 20 bytes by "GNU" (elf(5)).
fn has_build_id(page: &[u8]) -> bool {
    const NOTE: &[u8] = b"\x04\0\0\0\x14\0\0\0\x03\0\0\0GNU\0";
    page.starts_with(b"\x7fELF") && memchr::memmem::find(page, NOTE).is_some_and(|at| at + 36 <= page.len())
}

/// Compares the file at the mark's path with the marked one.
pub fn compare(mark: &FileMark) -> Change {
    let Ok(found) = fs::metadata(OsStr::from_bytes(&mark.path)) else { return Change::Gone };
    let is_same = (found.dev(), found.ino()) == mark.id;
    let is_unwritten = written(&found) == mark.written && found.len() == mark.size;
    if is_same && is_unwritten {
        return Change::None;
    }
    if found.len() < mark.size {
        return Change::Shorter;
    }
    let more = found.len() - mark.size;
    if mark.samples.is_empty() && mark.size > 0 {
        // Without samples, only the attributes tell. A disk may get another number at each boot.
        return match found.ino() == mark.id.1 {
            true if is_unwritten => Change::None,
            true if more > 0 => Change::Grown(more),
            _ => Change::Other,
        };
    }
    let is_as_it_was = mark.samples.is_empty()
        || open_quietly(&mark.path).is_ok_and(|file| mark.samples.iter().all(|part| has_part(&file, part)));
    match is_as_it_was {
        false => Change::Other,
        true if more > 0 => Change::Grown(more),
        true if mark.is_known || is_unwritten => Change::None,
        true => Change::Rewritten,
    }
}

/// Like [`compare`], for a file that is written through memory. Only the first store to a page changes the file's times, and in
/// shared memory no write-back makes a later store the first again.
pub fn compare_mapped(mark: &FileMark) -> Change {
    let is_as_it_was = |file: File| mark.samples.iter().all(|part| has_part(&file, part));
    match compare(mark) {
        Change::None if !open_quietly(&mark.path).is_ok_and(is_as_it_was) => Change::Other,
        Change::None if !mark.is_known && is_shared_memory(mark) => Change::Rewritten,
        change => change,
    }
}

/// Whether a file is one of shm_open(3).
pub fn is_shared_memory(mark: &FileMark) -> bool {
    mark.path.starts_with(b"/dev/shm/")
}

fn has_part(file: &File, part: &Sample) -> bool {
    let length = part.length as usize;
    if length as u64 > WHOLE {
        return false;
    }
    let mut bytes = vec![0; length];
    read_at(file, &mut bytes, part.offset, 0).is_ok() && crc32c::crc32c(&bytes) == part.crc
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn stores_that_leave_the_times_alone_are_found_or_suspected() {
        let Ok(dir) = tempfile::tempdir_in("/dev/shm") else { return skips::skip_this("no /dev/shm") };
        let path = dir.path().join("f");
        for (size, untouched) in [(100_000, Change::None), (3_000_000, Change::Rewritten)] {
            fs::write(&path, vec![0; size]).expect("writes");
            let mark = take(path.as_os_str().as_bytes(), None, &mut (1 << 20)).expect("a file");
            assert_eq!(compare_mapped(&mark), untouched);
            let file = File::options().write(true).open(&path).expect("opens");
            let before = file.metadata().and_then(|found| found.modified()).expect("a time");
            file.write_all_at(b"!", 9).and_then(|()| file.set_modified(before)).expect("writes");
            assert_eq!((compare(&mark), compare_mapped(&mark)), (Change::None, Change::Other));
        }
    }

    #[test]
    fn what_has_become_of_a_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("f");
        let name = path.as_os_str().as_bytes();
        for size in [10, 100_000, 3_000_000] {
            let contents: Vec<u8> = (0..size).map(|n: u32| (n / 7) as u8).collect();
            fs::write(&path, &contents).expect("writes");
            let mark = take(name, Some(u64::from(size) / 2), &mut (1 << 20)).expect("a file");
            assert_eq!(compare(&mark), Change::None);
            // The file is put back from a backup, or touched.
            fs::remove_file(&path).expect("removes");
            fs::write(&path, &contents).expect("writes");
            let same = if u64::from(size) > WHOLE { Change::Rewritten } else { Change::None };
            assert_eq!(compare(&mark), same, "{size}");
            let file = File::options().write(true).open(&path).expect("opens");
            file.write_all_at(b"more", size.into()).expect("appends");
            assert_eq!(compare(&mark), Change::Grown(4));
            file.write_all_at(b"!", u64::from(size) / 2).expect("writes");
            assert_eq!(compare(&mark), Change::Other);
            file.set_len(u64::from(size) - 1).expect("cuts");
            assert_eq!(compare(&mark), Change::Shorter);
            fs::remove_file(&path).expect("removes");
            assert_eq!(compare(&mark), Change::Gone);
        }
        fs::write(&path, "").expect("writes");
        let empty = take(name, None, &mut 0).expect("a file");
        fs::write(&path, "x").expect("writes");
        assert_eq!(compare(&empty), Change::Grown(1));
    }
}
