//! Sockets that stay at home while their job is away ([`staying`]), and the calls of guests on them.

use super::outsiders::Shareable;
use super::peer::Host;
use super::{Home, How, MoveError};
use crate::messages::session::{Reply, ToHost, WITH_HOME_TCP};
use crate::preflight;
use crate::syscalls::{AT_HOME_ONLY, Sent, SocketRequest};
use api::Blocker;
use checkpoint::image::{FileKind, ProcessImage};
use checkpoint::inspect::sockets::staying;
use homefs::HomeView;
use linux::{socket, socket_message};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use std::os::fd::{AsRawFd, BorrowedFd};

/// Most bytes that a guest receives in one answer.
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
/// Options that programs set between their messages, and that need no rights.
const SETTABLE: [(i32, i32); 4] = [
    (libc::IPPROTO_TCP, libc::TCP_NODELAY),
    (libc::IPPROTO_TCP, libc::TCP_CORK),
    (libc::IPPROTO_TCP, libc::TCP_QUICKACK),
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
];

/// The facts that decide which sockets stay at home.
#[derive(Default)]
pub(super) struct Staying {
    /// The other processes of the job, as the last order to move has named them.
    pub relatives: Vec<i32>,
    /// If sockets stay: the version of the protocol that a host needs for them.
    version: Option<u32>,
}

fn blocked(why: &str) -> MoveError {
    MoveError::Blocked(vec![Blocker {
        kind: "fd".into(),
        what: format!("a socket to another process, {why}"),
    }])
}

impl Home {
    /// Tells the target of a move if sockets or positions of files stay, as its guests need another filter then.
    pub(super) fn announce_what_stays(&self, target: &Host) -> Result<(), MoveError> {
        self.announce_positions(target);
        let Some(version) = self.sockets.version else { return Ok(()) };
        if target.link.version() < version {
            return Err(blocked(&format!("which {} cannot serve", preflight::OLDER)));
        }
        // If the host is lost, its link tells that.
        let _ = target.tell(&ToHost::KeepsSockets);
        Ok(())
    }

    /// Has the sockets of frozen processes that stay be treated like pipes to others.
    pub(super) fn leave_sockets(&self, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let tables: Vec<_> = images.iter().map(|image| (image.pid, &image.files)).collect();
        let Staying { relatives, version } = &self.sockets;
        let (unix, tcp) = (staying::among(&tables, version.is_some()), staying::of_tcp(&tables, relatives));
        // Workers connect just after their start, when the balancer moves them. The next attempt knows of these sockets.
        if !unix.is_empty() && version.is_none() || !tcp.is_empty() && *version < Some(WITH_HOME_TCP) {
            return Err(MoveError::Unsettled);
        }

        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            if matches!(file.kind, FileKind::Socket { .. })
                && (unix.contains(&file.stat.1) || tcp.contains_key(&file.stat.1))
            {
                file.kind = FileKind::Pipe { internal: false };
            }
        }
        Ok(())
    }

    /// Looks for blockers of a job that runs at home, and notes whether sockets are to stay when it leaves.
    pub(super) fn check_leaving(&mut self, how: How) -> Result<Shareable, MoveError> {
        if how.is_plain {
            self.sockets.version = None;
            return Ok(Shareable::default());
        }
        let (found, blockers) =
            preflight::inspect(self.args.pid, &self.sockets.relatives).map_err(MoveError::failed)?;
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }
        self.sockets.version = preflight::version_for_sockets(&found, &self.sockets.relatives);
        match self.sockets.version.is_some() && self.checkpoints.are_planned() {
            true => Err(blocked("which a job with checkpoints cannot use away; files and pipes it can")),
            false => Ok(Shareable::of_found(&found)),
        }
    }
}

/// Carries out a guest's request.
pub(super) fn answer(view: &HomeView, file: BorrowedFd<'_>, request: SocketRequest) -> Result<Reply, Errno> {
    let is_stream = socket::number(file, libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_STREAM;
    let send = |sent: &Sent| match view.send(file, &sent.bytes, sent.owner, sent.person) {
        // The signal that goes with this error is left to the kernel.
        Err(Errno::EPIPE) if is_stream => Err(AT_HOME_ONLY),
        length => length.map(|length| Reply::number(length as i64)),
    };
    let bytes = match request {
        SocketRequest::Name => socket::name(file)?,
        SocketRequest::PeerName => socket::peer_name(file)?,
        SocketRequest::Option(name) if OPTIONS.contains(&name) => {
            socket::option(file, libc::SOL_SOCKET, name, size_of::<libc::ucred>())?
        }
        SocketRequest::Shutdown(how) => socket::shutdown(file, how).map(|()| Vec::new())?,
        SocketRequest::Send(sent) if !is_stream || is_sent_whole(file, sent.bytes.len()) => {
            return send(&sent);
        }
        SocketRequest::SendPart { sent, is_all } if is_stream || is_all => return send(&sent),
        SocketRequest::Receive { most, peeks } if is_stream => receive(file, most as usize, peeks)?,
        SocketRequest::ReceivePart { most } if is_stream => {
            let bytes = receive(file, MOST_RECEIVED.min(most as usize), false)?;
            let has_more =
                bytes.len() == MOST_RECEIVED && socket::queued(file, false).is_ok_and(|left| left > 0);
            return Ok(Reply { result: has_more.into(), bytes });
        }
        SocketRequest::SetOption { level, name, value } if SETTABLE.contains(&(level, name)) => {
            socket::set_option(file, level, name, &value.to_ne_bytes()).map(|()| Vec::new())?
        }
        _ => return Err(AT_HOME_ONLY),
    };
    Ok(Reply { result: 0, bytes })
}

/// Whether a Unix stream takes all of so many bytes or none, as they fit into one buffer (`unix_stream_sendmsg`, net/unix/af_unix.c).
fn is_sent_whole(file: BorrowedFd<'_>, length: usize) -> bool {
    length <= 32 << 10
        && socket::number(file, libc::SOL_SOCKET, libc::SO_SNDBUF)
            .is_ok_and(|room| length as i32 <= room / 2 - 64)
}

/// The next bytes of a stream, unless descriptors or credentials come with them.
fn receive(file: BorrowedFd<'_>, most: usize, peeks: bool) -> Result<Vec<u8>, Errno> {
    // A look would move the program's own offset for looks.
    if socket::number(file, libc::SOL_SOCKET, libc::SO_PEEK_OFF).is_ok_and(|offset| offset >= 0) {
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
