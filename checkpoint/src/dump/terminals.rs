//! Pseudo-terminals of frozen processes.
//!
//! The kernel shows how much data waits on either side, but not the data. So this program takes the data out and puts
//! it back while no process runs, in the way in which a restore puts it into a new pair. While the terminal works
//! line by line, half a line is not even counted.

use super::DumpError;
use super::sockets::Unreadable;
use crate::image::terminals::TerminalImage;
use crate::image::{FileKind, FilesImage, ProcessImage};
use crate::inspect::terminals::{controls, mark, masters};
use linux::fd::{copy_of, events_now};
use linux::pty::{self, Switch, TERMIOS};
use linux::pty_queues::{by_lines, put, raw};
use linux::socket;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// Limit on the data of one side, bytes. A terminal holds less.
const MAX_WAITING: usize = 1 << 20;

/// Reads pseudo-terminals into the first image, if processes have their masters, and marks their slaves. Every image
/// gets the modes of the other terminal devices that its process has open.
pub fn read(pids: &[i32], images: &mut [ProcessImage]) -> Result<(), DumpError> {
    let tables: Vec<_> = pids.iter().copied().zip(images.iter().map(|image| &image.files)).collect();
    let masters = masters(&tables);
    for (image, &pid) in images.iter_mut().zip(pids) {
        for place in mark(pid, &mut image.files, &masters) {
            let modes = modes_of(pid, &image.files, place).map_err(DumpError::reading("a terminal", pid))?;
            image.supplement.connections.devices.push((place, modes.to_vec()));
        }
    }
    let mut found = Vec::with_capacity(masters.len());
    for (&index, &(pid, fd)) in &masters {
        let failed = DumpError::reading("a terminal", pid);
        let master = copy_of(pid, fd).map_err(failed)?;
        let slave = slave_of(index, pids, images).map_err(failed)?;
        match read_one(index, master.as_fd(), slave) {
            Ok(mut terminal) => {
                // A master names the last session of its slave, even after the slave has stopped being that session's
                // terminal.
                let leader = images.iter().position(|image| image.pid == terminal.session.0);
                if !leader.is_some_and(|leader| controls(index, pids[leader])) {
                    terminal.session = (0, 0);
                }
                found.push(terminal);
            }
            Err(Unreadable::Kernel(errno)) => return Err(failed(errno)),
            Err(Unreadable::What(why)) => refuse(index, why, images),
        }
    }
    images[0].files.terminals = found;
    Ok(())
}

/// The modes of the terminal device at this place in the table.
fn modes_of(pid: i32, files: &FilesImage, place: u32) -> Result<[u8; TERMIOS], Errno> {
    let number = files.first_fds().get(place as usize).copied().flatten().ok_or(Errno::EBADF)?;
    pty::termios(copy_of(pid, number)?.as_fd())
}

fn refuse(index: u32, why: &str, images: &mut [ProcessImage]) {
    for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
        if file.kind == (FileKind::PtyMaster { index }) {
            file.kind = FileKind::Unsupported { what: format!("the terminal /dev/pts/{index}, {why}") };
        }
    }
}

/// A copy of a descriptor that reads and writes the slave, if a process has one.
fn slave_of(index: u32, pids: &[i32], images: &[ProcessImage]) -> Result<Option<OwnedFd>, Errno> {
    let both = |flags: u32| flags as i32 & libc::O_ACCMODE == libc::O_RDWR;
    for (image, &pid) in images.iter().zip(pids) {
        for fd in &image.files.fds {
            let file = image.files.files.get(fd.file as usize);
            if file.is_some_and(|file| file.kind == FileKind::PtySlave { index } && both(file.flags)) {
                return copy_of(pid, fd.fd).map(Some);
            }
        }
    }
    Ok(None)
}

/// Reads a pseudo-terminal that this program has for frozen processes. `slave`: a descriptor that reads and writes it, if they have one.
pub fn read_pair(master: BorrowedFd<'_>, slave: Option<OwnedFd>) -> std::io::Result<TerminalImage> {
    let index = pty::index(master)?;
    read_one(index, master, slave).map_err(|why| match why {
        Unreadable::Kernel(errno) => errno.into(),
        Unreadable::What(why) => {
            std::io::Error::other(format!("it has the terminal /dev/pts/{index}, {why}"))
        }
    })
}

fn read_one(index: u32, master: BorrowedFd<'_>, slave: Option<OwnedFd>) -> Result<TerminalImage, Unreadable> {
    let hung_up = events_now(master, 0)? & libc::POLLHUP as u16 != 0;
    let termios = pty::termios(master)?;
    let packet = pty::is_on(master, Switch::Packet)?;
    let locked = pty::is_on(master, Switch::Lock)?;
    let exclusive = slave.as_ref().map_or(Ok(false), |slave| pty::is_on(slave.as_fd(), Switch::Exclusive))?;
    let waits = socket::queued(master, false)?;
    if packet && waits > 0 {
        return Err(Unreadable::What("which is in packet mode and has output that nobody has read"));
    }
    let slave = match slave {
        None if waits > 0 && locked => return Err(Unreadable::What("which is locked and has unread output")),
        // No process has the slave open. Opening and closing it leaves it as it was.
        None if waits > 0 => Some(pty::peer(master, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC)?),
        other => other,
    };
    let (input, output) = match &slave {
        Some(slave) => {
            let (input, output, taken) = take(master, slave.as_fd(), &termios);
            // The data goes back even if an error came up on the way.
            put(master, slave.as_fd(), &termios, &input, &output)?;
            taken?;
            (input, output)
        }
        None => (Vec::new(), Vec::new()),
    };
    let meta = std::fs::metadata(format!("/dev/pts/{index}"));
    Ok(TerminalImage {
        index,
        termios: termios.to_vec(),
        window: pty::window(master)?.to_vec(),
        packet,
        locked,
        exclusive,
        hung_up,
        session: pty::session(master),
        mode: meta.map_or((0, 0, 0), |meta| (meta.mode(), meta.uid(), meta.gid())),
        input,
        output,
    })
}

