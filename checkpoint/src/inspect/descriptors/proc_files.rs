//! Open files of `/proc` in a move. Home can open each of them again, so a guest may take them home. A host's `/proc` shows
//! only the job, and serves for what runtimes keep open: Bun has `statm`, and Julia writes its code through `mem`.

use crate::image::{FileKind, FilesImage, OpenFile, ProcessImage};
use crate::inspect::Blocker;
use linux::fd::copy_of;
use linux::proc;
use linux::proc::bookmark::Bookmark;
use std::fs::File;
use std::io;

/// The files of a process, and of the system, that a guest gets from its host if it opens them there.
const OWN: [&str; 8] = ["io", "maps", "mem", "schedstat", "smaps", "smaps_rollup", "statm", "status"];
const OF_SYSTEM: [&str; 6] = ["cpuinfo", "loadavg", "meminfo", "stat", "uptime", "vmstat"];

/// The path by which process `pid` opens its file again on a host. A text must be at its beginning, as it is another one there.
pub fn path_on_host(file: &OpenFile, pid: i32) -> Option<String> {
    let (folder, there, names) = match file.kind {
        FileKind::Proc { pid: 0 } => ("/proc/".into(), "/proc", &OF_SYSTEM[..]),
        FileKind::Proc { .. } => (format!("/proc/{pid}/"), "/proc/self", &OWN[..]),
        _ => return None,
    };
    let name =
        names.iter().find(|name| file.link.strip_prefix(folder.as_bytes()) == Some(name.as_bytes()))?;
    let is_plain = file.locks.is_empty() && file.shared == 0;
    (is_plain && (file.pos == 0 || *name == "mem")).then(|| format!("{there}/{name}"))
}

/// The files that keep a process from moving to a host.
pub fn blockers(files: &FilesImage, pid: i32) -> Vec<Blocker> {
    named(files, |file| path_on_host(file, pid).is_none())
}

/// Like [`blockers`], for a frozen process. A guest in a sandbox opens no file.
pub fn of_image(image: &ProcessImage) -> Vec<Blocker> {
    named(&image.files, |file| image.supplement.is_confined || path_on_host(file, image.pid).is_none())
}

/// Whether a process has its memory open for writing. It may write its code so, which some kernels leave to tracers.
pub fn writes_its_memory(image: &ProcessImage) -> bool {
    let writes = |file: &&OpenFile| file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
    image.files.files.iter().filter(writes).any(|file| path_on_host(file, image.pid).is_some())
}

/// Whether a process has the memory of one open. The kernel does not wait for a missing page that is reached so.
pub fn has_memory_open(pid: i32) -> bool {
    let mut links = proc::fds(pid).into_iter().filter_map(|fd| proc::link(pid, &format!("fd/{fd}")).ok());
    links.any(|link| link.starts_with(b"/proc/") && link.ends_with(b"/mem"))
}

/// Lists of mappings that are being read, as by many programs when they start. Their lines have other lengths on another node.
pub(crate) fn half_read(files: &FilesImage) -> Vec<Blocker> {
    named(files, is_half_read)
}

fn is_half_read(file: &OpenFile) -> bool {
    matches!(file.kind, FileKind::Proc { .. }) && file.pos > 0 && file.link.ends_with(b"maps")
}

/// Replaces the positions in these lists by bookmarks, with which a frozen guest can go home.
pub fn mark_half_read(pid: i32, files: &mut FilesImage) {
    for (fd, file) in files.first_fds().into_iter().zip(&mut files.files) {
        let Some(fd) = fd.filter(|_| is_half_read(file)) else { continue };
        match file_of(pid, fd).and_then(|copy| Bookmark::of(&copy)) {
            Ok(mark) => (file.kind, file.pos) = (FileKind::Maps(mark), 0),
            // The list is of a process that has ended.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => file.pos = 0,
            Err(_) => {}
        }
    }
}

/// Has the lists of a process go on at their bookmarks, when all processes have their mappings again.
pub fn go_to_marks(pid: i32, image: &ProcessImage) -> io::Result<()> {
    for (fd, file) in image.files.numbered() {
        if let FileKind::Maps(mark) = &file.kind {
            mark.go_to(&file_of(pid, fd)?)?;
        }
    }
    Ok(())
}

fn file_of(pid: i32, fd: i32) -> io::Result<File> {
    Ok(copy_of(pid, fd)?.into())
}

fn named(files: &FilesImage, blocks: impl Fn(&OpenFile) -> bool) -> Vec<Blocker> {
    let blocking =
        files.numbered().filter(|(_, file)| matches!(file.kind, FileKind::Proc { .. }) && blocks(file));
    let name = |(fd, file): (i32, &OpenFile)| {
        let name = String::from_utf8_lossy(&file.link);
        Blocker { kind: "fd", what: format!("fd {fd}: a file of the process file system, {name}") }
    };
    blocking.map(name).collect()
}
