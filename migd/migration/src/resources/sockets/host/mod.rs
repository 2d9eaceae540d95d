//! The calls of guests on sockets.

mod accept;
mod connections;
mod devices;
mod forwarded;
pub mod internet;
mod late;
mod mirrored;
pub mod moves;
mod transfers;
mod udp;
mod unix;

use super::messages::SocketsStay;
use crate::resources::interface::HostSide;
use crate::stay::Stay;
use crate::syscalls::caller::array_at;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, descriptors, errno_of};
use anyhow::Context as _;
use checkpoint::image::ProcessImage;
use homefs::HostView;
use late::LateFrames;
use linux::fd::pidfd_getfd;
use linux::seccomp::Call;
use net::mirror::host::Mirrors;
use net::own_addresses::OwnAddresses;
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;
use wire::parcel::Parcel;

/// The sockets of the guests that concern home.
#[derive(Default)]
pub struct OnHost {
    /// The addresses that home holds for the guests.
    own: OwnAddresses,
    pub mirrors: Mirrors,
    late: Arc<LateFrames>,
}

impl OnHost {
    /// Takes a frame of home's pump, in the link's thread.
    pub fn receive(&self, view: Option<&Arc<HostView>>, frame: Vec<u8>) {
        self.late.deliver(frame, view, &self.mirrors);
    }

    /// Decides about a call that binds, listens, connects or names a receiver.
    fn on_network(&self, calls: &Supervision, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
        match internet::decide(call, name, guest, &Context { calls, sockets: self }) {
            Outcome::Retreat(reason)
                if (calls.hooks.lacks_sockets() || devices::is_of_glibc(call))
                    && internet::needs_home_socket(&reason) =>
            {
                connections::connect_through_home(calls, call, name, guest)
                    .unwrap_or(Outcome::Retreat(reason))
            }
            outcome => outcome,
        }
    }
}

/// The context of the decisions about addresses.
pub struct Context<'a> {
    calls: &'a Supervision,
    sockets: &'a OnHost,
}

impl Context<'_> {
    fn hooks(&self) -> &dyn SupervisorHooks {
        &*self.calls.hooks
    }
}

impl HostSide for OnHost {
    fn hear(&self, stay: &Stay, notice: &Parcel) {
        if let Some(SocketsStay) = notice.open() {
            stay.left_at_home.lock().sockets = true;
        }
    }

    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        self.own.bring(guests.iter().copied());
        self.catch_for(guests).context("connecting its sockets of UDP")?;
        self.know_listeners(guests).context("looking at its listening sockets")
    }

    fn has_untold_closes(&self) -> bool {
        self.own.may_be_closed()
    }

    fn await_closes(&self, hooks: &dyn SupervisorHooks, _: Instant) {
        let told = self.own.lock().release_closed().map(|release| hooks.tell(release.into()));
        // The addresses are not locked meanwhile, as no answer comes if the guests leave.
        let _ = told.map(|()| hooks.ask(Parcel::barrier()));
    }

    /// The next node learns the addresses from the images.
    fn report_closes(&self, are_frozen: bool, tell: &dyn Fn(Parcel)) {
        if !are_frozen {
            self.mirrors.send_closes();
            self.own.release_closed(|release| tell(release.into()));
        }
    }

    fn thaw(&self) {
        self.mirrors.thaw();
    }

    fn forget(&self) {
        self.mirrors.clear();
    }
}

