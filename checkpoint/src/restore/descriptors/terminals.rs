//! Makes pseudo-terminals under their old numbers, with the data that waits on either side.

use crate::image::terminals::{MAX_TERMINALS, TerminalImage};
use crate::image::{FileKind, OpenFile, ProcessImage};
use crate::restore::{RestoreError, open_inside, path_to_own};
use crate::tracee::Tracee;
use linux::act_as::{Impersonation, act};
use linux::fd::own;
use linux::pty::{self, Switch, TERMIOS};
use linux::pty_queues::put;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

/// Longest wait for a number that is in use by others.
const LIMIT: Duration = Duration::from_secs(2);

/// The pseudo-terminals of an image, by their numbers.
#[derive(Default)]
pub struct Terminals {
    masters: BTreeMap<u32, OwnedFd>,
    slaves: BTreeMap<u32, OwnedFd>,
    /// Numbers of the terminals that control sessions, by the session.
    sessions: BTreeMap<i32, u32>,
    /// Terminal devices, which keep their modes as long as a process has them open.
    _devices: Vec<OwnedFd>,
}

fn failed(index: u32, what: &str, errno: Errno) -> RestoreError {
    RestoreError::file(format!("the terminal /dev/pts/{index}: {what}"), errno)
}

/// The terminals of all processes, which the first image has.
fn terminals_of(images: &[ProcessImage]) -> &[TerminalImage] {
    images.first().map_or(&[], |root| &root.files.terminals)
}

impl Terminals {
    /// Makes the pseudo-terminals of an image.
    pub fn make(images: &[ProcessImage]) -> Result<Terminals, RestoreError> {
        let mut made = Terminals { _devices: open_devices(images)?, ..Terminals::default() };
        let wanted = terminals_of(images);
        if wanted.len() > MAX_TERMINALS {
            return Err(RestoreError::inconsistent("too many terminals"));
        }
        let files = || images.iter().flat_map(|image| &image.files.files);
        let mut others: BTreeMap<u32, OwnedFd> = BTreeMap::new();
        for image in wanted {
            let is_it = |file: &&OpenFile| file.kind == FileKind::PtyMaster { index: image.index };
            let file = files()
                .find(is_it)
                .ok_or_else(|| RestoreError::inconsistent("a terminal without a master"))?;
            let master = allocate(image.index, &file.link, &mut others)?;
            // A session keeps its terminal even if none of its files is in the image.
            let has_slave = image.session.0 > 0
                || files().any(|file| file.kind == FileKind::PtySlave { index: image.index });
            let slave = set_up(image, master.as_fd(), has_slave)?;
            made.slaves.extend(slave.map(|slave| (image.index, slave)));
            if image.session.0 > 0 {
                made.sessions.insert(image.session.0, image.index);
            }
            made.masters.insert(image.index, master);
        }
        Ok(made)
    }

    /// The master of a pseudo-terminal.
    pub fn master(&self, index: u32) -> Option<BorrowedFd<'_>> {
        self.masters.get(&index).map(AsFd::as_fd)
    }

    /// Opens the slave of a pseudo-terminal once more.
    pub fn slave(&self, index: u32, flags: i32, link: &[u8]) -> Result<OwnedFd, RestoreError> {
        let Some(master) = self.masters.get(&index).filter(|_| self.slaves.contains_key(&index)) else {
            return Err(RestoreError::inconsistent("a terminal without a slave"));
        };
        let kept = flags & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_CLOEXEC | libc::O_NOCTTY;
        let opened = match self.slaves.get(&index) {
            Some(slave) if link == b"/dev/tty" => {
                let open = || pty::open_as_controlling(slave.as_fd(), kept).map(|opened| [opened, 0]);
                act(&Impersonation::default(), open).map(|[opened, _]| own(opened))
            }
            _ => open_slave(master.as_fd(), index, flags),
        };
        opened.map_err(|errno| failed(index, "opening it", errno))
    }

    /// Makes a terminal the controlling one of a session. Its leader does this before it has children: they inherit the
    /// terminal.
    pub fn control_inside(&self, session: i32, tracee: &mut Tracee) -> Result<(), RestoreError> {
        let slave = self.sessions.get(&session).and_then(|index| self.slaves.get(index));
        let Some(slave) = slave else { return Ok(()) };
        let fd = open_inside(tracee, &path_to_own(slave.as_raw_fd()), true)? as u64;
        let args = [fd, libc::TIOCSCTTY, 0, 0, 0, 0];
        tracee.must(0, "making a terminal the controlling one", libc::SYS_ioctl, args)?;
        tracee.must(0, "closing a terminal", libc::SYS_close, [fd, 0, 0, 0, 0, 0])?;
        Ok(())
    }

    /// Makes a terminal the controlling one of this process, which leads the session.
    pub fn control(&self, session: i32) -> Result<(), RestoreError> {
        let Some(&index) = self.sessions.get(&session) else { return Ok(()) };
        let Some(slave) = self.slaves.get(&index) else { return Ok(()) };
        pty::control(slave.as_fd()).map_err(|errno| failed(index, "making it the controlling one", errno))
    }

    /// Sets the modes that would keep terminals closed. All files are open.
    pub fn finish(&self, images: &[ProcessImage]) -> Result<(), RestoreError> {
        for image in terminals_of(images) {
            let at = |errno| failed(image.index, "its modes", errno);
            if let (true, Some(slave)) = (image.exclusive, self.slaves.get(&image.index)) {
                pty::turn(slave.as_fd(), Switch::Exclusive, true).map_err(at)?;
            }
            if let (true, Some(master)) = (image.locked, self.masters.get(&image.index)) {
                pty::turn(master.as_fd(), Switch::Lock, true).map_err(at)?;
            }
        }
        Ok(())
    }
}

