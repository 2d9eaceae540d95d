//! A guest's socket of UDP that talks to others than guests. The socket that stands in for it at home does that in its place.

use super::Context;
use super::internet::read_address;
use super::transfers::{Transfer, address_at, blocks};
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, errno_of};
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use net::datagrams::Sender;
use net::requests::Question;
use nix::errno::Errno;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use wire::session::{AT_HOME_ONLY, Reply};

/// Sends a datagram to the address that a call names. The socket has a port. `None`: the job must go home for that.
pub fn send(call: &Call, copy: BorrowedFd<'_>, to: SocketAddr, context: &Context<'_>) -> Option<Outcome> {
    let mut transfer = Transfer::with_control(call)?;
    let (bytes, extras) = transfer.datagram()?;
    let is_corked = socket::number(copy, libc::SOL_UDP, libc::UDP_CORK) != Ok(0)
        || socket::number(copy, libc::SOL_UDP, libc::UDP_SEGMENT) != Ok(0);
    // The kernel here tells an error that the socket has.
    if is_corked || linux::fd::events_now(copy, 0) != Ok(0) {
        return (!is_corked)
            .then(|| socket::number(copy, libc::SOL_SOCKET, libc::SO_ERROR).ok().filter(|&errno| errno != 0))?
            .map(|errno| Outcome::error(Errno::from_raw(errno)));
    }
    let question = Question::SendDatagram { from: Sender::of(copy).ok()?, to, bytes, extras };
    ask(call, context, question, |reply| transfer.finish(reply))
}

/// Connects a socket that has a port to the address that a call names, or to nobody.
pub fn connect(call: &Call, copy: BorrowedFd<'_>, context: &Context<'_>) -> Option<Outcome> {
    let peer = address_at(call, call.args[1], call.args[2])?;
    // Sockets that share an address have one stand-in.
    let shares = [libc::SO_REUSEADDR, libc::SO_REUSEPORT]
        .into_iter()
        .any(|name| socket::number(copy, libc::SOL_SOCKET, name) != Ok(0));
    let (to, mirrors) = (read_address(&peer), &context.sockets.mirrors);
    if shares && to.is_some() || to.is_some_and(|to| to.ip().is_unspecified() || mirrors.catch(to).is_err()) {
        return None;
    }
    let question = Question::ConnectDatagrams { own: Sender::of(copy).ok()?, peer: peer.clone() };
    ask(call, context, question, |reply| {
        // Home has just told whether somebody is there.
        context.sockets.late.await_all();
        match to.zip(address::read(&reply.bytes)) {
            Some((to, own)) => mirrors.connect_datagrams(copy, &peer, own.ip(), to)?,
            None => socket::connect(copy, &peer)?,
        }
        Ok(0)
    })
}

/// Has home do its part of a call, once. `finish` does the rest, and gives the call's result.
fn ask(
    call: &Call,
    context: &Context<'_>,
    question: Question,
    finish: impl FnOnce(Reply) -> Result<i64, Errno>,
) -> Option<Outcome> {
    let mut sleep = Sleep::new(context.calls, call, None);
    loop {
        let Some(pinned) = context.calls.pin(call) else { return Some(Outcome::Nothing) };
        let Ok(reply) = context.hooks().ask(question.clone()) else { return Some(Outcome::Again) };
        let result = match errno_of(reply.result) {
            _ if reply.result >= 0 => finish(reply),
            AT_HOME_ONLY | Errno::ESRCH => return None,
            errno if errno == Errno::EINTR || errno == Errno::EAGAIN && blocks(call) => {
                drop(pinned);
                sleep.pause();
                continue;
            }
            errno => Err(errno),
        };
        return Some(pinned.end(result.map_or_else(Answer::Error, Answer::Value)));
    }
}
