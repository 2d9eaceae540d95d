//! Dispatches requests to their operations by opcode, and sends the answers.

use std::cell::RefCell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use linux::rights::assume_own;
use nix::errno::Errno;

use super::glimpses::Glimpse;
use super::leases::Ticket;
use super::thread::{Thread, Wait};
use super::{Brings, Call, Connection, Done, Shared, attributes, directories, files, names, places, streams};
use super::{early_opens, foresight, journal, new_files, semaphores, sockets, trails, tree_walk};
use crate::abi::{
    Answer, IN_HEADER, InHeader, NOTIFY_CROWDED, ROOT_ID, Reader, Reply, SAME, TOKEN_DIR_ID, bare_reply, op,
};
use crate::foresight::{Part, Wish};
use crate::glimpse::{GLIMPSE, Wanted};

/// A request that has been taken in, and has yet to be done. That may take long.
#[must_use = "a guest waits for the answer"]
pub struct Work {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    header: InHeader,
    frame: Vec<u8>,
    wait: Option<Arc<Wait>>,
    /// The answers that are to come before this one.
    wish: Option<Wish>,
    wanted: Option<Wanted>,
    _counted: Arc<()>,
}

impl Work {
    /// Takes in a request. This happens where frames come in order: an interruption follows its request, and comes only
    /// once.
    pub(super) fn new(
        shared: &Arc<Shared>,
        connection: Arc<Connection>,
        header: InHeader,
        frame: &[u8],
    ) -> Work {
        let wait = streams::may_wait(shared, &header, &frame[IN_HEADER..]).then(|| {
            let wait = Arc::new(Wait::default());
            let mut waits = shared.waits.lock().unwrap_or_else(PoisonError::into_inner);
            waits.insert((connection.id, header.unique), Arc::clone(&wait));
            wait
        });
        let (shared, _counted) = (Arc::clone(shared), Arc::clone(&connection.works));
        Work { shared, connection, header, frame: frame.to_vec(), wait, wish: None, wanted: None, _counted }
    }

    /// Takes in a wish, with the request that is wrapped in it.
    pub(super) fn wished(
        shared: &Arc<Shared>,
        connection: Arc<Connection>,
        header: InHeader,
        frame: &[u8],
    ) -> Answer<Work> {
        let mut r = Reader(&frame[IN_HEADER..]);
        let (wish, wanted) = match header.opcode {
            op::FORESEE => (Some(Wish::read(&mut r)?), None),
            GLIMPSE => (None, Some(Wanted::read(&mut r)?)),
            _ => r.bytes(12).map(|_| (None, None))?,
        };
        let (header, frame) = InHeader::parse(r.0).map_or((header, frame), |(inner, _)| (inner, r.0));
        Ok(Work { wish, wanted, ..Work::new(shared, connection, header, frame) })
    }

    /// Gives the request to a worker. If too many requests wait already, this call waits too.
    pub fn hand_on(self) {
        let (shared, connection, header) =
            (Arc::clone(&self.shared), Arc::clone(&self.connection), self.header);
        if shared.workers.run(Box::new(|thread| self.run(thread))).is_err() {
            refuse(&shared, &connection, &header);
        }
    }

    /// Does the request in the calling thread, which gets a working directory, a umask and groups of its own for good.
    pub fn do_here(self) {
        thread_local! {
            static HERE: RefCell<Option<Thread>> = const { RefCell::new(None) };
        }
        HERE.with_borrow_mut(|here| {
            if here.is_none() {
                *here = Thread::new()
                    .inspect_err(|error| tracing::warn!(%error, "no thread can act for guests"))
                    .ok();
            }
            let Some(thread) = here else { return refuse(&self.shared, &self.connection, &self.header) };
            self.run(thread);
            assume_own();
        });
    }