/// Makes a pseudo-terminal that controls no session, under any number. Returns its master, and a slave for each of these flags.
pub fn remake(image: &TerminalImage, slaves: &[i32]) -> Result<(OwnedFd, Vec<OwnedFd>), RestoreError> {
    let at = |errno| failed(image.index, "making it again", errno);
    let master =
        open("/dev/ptmx", OFlag::O_RDWR | OFlag::O_CLOEXEC | OFlag::O_NOCTTY, Mode::empty()).map_err(at)?;
    let index = pty::index(master.as_fd()).map_err(at)?;
    let _slave = set_up(&TerminalImage { index, ..image.clone() }, master.as_fd(), !slaves.is_empty())?;
    let open =
        |flags: &i32| pty::peer(master.as_fd(), flags & libc::O_ACCMODE | libc::O_NOCTTY | libc::O_CLOEXEC);
    let slaves = slaves.iter().map(open).collect::<Result<_, _>>().map_err(at)?;
    Ok((master, slaves))
}

/// Opens the terminal devices of all processes by their names, and gives them their modes.
fn open_devices(images: &[ProcessImage]) -> Result<Vec<OwnedFd>, RestoreError> {
    let devices = images.iter().flat_map(|image| {
        let devices = &image.supplement.connections.devices;
        devices.iter().map(|(place, modes)| (image.files.files.get(*place as usize), modes))
    });
    let mut opened = Vec::new();
    for (file, modes) in devices {
        let file = file.ok_or_else(|| RestoreError::inconsistent("a terminal device"))?;
        let name = String::from_utf8_lossy(&file.link).into_owned();
        let at = |errno| RestoreError::file(format!("opening the terminal {name}"), errno);
        // Without O_NONBLOCK, a serial line would wait for a carrier.
        let flags = OFlag::O_RDWR | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
        let device = open(OsStr::from_bytes(&file.link), flags, Mode::empty()).map_err(at)?;
        if nix::sys::stat::fstat(&device).map_err(at)?.st_rdev != file.stat.3 {
            return Err(RestoreError::Unfit(format!("the terminal {name} is another device here")));
        }
        let modes = <[u8; TERMIOS]>::try_from(modes.as_slice())
            .map_err(|_| RestoreError::inconsistent("a terminal's modes"))?;
        pty::set_termios(device.as_fd(), &modes).map_err(at)?;
        opened.push(device);
    }
    Ok(opened)
}

/// Opens a slave in the way in which a slave with these flags had been opened.
fn open_slave(master: BorrowedFd<'_>, index: u32, flags: i32) -> Result<OwnedFd, Errno> {
    /// O_LARGEFILE, which open(2) adds and `TIOCGPTPEER` does not.
    const BY_NAME: i32 = 0x8000;
    let kept = flags & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_NOCTTY;
    match flags & BY_NAME {
        // O_CLOEXEC is left out, as it would show in the flags.
        0 => pty::peer(master, kept),
        _ => {
            let flags = OFlag::from_bits_retain(kept) | OFlag::O_CLOEXEC;
            open(format!("/dev/pts/{index}").as_str(), flags, Mode::empty())
        }
    }
}

/// Makes a pseudo-terminal whose other side is gone, as after the close of a window.
pub(crate) fn hung_up(file: &OpenFile) -> Result<OwnedFd, RestoreError> {
    let flags = OFlag::O_RDWR | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
    let slave = || {
        let master = open("/dev/ptmx", flags, Mode::empty())?;
        pty::turn(master.as_fd(), Switch::Lock, false)?;
        open_slave(master.as_fd(), pty::index(master.as_fd())?, file.flags as i32)
    };
    slave().map_err(|errno| RestoreError::file("making a terminal that has hung up", errno))
}

