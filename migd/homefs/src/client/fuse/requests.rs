//! Leads each request of the kernel's to its operation.

use super::init;
use crate::client::call::Call;
use crate::client::ops::{attributes, lists, lookups, opens, transfers};
use crate::client::streams;
use crate::client::threads::polls;
use crate::client::{HostView, order};
use crate::proto::fuse::{Answer, BatchForgetIn, ForgetOne, Reader, Request, op};
use crate::proto::{Hints, semaphore};
use nix::errno::Errno;
use std::sync::Arc;
use std::time::Duration;

/// Pause before the kernel is asked to say again that a signal is pending.
const AGAIN: Duration = Duration::from_micros(100);

/// Serves a request. `may_wait`: another thread reads the next one.
pub fn serve(view: &Arc<HostView>, request: Request<'_>, may_wait: bool) {
    let header = request.header;
    tracing::trace!(header.opcode, header.nodeid, header.pid, "the kernel asks");
    match header.opcode {
        op::INTERRUPT => interrupt(view, request),
        op::FORGET | op::BATCH_FORGET => {
            view.order.pass(header.unique);
            // Neither has a reply.
            let _ = forget(view, request);
        }
        _ => {
            let call = Call::begin(view, request, may_wait);
            view.cache.dentries.asked(&header);
            order::await_turn(&call);
            if let Err(errno) = dispatch(&call) {
                call.settled(|| call.answer_now(Err(errno)));
            }
            view.order.pass(header.unique);
            view.page_writes.answered(header.unique);
        }
    }
}

/// Answers a request, or returns the error with which it is to be answered.
fn dispatch(call: &Call<'_>) -> Answer<()> {
    let is_semaphore = semaphore::handle_of_node(call.header.nodeid).is_some();
    let stream = || call.file().filter(|file| file.is_stream());
    match call.header.opcode {
        _ if call.view.home.is_given_up() => Err(Errno::ENOTCONN),
        op::INIT => init::answer(call),
        op::DESTROY => call.answer(&[]),
        op::LOOKUP => lookups::lookup(call),
        op::SYMLINK | op::MKNOD | op::MKDIR | op::LINK => lookups::make(call),
        op::GETATTR | op::STATX => attributes::getattr(call),
        op::SETATTR => attributes::setattr(call),
        op::ACCESS | op::READLINK | op::GETXATTR | op::LISTXATTR => attributes::repeatable(call),
        op::OPEN | op::OPENDIR => opens::open(call),
        op::CREATE | op::TMPFILE => opens::create(call),
        op::FLUSH => opens::flush(call),
        op::RELEASE | op::RELEASEDIR => opens::release(call),
        op::IOCTL => opens::ioctl(call),
        op::READ if is_semaphore => streams::semaphores::access(call),
        op::READ if stream().is_some() => streams::read(call),
        op::READ => transfers::read(call),
        op::WRITE => transfers::write(call),
        op::COPY_FILE_RANGE => transfers::copy(call),
        op::FSYNC if is_semaphore || call.view.page_writes.skips_the_disk() => call.answer(&[]),
        op::READDIR => lists::read(call),
        op::POLL if stream().is_some() => streams::readiness::poll(call),
        op::POLL => polls::poll_regular(call),
        _ => call.forward(Hints::default()),
    }
}

/// Takes the kernel's notice that a signal is pending for the thread of a request. It gives that once, and another reader may still
/// have the request in its hands. Then the kernel is asked to give it again, which it does unless the request has been answered.
fn interrupt(view: &HostView, notice: Request<'_>) {
    match notice.arguments().ok().and_then(|unique| view.home.waiter(unique)) {
        Some(waiter) => waiter.interrupt(),
        None => {
            std::thread::sleep(AGAIN);
            view.device.reply(notice.header.unique, Err(Errno::EAGAIN));
        }
    }
}

fn forget(view: &HostView, request: Request<'_>) -> Answer<()> {
    let mut r = Reader(request.body);
    let nodes = match request.header.opcode {
        op::FORGET => vec![ForgetOne { nodeid: request.header.nodeid, nlookup: r.parse()? }],
        _ => (0..r.parse::<BatchForgetIn>()?.count).map(|_| r.parse()).collect::<Answer<_>>()?,
    };
    nodes.iter().for_each(|one| view.moved_folders.forget(one.nodeid));
    view.cache.forget(nodes.iter().map(|one| (one.nodeid, one.nlookup)));
    Ok(())
}
