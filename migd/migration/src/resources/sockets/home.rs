//! Keeps the sockets that stay at home while their job is away ([`super::staying`]), and makes further ones.

use super::messages::SocketsStay;
use super::staying::Staying;
use crate::error::MoveError;
use crate::job::deputies::Member;
use crate::job::host_link::HostLink;
use crate::job::{Job, Place, no_view};
use crate::preflight::{self, Inventories};
use crate::resources::interface::{Answered, Asked, HomeSide};
use crate::syscalls::errno_of;
use api::Blocker;
use checkpoint::image::sockets::SocketOption;
use checkpoint::image::{FileKind, ProcessImage, codec};
use checkpoint::inspect::sockets::staying;
use checkpoint::tracee::Tracee;
use homefs::{HandleKind, HomeView, StandIns};
use linux::fd::copy_of;
use linux::netdevice;
use linux::proc::status::Status;
use net::addresses::Addresses;
use net::mirror::home::{Looking, RealSockets};
use net::mirror::{Ends, options};
use net::requests::{AddressRequest, NewSocket, Question, SocketRequest};
use net::{datagrams, forwarded};
use nix::errno::Errno;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use wire::session::{AT_HOME_ONLY, Reply};

/// The job's addresses, and the facts that decide which of its sockets stay at home.
#[derive(Default)]
pub struct AtHome {
    /// The other processes of the job, as the last order to move has named them.
    pub relatives: Vec<i32>,
    /// The number of the job, as that order has said.
    pub job: Option<u64>,
    /// The job has come home for a socket that only home can serve before, as that order has said.
    pub is_client: bool,
    /// A freeze has found a connection that the look before it had not.
    connects_often: bool,
    /// Home makes the calls on some sockets, so the guests need the filter that reports these.
    any_stay: bool,
    /// The inode numbers of the sockets that get mirrors in the present move from home.
    pub mirrored: BTreeSet<u64>,
    /// The connections that the look before that move has found.
    expected: BTreeMap<u64, Ends>,
    /// The descriptors of these, until the freeze begins the look at them.
    unseen: Vec<staying::Staying>,
    looking: Option<Looking>,
    real: RealSockets,
    /// The clients of the job's listeners ring on its host.
    are_doors_open: bool,
    /// The addresses that the job uses while it is away.
    pub addresses: Arc<Addresses>,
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

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, found: &Inventories) -> Result<(), MoveError> {
        let staying = Staying::of(
            job.has_checkpoints(),
            &preflight::tables_of(found),
            &self.relatives,
            true,
            &BTreeMap::new(),
        )?;
        let ends =
            |one: &staying::Staying| Some((one.ino, Ends::of(copy_of(one.pid, one.fd).ok()?.as_fd())?));
        self.expected = staying.connections.iter().filter_map(ends).collect();
        (self.unseen, self.any_stay) = (staying.connections, !staying.forwarded.is_empty());
        self.any_stay |= preflight::asks_about_routes(found);
        if self.any_stay && job.has_checkpoints() {
            let what = "a socket to another process, which a job with checkpoints cannot use away; files and pipes it can";
            return Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what: what.into() }]));
        }
        // A client is to connect from away. Its filter cannot be changed later, and makes all calls on sockets slower.
        self.any_stay |= (self.is_client || self.connects_often) && !job.has_checkpoints();
        Ok(())
    }

    fn announce(&self, target: &HostLink) {
        if self.any_stay {
            target.notify(SocketsStay);
        }
        if let Some(link) = &target.sockets {
            link.expect(&self.real);
            self.addresses.add_host(link.clone());
        }
        self.real.foretell(self.expected.values().copied());
    }

    fn hold(&mut self, _: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        self.addresses.keep(images);
        self.addresses.follow_peers();
        let has_locks = images.iter().flat_map(|image| &image.files.files).any(|file| !file.locks.is_empty());
        self.real.set_job(self.job.filter(|_| !has_locks && !self.relatives.is_empty()));
        Ok(())
    }

    fn seal(&mut self, job: &Job, _: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        let view = job.view.as_ref().ok_or_else(no_view)?;
        let files = images
            .iter()
            .flat_map(|image| &image.files.files)
            .filter(|file| self.mirrored.contains(&file.stat.1));
        let handles: BTreeSet<_> =
            files.filter_map(|file| Some((super::socket_handle(file)?, file.stat.1))).collect();
        if handles.is_empty() {
            self.looking.take().map(Looking::end);
        } else {
            self.real.hand_over(view, &Vec::from_iter(handles), self.looking.take()).map_err(|errno| match errno {
                Errno::ESTALE => MoveError::Failed(
                    "one of its sockets has just got urgent data, a descriptor or an option that only home can serve".into(),
                ),
                errno => MoveError::while_("taking its sockets", errno),
            })?;
        }
        self.expected.clear();
        self.real.set_doors(self.addresses.for_pump(), false);
        Ok(())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        let question = asked.question.open()?;
        let changes_doors = matches!(
            question,
            Question::Address(
                AddressRequest::Hold(_) | AddressRequest::Listen(..) | AddressRequest::Release(_)
            ) | Question::Connect(..)
        );
        let changes_peers = matches!(
            question,
            Question::ConnectDatagrams { .. } | Question::Address(AddressRequest::Release(_))
        );
        let answered = self.reply(job, asked, question);
        if changes_peers {
            self.addresses.follow_peers();
        }
        if changes_doors {
            self.real.set_doors(self.addresses.for_pump(), self.are_doors_open);
        }
        Some(answered)
    }

    /// Lets clients ring on the host, and brings the job home for those that cannot.
    fn attend(&mut self, job: &mut Job) {
        let may_ring = matches!(job.place, Place::Away(_)) && !job.has_checkpoints();
        if std::mem::replace(&mut self.are_doors_open, may_ring) != may_ring {
            self.addresses.discard_stale();
            self.real.set_doors(self.addresses.for_pump(), may_ring);
        }
        self.addresses.tell_of_newcomers();
        if let Some(at) = self.addresses.caller(job.has_checkpoints()) {
            job.retreat(format!("somebody calls at its address {at}"));
        }
    }

    fn begin_freeze(&mut self) {
        self.are_doors_open = false;
        self.real.set_doors(self.addresses.for_pump(), false);
    }

    fn refill(&mut self, _: &HomeView, _: &mut Tracee, _: &ProcessImage) -> Result<(), MoveError> {
        let why = "a peer does not read what it has sent, and home may not make that socket's buffer larger (CAP_NET_ADMIN)";
        self.real.write_all().map_err(|_| MoveError::Failed(why.into()))
    }

    fn stay_away(&mut self, _: &Job) {
        self.addresses.take_back();
    }

    fn release(&mut self, _: &mut Job) {
        self.are_doors_open = false;
        self.looking.take().map(Looking::end);
        self.real.release();
        self.addresses.clear();
    }
}

