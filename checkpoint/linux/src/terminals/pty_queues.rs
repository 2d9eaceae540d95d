//! Puts unread data into the queues of a pseudo-terminal, unchanged by its line discipline (termios(3)).

use crate::pty::{self, TERMIOS};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// Longest wait until written data has come to the other side, as the kernel does that in the background.
const LIMIT: Duration = Duration::from_secs(2);

/// The most bytes that can be read at once. Further ones wait behind the line discipline's buffer (`N_TTY_BUF_SIZE`).
const READABLE: usize = 4095;

/// Offsets in `struct termios2`: input, output and local modes, then the characters.
const INPUT: usize = 0;
const OUTPUT: usize = 4;
const LOCAL: usize = 12;
const CHARACTERS: usize = 17;

fn clear(termios: &mut [u8; TERMIOS], at: usize, flags: u32) {
    let word = u32::from_ne_bytes([termios[at], termios[at + 1], termios[at + 2], termios[at + 3]]) & !flags;
    termios[at..at + 4].copy_from_slice(&word.to_ne_bytes());
}

/// Whether a terminal with these modes works line by line.
pub fn by_lines(termios: &[u8; TERMIOS]) -> bool {
    u32::from_ne_bytes([termios[LOCAL], termios[LOCAL + 1], termios[LOCAL + 2], termios[LOCAL + 3]])
        & libc::ICANON
        != 0
}

/// These modes, but with everything that was written to be read at once.
pub fn raw(termios: &[u8; TERMIOS]) -> [u8; TERMIOS] {
    let mut changed = *termios;
    clear(&mut changed, LOCAL, libc::ICANON);
    changed[CHARACTERS + libc::VMIN] = 0;
    changed[CHARACTERS + libc::VTIME] = 0;
    changed
}

/// These modes, but with what is written neither changed nor answered. Flow control stays: a master in packet mode is
/// told of its changes.
fn quiet(termios: &[u8; TERMIOS]) -> [u8; TERMIOS] {
    let mut changed = *termios;
    clear(
        &mut changed,
        INPUT,
        libc::ICRNL | libc::INLCR | libc::IGNCR | libc::ISTRIP | libc::IUCLC | libc::PARMRK,
    );
    clear(&mut changed, OUTPUT, libc::OPOST);
    clear(&mut changed, LOCAL, libc::ECHO | libc::ECHONL | libc::ISIG | libc::IEXTEN);
    let kept = [libc::VEOF, libc::VEOL, libc::VEOL2, libc::VMIN, libc::VTIME, libc::VSTART, libc::VSTOP];
    for at in (0..19).filter(|at| !kept.contains(at)) {
        // _POSIX_VDISABLE.
        changed[CHARACTERS + at] = 0;
    }
    changed
}

/// Puts data that waits to be read on either side into an empty pair with these modes.
pub fn put(
    master: BorrowedFd<'_>,
    slave: BorrowedFd<'_>,
    termios: &[u8; TERMIOS],
    input: &[u8],
    output: &[u8],
) -> Result<(), Errno> {
    if input.is_empty() && output.is_empty() {
        return Ok(());
    }
    pty::set_termios(master, &quiet(termios))?;
    let done = write_all(slave, output)
        .and_then(|()| arrived(master, output.len().min(READABLE)))
        .and_then(|()| put_input(master, slave, termios, input));
    pty::set_termios(master, termios).and(done)
}

fn put_input(
    master: BorrowedFd<'_>,
    slave: BorrowedFd<'_>,
    termios: &[u8; TERMIOS],
    input: &[u8],
) -> Result<(), Errno> {
    if input.is_empty() {
        return Ok(());
    }
    let mut bytes = input.to_vec();
    let mut complete = bytes.len();
    if by_lines(termios) {
        let end = termios[CHARACTERS + libc::VEOF];
        for byte in bytes.iter_mut().filter(|byte| **byte == 0) {
            // The kernel keeps an end of file as a NUL that ends a line (n_tty.c, __DISABLED_CHAR).
            *byte = end;
        }
        complete = input.iter().rposition(|&byte| byte == b'\n' || byte == 0).map_or(0, |at| at + 1);
    }
    write_all(master, &bytes)?;
    // Ends of file are not counted (inq_canon).
    let ends =
        if by_lines(termios) { input[..complete].iter().filter(|&&byte| byte == 0).count() } else { 0 };
    arrived(slave, complete - ends)?;
    if complete < bytes.len() {
        // The incomplete line is not counted. This call makes the kernel do what is left (n_tty_poll), or it has been
        // done together with the lines before it.
        poll(&mut [PollFd::new(slave, PollFlags::POLLIN)], PollTimeout::ZERO)?;
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Writes all bytes without waiting for a reader: there is none, and more than a pseudo-terminal holds would never go
/// in.
fn write_all(file: BorrowedFd<'_>, bytes: &[u8]) -> Result<(), Errno> {
    let flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    fcntl(file, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    let written = write_while(file, bytes, Instant::now() + LIMIT);
    fcntl(file, FcntlArg::F_SETFL(flags))?;
    written
}

fn write_while(file: BorrowedFd<'_>, mut bytes: &[u8], deadline: Instant) -> Result<(), Errno> {
    // The room in a terminal depends on the sizes of the writes (drivers/tty/tty_buffer.c). It is largest with small buffers, each of
    // which takes two writes, and a large one beyond the limit.
    const SMALL: usize = 256;
    const LARGE: usize = 1792;
    let last = bytes.len().saturating_sub(bytes.len().saturating_sub(2 * LARGE).next_multiple_of(2 * SMALL));
    while !bytes.is_empty() {
        let count = bytes.len().min(if bytes.len() > last { SMALL } else { LARGE });
        match nix::unistd::write(file, &bytes[..count]) {
            // The kernel makes room in the background.
            Ok(0) | Err(Errno::EAGAIN) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(0) | Err(Errno::EAGAIN) => return Err(Errno::ENOSPC),
            Ok(n) => bytes = &bytes[n..],
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

/// Waits until so many bytes can be read.
fn arrived(file: BorrowedFd<'_>, wanted: usize) -> Result<(), Errno> {
    let deadline = Instant::now() + LIMIT;
    while crate::socket::queued(file, false)? < wanted {
        if Instant::now() > deadline {
            return Err(Errno::ETIMEDOUT);
        }
        poll(&mut [PollFd::new(file, PollFlags::POLLIN)], PollTimeout::ZERO)?;
        std::thread::sleep(Duration::from_micros(200));
    }
    Ok(())
}
