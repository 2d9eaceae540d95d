//! Answers the questions of guests ([`Question`]).

use super::peer::Host;
use super::shared_files::share_flags;
use super::{Event, Home, Place, flush, locks, socket_calls, watches};
use crate::messages::session::{IdentityQuestion, Question, Reply, ToHome};
use crate::syscalls::{AddressRequest, LockRequest, SocketRequest};
use crate::{preflight, terminal};
use checkpoint::image::cpu::CpuImage;
use checkpoint::restore::has_protection_keys;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

impl Home {
    /// Answers a guest's question. Guests that are frozen for their way home get no answer: they make their calls again.
    pub(super) fn answer(&mut self, connection: u64, pid: i32, id: u64, question: Question) {
        let Place::Away(away) = &self.place else { return };
        let (host, is_known) = (away.host.clone(), away.family.contains(&pid));
        if host.number == connection {
            let moves_bytes = matches!(&question, Question::Socket { request, .. } if request.moves_bytes());
            let reply = match (question, &self.view) {
                _ if !is_known => Err(Errno::ESRCH),
                (Question::Flush(handle), Some(view)) => match flush::begin(view, handle, host.clone(), id) {
                    Ok(()) => return,
                    Err(errno) => Err(errno),
                },
                (Question::FileSystem(place), Some(view))
                    if flush::ask_server(view, place, host.clone(), id).is_some() =>
                {
                    return;
                }
                (Question::Socket { handle, request: SocketRequest::Await { sends } }, Some(view)) => {
                    match socket_calls::begin_wait(view, handle, sends, host.clone(), id) {
                        Ok(()) => return,
                        Err(errno) => Err(errno),
                    }
                }
                (question, _) => self.reply(pid, question),
            };
            if let Some(reply) = reply.as_ref().ok().filter(|_| moves_bytes) {
                host.traffic
                    .bytes
                    .fetch_add(reply.result.max(reply.bytes.len() as i64) as u64, Ordering::Relaxed);
            }
            // A guest that gets a lock must find what its last holder has written.
            self.view.iter().for_each(|view| view.tell_changes());
            host.answer(id, reply.unwrap_or_else(Reply::refused));
        }
    }

    /// Answers the questions for which the freeze of a way home waits (`syscalls/pinned.rs`).
    pub(super) fn answer_in_freeze(&mut self, host: &Host, family: &BTreeSet<i32>) {
        let is_awaited = |event: &Event| match event {
            Event::Message(from, ToHome::Ask { question, .. }) => {
                *from == host.number && question.holds_freeze_up()
            }
            _ => false,
        };
        while let Some(Event::Message(_, ToHome::Ask { pid, id, question })) = self.inbox.pick(is_awaited) {
            let reply = if family.contains(&pid) { self.reply(pid, question) } else { Err(Errno::ESRCH) };
            host.answer(id, reply.unwrap_or_else(Reply::refused));
        }
    }