    fn run(self, thread: &mut Thread) {
        let Work { shared, connection, header, frame, wait, wish, wanted, _counted } = self;
        let (shared, connection) = (&shared, &connection);
        if shared.nodes.are_crowded() {
            shared.tell_hosts(Reply::empty().finish_notification(NOTIFY_CROWDED));
        }
        let mut held = None;
        if !places::is_led(shared, connection, &header) {
            let brings = Brings::default();
            let mut call = Call { shared, connection, thread, header, wait: None, is_opened: false, brings };
            held = foresee(&mut call, wish, &frame[IN_HEADER..]);
        }
        if header.opcode != op::FORESEE {
            answer(shared, connection, header, frame, wait, wanted, thread);
        }
        held.into_iter().for_each(|node| shared.nodes.forget(connection.id, node, 1));
    }
}

/// Sends the answers that are to come before that of a request. Returns a node of which one look-up is to be forgotten afterwards.
fn foresee(call: &mut Call<'_>, mut wish: Option<Wish>, body: &[u8]) -> Option<u64> {
    let name = (call.header.opcode == op::LOOKUP).then(|| Reader(body).name().ok()).flatten();
    if matches!(call.header.opcode, op::OPEN | op::ACCESS) {
        call.connection.trails.asked(&call.header, body);
    }
    let removes = wish.as_mut().is_some_and(super::removers::take_mark);
    if removes && call.header.opcode == op::OPENDIR {
        super::removers::permit(call, call.header.nodeid);
    }
    match (wish, name) {
        (Some(wish), Some(_)) if removes => return super::removers::before_lookup(call, &wish, body),
        (Some(wish), _) if !wish.paths.is_empty() => foresight::of_paths(call, &wish),
        (None, Some(_)) => _ = trails::follow(call, body, &[]),
        (Some(wish), Some(name)) if wish.count == 0 => {
            if trails::follow(call, body, &wish.questions).is_none() {
                // The host asks by itself for what does not come.
                return foresight::of_name(call, &wish, name, Part::SINGLE).ok()?;
            }
        }
        (Some(wish), _) => {
            name.and_then(|_| trails::follow(call, body, &[]));
            tree_walk::tell(call, &wish, body);
        }
        (None, None) => {}
    }
    None
}

fn refuse(shared: &Shared, connection: &Connection, header: &InHeader) {
    forget_wait(shared, connection, header);
    connection.send(&bare_reply(header.unique, -libc::EIO));
}

/// Does a request, and sends the answer.
fn answer(
    shared: &Arc<Shared>,
    connection: &Arc<Connection>,
    header: InHeader,
    frame: Vec<u8>,
    wait: Option<Arc<Wait>>,
    wanted: Option<Wanted>,
    thread: &mut Thread,
) {
    let ticket = match places::is_led(shared, connection, &header) {
        true => None,
        false => shared.leases.begin(shared, connection, &header, frame.get(IN_HEADER..).unwrap_or_default()),
    };
    shared.leases.with_delegations(|all| {
        all.begin(thread.tid(), &header, &frame[IN_HEADER..], connection.wire.version())
    });
    let mut call =
        Call { shared, connection, thread, header, wait, is_opened: false, brings: Brings::default() };
    let is_led = ticket.is_none() && places::is_led(shared, connection, &header);
    let removes = matches!(header.opcode, op::UNLINK | op::RMDIR | op::RENAME | op::RENAME2);
    if (removes || matches!(header.opcode, op::LOOKUP | op::MKDIR | op::LINK)) && !is_led {
        call.brings.knows = shared.listings.begin(connection, header.nodeid);
    }
    call.thread.reply.clear();
    let promise = super::late_failures::Promise::of(&header, &frame[IN_HEADER..]);
    let done = run_as_let_in(&mut call, Body { frame, at: IN_HEADER }, wanted);
    if let Some(promise) = promise {
        promise.check(&call, done.as_ref().err().copied());
    }
    if removes {
        super::removed::note(shared);
    }
    let ticket = ticket.filter(|_| {
        !matches!(header.opcode, op::OPEN | op::OPENDIR) || call.is_opened && shared.has_descriptors()
    });
    let brings = call.brings;
    match done {
        Ok(Done::Later) => {}
        Ok(Done::Unanswered) => shared.nodes.keep_few_descriptors(),
        Ok(Done::Same) => {
            shared.said.fetch_add(1, Ordering::SeqCst);
            shared.leases.tell(shared);
            connection.send(&bare_reply(header.unique, SAME));
        }
        result => finish(shared, connection, call.thread, &header, result.map(drop), ticket, brings),
    }
}

