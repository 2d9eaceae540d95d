//! Pipes, FIFOs, sockets, terminals and other character devices.
//!
//! A read at home happens only when the guest reads, and never takes more than it asked for: the other readers of a
//! shared pipe (make's job server) are to find the rest. The open file description may be shared with other processes
//! at home, so its flags are never changed. `RWF_NOWAIT` keeps a call from waiting. Where the kernel does not offer
//! that (FIFOs, terminals), a second description of the same file does.

mod ends;
mod job_control;
mod pipe_room;
mod poller;
pub mod semaphores;

use self::job_control::Wants;
use self::pipe_room::PipeRoom;
use self::poller::{Poller, Watch};
use crate::devices::Found;
use crate::proto::fuse::{
    Answer, IoctlIn, MAX_WRITE, NumberOut, POLL_SCHEDULE_NOTIFY, PollIn, Request, errno_of, op,
};
use crate::proto::streams::length_of;
use crate::proto::{Hints, Outcome, Purpose, Room, ToHost, Written, encode_dev};
use crate::server::Shared;
use crate::server::call::{Call, Done};
use crate::server::handles::{Handle, Kind};
use crate::server::journal::Pass;
use crate::server::nodes::{Node, NodeFd};
use crate::server::thread::{Pool, Thread, Wait, Work};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use linux::rights::assume_own;
use linux::{rw_flags, socket_message, terminal_ioctl};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll as poll_now};

/// Interval at which a background group is looked at, to see whether it has come to the foreground.
const FOREGROUND_EVERY: Duration = Duration::from_millis(100);
/// Number of calls in a row that find a ready stream not ready after all, before a pause is made.
const SPURIOUS: u32 = 3;
/// Size from which a request may be one part of a larger read: the kernel splits at [`MAX_WRITE`], or a page before for
/// a buffer that is not aligned. If such a request were filled to the last byte, the kernel would ask for more at once,
/// and wait where a native read returns.
const SPLIT_FROM: usize = MAX_WRITE as usize - 4096;
/// Most bytes written at once to a stream that cannot be told not to wait (`PIPE_BUF`): a writable stream has room for
/// them.
const SAFE_WRITE: usize = 4096;

/// Threads for requests that wait long.
const WAITERS: usize = 4096;

/// The streams of a job, and the requests that wait for them.
pub struct Streams {
    waiters: Arc<Pool>,
    poller: Arc<Poller>,
    /// The requests that can be interrupted, by connection and number.
    waits: Mutex<HashMap<(u64, u64), Arc<Wait>>>,
    pub pipe_room: PipeRoom,
    pub signals: ends::Signals,
}

impl Streams {
    pub fn new() -> std::io::Result<Streams> {
        let (waits, pipe_room, signals) = Default::default();
        Ok(Streams {
            waiters: Pool::new("home-stream", WAITERS, 0),
            poller: Poller::new()?,
            waits,
            pipe_room,
            signals,
        })
    }

    pub fn end_wait(&self, connection: u64, unique: u64) {
        self.waits.lock().remove(&(connection, unique));
    }

    /// Ends the wait of a request, as its host has asked.
    pub fn interrupt(&self, connection: u64, unique: u64) {
        let wait = self.waits.lock().get(&(connection, unique)).cloned();
        self.cancel(wait);
    }

    /// Ends the waits of some connections.
    pub fn cancel_waits(&self, of: impl Fn(u64) -> bool) {
        let waits: Vec<_> = self
            .waits
            .lock()
            .iter()
            .filter(|((connection, _), _)| of(*connection))
            .map(|(_, wait)| wait.clone())
            .collect();
        self.cancel(waits);
    }

    fn cancel(&self, waits: impl IntoIterator<Item = Arc<Wait>>) {
        waits.into_iter().filter(|wait| wait.cancel()).for_each(|wait| self.poller.keep_kicking(wait));
    }

    pub fn close(&self) {
        self.waiters.close();
        self.poller.close();
    }
}