impl AtHome {
    /// The sockets whose client would bring the job home.
    pub fn doors(&self, job: &Job) -> Vec<Arc<OwnedFd>> {
        self.addresses.doors(job.has_checkpoints())
    }

    fn reply(&mut self, job: &mut Job, asked: &Asked<'_>, question: Question) -> Answered {
        Ok(Some(match question {
            Question::Bind { thread, directory, endpoint } => {
                let user = job.users.rights(endpoint.person)?.person.uid;
                self.addresses.expect(thread, asked.file(directory)?, endpoint, user)?;
                Reply::number(0)
            }
            Question::IsOwnSocket(place) => Reply::number(self.addresses.has_file(&asked.file(place)?)),
            Question::Address(AddressRequest::Release(_)) if !close_old_sockets(job) => {
                return Err(Errno::EBUSY);
            }
            Question::Address(request) => {
                if matches!(request, AddressRequest::TryRoutePort(_)) {
                    close_old_sockets(job);
                }
                // Only the kernel knows whether the capabilities of a user namespace count for a port.
                let is_open = |errno| {
                    errno == Errno::EACCES
                        && job.top.users.is_some()
                        && matches!(request, AddressRequest::Hold(_))
                };
                let answer = self.addresses.answer(&request, |said| job.users.rights(said));
                answer.map_err(|errno| if is_open(errno) { Errno::ENOBUFS } else { errno })?
            }
            Question::Socket { handle, request: SocketRequest::Await { sends } } => {
                let file = asked.file(handle)?;
                return asked.answer_later("socket", Errno::EAGAIN, move || forwarded::wait(file, sends));
            }
            Question::Socket { handle, request } => {
                let (moves_bytes, reply) =
                    (request.moves_bytes(), forwarded::answer(asked.view, handle, request)?);
                let bytes = if moves_bytes { reply.result.max(reply.bytes.len() as i64) } else { 0 };
                asked.host.traffic.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                reply
            }
            Question::NewSocket(wanted) => {
                let socket = self.make_socket(job, &wanted, forwarded::is_settable)?;
                let handle = asked.view.add_handle(socket, HandleKind::Stream).map_err(|_| AT_HOME_ONLY)?;
                Reply { result: 0, bytes: asked.view.handle_path(handle).into_os_string().into_vec() }
            }
            Question::Connect(wanted, peer) => self.connect(job, asked.view, &wanted, &peer)?,
            // No checkpoint could take a datagram back.
            Question::SendDatagram { .. } | Question::ConnectDatagrams { .. } if job.has_checkpoints() => {
                return Err(AT_HOME_ONLY);
            }
            Question::SendDatagram { from, to, bytes, extras } => {
                let (_, stand_in) = self.addresses.of_sender(&from).ok_or(AT_HOME_ONLY)?;
                asked.host.traffic.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                Reply::number(datagrams::send(stand_in.as_fd(), to, &bytes, extras)? as i64)
            }
            Question::ConnectDatagrams { own, peer } => {
                let (bound, stand_in) = self.addresses.of_sender(&own).ok_or(AT_HOME_ONLY)?;
                Reply { result: 0, bytes: datagrams::connect(stand_in.as_fd(), &bound, &peer)? }
            }
            Question::HasMultipath => Reply::number(
                linux::socket::make(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP).is_ok(),
            ),
        }))
    }

