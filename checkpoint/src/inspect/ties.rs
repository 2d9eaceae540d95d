//! Names what ties saved processes to their machine: all that another machine of the cluster has not, or has otherwise.

use super::Blocker;
use super::objects::segment_of;
use crate::image::sockets::{Peer, SocketImage};
use crate::image::{Backing, FileKind, OpenFile, ProcessImage};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Folders whose files are hardly ever written in place.
const INSTALLED: [&str; 7] = ["/usr", "/opt", "/bin", "/sbin", "/lib", "/lib64", "/nix/store"];

/// Whether a path is among installed software.
pub fn is_installed(path: &Path) -> bool {
    INSTALLED.iter().any(|folder| path.starts_with(folder)) && path.iter().all(|part| part != "src")
}

/// The ties of these processes, each once. `shared`: the folders that all machines have from one server. `port`: clients
/// of a listener at this port of all addresses will be told of the next machine.
pub fn of(images: &[ProcessImage], shared: &[PathBuf], port: Option<u16>) -> Vec<Blocker> {
    let mut ties = BTreeSet::new();
    for image in images {
        ties.extend(local(&image.fs.cwd, false, shared).map(|name| format!("it works in {name}")));
        ties.extend((image.fs.root != b"/").then(|| "it has a root of its own (chroot)".into()));
        let files = image.files.files.iter().chain(&image.files.in_flight);
        ties.extend(files.filter_map(|file| of_file(file, shared)));
        let has_address = image.supplement.own_address.is_some();
        let sockets =
            image.files.sockets.iter().filter(|socket| !has_address || socket.family == libc::AF_UNIX);
        ties.extend(sockets.filter(|socket| !is_followed(socket, port)).filter_map(of_socket));
        for vma in &image.mm.vmas {
            let Backing::File(file) = &vma.backing else { continue };
            ties.extend(segment_of(file).map(|_| "it has System V shared memory".into()));
            let name = local(&file.path, vma.shared && file.may_write, shared).filter(|_| !file.deleted);
            ties.extend(name.map(|name| format!("it has mapped {name}")));
        }
    }
    ties.into_iter().map(|what| Blocker { kind: "tie", what }).collect()
}

/// Describes a file, unless it is shared, or is installed software that is only read.
fn local(path: &[u8], is_written: bool, shared: &[PathBuf]) -> Option<String> {
    let path = Path::new(OsStr::from_bytes(path));
    let is_everywhere =
        shared.iter().any(|folder| path.starts_with(folder)) || !is_written && is_installed(path);
    (!is_everywhere).then(|| format!("{}, which is in no shared folder", path.display()))
}

fn of_file(file: &OpenFile, shared: &[PathBuf]) -> Option<String> {
    let name = String::from_utf8_lossy(&file.link);
    if let Some(lock) = file.locks.first() {
        // Others could take it between the two machines.
        return Some(format!("it has {} on {name}", lock.name()));
    }
    match file.kind {
        FileKind::Regular { deleted: false } | FileKind::Directory | FileKind::Path { deleted: false } => {
            let is_written = file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
            local(&file.link, is_written, shared).map(|name| format!("it has opened {name}"))
        }
        FileKind::Pipe { internal: true } if file.link.starts_with(b"pipe:") => None,
        FileKind::Pipe { .. } => Some(format!("it has {name}, a pipe that other programs may use")),
        FileKind::Tty | FileKind::Namespace | FileKind::Inotify { .. } => {
            Some(format!("it has opened {name}"))
        }
        // The image has all of these, or they keep it from being made.
        _ => None,
    }
}

fn is_followed(socket: &SocketImage, port: Option<u16>) -> bool {
    let name = linux::socket_address::read(&socket.name).filter(|_| socket.listening.is_some());
    name.is_some_and(|name| name.ip().is_unspecified() && Some(name.port()) == port)
}

fn of_socket(socket: &SocketImage) -> Option<String> {
    // An address begins with its family. The rest is zero until a socket is bound.
    let is_bound = socket.name.iter().skip(size_of::<libc::sa_family_t>()).any(|byte| *byte != 0);
    let is_inside = matches!(socket.peer, Peer::None | Peer::Socket(_) | Peer::Gone { .. });
    (!is_inside || is_bound && socket.can_be_called())
        .then(|| "it has a socket by which other programs reach it on this machine".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_and_data_are_not_installed() {
        let paths = ["/usr/bin/cc", "/opt/a/b.so", "/usr/local/src/a.o", "/usr2/a", "/srv/usr/a"];
        assert_eq!(paths.map(|path| is_installed(Path::new(path))), [true, true, false, false, false]);
    }

    #[test]
    fn only_shared_files_may_be_written() {
        let is_tie = |path: &str, is_written| local(path.as_bytes(), is_written, &["/data".into()]).is_some();
        assert!(!is_tie("/data/a", true) && !is_tie("/usr/a", false));
        assert!(is_tie("/usr/a", true) && is_tie("/data2/a", false) && is_tie("/", false));
    }
}
