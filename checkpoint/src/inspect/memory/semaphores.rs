//! Finds the POSIX semaphores of sem_open(3) among mappings. One that others use too need not keep its process at home.

use crate::image::{Backing, MappedFile, PAGE_SHIFT, Vma};
use crate::inspect::processes::family::Family;
use linux::semaphore;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

/// The file of a mapping that looks like a semaphore of glibc's.
pub fn file_of(vma: &Vma) -> Option<&MappedFile> {
    let Backing::File(file) = &vma.backing else { return None };
    let is_first_page = file.offset == 0 && vma.end - vma.start == 1 << PAGE_SHIFT;
    (vma.shared && file.may_write && is_first_page && file.path.starts_with(b"/dev/shm/sem.")).then_some(file)
}

/// Opens the file of a mapping. A process that runs may have mapped any other file there since, so only a frozen one's is to be
/// opened for writing.
pub fn open(pid: i32, vma: &Vma, writes: bool) -> io::Result<File> {
    File::options()
        .read(true)
        .write(writes)
        .open(format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end))
}

/// The semaphores among these mappings that processes outside of the family use too, by device and inode number.
pub fn common(family: &Family, mappings: &[(i32, &Vma)]) -> Vec<(u64, u64)> {
    let mut all: Vec<((u64, u64), File, bool)> = Vec::new();
    for &(pid, vma) in mappings {
        if let Some(key) = file_of(vma).map(|file| (file.dev, file.ino))
            && all.iter().all(|(known, ..)| *known != key)
            && let Ok(file) = open(pid, vma, false)
            && semaphore::has_its_size(file.as_fd())
        {
            let was_served = semaphore::is_served(file.as_fd());
            all.push((key, file, was_served));
        }
    }
    // The look at all processes takes a while, and may miss one that leaves or comes home meanwhile.
    all.retain(|(key, file, was_served)| {
        *was_served
            || family.mappers_outside(*key).any(|other| !family.is_newcomer(other))
            || semaphore::is_served(file.as_fd())
    });
    all.iter().map(|(key, ..)| *key).collect()
}