/// The state of an open stream.
#[derive(Default)]
pub struct Stream {
    watch: Mutex<Watch>,
    /// A call with `RWF_NOWAIT` has been refused.
    lacks_nowait: AtomicBool,
    /// A second open file description that never waits, for streams on which `RWF_NOWAIT` does not work.
    own: OnceLock<Option<OwnedFd>>,
    /// Device number of the terminal, if the stream is one.
    pub terminal: Option<u64>,
    /// The stream is the master end of a pseudo-terminal, which must not be opened a second time.
    master: bool,
    is_socket: bool,
    /// Device and inode number, if the stream is a pipe or a FIFO.
    pipe: Option<(u64, u64)>,
    /// The size that the pipe had before it was enlarged for a write; 0: it was not.
    usual_capacity: AtomicU32,
}

impl Stream {
    pub fn of(file: &OwnedFd, found: &Found) -> Stream {
        let (major, minor) = (found.st.stx_rdev_major, found.st.stx_rdev_minor);
        let character = found.kind() == libc::S_IFCHR;
        let master = character && (major, minor) == (5, 2);
        let terminal = character && !master && nix::unistd::isatty(file).unwrap_or(false);
        let pipe = (found.kind() == libc::S_IFIFO).then(|| nix::sys::stat::fstat(file).ok()).flatten();
        Stream {
            terminal: terminal.then(|| encode_dev(major, minor).into()),
            master,
            is_socket: found.kind() == libc::S_IFSOCK,
            pipe: pipe.map(|pipe| (pipe.st_dev, pipe.st_ino)),
            ..Stream::default()
        }
    }

    /// Takes the stream's file out of the poller.
    pub fn end_polls(&self, file: &OwnedFd) {
        self.watch.lock().poller.take().inspect(|poller| poller.forget(file));
    }
}

/// Registers a request that may wait for long, so that it can be interrupted.
pub fn begin_wait(
    shared: &Shared,
    connection: u64,
    request: Request<'_>,
    hints: &Hints,
) -> Option<Arc<Wait>> {
    let may_wait = match request.header.opcode {
        _ if matches!(hints.purpose, Purpose::Semaphore(_)) => true,
        op::READ | op::WRITE => shared.handles.get(request.handle()?).is_ok_and(|handle| handle.is_stream()),
        op::OPEN => shared.nodes.get(request.header.nodeid).is_ok_and(|node| node.is_stream()),
        _ => false,
    };
    may_wait
        .then(|| shared.streams.waits.lock().entry((connection, request.header.unique)).or_default().clone())
}

/// Whether a RELEASE cannot wait, as that of a terminal or a socket may.
pub fn closes_at_once(shared: &Shared, release: Request<'_>) -> bool {
    let handle = release.handle().and_then(|handle| shared.handles.get(handle).ok());
    handle.is_some_and(|handle| handle.stream().is_none_or(|stream| stream.pipe.is_some()))
}

/// Opens a FIFO or a character device of the tree; on a thread of its own, as a FIFO waits for its
/// other end.
pub fn open(call: &mut Call<'_>, node: &Arc<Node>, flags: OFlag) -> Answer<Done> {
    let NodeFd::File(fd) = node.fd()? else { return Err(Errno::ENXIO) };
    go_on(call, move |call| {
        let found = call.shared.devices.find(fd.as_fd())?;
        let controlling =
            found.kind() == libc::S_IFCHR && (found.st.stx_rdev_major, found.st.stx_rdev_minor) == (5, 0);
        let file = if controlling { open_controlling(call, flags)? } else { open_waiting(call, &fd, flags)? };
        let found = call.shared.devices.find(file.as_fd())?;
        let kind = Kind::Stream(Stream::of(&file, &found));
        let handle =
            call.shared.handles.add(Some(call.connection.id), |id| Handle::new(id, file, kind, None))?;
        Ok(Outcome::Opened(handle.opened()))
    })
}

fn open_waiting(call: &mut Call<'_>, fd: &OwnedFd, flags: OFlag) -> Answer<OwnedFd> {
    loop {
        if call.wait.as_ref().is_some_and(|w| w.is_cancelled()) {
            return Err(Errno::EINTR);
        }
        call.assume()?;
        match call.shared.reopen(fd, flags) {
            Err(Errno::EINTR) => {}
            result => return result,
        }
    }
}

