//! Pseudo-terminals whose masters are among the tree's own files.

use crate::image::{FileKind, FilesImage, OpenFile};
use crate::inspect::Blocker;
use crate::inspect::family::{Family, descriptors_of, strangers_to};
use linux::proc::fdinfo::FdInfo;
use linux::proc::status::Stat;
use linux::{file_identity, proc};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// Documentation/admin-guide/devices.txt: the slaves' major number.
const SLAVES: u32 = 136;

/// Number of a pseudo-terminal, from the device number of its slave.
pub fn index_of(rdev: u64) -> Option<u32> {
    (libc::major(rdev) == SLAVES).then(|| libc::minor(rdev))
}

/// Number of a pseudo-terminal, from the `fdinfo` of its master.
pub fn master(info: &FdInfo) -> Option<u32> {
    info.number("tty-index", 10).and_then(|index| u32::try_from(index).ok())
}

/// The pseudo-terminals whose masters are in these tables, each with a process and descriptor that has the master.
pub fn masters(tables: &[(i32, &FilesImage)]) -> BTreeMap<u32, (i32, i32)> {
    let mut found = BTreeMap::new();
    for &(pid, files) in tables {
        for fd in &files.fds {
            if let Some(FileKind::PtyMaster { index }) =
                files.files.get(fd.file as usize).map(|file| &file.kind)
            {
                found.entry(*index).or_insert((pid, fd.fd));
            }
        }
    }
    found
}

/// The owner of a terminal that a process has open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TerminalOwner {
    /// The image has the master of this pseudo-terminal.
    Slave(u32),
    /// The process was started from the terminal, or is controlled by it. A restored process gets the terminal of
    /// whoever restores it.
    Its,
    /// The other side of the pseudo-terminal is closed: calls on it fail.
    HungUp,
    /// The terminal is a device, which is opened again by its name: a serial port, a console.
    Device,
    /// The pseudo-terminal belongs to another process.
    Others(u32),
}

/// Sets the kind of each open terminal by its owner. Returns the indices of those that are devices.
pub fn mark(pid: i32, files: &mut FilesImage, masters: &BTreeMap<u32, (i32, i32)>) -> Vec<u32> {
    if files.files.iter().all(|file| file.kind != FileKind::Tty) {
        return Vec::new();
    }
    let whose = whose_terminals(pid, files, masters);
    let mut devices = Vec::new();
    for ((index, file), whose) in files.files.iter_mut().enumerate().zip(whose) {
        match whose {
            Some(TerminalOwner::Slave(index)) => file.kind = FileKind::PtySlave { index },
            Some(TerminalOwner::Device) => {
                file.kind = FileKind::LocalDevice;
                devices.push(index as u32);
            }
            Some(TerminalOwner::Others(other)) => {
                file.kind = FileKind::Unsupported { what: of_others(other) };
            }
            Some(TerminalOwner::Its | TerminalOwner::HungUp) | None => {}
        }
    }
    devices
}

/// The description of another process' terminal. It cannot be kept open between a dump and a restore, and its number
/// may be another terminal's by then.
fn of_others(index: u32) -> String {
    format!("the terminal /dev/pts/{index}, whose other side belongs to another process")
}

/// For each open file, the owner of its terminal; `None` if the file is no terminal.
fn whose_terminals(
    pid: i32,
    files: &FilesImage,
    masters: &BTreeMap<u32, (i32, i32)>,
) -> Vec<Option<TerminalOwner>> {
    let controlling = controlling(pid);
    // A copy of a standard stream counts as that stream.
    let stream = |index: usize| files.fds.iter().any(|fd| fd.fd <= 2 && fd.file as usize == index);
    let terminal = |file: &OpenFile| file.kind == FileKind::Tty;
    let streams: BTreeSet<u64> = files
        .files
        .iter()
        .enumerate()
        .filter(|(index, file)| terminal(file) && stream(*index))
        .map(|(_, file)| file.stat.3)
        .collect();
    let of_file = |file: &OpenFile| {
        terminal(file).then(|| match (index_of(file.stat.3), controlling) {
            _ if file.link.ends_with(b" (deleted)") => TerminalOwner::HungUp,
            (Some(index), _) if masters.contains_key(&index) => TerminalOwner::Slave(index),
            (Some(_), _) if streams.contains(&file.stat.3) => TerminalOwner::Its,
            (_, Some(device)) if device == file.stat.3 => TerminalOwner::Its,
            (Some(index), _) => TerminalOwner::Others(index),
            // The device is /dev/tty.
            (None, _) if file.stat.3 == libc::makedev(5, 0) => {
                let index = controlling.and_then(index_of).filter(|index| masters.contains_key(index));
                index.map_or(TerminalOwner::Its, TerminalOwner::Slave)
            }
            (None, _) => TerminalOwner::Device,
        })
    };
    files.files.iter().map(of_file).collect()
}

