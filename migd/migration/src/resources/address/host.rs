//! The job's address in its sandbox, where the kernel answers all calls on sockets of IPv4 and IPv6.

use super::messages::Notice;
use crate::error::MoveError;
use crate::resources::interface::HostSide;
use crate::stay::Stay;
use crate::stay::guests::Guests;
use crate::syscalls::caller::{array_at, bytes_at, table_of};
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, descriptors};
use checkpoint::image::ProcessImage;
use linux::fd::pidfd_getfd;
use linux::netdevice::{self, List};
use linux::seccomp::Call;
use linux::socket;
use net::job_address::{Arrival, Departure, Network};
use parking_lot::{Condvar, Mutex};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use wire::parcel::Parcel;

/// How long guests that may run wait for their address. What they send without it has to be sent again.
const OPEN_LIMIT: Duration = Duration::from_secs(1);
/// Ports below this need a capability that no guest has (ip(7)).
const FIRST_FREE_PORT: u16 = 1024;

#[derive(Default)]
pub struct OnHost {
    ip: OnceLock<IpAddr>,
    network: OnceLock<Arc<Network>>,
    arrival: Mutex<Option<Arrival>>,
    /// Home has sent [`Notice::Open`].
    may_open: Mutex<bool>,
    told: Condvar,
    departure: Mutex<Option<Departure>>,
}

impl HostSide for OnHost {
    fn hear(&self, _: &Stay, notice: &Parcel) {
        match notice.open() {
            Some(Notice::Comes(ip)) => _ = self.ip.set(ip),
            Some(Notice::Open) => {
                *self.may_open.lock() = true;
                self.told.notify_all();
            }
            None => {}
        }
    }

    fn obey(&self, _: &Guests, notice: &Parcel) {
        if let Some(Notice::Open) = notice.open() {
            self.open();
        }
    }

    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        if let Some(network) = self.network.get() {
            let (pids, images): (Vec<i32>, Vec<&ProcessImage>) = guests.iter().copied().unzip();
            *self.arrival.lock() = Some(Arrival::build(network, &pids, &images)?);
        }
        Ok(())
    }
}

impl OnHost {
    /// Gives the sandbox with this PID 1 the address, if its guests have one.
    pub fn furnish(&self, init: i32) -> anyhow::Result<()> {
        if let Some(&ip) = self.ip.get() {
            let _ = self.network.set(Arc::new(Network::furnish(init, ip)?));
        }
        Ok(())
    }

    pub fn is_there(&self) -> bool {
        self.ip.get().is_some()
    }

    /// Answers for the address as soon as home allows it, or leaves that to [`HostSide::obey`] after a while.
    pub fn await_open(&self) {
        if self.is_there() {
            self.told.wait_while_for(&mut self.may_open.lock(), |may_open| !*may_open, OPEN_LIMIT);
            self.open();
        }
    }

    fn open(&self) {
        let arrival = self.arrival.lock().take_if(|_| *self.may_open.lock());
        if let Some(Err(error)) = arrival.map(Arrival::open) {
            tracing::error!(%error, "a guest cannot be reached at its address");
        }
    }

    /// Closes the namespace of frozen guests, and puts their connections into the images.
    pub fn depart(&self, pids: &[i32], images: &mut [ProcessImage]) -> Result<(), MoveError> {
        *self.departure.lock() =
            self.network.get().map(|network| Departure::begin(network, pids, images)).transpose()?;
        Ok(())
    }

    /// Answers for the address again, as the guests stay.
    pub fn resume(&self) {
        if let Some(departure) = self.departure.lock().take() {
            departure.resume();
        }
    }

    /// Passes the packets of guests that have left to their next node.
    pub fn hand_over(&self) {
        if let Some(departure) = self.departure.lock().take() {
            departure.hand_over();
        }
    }

    /// Lets go of the address, as the stay is over. `is_cut`: home may soon grant it anew, so no closed socket goes on sending.
    pub fn end(&self, is_cut: bool) {
        *self.arrival.lock() = None;
        if let Some(Err(error)) = self.network.get().filter(|_| is_cut).map(|network| network.abandon()) {
            tracing::warn!(%error, "the address of a lost guest stays for a while");
        }
    }
}

/// The family and the protocol of the socket in a call's first argument.
fn socket_of(call: &Call) -> Option<[i32; 2]> {
    // Closing a copy of a file of home's may be a request that this process serves itself.
    (!descriptors::concerns_home(call)).then_some(())?;
    let copy = pidfd_getfd(table_of(call.tid).ok()?.as_fd(), call.args[0] as i32).ok()?;
    let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name).ok();
    Some([number(libc::SO_DOMAIN)?, number(libc::SO_PROTOCOL)?])
}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        self.ip.get()?;
        let [first, second, third, ..] = call.args;
        let is_native = match rule.what {
            What::Ioctl => {
                netdevice::is_plain(second as u32) || u64::from(second as u32) == libc::SIOCGIFCONF
            }
            What::Network if call.nr == libc::SYS_socket => matches!(
                [first as i32, third as i32],
                // The kernel refuses multipath TCP here, as it does at home.
                [libc::AF_NETLINK, libc::NETLINK_ROUTE]
                    | [libc::AF_INET | libc::AF_INET6, libc::IPPROTO_MPTCP]
            ),
            // A message to the socket's own peer is native in any job.
            What::Network if call.nr == libc::SYS_sendmsg && array_at(call, second) == Ok([0; 8]) => false,
            What::Accept => matches!(socket_of(call)?, [libc::AF_INET | libc::AF_INET6, _]),
            What::Network => match socket_of(call)? {
                [libc::AF_INET | libc::AF_INET6, _] if call.nr == libc::SYS_bind => {
                    let port =
                        array_at(call, second).map_or(0, |[_, _, high, low]| u16::from_be_bytes([high, low]));
                    if (1..FIRST_FREE_PORT).contains(&port) {
                        return Some(Verdict::Now(Outcome::Retreat(format!("bind to port {port}"))));
                    }
                    true
                }
                [libc::AF_INET | libc::AF_INET6, _] => true,
                [libc::AF_NETLINK, libc::NETLINK_ROUTE] => {
                    let is_short = call.nr == libc::SYS_sendto && List::LENGTHS.contains(&(third as usize));
                    is_short
                        && bytes_at(call, second, third as usize)
                            .is_ok_and(|message| List::of(&message).is_some())
                }
                _ => false,
            },
            _ => false,
        };
        is_native.then_some(Verdict::NATIVE)
    }
}
