//! Pipes, FIFOs, sockets, terminals and other character devices.
//!
//! A read at home happens only when the guest reads, and never takes more than it asked for: the other readers of a
//! shared pipe (make's job server) are to find the rest. The open file description may be shared with other processes
//! at home, so its flags are never changed. `RWF_NOWAIT` keeps a call from waiting. Where the kernel does not offer
//! that (FIFOs, terminals), a second description of the same file does.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use linux::rights::assume_own;
use linux::sorting::Sorting;
use linux::{rw_flags, socket_message, terminal_ioctl};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll as poll_now};

use super::devices::{Found, encode_dev};
use super::exec::{self, Body as Request};
use super::handles::{Handle, Kind, STREAM_FLAGS, Stream};
use super::journal::Pass;
use super::nodes::{Node, NodeFd};
use super::terminal::{self, Wants};
use super::thread::{Thread, Work};
use super::{Brings, Call, Connection, Done, HomeView, Shared, files, pipe_room, previews};
use crate::abi::{Answer, InHeader, MAX_WRITE, NOTIFY_POLL, POLL_SCHEDULE_NOTIFY, Reader, Reply, op};
use crate::terminal::TerminalTest;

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

/// Whether requests of this kind can wait for long.
pub(super) fn opcode_may_wait(opcode: u32) -> bool {
    matches!(opcode, op::READ | op::WRITE | op::OPEN | op::SEMAPHORE)
}

/// Whether this request can be interrupted.
pub(super) fn may_wait(shared: &Shared, header: &InHeader, body: &[u8]) -> bool {
    match header.opcode {
        op::READ | op::WRITE => {
            let handle = Reader(body).u64().and_then(|id| shared.handles.get(id));
            handle.is_ok_and(|h| h.is_stream())
        }
        op::SEMAPHORE => true,
        op::OPEN => shared.nodes.get(header.nodeid).is_ok_and(|n| n.is_stream()),
        _ => false,
    }
}

/// Ends the wait of a request, as a host has asked.
pub(super) fn interrupt(shared: &Shared, connection: &Connection, body: &[u8]) {
    let Ok(unique) = Reader(body).u64() else { return };
    let wait = {
        let waits = shared.waits.lock().unwrap_or_else(PoisonError::into_inner);
        waits.get(&(connection.id, unique)).map(Arc::clone)
    };
    if let Some(wait) = wait {
        shared.cancel(wait);
    }
}

/// The state of a stream behind `file`.
pub(super) fn state_of(file: &OwnedFd, found: &Found) -> Stream {
    let (major, minor) = (found.st.stx_rdev_major, found.st.stx_rdev_minor);
    let character = found.kind() == libc::S_IFCHR;
    let master = character && (major, minor) == (5, 2);
    let terminal = character && !master && nix::unistd::isatty(file).unwrap_or(false);
    let terminal = terminal.then(|| u64::from(encode_dev(major, minor)));
    let pipe = (found.kind() == libc::S_IFIFO).then(|| nix::sys::stat::fstat(file).ok()).flatten();
    let is_socket = found.kind() == libc::S_IFSOCK;
    let number = |name| linux::socket::number(file.as_fd(), libc::SOL_SOCKET, name);
    Stream {
        terminal,
        master,
        is_socket,
        is_tcp: is_socket
            && [libc::SO_TYPE, libc::SO_PROTOCOL].map(number)
                == [Ok(libc::SOCK_STREAM), Ok(libc::IPPROTO_TCP)],
        pipe: pipe.map(|pipe| (pipe.st_dev, pipe.st_ino)),
        ..Stream::default()
    }
}