impl Handler for OnHost {
    fn screen(&self, calls: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        if rule.names_socket() {
            let link = forwarded::link_of(call);
            if forwarded::names_file_of_home(calls, call, &link) {
                return Some(Verdict::Ask(What::HomeSocket));
            }
            let mirror = mirrored::at_link(&link, &self.mirrors).filter(|_| rule.what != What::HomeSocket);
            if let Some(verdict) =
                mirror.and_then(|found| mirrored::screen(call, rule.what, found, &self.mirrors))
            {
                return Some(verdict);
            }
        }
        Some(match rule.what {
            What::HomeSocket | What::AskSocket => Verdict::NATIVE,
            What::SetOption if internet::carries_option(call) => Verdict::NATIVE,
            What::Network if internet::is_plainly_native(call) => Verdict::NATIVE,
            What::Network | What::Accept => Verdict::Ask(rule.what),
            What::Ioctl if devices::is_asked_by(call) => Verdict::Ask(What::Ioctl),
            _ => return None,
        })
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        calls.on_descriptor(call, |name, guest| match what {
            What::HomeSocket => forwarded::on_home_socket(calls, call, name, guest),
            What::AskSocket => mirrored::of_call(call, &self.mirrors)
                .map_or(Outcome::NATIVE, |found| forwarded::on_handle(calls, call, name, found.id)),
            What::Accept => with_socket(call, guest, |copy| accept::accept(calls, call, copy, &self.mirrors)),
            What::Ioctl => devices::on_net_device(calls, call, guest),
            _ if call.nr == libc::SYS_bind => calls.once(call, || self.on_network(calls, call, name, guest)),
            _ => self.on_network(calls, call, name, guest),
        })
    }
}

/// Decides about a call by a copy of its first argument.
fn with_socket(call: &Call, guest: BorrowedFd<'_>, decide: impl FnOnce(OwnedFd) -> Outcome) -> Outcome {
    // A file of home's is no socket, and closing a copy of it may be a request that this process serves itself.
    if descriptors::concerns_home(call) {
        return Outcome::NATIVE;
    }
    match pidfd_getfd(guest, call.args[0] as i32) {
        Ok(copy) => decide(copy),
        Err(Errno::EMFILE | Errno::ENFILE) => Outcome::Again,
        // The kernel gives the right error.
        Err(_) => Outcome::NATIVE,
    }
}

/// Most messages of one sendmmsg(2) (`UIO_MAXIOV`).
const MAX_MESSAGES: u64 = 1024;

/// The address in the arguments of a call that sends or connects: where it is, and its length.
pub fn receiver(call: &Call) -> Result<Option<(u64, usize)>, Errno> {
    /// `struct msghdr`, and `struct mmsghdr` around it.
    const HEADER: usize = 56;
    const HEADER_AND_LENGTH: u64 = 64;
    let of_header = |at: u64| {
        let header: [u8; HEADER] = array_at(call, at)?;
        let name = u64::from_le_bytes(header[..8].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(header[8..12].try_into().expect("four bytes"));
        Ok((name != 0 && length != 0).then_some((name, length as usize)))
    };
    match call.nr {
        libc::SYS_sendmsg => of_header(call.args[1]),
        libc::SYS_sendmmsg => {
            let headers = 0..(call.args[2] & 0xffff_ffff).min(MAX_MESSAGES);
            let mut found = headers.map(|index| of_header(call.args[1] + index * HEADER_AND_LENGTH));
            found.find(|one| !matches!(one, Ok(None))).unwrap_or(Ok(None))
        }
        libc::SYS_sendto => Ok(Some((call.args[4], call.args[5] as u32 as usize)).filter(|&(at, _)| at != 0)),
        _ => Ok(Some((call.args[1], call.args[2] as u32 as usize))),
    }
}

/// The outcome of a bind(2) that home has refused.
pub fn refusal(result: i64) -> Outcome {
    match errno_of(result) {
        Errno::ENOBUFS => Outcome::Retreat("bind of an address that home cannot hold for the job".into()),
        errno => Outcome::error(errno),
    }
}

/// Waits until home has closed what the guests have closed so far. The kernel tells of that in the background.
pub fn await_closes(hooks: &dyn SupervisorHooks) {
    hooks.close_stale_copies();
    if let Some(view) = hooks.view() {
        view.send_all_closes();
        view.await_closes();
    }
}

/// Does work in the network of a guest's thread. A thread of its own does it, so that the caller's network stays what it is.
fn in_network_of<T: Send>(tid: i32, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let enter = || {
        setns(File::open(format!("/proc/{tid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter).join()).map_err(|_| io::ErrorKind::Other)?
}