/// A request's body, owned, so that another thread can go on with it.
pub(super) struct Body {
    frame: Vec<u8>,
    at: usize,
}

impl Body {
    /// The bytes of the body.
    pub fn bytes(&self) -> &[u8] {
        self.frame.get(self.at..).unwrap_or_default()
    }

    /// A reader of the body.
    pub fn reader(&self) -> Reader<'_> {
        Reader(self.bytes())
    }

    /// Keeps the first `n` bytes.
    pub fn truncate(&mut self, n: usize) {
        self.frame.truncate(self.at + n);
    }

    /// Drops the first `n` bytes.
    pub fn skip(&mut self, n: usize) {
        self.at = (self.at + n).min(self.frame.len());
    }
}

/// Sends the answer to a request.
pub(super) fn finish(
    shared: &Shared,
    connection: &Connection,
    thread: &mut Thread,
    header: &InHeader,
    result: Answer<()>,
    ticket: Option<Ticket>,
    brings: Brings,
) {
    forget_wait(shared, connection, header);
    shared.nodes.keep_few_descriptors();
    shared.nodes.close_brief(header.nodeid);
    // The look for which answers wait begins in the root, before its thread is led.
    let begins_look = || match (header.opcode, header.nodeid) {
        (op::LOOKUP, ROOT_ID) => result.is_ok() && Reader(thread.reply.body()).u64() == Ok(TOKEN_DIR_ID),
        request => request == (op::ACCESS, ROOT_ID),
    };
    if tells_of_home(header.opcode) && !begins_look() && !places::is_led(shared, connection, header) {
        shared.moves.settle();
    }
    let error = match result {
        Ok(()) => 0,
        // An errno that nix does not know is 0 here, which would mean success.
        Err(Errno::UnknownErrno) => -libc::EIO,
        Err(errno) => -(errno as i32),
    };
    shared.leases.send(shared, connection, thread, header, error, (ticket, brings));
}

/// Whether the answer can tell a guest of a change that somebody has made at home. Requests during which the guest's
/// kernel holds a directory are not among them: nobody can look up another name in that directory meanwhile.
fn tells_of_home(opcode: u32) -> bool {
    matches!(
        opcode,
        op::LOOKUP | op::GETATTR | op::OPEN | op::READ | op::READDIR | op::ACCESS | op::SEMAPHORE
    )
}

fn forget_wait(shared: &Shared, connection: &Connection, header: &InHeader) {
    if streams::opcode_may_wait(header.opcode) {
        let mut waits = shared.waits.lock().unwrap_or_else(PoisonError::into_inner);
        waits.remove(&(connection.id, header.unique));
    }
}