/// Opens a FIFO or a character device of the tree; on a thread of its own, as a FIFO waits for its
/// other end.
pub(super) fn open(call: &mut Call<'_>, node: &Arc<Node>, flags: OFlag) -> Answer<Done> {
    let NodeFd::File(fd) = node.fd()? else { return Err(Errno::ENXIO) };
    go_on(call, move |call| {
        let found = call.shared.devices.find(fd.as_fd())?;
        let controlling =
            found.kind() == libc::S_IFCHR && (found.st.stx_rdev_major, found.st.stx_rdev_minor) == (5, 0);
        let file = if controlling { open_controlling(call, flags)? } else { open_waiting(call, &fd, flags)? };
        let found = call.shared.devices.find(file.as_fd())?;
        let state = state_of(&file, &found);
        let handle = call.shared.handles.add(Some(call.connection.id), |id| Handle {
            id,
            file,
            kind: Kind::Stream(state),
            open_flags: STREAM_FLAGS,
            handed_over: false,
            append: false.into(),
            held: Default::default(),
            append_seen: false.into(),
            last_change: Default::default(),
            questions: Default::default(),
        })?;
        files::put_open(call, &handle);
        Ok(())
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
pub(super) fn go_on(
    call: &Call<'_>,
    work: impl FnOnce(&mut Call<'_>) -> Answer<()> + Send + 'static,
) -> Answer<Done> {
    let (shared, connection) = (Arc::clone(call.shared), Arc::clone(call.connection));
    let (header, wait) = (call.header, call.wait.clone());
    let work: Work = Box::new(move |thread: &mut Thread| {
        thread.reply.clear();
        if let Some(wait) = &wait {
            wait.enter(thread);
        }
        let mut call = Call {
            shared: &shared,
            connection: &connection,
            thread,
            header,
            wait: wait.clone(),
            is_opened: false,
            brings: Brings::default(),
        };
        let result = work(&mut call);
        let thread = call.thread;
        if let Some(wait) = &wait {
            wait.leave(thread);
        }
        exec::finish(&shared, &connection, thread, &header, result, None, Brings::default());
    });
    match call.shared.waiters.run(work) {
        Ok(()) => Ok(Done::Later),
        Err(_) => {
            tracing::warn!("too many guests' threads wait for pipes and terminals");
            Err(Errno::ENOBUFS)
        }
    }
}

pub(super) fn read(
    call: &mut Call<'_>,
    handle: Arc<Handle>,
    size: usize,
    nonblock: bool,
    previews: bool,
) -> Answer<Done> {
    let size = if size > SPLIT_FROM { size - 1 } else { size };
    if background(call, &handle, Wants::Input).is_none() {
        match try_read(call, &handle, size, previews) {
            Ok(()) => return Ok(Done::Reply),
            Err(Errno::EAGAIN) if !nonblock => {}
            Err(errno) => return Err(errno),
        }
    }
    go_on(call, move |call| {
        patiently(call, &handle, Wants::Input, |call| try_read(call, &handle, size, previews))
    })
}

pub(super) fn write(
    call: &mut Call<'_>,
    handle: Arc<Handle>,
    mut body: Request,
    nonblock: bool,
) -> Answer<Done> {
    let total = body.bytes().len();
    if call.header.opcode == op::WRITE_AHEAD {
        let has_reader = pipe_room::write_all(&handle, body.bytes(), |data| try_write(call, &handle, data))?;
        put_written(
            &mut call.thread.reply,
            total,
            if has_reader { call.shared.pipe_room.of(&handle) } else { 0 },
        );
        return Ok(Done::Reply);
    }
    let mut written = 0;
    if background(call, &handle, Wants::Output).is_none() {
        match try_write(call, &handle, body.bytes()) {
            Ok(n) => written = n,
            Err(Errno::EAGAIN) if !nonblock => {}
            Err(errno) => return Err(errno),
        }
        if written == total || (nonblock && written > 0) {
            put_written(&mut call.thread.reply, written, call.shared.pipe_room.of(&handle));
            return Ok(Done::Reply);
        }
        body.skip(written);
    }
    go_on(call, move |call| {
        let mut result = Ok(());
        while result.is_ok() && !body.bytes().is_empty() {
            result = patiently(call, &handle, Wants::Output, |call| {
                let n = try_write(call, &handle, body.bytes())?;
                body.skip(n);
                written += n;
                if n > 0 { Ok(()) } else { Err(Errno::EAGAIN) }
            });
        }
        // An error after some bytes is left to the next call, as in a native write.
        match result {
            Err(errno) if written == 0 => return Err(errno),
            _ => put_written(&mut call.thread.reply, written, 0),
        }
        Ok(())
    })
}

/// `struct fuse_write_out`, with the room that is left in its padding.
fn put_written(out: &mut Reply, written: usize, room: u32) {
    out.u32(written as u32);
    out.u32(room);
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
                told = terminal::refuse(&call.shared.identity.family(), group, wants);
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
    let group = call.header.pid.checked_sub(InHeader::OF_GROUP).map(|group| group as i32);
    terminal::background_group((&call.shared.identity.family(), group), device, handle.file.as_fd(), wants)
}

/// A way to do a call on a stream without waiting.
enum Way<'a> {
    Flag,
    Own(&'a OwnedFd),
    PollFirst,
}

const NOWAIT_YES: u8 = 1;
const NOWAIT_NO: u8 = 2;

/// The way that suits `handle`, by what is known of `RWF_NOWAIT` on it.
fn way<'a>(shared: &Shared, handle: &'a Handle, stream: &'a Stream) -> Way<'a> {
    if stream.nowait.load(Ordering::Relaxed) != NOWAIT_NO {
        return Way::Flag;
    }
    let flags = fcntl(&handle.file, FcntlArg::F_GETFL).map_or(OFlag::empty(), OFlag::from_bits_retain);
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
    let errno = |e: std::io::Error| Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO));
    loop {
        return match way(shared, handle, stream) {
            Way::Flag => match io(handle.file.as_fd(), rw_flags::NOWAIT, true).map_err(errno) {
                Err(Errno::EOPNOTSUPP) => {
                    stream.nowait.store(NOWAIT_NO, Ordering::Relaxed);
                    continue;
                }
                result => {
                    stream.nowait.store(NOWAIT_YES, Ordering::Relaxed);
                    result
                }
            },
            Way::Own(own) => io(own.as_fd(), 0, true).map_err(errno),
            Way::PollFirst => {
                let mut set = [PollFd::new(handle.file.as_fd(), events)];
                poll_now(&mut set, PollTimeout::ZERO)?;
                if set[0].revents().is_none_or(|e| e.is_empty()) {
                    return Err(Errno::EAGAIN);
                }
                // If another reader is faster, this call waits; an interruption kicks the thread.
                io(handle.file.as_fd(), 0, false).map_err(errno)
            }
        };
    }
}

fn try_read(call: &mut Call<'_>, handle: &Arc<Handle>, size: usize, previews: bool) -> Answer<()> {
    let got = read_now(call.shared, handle, call.thread.reply.room(size))?;
    call.thread.reply.advance(got);
    if got == 0 {
        super::ends::await_signals(call);
    }
    if previews {
        previews::append(call, handle, size);
    }
    Ok(())
}

/// Reads what a stream has, without waiting.
pub(super) fn read_now(shared: &Shared, handle: &Handle, room: &mut [u8]) -> Answer<usize> {
    let pipe = handle.stream().and_then(|stream| stream.pipe);
    attempt(shared, handle, PollFlags::POLLIN, |fd, flags, _| shared.pass(pipe, fd, Pass::Read(room), flags))
}

fn try_write(call: &Call<'_>, handle: &Handle, data: &[u8]) -> Answer<usize> {
    let shared = call.shared;
    if handle.stream().is_some_and(|stream| stream.is_socket) {
        return send(shared, handle.file.as_fd(), data, 0, (call.header.uid, call.header.gid));
    }
    let pipe = handle.stream().and_then(|stream| stream.pipe);
    attempt(shared, handle, PollFlags::POLLOUT, |fd, flags, never_waits| {
        let most = if never_waits { data.len() } else { data.len().min(SAFE_WRITE) };
        shared.pass(pipe, fd, Pass::Write(&data[..most]), flags)
    })
}

/// Sends through a socket in the name of the deputy `owner`, or else of the first one. Without credentials, a receiver
/// with `SO_PASSCRED` would take the bytes for the superuser's.
fn send(
    shared: &Shared,
    socket: BorrowedFd<'_>,
    data: &[u8],
    owner: i32,
    (uid, gid): (u32, u32),
) -> Answer<usize> {
    let ((uid, gid), mut family) = (shared.identity.squash(uid, gid), shared.identity.family());
    family.order_by(|&pid| pid != owner);
    let mut results = family
        .into_iter()
        .map(|pid| socket_message::send(socket, data, &[], &[], Some([pid as u32, uid, gid])));
    results.find(|sent| *sent != Err(Errno::ESRCH)).unwrap_or(Err(Errno::EIO))
}

impl HomeView {
    /// Sends through a socket without waiting, for the guest `owner` that says it has this user and group.
    pub fn send(
        &self,
        socket: BorrowedFd<'_>,
        data: &[u8],
        owner: i32,
        person: (u32, u32),
    ) -> Result<usize, Errno> {
        send(&self.shared, socket, data, owner, person)
    }
}

pub(super) fn poll(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    let (kernel, flags, events) = (r.u64()?, r.u32()?, r.u32()?);
    let always = PollFlags::POLLIN | PollFlags::POLLOUT | PollFlags::POLLRDNORM | PollFlags::POLLWRNORM;
    let ready = if handle.is_stream() {
        if flags & POLL_SCHEDULE_NOTIFY != 0 {
            // The poll is armed before the look, so that an edge in between is told.
            call.shared.poller.arm(&handle, call.connection.id, kernel)?;
        }
        linux::fd::events_now(handle.file.as_fd(), events as u16)?
    } else {
        always.bits() as u16 & events as u16
    };
    call.thread.reply.u32(ready.into());
    call.thread.reply.u32(0);
    Ok(())
}

/// Makes a request by which a guest asks whether a stream is a terminal. The answer has the bytes of its result.
pub(super) fn test_terminal(call: &mut Call<'_>, body: &[u8]) -> Answer<()> {
    let test = TerminalTest::read(body).ok_or(Errno::ENOTTY)?;
    let handle = call.shared.handles.get(test.handle)?;
    handle.stream().ok_or(Errno::ENOTTY)?;
    call.assume()?;
    let (_, result) = terminal_ioctl::call(handle.file.as_fd(), test.request, 0, &[])?;
    call.thread.reply.bytes(&result);
    Ok(())
}

/// Wakes the hosts that have polled the handle `id`.
pub(super) fn notify(shared: &Shared, id: u64) {
    let Ok(handle) = shared.handles.get(id) else { return };
    let Some(stream) = handle.stream() else { return };
    let armed = {
        let mut watch = stream.watch.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut watch.armed)
    };
    let mut frame = Reply::default();
    for (connection, kernel) in armed {
        let Some(connection) = shared.connection(connection) else { continue };
        frame.clear();
        frame.u64(kernel);
        connection.send(frame.finish_notification(NOTIFY_POLL));
    }
}
