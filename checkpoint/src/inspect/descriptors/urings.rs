//! Tells the io_urings of event loops ([`linux::uring`]) from all others.
//!
//! The kernel does not show everything that a program may have registered with a ring. So a process leaves its home, or
//! is saved, only with rings that are used as libuv uses them. A guest's rings need no such test to come home: its host
//! has seen each call on them.
//!
//! | step | how |
//! |---|---|
//! | tell the ring | It holds 256 requests, none under way and all for an epoll. No files, buffers or eventfd are registered |
//! | make it again | As many empty requests as the old ring has seen move the kernel's counters. Then the ring gets the old one's memory (`checkpoint/linux/src/descriptors/uring/mod.rs`) |
//! | map it | The kernel chooses the address of a ring, so all other free addresses are occupied for a moment (`checkpoint/src/restore/descriptors/urings.rs`) |
//! | use it away | The host looks at the requests before each `io_uring_enter`. The job goes home for any other request, and to register something (`migd/migration/src/resources/system/urings.rs`) |
//!
//! A guest or deputy submits the empty requests itself. A request has the rights of the caller, and the job's user can
//! write to the ring.
//!
//! - Kernels lay rings out in different ways, and a program keeps pointers into them. A process with a ring moves only
//!   between kernels of one layout. On a host with another layout than home's, a job goes home to make a ring.
//! - A ring that has seen more than 4 million requests stays at home.
//! - No socket passes a ring. After a move, a child has a copy of a ring that it has inherited.
//! - A limit of address space keeps a process with a ring at home, unless `migd` has `CAP_SYS_RESOURCE`.
//! - A ring of 256 that was never used passes for libuv's if its process has an epoll. Flags of its set-up and rings of
//!   provided buffers, which the kernel does not show, are lost.
//!
//! With `UV_USE_IO_URING=0`, libuv makes no ring with a thread, which helps a program that would use it.

use crate::image::{Backing, FileKind, FilesImage, Vma};
use crate::inspect::Blocker;
use linux::proc::fdinfo::FdInfo;
use linux::uring::{self, ENTRIES, QUEUES, REQUESTS, Uring, polled};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::BorrowedFd;

/// The name of a ring in `/proc`.
pub const NAME: &[u8] = b"anon_inode:[io_uring]";

/// The kind of an open ring.
pub fn classify(info: &FdInfo, copy: Option<BorrowedFd<'_>>) -> FileKind {
    match read(info, copy) {
        Ok(ring) => FileKind::Uring(Box::new(ring)),
        Err(why) => FileKind::Unsupported { what: format!("an io_uring {why}") },
    }
}

fn read(info: &FdInfo, copy: Option<BorrowedFd<'_>>) -> Result<Uring, &'static str> {
    let is_small = info.number("SqMask", 16) == Some(u64::from(polled::ENTRIES - 1));
    let entries = u64::from(if is_small { polled::ENTRIES } else { ENTRIES });
    let wanted = [("SqMask", entries - 1), ("CqMask", 2 * entries - 1), ("UserFiles", 0), ("UserBufs", 0)];
    // `SqThread` is -1 unless a thread of the kernel takes the requests.
    let has_thread = info.number("SqThread", 10).is_some();
    let is_usual = wanted.iter().all(|&(key, value)| info.number(key, 16) == Some(value));
    let copy = copy.filter(|&copy| is_usual && uring::is_plain(copy)).ok_or(OTHER)?;
    let ring = if is_small { Uring::read_polled(copy) } else { Uring::read(copy) };
    let ring = ring.map_err(|_| "that cannot be read")?;
    if is_small != (has_thread || ring.sleeps()) {
        return Err(OTHER);
    }
    ring.why_not().map_or(Ok(ring), Err)
}

const OTHER: &str = "that does more than change an epoll";

/// Names a limit with which a deputy could not map its rings again. That takes all of the address space for a moment.
pub fn lack_of_room(pid: i32, files: &FilesImage) -> Option<Blocker> {
    let what =
        "it has an io_uring and a limit of address space (ulimit -v), which only CAP_SYS_RESOURCE lifts";
    let has_ring = files.files.iter().any(|file| matches!(file.kind, FileKind::Uring(_)));
    (has_ring && crate::inspect::processes::limits::bounds_address_space(pid))
        .then(|| Blocker { kind: "kernel", what: what.into() })
}

/// Names the rings of a process that are not those of an event loop.
pub fn blockers(files: &FilesImage, vmas: &[Vma]) -> Vec<Blocker> {
    let mut parts: BTreeMap<u64, BTreeSet<(u64, usize)>> = BTreeMap::new();
    for vma in vmas {
        if let Backing::Uring { id, offset } = vma.backing {
            parts.entry(id).or_default().insert((offset, (vma.end - vma.start) as usize));
        }
    }
    let has_epoll = || {
        files
            .files
            .iter()
            .any(|file| matches!(file.kind, FileKind::Epoll { .. } | FileKind::SharedEpoll { .. }))
    };
    let mut found = Vec::new();
    for (file, fd) in files.files.iter().zip(files.first_fds()).filter(|(file, _)| file.link == NAME) {
        let mapped = parts.remove(&file.stat.1).unwrap_or_default();
        let (FileKind::Uring(ring), Some(fd)) = (&file.kind, fd) else { continue };
        let (usual, is_idle) = match ring.is_polled() {
            true => (polled::PARTS, ring.is_unused()),
            false => ([QUEUES, REQUESTS], ring.is_for_epoll()),
        };
        // A ring that is just being set up or closed lacks a part.
        if !(mapped.is_subset(&usual.into()) && is_idle && has_epoll()) {
            found.push(Blocker { kind: "fd", what: format!("fd {fd}: an io_uring {OTHER}") });
        }
    }
    if !parts.is_empty() {
        found.push(Blocker { kind: "fd", what: "an io_uring that is mapped and has no descriptor".into() });
    }
    found
}