/// Opens `/dev/tty`, which is the deputy's terminal and not this process'.
fn open_controlling(call: &mut Call<'_>, flags: OFlag) -> Answer<OwnedFd> {
    // No permission is asked for one's own controlling terminal (tty_open_current_tty).
    assume_own();
    let path = call.shared.identity.deputy().and_then(linux::pty::controlling).ok_or(Errno::ENXIO)?;
    let flags = flags | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    nix::fcntl::open(path.as_str(), flags, nix::sys::stat::Mode::empty())
}

/// Continues a request on a thread that may wait.
fn go_on(
    call: &Call<'_>,
    work: impl FnOnce(&mut Call<'_>) -> Answer<Outcome> + Send + 'static,
) -> Answer<Done> {
    let (shared, connection) = (Arc::clone(call.shared), Arc::clone(call.connection));
    let (header, hints, wait) = (call.header, call.hints.clone(), call.wait.clone());
    let work: Work = Box::new(move |thread: &mut Thread| {
        wait.iter().for_each(|wait| wait.enter(thread));
        let mut call = Call::begin(&shared, &connection, thread, header, &hints, wait);
        let result = work(&mut call);
        call.wait.iter().for_each(|wait| wait.leave(call.thread));
        call.reply(result);
    });
    match call.shared.streams.waiters.run(work) {
        Ok(()) => Ok(Done::Later),
        Err(_) => {
            tracing::warn!("too many guests' threads wait for pipes and terminals");
            Err(Errno::ENOBUFS)
        }
    }
}

pub fn read(call: &mut Call<'_>, handle: Arc<Handle>, size: usize, nonblock: bool) -> Answer<Done> {
    let size = if size > SPLIT_FROM { size - 1 } else { size };
    if background(call, &handle, Wants::Input).is_none() {
        match try_read(call, &handle, size) {
            Ok(()) => return Ok(Done::Now(Outcome::Bytes)),
            Err(Errno::EAGAIN) if !nonblock => {}
            Err(errno) => return Err(errno),
        }
    }
    go_on(call, move |call| {
        patiently(call, &handle, Wants::Input, |call| try_read(call, &handle, size)).map(|()| Outcome::Bytes)
    })
}

pub fn write(call: &mut Call<'_>, handle: Arc<Handle>, bytes: &[u8], nonblock: bool) -> Answer<Done> {
    let result = |size: usize, room| Outcome::Written(Written { size: size as u32, end: None, room });
    let room = || call.shared.streams.pipe_room.of(&handle);
    if call.hints.purpose == Purpose::WriteBehind {
        let has_reader = pipe_room::write_all(&handle, bytes, |data| try_write(call, &handle, data))?;
        return Ok(Done::Now(result(bytes.len(), if has_reader { room() } else { Room::None })));
    }
    let mut written = 0;
    if background(call, &handle, Wants::Output).is_none() {
        match try_write(call, &handle, bytes) {
            Ok(n) => written = n,
            Err(Errno::EAGAIN) if !nonblock => {}
            Err(errno) => return Err(errno),
        }
        if written == bytes.len() || (nonblock && written > 0) {
            return Ok(Done::Now(result(written, room())));
        }
    }
    let bytes = bytes.to_vec();
    go_on(call, move |call| {
        let mut done = Ok(());
        while done.is_ok() && written < bytes.len() {
            done = patiently(call, &handle, Wants::Output, |call| {
                let n = try_write(call, &handle, &bytes[written..])?;
                written += n;
                if n > 0 { Ok(()) } else { Err(Errno::EAGAIN) }
            });
        }
        // An error after some bytes is left to the next call, as in a native write.
        match done {
            Err(errno) if written == 0 => Err(errno),
            _ => Ok(result(written, Room::None)),
        }
    })
}

/// Repeats `attempt` until the result is not `EAGAIN` or a socket's time-out is over, and waits for readiness in between.
fn patiently(
    call: &mut Call<'_>,
    handle: &Handle,
    wants: Wants,
    mut attempt: impl FnMut(&mut Call<'_>) -> Answer<()>,
) -> Answer<()> {
    let events = match wants {
        Wants::Input => PollFlags::POLLIN,
        Wants::Output => PollFlags::POLLOUT,
    };
    let mut spurious = 0;
    let mut told = false;
    let socket = handle.stream().filter(|stream| stream.is_socket).map(|_| handle.file.as_fd());
    let time_out = socket.and_then(|socket| linux::socket::time_out(socket, events == PollFlags::POLLOUT));
    let begun = Instant::now();
    loop {
        if call.wait.as_ref().is_some_and(|w| w.is_cancelled()) {
            return Err(Errno::EINTR);
        }
        if let Some(group) = background(call, handle, wants) {
            if !told {
                told = job_control::refuse(&call.shared.identity.family(), group, wants);
            }
            let own = PollFlags::empty();
            let _ = call.thread.wait_for(&call.shared.descriptors, own, Some(FOREGROUND_EVERY));
            continue;
        }
        told = false;
        match attempt(call) {
            Err(Errno::EAGAIN) => {}
            Err(Errno::EINTR) => continue,
            result => return result,
        }
        // A terminal's foreground group may change during the wait.
        let patience = handle.stream().and_then(|s| s.terminal).map(|_| FOREGROUND_EVERY * 5);
        let left = time_out.map(|time| time.checked_sub(begun.elapsed()).ok_or(Errno::EAGAIN)).transpose()?;
        // poll(2) counts whole milliseconds.
        let patience = patience.or(left.map(|left| left + Duration::from_millis(1)));
        match call.thread.wait_for(&handle.file, events, patience) {
            Ok(ready) if ready.is_empty() => {}
            Ok(_) => {
                spurious += 1;
                if spurious > SPURIOUS {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
    }
}

/// The caller's group, if it is in the background of this terminal.
fn background(call: &Call<'_>, handle: &Handle, wants: Wants) -> Option<i32> {
    let device = handle.stream()?.terminal?;
    let deputies = call.shared.identity.family();
    // A group that home does not have yet is in the background.
    let group =
        call.hints.group.map(|it| call.shared.identity.numbers().outer_group(it, &deputies).unwrap_or(-1));
    job_control::background_group(&deputies, group, device, handle.file.as_fd(), wants)
}

/// A way to do a call on a stream without waiting.
enum Way<'a> {
    Flag,
    Own(&'a OwnedFd),
    PollFirst,
}

/// The way that suits `handle`, by what is known of `RWF_NOWAIT` on it.
fn way<'a>(shared: &Shared, handle: &'a Handle, stream: &'a Stream) -> Way<'a> {
    if !stream.lacks_nowait.load(Ordering::Relaxed) {
        return Way::Flag;
    }
    let flags = handle.flags();
    if flags.contains(OFlag::O_NONBLOCK) {
        return Way::Own(&handle.file);
    }
    if stream.master {
        return Way::PollFirst; // opened again it would be a new terminal
    }
    let own = stream
        .own
        .get_or_init(|| shared.reopen(&handle.file, (flags & OFlag::O_ACCMODE) | OFlag::O_NONBLOCK).ok());
    own.as_ref().map_or(Way::PollFirst, Way::Own)
}

/// Makes one attempt in the best way that there is. `io` gets the descriptor and the `RWF_` flags.
fn attempt<T>(
    shared: &Shared,
    handle: &Handle,
    events: PollFlags,
    mut io: impl FnMut(BorrowedFd<'_>, i32, bool) -> std::io::Result<T>,
) -> Answer<T> {
    let stream = handle.stream().ok_or(Errno::EBADF)?;
    loop {
        return match way(shared, handle, stream) {
            Way::Flag => match io(handle.file.as_fd(), rw_flags::NOWAIT, true).map_err(errno_of) {
                Err(Errno::EOPNOTSUPP) => {
                    stream.lacks_nowait.store(true, Ordering::Relaxed);
                    continue;
                }
                result => result,
            },
            Way::Own(own) => io(own.as_fd(), 0, true).map_err(errno_of),
            Way::PollFirst => {
                let mut set = [PollFd::new(handle.file.as_fd(), events)];
                poll_now(&mut set, PollTimeout::ZERO)?;
                if set[0].revents().is_none_or(|e| e.is_empty()) {
                    return Err(Errno::EAGAIN);
                }
                // If another reader is faster, this call waits; an interruption kicks the thread.
                io(handle.file.as_fd(), 0, false).map_err(errno_of)
            }
        };
    }
}

fn try_read(call: &mut Call<'_>, handle: &Handle, size: usize) -> Answer<()> {
    let (shared, room, pipe) =
        (call.shared, call.thread.payload.room(size), handle.stream().and_then(|stream| stream.pipe));
    let got = attempt(shared, handle, PollFlags::POLLIN, |fd, flags, _| {
        shared.journal.pass(pipe, fd, Pass::Read(room), flags)
    })?;
    call.thread.payload.advance(got);
    if got == 0 {
        ends::await_signals(call);
    }
    Ok(())
}

fn try_write(call: &Call<'_>, handle: &Handle, data: &[u8]) -> Answer<usize> {
    let shared = call.shared;
    if handle.stream().is_some_and(|stream| stream.is_socket) {
        return send(shared, handle.file.as_fd(), data, 0, (call.header.uid, call.header.gid));
    }
    let pipe = handle.stream().and_then(|stream| stream.pipe);
    attempt(shared, handle, PollFlags::POLLOUT, |fd, flags, never_waits| {
        let most = if never_waits { data.len() } else { data.len().min(SAFE_WRITE) };
        shared.journal.pass(pipe, fd, Pass::Write(&data[..most]), flags)
    })
}

/// Sends through a socket in the name of the deputy `owner`, or else of the first one. Without credentials, a receiver
/// with `SO_PASSCRED` would take the bytes for the superuser's.
pub fn send(
    shared: &Shared,
    socket: BorrowedFd<'_>,
    data: &[u8],
    owner: i32,
    (uid, gid): (u32, u32),
) -> Answer<usize> {
    let ((uid, gid), mut family) = (shared.identity.squash(uid, gid), shared.identity.family());
    let owner = shared.identity.numbers().outer(owner);
    family.sort_by_key(|&pid| Some(pid) != owner);
    // The last bytes of a job may outlast all of its deputies.
    family.push(std::process::id() as i32);
    let mut results = family
        .into_iter()
        .map(|pid| socket_message::send(socket, data, &[], &[], Some([pid as u32, uid, gid])));
    results.find(|sent| *sent != Err(Errno::ESRCH)).unwrap_or(Err(Errno::EIO))
}

pub fn poll(call: &mut Call<'_>, PollIn { fh, kh: kernel, flags, events }: PollIn) -> Answer<()> {
    let handle = call.shared.handles.get(fh)?;
    let always = PollFlags::POLLIN | PollFlags::POLLOUT | PollFlags::POLLRDNORM | PollFlags::POLLWRNORM;
    let ready = if handle.is_stream() {
        if flags & POLL_SCHEDULE_NOTIFY != 0 {
            // The poll is armed before the look, so that an edge in between is told.
            call.shared.streams.poller.arm(&handle, call.connection.id, kernel)?;
        }
        linux::fd::events_now(handle.file.as_fd(), events as u16)?
    } else {
        always.bits() as u16 & events as u16
    };
    call.thread.payload.put(&NumberOut::new(ready.into()));
    Ok(())
}

/// Makes a request by which a guest asks whether a stream is a terminal. The answer has the bytes of its result.
pub fn test_terminal(call: &mut Call<'_>, test: IoctlIn) -> Answer<()> {
    length_of(&test).ok_or(Errno::ENOTTY)?;
    let handle = call.shared.handles.get(test.fh)?;
    handle.stream().ok_or(Errno::ENOTTY)?;
    call.assume()?;
    let (_, result) = terminal_ioctl::call(handle.file.as_fd(), test.cmd, 0, &[])?;
    call.thread.payload.put(&result[..]);
    Ok(())
}

/// Wakes the polls of hosts at each edge of their streams, until the view ends.
pub fn run_poller(shared: &Shared) {
    shared.streams.poller.run(|id| {
        let take = |handle: Arc<Handle>| Some(std::mem::take(&mut handle.stream()?.watch.lock().armed));
        for (connection, kernel) in shared.handles.get(id).ok().and_then(take).unwrap_or_default() {
            shared.connections.get(connection).inspect(|connection| connection.send(&ToHost::Poll(kernel)));
        }
    });
}