    fn reply(&mut self, pid: i32, question: Question) -> Result<Reply, Errno> {
        let view = self.view.clone().ok_or(Errno::EBADF)?;
        let file = |handle| view.handle_file(handle).ok_or(Errno::EBADF);
        Ok(match question {
            Question::Uname => Reply { result: 0, bytes: crate::syscalls::uname::answer() },
            Question::Identity(question) => Reply::number(identity(pid, question)?),
            Question::Terminal { handle, request, value, bytes, caller } => {
                terminal::answer(file(handle)?.as_fd(), (pid, caller), request, value, &bytes)
            }
            Question::FileSystem(place) => {
                let file = file(place)?;
                Reply { result: view.is_uniform(file.as_fd(), pid).into(), ..flush::describe(file)? }
            }
            Question::Watch { request, person } => {
                watches::answer(&view, &request, &self.users.rights(person)?)?
            }
            Question::Bind { thread, directory, endpoint } => {
                let user = self.users.rights(endpoint.person)?.person.uid;
                self.addresses.expect(thread, file(directory)?, endpoint, user)?;
                Reply::number(0)
            }
            Question::IsOwnSocket(place) => Reply::number(self.addresses.has_file(&file(place)?)),
            Question::Address(AddressRequest::Release(_)) if !self.close_old_sockets() => {
                return Err(Errno::EBUSY);
            }
            Question::Address(request) => {
                // A deputy may still have a socket that its guest has closed.
                if matches!(request, AddressRequest::Hold(_) | AddressRequest::TryRoutePort(_)) {
                    self.catch_up_with_closes();
                }
                if matches!(request, AddressRequest::TryRoutePort(_)) {
                    self.close_old_sockets();
                }
                self.addresses.answer(&request, |said| self.users.rights(said))?
            }
            Question::Lock { handle, request: LockRequest::Own(owner, fd, command, range) } => {
                let file = file(handle)?;
                match &mut self.place {
                    Place::Away(away) if view.shared_with_deputy(handle) => {
                        away.lock(owner, (fd, handle, file.as_fd()), command, &range)
                    }
                    _ => return Err(Errno::EBADF),
                }
            }
            Question::Unlock { owner, fds } => match &mut self.place {
                Place::Away(away) => away.unlock(owner, &fds)?,
                Place::Home | Place::Gone => return Err(Errno::ESRCH),
            },
            Question::Lock { handle, request } => {
                self.catch_up_with_closes();
                let file = file(handle)?;
                let reply = locks::answer(file.as_fd(), &request);
                // The lock that is in the way may be one that a guest has given up by a close.
                let is_taken = reply.result == -i64::from(libc::EAGAIN);
                if is_taken && self.owes_close_of(file.as_fd()) { locks::later() } else { reply }
            }
            Question::Errand { owner, errand } => self.run_errand(pid, owner, &errand)?,
            Question::Flush(_) => return Err(Errno::EBADF),
            Question::Socket { handle, request } => socket_calls::answer(&view, handle, request)?,
            Question::Queue { request, person } => {
                self.on_queue(pid, &self.users.rights(person)?, request)?
            }
            Question::NewSocket(wanted) => self.make_socket(&view, &wanted)?,
            Question::HasStrangers(group) => Reply::number(self.has_strangers(group)),
            Question::Seek(seek) => {
                Reply::number(view.seek(seek.handle, seek.position, seek.offset, seek.whence)?)
            }
            Question::Segments => self.segments.list(&view)?,
            Question::MayMap(handle) => Reply::number(self.may_map(handle).map_or(0, |how| how as i64)),
            Question::Flags { handle, mask, values } => share_flags(file(handle)?.as_fd(), mask, values)?,
            Question::PipeSize { handle, wanted, person } => {
                let file = file(handle)?;
                let ask = || fcntl(&file, wanted.map_or(FcntlArg::F_GETPIPE_SZ, FcntlArg::F_SETPIPE_SZ));
                Reply::number(self.users.rights(person)?.act(ask).map_err(|_| Errno::ENOMEM)??)
            }
            Question::MakesUring(layout) => {
                let made = self.users.first()?.act(linux::uring::Layout::of_new_ring);
                Reply::number(made.is_ok_and(|made| made == Ok(layout)))
            }
            Question::HasMultipath => Reply::number(
                linux::socket::make(libc::AF_INET, libc::SOCK_STREAM, libc::IPPROTO_MPTCP).is_ok(),
            ),
            Question::HasProtectionKeys => Reply::number(has_protection_keys(CpuImage::here())),
        })
    }
}

fn identity(pid: i32, question: IdentityQuestion) -> Result<i32, Errno> {
    match question {
        IdentityQuestion::ParentPid => Ok(preflight::parent(pid).unwrap_or(0)),
        IdentityQuestion::ProcessGroup(0) => Ok(preflight::process_group(pid).unwrap_or(0)),
        IdentityQuestion::Session(0) => Ok(preflight::session(pid).unwrap_or(0)),
        IdentityQuestion::ProcessGroup(other) => preflight::process_group(other).ok_or(Errno::ESRCH),
        IdentityQuestion::Session(other) => preflight::session(other).ok_or(Errno::ESRCH),
    }
}