/// Makes the master with this number. The kernel gives the lowest number that is free.
///
/// Another restore that looks for its own number has others for a moment. So only a number that is in use for longer is
/// taken.
fn allocate(index: u32, link: &[u8], others: &mut BTreeMap<u32, OwnedFd>) -> Result<OwnedFd, RestoreError> {
    if !link.ends_with(b"/ptmx") {
        return Err(RestoreError::inconsistent("the name of a terminal's master"));
    }
    let deadline = Instant::now() + LIMIT;
    loop {
        if let Some(master) = reach(index, link, others)? {
            return Ok(master);
        }
        if Instant::now() > deadline {
            let what = "is in use by others; its programs know it by that name";
            return Err(RestoreError::Unfit(format!("the terminal /dev/pts/{index} {what}")));
        }
        // The other restore may wait for a number that this one does not need. The pauses differ, so that both do not
        // try in step.
        others.clear();
        std::thread::sleep(Duration::from_millis(5 + u64::from(std::process::id() % 16)));
    }
}

/// Tries once to make the master with this number. `None`: the number is in use.
fn reach(
    index: u32,
    link: &[u8],
    others: &mut BTreeMap<u32, OwnedFd>,
) -> Result<Option<OwnedFd>, RestoreError> {
    while others.len() <= MAX_TERMINALS {
        if let Some(master) = others.remove(&index) {
            return Ok(Some(master));
        }
        let flags = OFlag::O_RDWR | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
        let master = open(OsStr::from_bytes(link), flags, Mode::empty())
            .map_err(|errno| failed(index, "making it", errno))?;
        let got = pty::index(master.as_fd()).map_err(|errno| failed(index, "its number", errno))?;
        others.insert(got, master);
        if got > index && !others.contains_key(&index) {
            break;
        }
    }
    Ok(None)
}

/// Sets up a pseudo-terminal. Gives the slave, if it is to be open.
fn set_up(
    image: &TerminalImage,
    master: BorrowedFd<'_>,
    has_slave: bool,
) -> Result<Option<OwnedFd>, RestoreError> {
    let at = |what: &'static str| move |errno| failed(image.index, what, errno);
    let termios = <[u8; TERMIOS]>::try_from(image.termios.as_slice())
        .map_err(|_| RestoreError::inconsistent("a terminal's modes"))?;
    let window = <[u8; pty::WINDOW]>::try_from(image.window.as_slice())
        .map_err(|_| RestoreError::inconsistent("a terminal's size"))?;
    pty::turn(master, Switch::Lock, false).map_err(at("unlocking it"))?;
    pty::set_window(master, &window).map_err(at("its size"))?;
    pty::set_termios(master, &termios).map_err(at("its modes"))?;
    let path = format!("/dev/pts/{}", image.index);
    let io = |source| RestoreError::file(format!("the owner of {path}"), source);
    let (mode, uid, gid) = image.mode;
    let needs_slave = has_slave || image.hung_up || !image.input.is_empty() || !image.output.is_empty();
    let slave = needs_slave.then(|| pty::peer(master, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC));
    let slave = slave.transpose().map_err(at("opening it"))?;
    if let Some(slave) = &slave {
        put(master, slave.as_fd(), &termios, &image.input, &image.output).map_err(at("what waits in it"))?;
    }
    if mode & libc::S_IFMT == libc::S_IFCHR {
        std::os::unix::fs::chown(&path, Some(uid), Some(gid)).map_err(io)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode & 0o7777)).map_err(io)?;
    }
    pty::turn(master, Switch::Packet, image.packet).map_err(at("packet mode"))?;
    Ok(slave.filter(|_| has_slave))
}

/// Puts the right process group into the foreground of each terminal. The session's leader does this, when all groups
/// are there.
pub fn set_foreground(images: &[ProcessImage], tracees: &mut [&mut Tracee]) -> Result<(), RestoreError> {
    for terminal in terminals_of(images) {
        let (session, group) = terminal.session;
        let leader = images.iter().position(|image| image.pid == session && image.sid == session);
        let Some(tracee) = leader.filter(|_| group > 0).and_then(|at| tracees.get_mut(at)) else { continue };
        let scratch = tracee.scratch();
        tracee.write_mem(scratch, b"/dev/tty\0")?;
        let flags = (libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC) as u64;
        let args = [libc::AT_FDCWD as u64, scratch, flags, 0, 0, 0];
        let fd = tracee.must(0, "opening its controlling terminal", libc::SYS_openat, args)? as u64;
        tracee.write_mem(scratch, &group.to_ne_bytes())?;
        // ESRCH: the group had ended before the dump.
        let set = tracee.syscall(0, libc::SYS_ioctl, [fd, libc::TIOCSPGRP, scratch, 0, 0, 0])?;
        tracee.must(0, "closing its controlling terminal", libc::SYS_close, [fd, 0, 0, 0, 0, 0])?;
        if set < 0 && set != -i64::from(libc::ESRCH) {
            return Err(failed(terminal.index, "its foreground group", Errno::from_raw(-set as i32)));
        }
    }
    Ok(())
}
