//! Decides which sockets stay at home while their job is away ([`staying`]), and makes further ones.

use super::outsiders::Shareable;
use super::peer::Host;
use super::{Home, How, MoveError, Place, socket_calls};
use crate::messages::session::{Reply, ToHost};
use crate::preflight;
use crate::syscalls::{AT_HOME_ONLY, NewSocket};
use api::Blocker;
use checkpoint::image::{FileKind, ProcessImage};
use checkpoint::inspect::sockets::staying;
use homefs::{HandleKind, HomeView};
use linux::netdevice;
use linux::proc::status::Status;
use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;

/// The facts that decide which sockets stay at home.
#[derive(Default)]
pub(super) struct Staying {
    /// The other processes of the job, as the last order to move has named them.
    pub relatives: Vec<i32>,
    /// The job has come home for a new connection before, as that order has said.
    pub is_client: bool,
    /// A freeze has found a connection that the look before it had not.
    connects_often: Cell<bool>,
    /// Sockets stay, so the guests need the filter that reports calls on them.
    any_stay: bool,
}

/// Whether a socket is connected to `migd`. A `mosrun` within a job must be at home, and the daemon must learn its own PID.
fn leads_to_daemon(socket: BorrowedFd<'_>) -> bool {
    let program = |pid| {
        let path = linux::proc::link(pid, "exe").ok()?;
        Some(path.strip_suffix(b" (deleted)").unwrap_or(&path).to_vec())
    };
    let server = getsockopt(&socket, PeerCredentials).ok().and_then(|peer| program(peer.pid()));
    server.is_some() && server == program(std::process::id() as i32)
}

impl Home {
    /// Lets a client that leaves home connect from away. Its filter cannot be changed later, and makes all calls on sockets slower.
    pub(super) fn prepare_for_connections(&mut self) {
        let is_client = self.sockets.is_client || self.sockets.connects_often.get();
        if is_client && !self.checkpoints.are_planned() {
            self.sockets.any_stay = true;
        }
    }

    /// Has the guest's deputy make a socket, or else another one of the same user.
    pub(super) fn make_socket(&mut self, view: &HomeView, wanted: &NewSocket) -> Result<Reply, Errno> {
        let NewSocket { family, kind, ref options, ref to, person, owner } = *wanted;
        let is_usual = matches!(
            (family, kind),
            (libc::AF_INET | libc::AF_INET6 | libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_DGRAM)
                | (libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_DGRAM)
        ) && to.len() <= size_of::<libc::sockaddr_un>()
            && options.iter().all(socket_calls::is_settable);
        let Place::Away(away) = &mut self.place else { return Err(Errno::EINTR) };
        // No checkpoint could have the socket.
        if !is_usual || self.checkpoints.are_planned() {
            return Err(AT_HOME_ONLY);
        }
        let fits = |pid| {
            Status::read(pid).ok().and_then(|it| it.credentials(0)).is_some_and(|it| it.owner() == person)
        };
        let free = away.members.iter().filter(|member| !member.image.supplement.is_confined);
        let mut deputies: Vec<i32> = free.map(|member| member.deputy.pid()).collect();
        deputies.sort_by_key(|&pid| pid != owner);
        let (mut made, server) = (None, if family == libc::AF_UNIX { &to[..] } else { &[] });
        // A deputy that is stopped makes none.
        let found = deputies.into_iter().filter(|&pid| fits(pid)).find_map(|pid| {
            let reply =
                away.have_done(pid, |deputy| deputy.make_socket([family, kind], server, &mut made)).ok()?;
            Some((made.take()?, reply))
        });
        let socket = match found.ok_or(AT_HOME_ONLY)? {
            (socket, Reply { result: 0, .. }) if leads_to_daemon(socket.as_fd()) => return Err(AT_HOME_ONLY),
            (socket, Reply { result: 0, .. }) => socket,
            // The server's queue is full, and the call may have to wait.
            (_, Reply { result, .. }) if result == -i64::from(libc::EAGAIN) => return Err(AT_HOME_ONLY),
            (_, refused) => return Ok(refused),
        };
        if family == libc::AF_NETLINK {
            self.close_old_sockets();
            netdevice::bind(socket.as_fd(), netdevice::port_of(to))?;
        }
        for option in options {
            socket_calls::set(socket.as_fd(), option).map_err(|_| AT_HOME_ONLY)?;
        }
        if matches!(family, libc::AF_INET | libc::AF_INET6) && !to.is_empty() {
            let passed = self.close_old_sockets().then(|| self.addresses.pass_on(kind, to, socket.as_fd()));
            passed.flatten().ok_or(AT_HOME_ONLY)?;
        }
        let handle = view.add_handle(socket, HandleKind::Stream).map_err(|_| AT_HOME_ONLY)?;

        self.sockets.any_stay = true;
        Ok(Reply { result: 0, bytes: view.handle_path(handle).into_os_string().into_vec() })
    }

    /// Tells the target of a move if sockets or positions of files stay, as its guests need another filter then.
    pub(super) fn announce_what_stays(&self, target: &Host) {
        self.shared_files.announce(target);
        if self.sockets.any_stay {
            // If the host is lost, its link tells that.
            let _ = target.tell(&ToHost::KeepsSockets);
        }
    }

    /// Has the sockets of frozen processes that stay be treated like pipes to others.
    pub(super) fn leave_sockets(&self, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let tables: Vec<_> = images.iter().map(|image| (image.pid, &image.files)).collect();
        let Staying { relatives, any_stay, is_client, connects_often } = &self.sockets;
        let mut staying = staying::among(&tables, *any_stay);
        let internet = staying::of_internet(&tables, relatives, *is_client && *any_stay);
        // Workers connect just after their start, when the balancer moves them. The next attempt knows of these sockets.
        if !any_stay && staying.len() + internet.len() > 0 {
            // The connections of a script are gone by then, and it has new ones in the next freeze.
            connects_often.set(internet.iter().any(|one| !one.is_of_job));
            return Err(MoveError::Unsettled);
        }
        staying.extend(internet.iter().map(|one| one.ino));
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
            self.sockets.any_stay = false;
            return Ok(Shareable::default());
        }
        let (found, blockers) = preflight::inspect(self.args.pid, &self.sockets.relatives, how.manner.stop)
            .map_err(MoveError::failed)?;
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }
        self.sockets.any_stay = preflight::leaves_sockets(&found, &self.sockets.relatives);
        if self.sockets.any_stay && self.checkpoints.are_planned() {
            let what = "a socket to another process, which a job with checkpoints cannot use away; files and pipes it can";
            return Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what: what.into() }]));
        }
        Ok(Shareable::of_found(&found))
    }
}
