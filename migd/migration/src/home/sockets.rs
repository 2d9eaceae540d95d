//! Sockets that stay at home while their job is away ([`staying`]), and the calls of guests on them.

use super::outsiders::Shareable;
use super::peer::Host;
use super::{Home, How, MoveError};
use crate::messages::session::{Reply, ToHost, WITH_HOME_SOCKETS};
use crate::preflight;
use crate::syscalls::{AT_HOME_ONLY, SocketRequest};
use api::Blocker;
use checkpoint::image::{FileKind, ProcessImage};
use checkpoint::inspect::sockets::staying;
use homefs::HomeView;
use linux::{socket, socket_message};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use std::os::fd::{AsRawFd, BorrowedFd};

/// Most bytes that a guest receives in one call. A stream with the usual buffer holds fewer.
const MOST_RECEIVED: usize = 256 << 10;
/// Options that are plain values, and that a question does not change.
const OPTIONS: [i32; 7] = [
    libc::SO_TYPE,
    libc::SO_DOMAIN,
    libc::SO_PROTOCOL,
    libc::SO_SNDBUF,
    libc::SO_RCVBUF,
    libc::SO_ACCEPTCONN,
    libc::SO_PEERCRED,
];

fn blocked(why: &str) -> MoveError {
    MoveError::Blocked(vec![Blocker {
        kind: "fd".into(),
        what: format!("a Unix socket to another process, {why}"),
    }])
}

impl Home {
    /// Tells the target of a move if sockets or positions of files stay, as its guests need another filter then.
    pub(super) fn announce_what_stays(&self, target: &Host) -> Result<(), MoveError> {
        self.announce_positions(target);
        if !self.keeps_sockets {
            return Ok(());
        }
        if target.link.version() < WITH_HOME_SOCKETS {
            return Err(blocked("which the older migd of that node cannot serve"));
        }
        // If the host is lost, its link tells that.
        let _ = target.tell(&ToHost::KeepsSockets);
        Ok(())
    }

    /// Has the sockets of frozen processes that stay be treated like pipes to others.
    pub(super) fn leave_sockets(&self, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let staying = staying::among(
            &images.iter().map(|image| (image.pid, &image.files)).collect::<Vec<_>>(),
            self.keeps_sockets,
        );
        if !staying.is_empty() && !self.keeps_sockets {
            return Err(blocked("which it has made during the move"));
        }
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            if matches!(file.kind, FileKind::Socket { .. }) && staying.contains(&file.stat.1) {
                file.kind = FileKind::Pipe { internal: false };
            }
        }
        Ok(())
    }

    /// Looks for blockers of a job that runs at home, and notes whether sockets are to stay when it leaves.
    pub(super) fn check_leaving(&mut self, how: How) -> Result<Shareable, MoveError> {
        if how.is_plain {
            self.keeps_sockets = false;
            return Ok(Shareable::default());
        }
        let (found, blockers) = preflight::inspect(self.args.pid).map_err(MoveError::failed)?;
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }
        self.keeps_sockets = preflight::keeps_sockets(&found);
        match self.keeps_sockets && self.checkpoints.are_planned() {
            true => Err(blocked("which a job with checkpoints cannot use away; files and pipes it can")),
            false => Ok(Shareable::of_found(&found)),
        }
    }
}

/// Carries out a guest's request.
pub(super) fn answer(view: &HomeView, file: BorrowedFd<'_>, request: SocketRequest) -> Result<Reply, Errno> {
    let kind = socket::number(file, libc::SOL_SOCKET, libc::SO_TYPE)?;
    let bytes = match request {
        SocketRequest::Name => socket::name(file)?,
        SocketRequest::PeerName => socket::peer_name(file)?,
        SocketRequest::Option(name) if OPTIONS.contains(&name) => {
            socket::option(file, libc::SOL_SOCKET, name, size_of::<libc::ucred>())?
        }
        SocketRequest::Shutdown(how) => socket::shutdown(file, how).map(|()| Vec::new())?,
        SocketRequest::Send { owner, person, bytes } if kind == libc::SOCK_DGRAM => {
            return view.send(file, &bytes, owner, person).map(|sent| Reply::number(sent as i64));
        }
        SocketRequest::Send { owner, person, bytes } if is_sent_whole(file, bytes.len()) => {
            return match view.send(file, &bytes, owner, person) {
                // The signal that goes with this error is left to the kernel.
                Err(Errno::EPIPE) => Err(AT_HOME_ONLY),
                sent => sent.map(|sent| Reply::number(sent as i64)),
            };
        }
        SocketRequest::Receive { most, peeks } if kind == libc::SOCK_STREAM => {
            receive(file, most as usize, peeks)?
        }
        _ => return Err(AT_HOME_ONLY),
    };
    Ok(Reply { result: 0, bytes })
}

/// Whether a stream takes all of so many bytes or none, as they fit into one buffer (`unix_stream_sendmsg`, net/unix/af_unix.c).
fn is_sent_whole(file: BorrowedFd<'_>, length: usize) -> bool {
    length <= 32 << 10
        && socket::number(file, libc::SOL_SOCKET, libc::SO_SNDBUF)
            .is_ok_and(|room| length as i32 <= room / 2 - 64)
}

/// The next bytes of a stream, unless descriptors or credentials come with them.
fn receive(file: BorrowedFd<'_>, most: usize, peeks: bool) -> Result<Vec<u8>, Errno> {
    // A look would move the program's own offset for looks.
    if socket::number(file, libc::SOL_SOCKET, libc::SO_PEEK_OFF)? >= 0 {
        return Err(AT_HOME_ONLY);
    }
    let mut next = socket_message::peek(file, most.min(MOST_RECEIVED + 1), 0)?;
    // A program that gets less than its room may take the stream for empty.
    if next.data.len() > MOST_RECEIVED {
        return Err(AT_HOME_ONLY);
    }
    if !next.descriptors.is_empty() || next.credentials.is_some() || !next.other.is_empty() {
        return Err(AT_HOME_ONLY);
    }
    if !peeks && !next.data.is_empty() {
        let got = recv(file.as_raw_fd(), &mut next.data, MsgFlags::MSG_DONTWAIT)?;
        next.data.truncate(got);
    }
    Ok(next.data)
}
