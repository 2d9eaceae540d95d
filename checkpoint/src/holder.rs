//! The holder: a process that keeps the TCP sockets of saved processes open until a restore takes them.
//!
//! A socket that no process has is closed, and its peer learns that. The holder has copies (pidfd_getfd(2)), so that
//! every connection stays what it was: the kernel acknowledges, repeats and probes, data waits to be read, and clients
//! of a listening socket wait to be accepted. Nothing is repaired (`TCP_REPAIR`), and no firewall rule has to hide the
//! peer's packets, which would outlive the program that made it.
//!
//! ```text
//! dump -> holder      a pair of sockets, one of them the holder's standard input: the key, with a pidfd of the first
//!                     process; the sockets; the end. Each message is answered when its work is done.
//! holder -> restore   a connection to an abstract name made of the key: the sockets; the end.
//! restore -> holder   that the processes run. Without that word the holder keeps its copies for the next restore.
//! ```
//!
//! The key is in the image; the holder answers its own user and the superuser. It ends with a restore that has
//! succeeded, and by any signal: the connections end then, as they do when the machine is restarted.

use linux::fd::pidfd_open;
use linux::socket_message::{MAX_DESCRIPTORS, Peeked, peek, send};
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_name;
use nix::sys::signal::SigSet;
use nix::sys::stat::fstat;
use nix::unistd::{geteuid, read, setsid};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// The verb of `migckpt` that runs [`run`].
pub const VERB: &str = "hold";

/// Messages, a byte each.
const SOCKETS: &[u8] = b"s";
const END: &[u8] = b"e";
const DONE: &[u8] = b"d";
/// Longest message, bytes.
const ROOM: usize = 64;
const KEY: usize = 16;
/// Longest wait for an answer, ms. The other end answers at once: the limit is against a hang.
const ANSWER_LIMIT: u16 = 20_000;
/// Longest time that the first process may take to end after its dump, ms.
const END_LIMIT: u16 = 10_000;

/// A holder that was started for processes that still live. Dropping this ends the holder.
#[derive(Debug)]
pub struct Holder {
    process: Child,
    key: Vec<u8>,
    /// The dump's end of the connection. While it is open, the holder waits for the fate of the processes.
    _dump: OwnedFd,
    stays: bool,
}

impl Holder {
    /// Starts a holder that has copies of these sockets. `root`: the first of the processes.
    pub fn start(sockets: &[OwnedFd], root: i32) -> io::Result<Holder> {
        let mut key = vec![0; KEY];
        File::open("/dev/urandom")?.read_exact(&mut key)?;
        let (ours, theirs) = socket::pair(libc::AF_UNIX, libc::SOCK_SEQPACKET, 0)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("migckpt").args([VERB, &root.to_string()]).current_dir("/");
        let process = command.stdin(theirs).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        drop(command);
        let root = pidfd_open(root)?;
        let holder = Holder { process, key, _dump: ours, stays: false };
        let to = holder._dump.as_fd();
        tell(to, &holder.key, &[root.as_fd()])?;
        tell_sockets(to, sockets)?;
        tell(to, END, &[])?;
        Ok(holder)
    }

