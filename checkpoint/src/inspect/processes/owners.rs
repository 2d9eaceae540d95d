//! Processes that open files refer to: receivers of their signals (`F_SETOWN`), pidfds, and files of `/proc/PID`. The
//! image must contain these processes too.

use super::tree;
use crate::image::sockets::SocketImage;
use crate::image::{FileKind, FilesImage, OpenFile, ProcessImage};
use crate::inspect::{Blocker, Rules};
use linux::namespaces::{PidNamespace, inner_group, inner_id};
use linux::proc::status::{Stat, Status};
use std::collections::BTreeMap;

/// `F_OWNER_TID` (linux/fcntl.h): the file's signals go to a thread.
pub const OWNER_TID: i32 = 0;
/// `F_OWNER_PID`: the file's signals go to a process.
pub const OWNER_PID: i32 = 1;
/// `F_OWNER_PGRP`: the file's signals go to a process group.
pub const OWNER_PGRP: i32 = 2;

/// Stands in the place of an owner's type for a process, a thread, or a child that has ended.
const ANY: i32 = -1;

/// The blocker of a signal-driven file that cannot leave. The signal of a file that stays at home would overtake its data.
pub const SIGNAL_DRIVEN: &str =
    "signal-driven (F_SETOWN, O_ASYNC), and no pipe or pair of Unix sockets within the processes that move";

/// Whether a move makes a file anew with its owner, as far as its kind tells.
pub fn goes_along(file: &OpenFile) -> bool {
    match &file.kind {
        FileKind::Socket { what } => what.starts_with("Unix"),
        kind => matches!(kind, FileKind::MovingSocket | FileKind::Pipe { internal: true }),
    }
}

/// Names the files of an image whose signals a host could not send: others can call the socket, or the owner stays at home.
pub fn for_hosts(image: &ProcessImage, all: &[ProcessImage]) -> Vec<Blocker> {
    let why_not = |file: &OpenFile| {
        let (kind, id, _) = file.owner;
        let mut sockets = all.iter().flat_map(|image| &image.files.sockets);
        let is_pair = |socket: &SocketImage| {
            socket.ino == file.stat.1 && socket.family == libc::AF_UNIX && !socket.can_be_called()
        };
        if file.is_signal_driven() && file.kind == FileKind::MovingSocket && !sockets.any(is_pair) {
            return Some(SIGNAL_DRIVEN.into());
        }
        let is_owner = |image: &ProcessImage| image.pid == id || image.threads.iter().any(|it| it.tid == id);
        (id != 0 && (kind == OWNER_PGRP || !all.iter().any(is_owner))).then(|| stays_behind(kind, id))
    };
    let files = image.files.numbered().filter(|(_, file)| goes_along(file));
    files
        .filter_map(|(fd, file)| Some(Blocker { kind: "fd", what: format!("fd {fd}: {}", why_not(file)?) }))
        .collect()
}

fn stays_behind(kind: i32, id: i32) -> String {
    match kind {
        OWNER_PGRP => format!("its signals go to a whole process group, {id}"),
        _ => format!("its signals go to process {id}, which is not moved with it"),
    }
}

/// Gives the owners of files the numbers that the processes know. `pids`: those of the images, as this program knows them.
pub fn number_inside(pids: &[i32], images: &mut [ProcessImage]) {
    let group_of = |pid: i32| Stat::read(pid).ok()?.number(5).map(|group| group as i32);
    let inner = |kind: i32, id: i32| match kind {
        OWNER_PGRP => inner_group(pids.iter().copied().find(|&pid| group_of(pid) == Some(id)).unwrap_or(id)),
        _ => inner_id(id),
    };
    let mut known = BTreeMap::new();
    let all = images.iter_mut().flat_map(|image| &mut image.files.files).map(|file| &mut file.owner);
    for (kind, id, _) in all.filter(|(_, id, _)| *id != 0) {
        *id = *known.entry((*kind, *id)).or_insert_with(|| inner(*kind, *id).unwrap_or(*id));
    }
}