/// The terminal device that controls a process.
fn controlling(pid: i32) -> Option<u64> {
    // proc_pid_stat(5): tty_nr, as the kernel's new encoding of a device number.
    let device = Stat::read(pid).ok()?.number(7)? as u32;
    let (major, minor) = (device >> 8 & 0xfff, device & 0xff | device >> 12 & 0xfff00);
    (device != 0).then(|| libc::makedev(major, minor))
}

/// Whether a pseudo-terminal controls a process.
pub fn controls(index: u32, pid: i32) -> bool {
    controlling(pid).and_then(index_of) == Some(index)
}

/// Terminals that an image cannot have: pseudo-terminals of other processes.
pub fn strangers(tables: &[(i32, &FilesImage)]) -> Vec<(i32, Blocker)> {
    let masters = masters(tables);
    let mut found = Vec::new();
    for &(pid, files) in tables {
        for (whose, fd) in whose_terminals(pid, files, &masters).into_iter().zip(files.first_fds()) {
            if let (Some(TerminalOwner::Others(index)), Some(fd)) = (whose, fd) {
                let what = format!("fd {fd}: {}", of_others(index));
                found.push((pid, Blocker { kind: "fd", what }));
            }
        }
    }
    found
}

/// Names processes outside the family that have a side of one of the tree's pseudo-terminals. These keep it here.
pub fn blockers(tables: &[(i32, &FilesImage)], family: &Family) -> Vec<(i32, Blocker)> {
    let masters = masters(tables);
    if masters.is_empty() {
        // In the usual case, no other process' descriptor table needs a look.
        return Vec::new();
    }
    let ours = tables.first().and_then(|&(pid, _)| instance(pid));
    let mut found = Vec::new();
    for pid in strangers_to(family) {
        for index in of_stranger(pid, ours) {
            if let Some(&(owner, fd)) = masters.get(&index).filter(|_| !family.is_newcomer(pid)) {
                let comm = proc::read(pid, "comm").unwrap_or_default();
                let comm = String::from_utf8_lossy(&comm).trim().to_string();
                let what =
                    format!("fd {fd}: the terminal /dev/pts/{index}, which process {pid} ({comm}) has too");
                found.push((owner, Blocker { kind: "fd", what }));
            }
        }
    }
    found
}

/// The device of the file system that a process has its terminals from. Each container has one of its own, with a
/// `/dev/pts/0` in it (Documentation/filesystems/devpts.rst).
///
/// The process' list of mounts tells the device. A look at the file itself would ask whoever serves the process' root,
/// who may not answer.
fn instance(pid: i32) -> Option<u64> {
    // The last mount lies on top.
    let mounts = proc::mountinfo::of(pid).ok()?;
    mounts.iter().rfind(|mount| mount.point == *"/dev/pts").map(|mount| mount.device)
}

/// The pseudo-terminals of this instance that a process outside has: its controlling one, and those that it has open.
fn of_stranger(pid: i32, ours: Option<u64>) -> BTreeSet<u32> {
    let is_ours = |device: Option<u64>| device.is_none() || ours.is_none() || device == ours;
    // Neither a controlling terminal nor a master tells its instance, unless the master was opened within the
    // instance.
    let shares = is_ours(instance(pid));
    let mut found: BTreeSet<u32> =
        controlling(pid).and_then(index_of).filter(|_| shares).into_iter().collect();
    for entry in descriptors_of(pid) {
        let Ok(link) = fs::read_link(entry.path()) else { continue };
        let Some(text) = link.to_str() else { continue };
        let device = || file_identity::of(&entry.path()).ok().map(|found| found.dev);
        if text.ends_with("/ptmx") {
            if !shares && device() != ours {
                continue;
            }
            let name = entry.file_name();
            let info = proc::read(pid, &format!("fdinfo/{}", name.to_string_lossy())).ok();
            found.extend(info.and_then(|info| FdInfo::parse(&info)).and_then(|info| master(&info)));
        } else if let Some(number) = text.strip_prefix("/dev/pts/") {
            found.extend(number.parse::<u32>().ok().filter(|_| is_ours(device())));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::unix::fs::OpenOptionsExt;
    use std::os::unix::process::CommandExt;

    #[test]
    fn a_child_that_was_born_after_the_count_is_no_stranger_to_a_tree() {
        let open = File::options().read(true).write(true).custom_flags(libc::O_NOCTTY).open("/dev/ptmx");
        let mut command = std::process::Command::new("sh");
        command
            .args(["-c", "exec 3<&0; sleep 1000 & wait"])
            .stdin(open.expect("a terminal"))
            .process_group(0);
        let mut shell = command.spawn().expect("starts");
        drop(command);
        let pid = shell.id() as i32;
        let is_refused = |family: Family| {
            let files = crate::inspect::files::read(pid, &family).ok()?;
            Some(!blockers(&[(pid, &files)], &family).is_empty())
        };
        // A child that another test is just starting has the terminal until its execve(2).
        let is_right = patience::comes_true(|| {
            [Family::of(vec![pid]), Family::of_tree(vec![pid])].map(is_refused) == [Some(true), Some(false)]
        });
        linux::wait::kill(-pid, libc::SIGKILL).expect("killed");
        shell.wait().expect("ends");
        assert!(is_right);
    }
}
