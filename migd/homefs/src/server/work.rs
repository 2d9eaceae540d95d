//! Takes a request in, and gives it to its operation.

use super::call::{Call, Done};
use super::connections::Connection;
use super::ops::{attributes, create, directories, files, lookups, names, transfers};
use super::thread::{Thread, Wait};
use super::{Shared, journal, lost_data, sockets};
use crate::proto::fuse::{Answer, InHeader, Request, op};
use crate::proto::{Hints, Outcome, Purpose, Reply, ToHost, semaphore};
use crate::server::streams;
use linux::rights::assume_own;
use nix::errno::Errno;
use std::cell::RefCell;
use std::sync::Arc;

/// A request that has been taken in, and has yet to be done. That may take long.
#[must_use = "a guest waits for the reply"]
pub struct Work {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    header: InHeader,
    body: Vec<u8>,
    hints: Hints,
    wait: Option<Arc<Wait>>,
    _counted: Arc<()>,
}

impl Work {
    /// Takes in a request. This happens where frames come in order, as an interruption follows its request.
    pub(super) fn new(
        shared: &Arc<Shared>,
        connection: Arc<Connection>,
        request: Request<'_>,
        hints: Hints,
    ) -> Work {
        let wait = streams::begin_wait(shared, connection.id, request, &hints);
        let (shared, _counted) = (Arc::clone(shared), Arc::clone(&connection.works));
        Work {
            shared,
            connection,
            header: request.header,
            body: request.body.to_vec(),
            hints,
            wait,
            _counted,
        }
    }

    /// Gives the request to a worker. If too many requests wait already, this call waits too.
    pub fn hand_on(self) {
        let (shared, connection, unique) =
            (Arc::clone(&self.shared), Arc::clone(&self.connection), self.header.unique);
        if shared.workers.run(Box::new(|thread| self.run(thread))).is_err() {
            refuse(&shared, &connection, unique);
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
            let Some(thread) = here else {
                if self.hints.purpose == Purpose::WriteBehind {
                    let write = Request { header: self.header, body: &self.body };
                    lost_data::note(&self.shared, write, Errno::EIO);
                }
                return refuse(&self.shared, &self.connection, self.header.unique);
            };
            self.run(thread);
            assume_own();
        });
    }

    fn run(self, thread: &mut Thread) {
        let Work { shared, connection, header, body, hints, wait, _counted } = self;
        if shared.nodes.are_crowded() {
            shared.connections.tell(&ToHost::Crowded);
        }
        let mut call = Call::begin(&shared, &connection, thread, header, &hints, wait);
        match call.run_as_let_in(Request { header, body: &body }) {
            Ok(Done::Later) => {}
            Ok(Done::Now(outcome)) => call.reply(Ok(outcome)),
            Err(errno) => call.reply(Err(errno)),
        }
    }
}

fn refuse(shared: &Shared, connection: &Connection, unique: u64) {
    shared.streams.end_wait(connection.id, unique);
    let reply = Reply { unique, recalls: Vec::new(), facts: Vec::new(), result: Err(libc::EIO) };
    connection.send(&ToHost::Reply(Box::new(reply)));
}

impl Call<'_> {
    /// Runs a request. Where a file system lets only one user in, the requests of this user are made as that user in every respect.
    fn run_as_let_in(&mut self, request: Request<'_>) -> Answer<Done> {
        let only = self.node().ok().and_then(|node| node.device?.only);
        let (uid, _) = self.shared.identity.squash(self.header.uid, self.header.gid);
        let done = match only.filter(|only| only.uid == uid) {
            Some(only) => {
                self.assume().and_then(|()| only.act(|| self.run(request)).map_err(|_| Errno::EACCES)?)
            }
            None => self.run(request),
        };
        if let Err(errno) = done
            && transfers::is_taken_for_done(self.hints, request)
        {
            lost_data::note(self.shared, request, errno);
        }
        done
    }

    fn run(&mut self, request: Request<'_>) -> Answer<Done> {
        lost_data::admit(self, request)?;
        let mut noting = journal::before(self, request)?;
        let is_removed =
            self.header.opcode == op::UNLINK && noting.as_mut().and_then(|it| it.remove_aside()).is_some();
        let done = if is_removed { Ok(Done::Now(Outcome::Bytes)) } else { self.dispatch(request) };
        noting.into_iter().for_each(|noting| noting.after(done.is_ok()));
        lookups::prefetch(self);
        done
    }

    fn dispatch(&mut self, request: Request<'_>) -> Answer<Done> {
        if let Some(handle) = semaphore::handle_of_node(self.header.nodeid) {
            return streams::semaphores::answer(self, handle);
        }
        if let Purpose::OpenHandles(handles) = &self.hints.purpose {
            return Ok(Done::Now(files::open_handles(self, handles)));
        }
        let bytes = |()| Outcome::Bytes;
        match self.header.opcode {
            _ if sockets::is_made_up(self.header.nodeid) => sockets::answer(self),
            op::OPEN => return files::open(self, request.arguments()?),
            op::READ => return transfers::read(self, request.arguments()?),
            op::WRITE => return transfers::write(self, request),
            op::LOOKUP => lookups::lookup(self, request.names()?[0].1),
            op::GETATTR | op::STATX => attributes::getattr(self, request.handle()),
            op::SETATTR => attributes::setattr(self, request.arguments()?),
            op::STATFS => attributes::statfs(self).map(bytes),
            op::ACCESS | op::READLINK | op::GETXATTR | op::LISTXATTR => {
                attributes::repeatable(self, request).map(bytes)
            }
            op::SETXATTR | op::REMOVEXATTR => attributes::change_xattr(self, request).map(bytes),
            op::SYMLINK | op::MKNOD | op::MKDIR | op::LINK => names::make(self, request).map(Outcome::Entry),
            op::UNLINK | op::RMDIR => names::remove(self, request).map(bytes),
            op::RENAME | op::RENAME2 => names::rename(self, request).map(bytes),
            op::CREATE | op::TMPFILE => create::create(self, request),
            op::RELEASE => {
                request.arguments().map(|handle| self.shared.close(self.connection, handle)).map(bytes)
            }
            op::FLUSH => files::flush(self, request.arguments()?).map(bytes),
            op::FSYNC | op::FSYNCDIR => files::fsync(self, request.arguments()?).map(bytes),
            op::FALLOCATE => files::fallocate(self, request.arguments()?).map(bytes),
            op::LSEEK => files::lseek(self, request.arguments()?).map(bytes),
            op::COPY_FILE_RANGE => transfers::copy(self, request.arguments()?).map(bytes),
            op::OPENDIR => directories::open(self, request.arguments()?),
            op::READDIR => directories::read(self, request.arguments()?).map(bytes),
            op::POLL => streams::poll(self, request.arguments()?).map(bytes),
            op::IOCTL => streams::test_terminal(self, request.arguments()?).map(bytes),
            // Locks are among these: the guest's supervisor has them made at home.
            _ => Err(Errno::ENOSYS),
        }
        .map(Done::Now)
    }
}