/// Takes the data from both sides. After a failure, the result has what was taken until then.
fn take(
    master: BorrowedFd<'_>,
    slave: BorrowedFd<'_>,
    termios: &[u8; TERMIOS],
) -> (Vec<u8>, Vec<u8>, Result<(), Errno>) {
    let (mut input, mut output) = (Vec::new(), Vec::new());
    let mut all = || {
        drain(master, &mut output)?;
        if socket::queued(slave, false)? == 0 && !by_lines(termios) {
            return Ok(());
        }
        pty::set_termios(master, &raw(termios))?;
        let done = drain(slave, &mut input);
        pty::set_termios(master, termios).and(done)
    };
    let done = all();
    (input, output, done)
}

fn drain(side: BorrowedFd<'_>, out: &mut Vec<u8>) -> Result<(), Errno> {
    loop {
        // A poll has the kernel pass on what waits behind the line discipline's buffer (`tty_buffer_flush_work`).
        events_now(side, libc::POLLIN as u16)?;
        let waits = socket::queued(side, false)?;
        if waits == 0 || out.len() > MAX_WAITING {
            return Ok(());
        }
        let mut buffer = vec![0; waits];
        let got = nix::unistd::read(side, &mut buffer)?;
        out.extend_from_slice(&buffer[..got]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn echoing(canonical: bool) -> (nix::pty::OpenptyResult, [u8; TERMIOS]) {
        let pair = nix::pty::openpty(None, None).expect("a pty");
        let mut modes = nix::sys::termios::tcgetattr(&pair.slave).expect("modes");
        use nix::sys::termios::LocalFlags;
        modes.local_flags.set(LocalFlags::ICANON, canonical);
        modes.local_flags.insert(LocalFlags::ECHO);
        nix::sys::termios::tcsetattr(&pair.slave, nix::sys::termios::SetArg::TCSANOW, &modes).expect("set");
        let termios = pty::termios(pair.slave.as_fd()).expect("told");
        (pair, termios)
    }

    fn await_bytes(side: &OwnedFd, count: usize) {
        patience::until("the bytes", || socket::queued(side.as_fd(), false).expect("told") >= count);
    }

    fn read_now(file: &OwnedFd) -> String {
        let mut buffer = [0; 4096];
        let flags = nix::fcntl::OFlag::O_NONBLOCK;
        nix::fcntl::fcntl(file, nix::fcntl::FcntlArg::F_SETFL(flags)).expect("set");
        let got = nix::unistd::read(file, &mut buffer).unwrap_or(0);
        String::from_utf8_lossy(&buffer[..got]).into_owned()
    }

    #[test]
    fn a_full_terminal_loses_nothing() {
        for size in [1, 9, 100, 257, 1792, 5000] {
            let (pair, _) = echoing(false);
            let mut modes = nix::sys::termios::tcgetattr(&pair.slave).expect("modes");
            nix::sys::termios::cfmakeraw(&mut modes);
            nix::sys::termios::tcsetattr(&pair.slave, nix::sys::termios::SetArg::TCSANOW, &modes)
                .expect("set");
            nix::fcntl::fcntl(&pair.slave, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))
                .expect("set");
            let mut written: Vec<u8> = Vec::new();
            // The poll makes room, as the kernel does in the background.
            while events_now(pair.master.as_fd(), libc::POLLIN as u16).is_ok() {
                let next = Vec::from_iter((written.len()..).take(size).map(|at| (at % 251) as u8));
                let Ok(count) = nix::unistd::write(&pair.slave, &next) else { break };
                written.extend(&next[..count]);
            }
            for _ in 0..2 {
                assert!(
                    read_pair(pair.master.as_fd(), pair.slave.try_clone().ok()).expect("read").output
                        == written,
                    "{size}"
                );
            }
        }
    }

    #[test]
    fn what_waits_is_seen_and_stays() {
        for canonical in [true, false] {
            let (pair, termios) = echoing(canonical);
            nix::unistd::write(&pair.master, b"one\rtwo\x04three\rpart").expect("writes");
            nix::unistd::write(&pair.slave, b"out\n").expect("writes");
            // The output and the whole echo, in which a raw terminal shows `^D`.
            await_bytes(&pair.master, if canonical { 24 } else { 26 });
            let copy = || pair.slave.try_clone().expect("copies");
            let first = read_one(0, pair.master.as_fd(), Some(copy())).expect("read");
            let second = read_one(0, pair.master.as_fd(), Some(copy())).expect("read");
            assert_eq!((&first.input, &first.output), (&second.input, &second.output));
            assert_eq!(pty::termios(pair.slave.as_fd()), Ok(termios));
            match canonical {
                true => {
                    assert_eq!(first.input, b"one\ntwo\0three\npart");
                    let got: Vec<String> = (0..4).map(|_| read_now(&pair.slave)).collect();
                    assert_eq!(got, ["one\n", "two", "three\n", ""]);
                    nix::unistd::write(&pair.master, b"ial\r").expect("writes");
                    await_bytes(&pair.slave, 1);
                    assert_eq!(read_now(&pair.slave), "partial\n");
                }
                false => assert_eq!(read_now(&pair.slave), "one\ntwo\x04three\npart"),
            }
            assert!(read_now(&pair.master).contains("out\r\n"));
        }
    }
}