    /// Makes the real socket of a guest's mirror, and connects it.
    fn connect(
        &mut self,
        job: &mut Job,
        view: &HomeView,
        wanted: &NewSocket,
        peer: &[u8],
    ) -> Result<Reply, Errno> {
        let is_stream = wanted.kind == libc::SOCK_STREAM && wanted.family != libc::AF_NETLINK;
        let socket =
            is_stream.then(|| self.make_socket(job, wanted, options::may_be_set)).ok_or(AT_HOME_ONLY)??;
        if wanted.family != libc::AF_UNIX {
            forwarded::connect(socket.as_fd(), peer)
                .or_else(|errno| if errno == Errno::EINPROGRESS { Ok(()) } else { Err(errno) })?;
        }
        let handle = view.add_handle(socket, HandleKind::Stream).map_err(|_| AT_HOME_ONLY)?;
        let description = self.real.add(view, handle).map_err(|_| AT_HOME_ONLY)?;
        Ok(Reply { result: handle as i64, bytes: codec::encode(&description).map_err(|_| Errno::ENOMEM)? })
    }

    /// Has the guest's deputy make a socket, or else another one of the same user. `may_set` judges its options.
    fn make_socket(
        &mut self,
        job: &mut Job,
        wanted: &NewSocket,
        may_set: fn(&SocketOption) -> bool,
    ) -> Result<OwnedFd, Errno> {
        let NewSocket { family, kind, ref options, ref to, person, owner } = *wanted;
        let is_usual = matches!(
            (family, kind),
            (libc::AF_INET | libc::AF_INET6 | libc::AF_UNIX, libc::SOCK_STREAM)
                | (libc::AF_UNIX, libc::SOCK_DGRAM)
                | (libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_DGRAM)
        ) && to.len() <= size_of::<libc::sockaddr_un>()
            && options.iter().all(may_set);
        let has_checkpoints = job.has_checkpoints();
        let Place::Away(away) = &mut job.place else { return Err(Errno::EINTR) };
        // No checkpoint could have the socket.
        if !is_usual || has_checkpoints {
            return Err(AT_HOME_ONLY);
        }
        let fits = |pid| {
            Status::read(pid).ok().and_then(|it| it.credentials(0)).is_some_and(|it| it.owner() == person)
        };
        let free = away.members.iter().filter(|member| !member.image.supplement.is_confined);
        let mut deputies: Vec<i32> =
            free.filter(|member| fits(member.deputy.pid())).map(Member::inner_pid).collect();
        deputies.sort_by_key(|&pid| pid != owner);
        let (mut made, server) = (None, if family == libc::AF_UNIX { &to[..] } else { &[] });
        // A deputy that is stopped makes none.
        let found = deputies.into_iter().find_map(|pid| {
            let reply =
                away.have_done(pid, |deputy| deputy.make_socket([family, kind], server, &mut made)).ok()?;
            Some((made.take()?, reply))
        });
        let socket = match found.ok_or(AT_HOME_ONLY)? {
            (socket, Reply { result: 0, .. }) if leads_to_daemon(socket.as_fd()) => return Err(AT_HOME_ONLY),
            (socket, Reply { result: 0, .. }) => socket,
            // The server's queue is full, and the call may have to wait.
            (_, Reply { result, .. }) if result == -i64::from(libc::EAGAIN) => return Err(AT_HOME_ONLY),
            (_, refused) => return Err(errno_of(refused.result)),
        };
        if family == libc::AF_NETLINK {
            close_old_sockets(job);
            netdevice::bind(socket.as_fd(), netdevice::port_of(to))?;
        }
        for option in options {
            options::set(socket.as_fd(), option).map_err(|_| AT_HOME_ONLY)?;
        }
        if matches!(family, libc::AF_INET | libc::AF_INET6) && !to.is_empty() {
            let passed = close_old_sockets(job).then(|| self.addresses.pass_on(to, socket.as_fd()));
            passed.flatten().ok_or(AT_HOME_ONLY)?;
        }
        Ok(socket)
    }