/// Runs a request. Where a file system lets only one user in, the requests of this user are done as him in every
/// respect.
fn run_as_let_in(call: &mut Call<'_>, body: Body, wanted: Option<Wanted>) -> Answer<Done> {
    let node = call.shared.nodes.get(call.header.nodeid);
    let only = node.ok().and_then(|node| node.device?.only);
    let (uid, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    match only.filter(|only| only.uid == uid) {
        Some(only) => {
            call.assume()?;
            only.act(|| run(call, body, wanted)).map_err(|_| Errno::EACCES)?
        }
        None => run(call, body, wanted),
    }
}

fn run(call: &mut Call<'_>, body: Body, wanted: Option<Wanted>) -> Answer<Done> {
    let mut noting = journal::before(call, body.reader())?;
    let removed =
        noting.as_mut().filter(|_| call.header.opcode == op::UNLINK).and_then(|noting| noting.remove_aside());
    let glimpse = Glimpse::begin(call, wanted, body.reader());
    let done = if removed.is_some() { Ok(Done::Reply) } else { dispatch(call, body) };
    noting.into_iter().for_each(|noting| noting.after(done.is_ok()));
    glimpse.into_iter().for_each(|glimpse| glimpse.finish(call, done));
    done
}

fn dispatch(call: &mut Call<'_>, body: Body) -> Answer<Done> {
    let r = body.reader();
    if let Some(handle) = crate::semaphore::handle_of_node(call.header.nodeid) {
        return semaphores::answer(call, handle, r);
    }
    match call.header.opcode {
        _ if sockets::is_made_up(call.header.nodeid) => sockets::answer(call),
        op::OPEN => return files::open(call, body),
        op::READ => return files::read(call, body),
        op::READ_UNLESS => return files::read_unless(call, body),
        op::WRITE | op::WRITE_AHEAD => return files::write(call, body),
        op::OPENDIR_AHEAD => return early_opens::folder(call, r),
        op::OPEN_AHEAD => early_opens::file(call, r),
        op::LOOKUP => return names::lookup(call, r),
        crate::automounts::LOOK_AT | crate::automounts::ENTER => names::lookup_trigger(call, r),
        op::OPEN_HANDLES => names::open_handles(call, r),
        op::GETATTR | op::GETATTR_AHEAD => attributes::getattr(call, r),
        op::SETATTR | op::SETATTR_AHEAD => attributes::setattr(call, r),
        op::STATX => attributes::statx(call, r),
        op::STATFS => attributes::statfs(call),
        op::ACCESS => attributes::access(call, r),
        op::SETXATTR | op::SETXATTR_AHEAD => attributes::setxattr(call, r),
        op::GETXATTR => attributes::getxattr(call, &*call.shared.nodes.get(call.header.nodeid)?, r),
        op::LISTXATTR => attributes::listxattr(call, &*call.shared.nodes.get(call.header.nodeid)?, r),
        op::REMOVEXATTR => attributes::removexattr(call, r),
        op::READLINK => names::readlink(call),
        op::SYMLINK => names::symlink(call, r),
        op::MKNOD => names::mknod(call, r),
        op::MKDIR => names::mkdir(call, r),
        op::UNLINK | op::UNLINK_AHEAD => names::unlink(call, r, false),
        op::RMDIR | op::RMDIR_AHEAD => names::unlink(call, r, true),
        op::RENAME | op::RENAME_AHEAD => names::rename(call, r, false),
        op::RENAME2 => names::rename(call, r, true),
        op::LINK => names::link(call, r),
        op::CREATE => new_files::create(call, r),
        op::CREATE_AHEAD => new_files::create_ahead(call, r),
        op::TMPFILE => new_files::tmpfile(call, r),
        op::RELEASE | op::RELEASEDIR => files::release(call, r),
        op::FLUSH => files::flush(call, r),
        op::FSYNC | op::FSYNCDIR => files::fsync(call, r),
        op::FALLOCATE => files::fallocate(call, r),
        op::LSEEK => files::lseek(call, r),
        op::COPY_FILE_RANGE => files::copy_file_range(call, r),
        op::OPENDIR => directories::open(call, r),
        op::READDIR => directories::read(call, r),
        op::POLL => streams::poll(call, r),
        op::IOCTL => streams::test_terminal(call, r.0),
        // Requests that are not served: GETLK, SETLK, SETLKW (made at home by the guest itself), BMAP, SYNCFS and
        // others.
        _ => Err(Errno::ENOSYS),
    }
    .map(|()| Done::Reply)
}