/// Names references to processes outside a live family.
pub fn outside(family: &[i32], files: &FilesImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    if files.files.iter().all(|file| file.owner.1 == 0 && referred(file) == 0) {
        return;
    }
    let groups: Vec<i32> = tree::relations(family).iter().map(|relation| relation.pgid).collect();
    // Files name the processes that they are about as these know themselves.
    let namespace = family.first().map(|&root| PidNamespace::of(root)).unwrap_or_default();
    let known = |kind: i32, id: i32| match kind {
        OWNER_TID | ANY => {
            let id = if kind == ANY { namespace.outer(id).unwrap_or(0) } else { id };
            let group = Status::read(id).ok().and_then(|status| status.decimal("Tgid"));
            group.is_some_and(|group| family.contains(&(group as i32)))
        }
        OWNER_PID => family.contains(&id),
        OWNER_PGRP => groups.contains(&id),
        _ => false,
    };
    name_strangers(files, &known, rules, blockers);
    for (fd, file) in files.numbered().filter(|(_, file)| rules == Rules::Homed && file.is_signal_driven()) {
        let (kind, id, _) = file.owner;
        if goes_along(file) && id != 0 && (kind == OWNER_PGRP || !known(kind, id)) {
            blockers.push(Blocker { kind: "fd", what: format!("fd {fd}: {}", stays_behind(kind, id)) });
        }
    }
}

/// Names references to processes that are not in the image.
pub fn not_in_image(images: &[ProcessImage], rules: Rules, blockers: &mut Vec<Blocker>) {
    let known = |kind: i32, id: i32| match kind {
        OWNER_TID => images.iter().flat_map(|image| &image.threads).any(|thread| thread.tid == id),
        OWNER_PID => images.iter().any(|image| image.pid == id),
        OWNER_PGRP => images.iter().any(|image| image.pgid == id),
        ANY => images.iter().any(|image| {
            let zombie = image.zombies.iter().any(|zombie| zombie.pid == id);
            zombie || image.pid == id || image.threads.iter().any(|thread| thread.tid == id)
        }),
        _ => false,
    };
    for image in images {
        name_strangers(&image.files, &known, rules, blockers);
    }
}

/// With [`Rules::Homed`], only pidfds count. Receivers of signals are the subject of [`for_hosts`].
fn name_strangers(
    files: &FilesImage,
    known: &dyn Fn(i32, i32) -> bool,
    rules: Rules,
    blockers: &mut Vec<Blocker>,
) {
    for fd in &files.fds {
        let Some(file) = files.files.get(fd.file as usize) else { continue };
        let (kind, id, _) = file.owner;
        if id != 0 && rules == Rules::Standalone && !known(kind, id) {
            let whom = match kind {
                OWNER_TID => "thread",
                OWNER_PGRP => "process group",
                _ => "process",
            };
            let what = format!("fd {}: its signals go to {whom} {id}, which is not saved with it", fd.fd);
            blockers.push(Blocker { kind: "fd", what });
        }
        let id = referred(file);
        let goes_along = rules == Rules::Standalone || matches!(file.kind, FileKind::Pidfd { .. });
        if id != 0 && goes_along && !known(ANY, id) {
            let name = match &file.kind {
                FileKind::Pidfd { .. } => "a pidfd".into(),
                _ => format!("{}, a file", String::from_utf8_lossy(&file.link)),
            };
            let carried = if rules == Rules::Standalone { "saved" } else { "moved" };
            let what = format!("fd {}: {name} of process {id}, which is not {carried} with it", fd.fd);
            blockers.push(Blocker { kind: "fd", what });
        }
    }
}

/// The process or thread that a file is about; 0 if there is none.
pub fn referred(file: &OpenFile) -> i32 {
    match file.kind {
        FileKind::Pidfd { pid } | FileKind::Proc { pid } => pid,
        _ => 0,
    }
}