    /// Begins to look at the connections of these processes, which have just been frozen.
    pub fn look_ahead(&mut self, pids: &[i32]) {
        let mut unseen = std::mem::take(&mut self.unseen);
        unseen.retain(|one| pids.contains(&one.pid));
        // Without a thread, they get their look with the others.
        self.looking = (!unseen.is_empty()).then(|| self.real.look_ahead(unseen).ok()).flatten();
    }

    /// Has the sockets of frozen processes that stay be treated like pipes to others.
    pub fn leave_sockets(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let tables: Vec<_> = images.iter().map(|image| (image.pid, &image.files)).collect();
        let staying =
            Staying::of(job.has_checkpoints(), &tables, &self.relatives, self.any_stay, &self.expected)?;
        // Workers connect just after their start, when the balancer moves them. The next attempt knows of these sockets.
        if !self.any_stay && !staying.forwarded.is_empty() {
            // The sockets of a script are gone by then, and it has new ones in the next freeze.
            self.connects_often = staying.forwards_to_others;
            return Err(MoveError::Unsettled);
        }
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            if matches!(file.kind, FileKind::Socket { .. }) && staying.has(file.stat.1) {
                file.kind = FileKind::Pipe { internal: false };
            }
        }
        self.mirrored = staying.mirrored;
        Ok(())
    }
}

/// Has the deputies close the sockets that they had when the job left, as these have their addresses too. `false`: a
/// deputy cannot do so at present.
fn close_old_sockets(job: &mut Job) -> bool {
    let Place::Away(away) = &mut job.place else { return false };
    let close = |Member { deputy, image, carried, .. }: &mut Member| {
        let is_open = |fd: &i32| linux::proc::link(deputy.pid(), &format!("fd/{fd}")).is_ok();
        let old: Vec<i32> =
            old_sockets(image).filter(|fd| !carried.fds.contains_key(fd)).filter(is_open).collect();
        old.is_empty() || deputy.is_killed() || !deputy.is_stopped() && deputy.close_fds(&old).is_ok()
    };
    !away.members.is_empty() && away.members.iter_mut().all(close)
}

/// Descriptors of sockets that have gone along, which the deputy keeps until the process is home again or gives an address up.
pub fn old_sockets(image: &ProcessImage) -> impl Iterator<Item = i32> {
    let is_socket = |file: u32| {
        image.files.files.get(file as usize).is_some_and(|file| {
            matches!(
                file.kind,
                FileKind::MovingSocket | FileKind::RouteSocket | FileKind::OwnConnection { .. }
            )
        })
    };
    image.files.fds.iter().filter(move |fd| is_socket(fd.file)).map(|fd| fd.fd)
}