    /// The key by which a restore finds the holder.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Lets the holder stay, since its processes have ended. Gives its PID.
    pub fn stay(mut self) -> u32 {
        self.stays = true;
        self.process.id()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        if !self.stays {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// Sockets that a holder has given to this program.
#[derive(Debug)]
pub struct Held {
    holder: OwnedFd,
    sockets: BTreeMap<u64, OwnedFd>,
}

impl Held {
    /// Asks the holder with this key for its sockets. `None`: there is no such holder.
    pub fn ask(key: &[u8]) -> Result<Option<Held>, Errno> {
        let holder = socket::make(libc::AF_UNIX, libc::SOCK_SEQPACKET, 0)?;
        match socket::connect(holder.as_fd(), &name_of(key)?) {
            Err(Errno::ECONNREFUSED) => return Ok(None),
            other => other?,
        }
        let mut sockets = BTreeMap::new();
        loop {
            let message = take(holder.as_fd(), ANSWER_LIMIT.into())?;
            for descriptor in message.descriptors {
                sockets.insert(fstat(&descriptor)?.st_ino, descriptor);
            }
            match message.data.as_slice() {
                SOCKETS => answer(holder.as_fd())?,
                END => return Ok(Some(Held { holder, sockets })),
                // The holder has just ended, or does not answer this user.
                _ => return Ok(None),
            }
        }
    }

    /// The socket with this inode number.
    pub fn take(&mut self, ino: u64) -> Option<OwnedFd> {
        self.sockets.remove(&ino)
    }

    /// Tells the holder that the processes run and have all of the sockets.
    pub fn taken(self) {
        let _ = answer(self.holder.as_fd());
    }
}

/// Runs the holder. Its standard input leads to the dump that has started it.
pub fn run() -> io::Result<()> {
    // The holder has a session of its own: neither the end of a login nor a key of a terminal is meant for it.
    let _ = setsid();
    // The dump blocks signals, and a program inherits the mask of the process that starts it.
    SigSet::all().thread_unblock()?;
    let _ = set_name(c"migckpt");
    linux::rlimit::raise_files();
    let dump = io::stdin();
    let first = take(dump.as_fd(), ANSWER_LIMIT.into())?;
    let (key, root) = (first.data, first.descriptors.into_iter().next());
    let root = root.ok_or(Errno::EBADF)?;
    answer(dump.as_fd())?;
    let mut sockets = Vec::new();
    loop {
        let message = take(dump.as_fd(), ANSWER_LIMIT.into())?;
        match message.data.as_slice() {
            SOCKETS => sockets.extend(message.descriptors),
            END => break,
            _ => return Ok(()),
        }
        answer(dump.as_fd())?;
    }
    let listener = socket::make(libc::AF_UNIX, libc::SOCK_SEQPACKET, 0)?;
    socket::bind(listener.as_fd(), &name_of(&key)?)?;
    socket::listen(listener.as_fd(), 8)?;
    answer(dump.as_fd())?;
    // This connection ends when the dump ends, whatever the way.
    let _ = take(dump.as_fd(), PollTimeout::NONE);
    if !comes(root.as_fd(), END_LIMIT.into())? {
        // The processes run on with their sockets.
        return Ok(());
    }
    loop {
        let client = socket::accept(listener.as_fd())?;
        // A restore that fails takes nothing away.
        if let Ok(true) = serve(client.as_fd(), &sockets) {
            return Ok(());
        }
    }
}

/// Gives a restore its copies, and says whether the restored processes run.
fn serve(client: BorrowedFd<'_>, sockets: &[OwnedFd]) -> Result<bool, Errno> {
    // `struct ucred`: PID, user, group.
    let who = socket::option(client, libc::SOL_SOCKET, libc::SO_PEERCRED, 12)?;
    let user = who.get(4..8).map(|user| u32::from_ne_bytes(user.try_into().expect("four")));
    if user != Some(0) && user != Some(geteuid().as_raw()) {
        return Ok(false);
    }
    tell_sockets(client, sockets)?;
    send(client, END, &[], &[], None)?;
    Ok(take(client, PollTimeout::NONE)?.data == DONE)
}

/// The abstract name of the holder with this key.
fn name_of(key: &[u8]) -> Result<Vec<u8>, Errno> {
    let key: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    address::unix(format!("\0migckpt-{key}").as_bytes()).ok_or(Errno::EINVAL)
}

/// Sends all sockets. Since each message waits for its answer, few are under way at the same time.
fn tell_sockets(to: BorrowedFd<'_>, sockets: &[OwnedFd]) -> Result<(), Errno> {
    sockets.chunks(MAX_DESCRIPTORS).try_for_each(|some| {
        let some: Vec<BorrowedFd<'_>> = some.iter().map(AsFd::as_fd).collect();
        tell(to, SOCKETS, &some)
    })
}

/// Sends a message and waits for its answer.
fn tell(to: BorrowedFd<'_>, what: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<(), Errno> {
    let numbers: Vec<i32> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    send(to, what, &[], &numbers, None)?;
    match take(to, ANSWER_LIMIT.into())?.data.as_slice() {
        DONE => Ok(()),
        _ => Err(Errno::ECONNRESET),
    }
}

fn answer(to: BorrowedFd<'_>) -> Result<(), Errno> {
    send(to, DONE, &[], &[], None).map(drop)
}

/// Takes the next message. A message without data is the end of the connection.
fn take(from: BorrowedFd<'_>, limit: PollTimeout) -> Result<Peeked, Errno> {
    if !comes(from, limit)? {
        return Err(Errno::ETIMEDOUT);
    }
    let message = peek(from, ROOM, 0)?;
    // `peek` has made copies of the descriptors. Those in the message itself go with it.
    read(from, &mut [0; ROOM])?;
    Ok(message)
}

/// Waits until there is something to read.
fn comes(from: BorrowedFd<'_>, limit: PollTimeout) -> Result<bool, Errno> {
    loop {
        match poll(&mut [PollFd::new(from, PollFlags::POLLIN)], limit) {
            Err(Errno::EINTR) => {}
            other => return other.map(|ready| ready > 0),
        }
    }
}
