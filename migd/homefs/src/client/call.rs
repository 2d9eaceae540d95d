//! A request of the kernel's while it is served: the question to home, and the reply to the kernel.

use super::open_files::OpenFile;
use super::pending::{Received, Waiter};
use super::tree::AsksHome;
use super::{HostView, InterruptReply, hold};
use crate::proto::fuse::{Answer, InHeader, Request, op};
use crate::proto::{Hints, Outcome};
use checkpoint::tracee::is_in_exec;
use nix::errno::Errno;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// Interval of the looks at an interrupted thread, which may have been killed.
const KILLED_WITHIN: Duration = Duration::from_millis(250);
/// Time in which the kernel mostly drops a name, if nobody holds its folder.
const USUALLY_SETTLED: Duration = Duration::from_micros(300);

/// A request that is being served.
pub struct Call<'a> {
    pub view: &'a Arc<HostView>,
    pub request: Request<'a>,
    pub header: InHeader,
    pub waiter: Arc<Waiter>,
    /// Another thread reads the device meanwhile, so this one may wait for the guests.
    pub may_wait: bool,
    /// The ticket that came with home's reply.
    ticket: Cell<Option<u64>>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.view.home.end(self.header.unique);
    }
}

impl<'a> Call<'a> {
    pub fn begin(view: &'a Arc<HostView>, request: Request<'a>, may_wait: bool) -> Call<'a> {
        Call {
            view,
            request,
            header: request.header,
            waiter: view.home.begin(request),
            may_wait,
            ticket: None.into(),
        }
    }

    pub fn tid(&self) -> i32 {
        self.header.tid()
    }

    /// The open file that the request is about.
    pub fn file(&self) -> Option<Arc<OpenFile>> {
        self.view.open_files.get(self.request.handle()?)
    }

    /// Whether the request may be answered from the cache. While guests are built, home has to see how it leads their tasks.
    pub fn may_know(&self) -> bool {
        match self.view.hooks.may_remember() {
            true => !AsksHome::does(self.tid()),
            false => self.view.libraries.concern(&self.header),
        }
    }

    /// Has home answer the request, and returns the outcome.
    pub fn ask(&self, hints: Hints) -> Answer<Outcome> {
        self.exchange(hints).result
    }

    /// Has home answer the request. A signal does not end the wait.
    pub fn exchange(&self, hints: Hints) -> Received {
        self.exchange_as(self.request, hints)
    }

    /// [`Call::exchange`] with other arguments.
    pub fn exchange_as(&self, request: Request<'_>, hints: Hints) -> Received {
        self.send(request, hints);
        let mut is_let_go = !hold::killed::changes_nothing(self.request);
        self.receive(|| {
            if is_let_go || !self.waiter.is_interrupted() {
                return std::thread::park();
            }
            std::thread::park_timeout(KILLED_WITHIN);
            if !self.waiter.has_received() && hold::killed::is_killed(self.tid()) {
                // After any other error, the kernel would drop the name, and others would lose their places below it.
                is_let_go = self.answer_now(Err(Errno::EINTR));
            }
        })
    }

    /// Has home answer a request that may wait for a stream there, until a signal comes.
    pub fn exchange_patiently(&self, hints: Hints) -> Received {
        if !self.may_wait {
            return Received::failure(Errno::ENOBUFS);
        }
        self.send(self.request, hints);
        self.waiter.begin_long_wait();
        let mut is_told = false;
        self.receive(|| {
            if !is_told && self.waiter.is_interrupted() {
                is_told = true;
                self.tell_interrupt(true);
            }
            std::thread::park();
        })
    }

    /// Has the call repeated like one that a signal has ended. Returns the error for the kernel.
    pub fn interrupt(&self) -> Errno {
        self.waiter.interrupt();
        self.tell_interrupt(false);
        self.waiter.wait().result.err().unwrap_or(Errno::EINTR)
    }

    fn tell_interrupt(&self, is_at_home: bool) {
        let reply =
            InterruptReply { view: Arc::clone(self.view), waiter: Arc::clone(&self.waiter), is_at_home };
        self.view.hooks.interrupted(self.tid(), reply);
    }

    /// Sends a request under this one's number. The [`Waiter`] gets the reply, or the failure.
    pub fn send(&self, request: Request<'_>, hints: Hints) {
        tracing::trace!(request.header.opcode, request.header.nodeid, request.header.pid, "home is asked");
        if let Err(errno) = self.view.home.ask(request, hints, true) {
            self.waiter.fail(errno);
        }
        self.view.readers.pinning.free();
        self.view.order.pass(self.header.unique);
    }

    fn receive(&self, mut wait: impl FnMut()) -> Received {
        loop {
            match self.waiter.take() {
                Some(received) => {
                    self.ticket.set(Some(received.ticket));
                    return received;
                }
                None => wait(),
            }
        }
    }

    /// Has home make the reply.
    pub fn forward(&self, hints: Hints) -> Answer<()> {
        self.answer(self.exchange(hints).bytes()?)
    }

    /// Answers the kernel.
    pub fn answer(&self, body: &[u8]) -> Answer<()> {
        self.settled(|| self.answer_now(Ok(body)));
        Ok(())
    }

    /// Answers the kernel with something that tells a guest nothing of home. `false`: the request has ended already.
    pub fn answer_now(&self, result: Answer<&[u8]>) -> bool {
        self.waiter.answer();
        self.view.device.reply(self.header.unique, result)
    }

    /// Has `answer` give a reply from which a guest may learn of a change. The guest goes on only when the kernel has dropped the
    /// names that had changed before.
    ///
    /// The kernel cannot do that while a guest holds their folder, as it may for this very request. So such a guest gets its reply,
    /// and is held at the end of its call.
    pub fn settled<T>(&self, answer: impl FnOnce() -> T) -> T {
        let dentries = &self.view.cache.dentries;
        let ticket = self.ticket.get().unwrap_or_else(|| dentries.ticket());
        // The question of a thread of this process may be the one for which the ticket waits.
        if dentries.is_settled(ticket) || !self.may_wait || self.view.tree.is_renewed_by(self.tid()) {
            return answer();
        }
        self.view.readers.pinning.free();
        if !may_hold_folder(self.header.opcode) {
            dentries.settle(ticket);
            return answer();
        }
        let is_held = !dentries.settle_within(ticket, USUALLY_SETTLED) && self.hold_if_free();
        let answered = answer();
        if is_held {
            dentries.settle(ticket);
            hold::release(self.tid());
        }
        answered
    }

    /// [Holds](hold::hold) the caller, which may have a lock of the kernel's.
    pub fn hold_with_locks(&self) -> bool {
        self.may_wait && hold::hold(self.view, &self.waiter, true)
    }

    /// [`Call::hold_with_locks`] for any call. One that the thread makes for a tracer would never be stopped by that, and an execve(2)
    /// would give a traced thread fewer rights.
    pub fn hold_if_free(&self) -> bool {
        hold::tracer_of(self.tid()) == Some(0) && !is_in_exec(self.tid()) && self.hold_with_locks()
    }
}

/// Whether the kernel may hold the lock of a folder for a request of this kind.
fn may_hold_folder(opcode: u32) -> bool {
    const NAMES: [u32; 10] = [
        op::LOOKUP,
        op::CREATE,
        op::MKDIR,
        op::MKNOD,
        op::SYMLINK,
        op::LINK,
        op::UNLINK,
        op::RMDIR,
        op::RENAME,
        op::RENAME2,
    ];
    const OF_FOLDERS: [u32; 6] =
        [op::READDIR, op::FSYNCDIR, op::SETATTR, op::GETXATTR, op::SETXATTR, op::REMOVEXATTR];
    NAMES.contains(&opcode) || OF_FOLDERS.contains(&opcode)
}
