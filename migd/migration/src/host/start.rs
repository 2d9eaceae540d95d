//! The start of a host shepherd, and its end.

use super::hooks::Shared;
use super::moves::receive;
use super::sink::Sink;
use super::{Host, HostArgs, SESSION_FD, SILENCE_LIMIT};
use crate::inbox::Inbox;
use crate::stay::home_link::HomeLink;
use crate::stay::{Event, Stay};
use cluster_key::ClusterKey;
use linux::wait;
use machine::files;
use net::mirror::Underlay;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use wire::control::HostEvent;
use wire::control_socket::ControlServer;
use wire::link::Link;
use wire::page_streams::arrivals::{self, PageStreams};

/// Descriptors for which there is room from the start: several for each guest, and one for each local copy of a file.
const DESCRIPTORS: u64 = 2048;

/// Runs the host shepherd until its work is done.
pub fn main(args: HostArgs) -> anyhow::Result<()> {
    homefs::keep_digests_in(files::digests(&args.control));
    let inbox = Inbox::new()?;
    // A guest's thread stops for a moment at each stat(2), which is to cause no SIGCHLD.
    wait::hear_ends_only()?;
    let connection = connection()?;
    let begun = receive::begin_sandbox();
    homefs::reserve_descriptors(DESCRIPTORS);
    // The first attachment on a machine takes some milliseconds.
    linux::threads::spawn("recorder", || {
        if let Err(errno) = linux::bpf::interrupted::record() {
            tracing::debug!(%errno, "calls of syscall(3) that a signal meets may fail with EINTR");
        }
    })?;
    let orders = inbox.sender();
    let control = ControlServer::start(&args.control, move |order| {
        orders.push(Event::Order(order));
    })?;
    let key = ClusterKey::load(&args.key)?;
    // The socket must exist before home can know that this shepherd is there.
    let page_streams = PageStreams::listen(&arrivals::path(&args.control), key.server_config()?)?;
    let stream = std::net::TcpStream::from(connection);
    let own = stream.local_addr().map(|own| SocketAddr::new(own.ip().to_canonical(), own.port()))?;
    let underlay = Underlay { own, is_trusted: args.trusted_network };
    let stay = Arc::new(Stay::new(HomeLink::new(page_streams, underlay), inbox.sender(), control));
    let shared = Shared::new(Arc::clone(&stay));
    let sink = Box::new(Sink(Arc::clone(&shared)));
    let link = Link::accept(stream, key.server_config()?, SILENCE_LIMIT, sink)?;
    let _ = stay.home.page_streams.link.set(link.clone());
    let _ = stay.home.link.set(link.clone());
    let control_path = args.control.clone();
    let mut host = Host::new(args, inbox, shared);
    host.arrival.begun = Some(begun);
    let mut detail = host.run()?;
    while host.is_vacated && !host.is_cut {
        host = host.into_vacant()?;
        detail = host.run()?;
    }
    host.shared.resources.address.end(host.is_cut);
    host.stay.daemon.send(&HostEvent::Gone { detail });
    host.stay.daemon.flush();
    if let Some(sandbox) = host.guests.sandbox.as_ref().filter(|_| host.is_cut) {
        // Guests that wait for home end when they have an answer.
        sandbox.end_by_force();
        host.stay.view.get().inspect(|view| view.stop());
        host.guests.pause.end(|_| false);
    }
    drop(host.guests.sandbox.take());
    link.close();
    // Home must have read how the guests ended.
    link.await_end(host.patience);
    let _ = std::fs::remove_file(arrivals::path(&control_path));
    let _ = std::fs::remove_file(control_path);
    Ok(())
}

/// The connection that the daemon has accepted for this shepherd. Programs that the shepherd starts do not get it.
fn connection() -> io::Result<OwnedFd> {
    let connection = linux::fd::own(SESSION_FD);
    fcntl(&connection, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    Ok(connection)
}
