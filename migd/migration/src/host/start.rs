//! The start of a host shepherd, and its end.

use super::wiring::{Sink, Wiring};
use super::{Event, Host, HostArgs, SESSION_FD, SILENCE_LIMIT, objects, receive};
use crate::commit::{Source, Target};
use crate::inbox::Inbox;
use crate::messages::control::HostEvent;
use crate::messages::control_socket::ControlServer;
use crate::room::Room;
use crate::transport::link::Link;
use crate::transport::page_streams::arrivals::{self, Lanes};
use api::move_options::Manner;
use checkpoint::image::MmImage;
use checkpoint::tracee::Pause;
use cluster_key::ClusterKey;
use linux::wait;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicI32};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Descriptors for which there is room from the start: several for each guest, and one for each local copy of a file.
const DESCRIPTORS: u64 = 2048;

/// Runs the host shepherd until its work is done.
pub fn main(args: HostArgs) -> anyhow::Result<()> {
    homefs::keep_digests_in(crate::files::digests(&args.control));
    let inbox = Inbox::new()?;
    // A guest's thread stops for a moment at each stat(2), which is to cause no SIGCHLD.
    wait::hear_ends_only()?;
    let connection = connection()?;
    let begun = receive::begin_house();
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
    let lanes = Lanes::listen(&arrivals::path(&args.control), key.server_config()?)?;
    let wiring = Arc::new_cyclic(|itself| Wiring {
        itself: itself.clone(),
        lanes,
        link: OnceLock::new(),
        view: OnceLock::new(),
        queue: Arc::default(),
        credits: Arc::default(),
        sender: inbox.sender(),
        freezing: AtomicBool::new(false),
        frozen_alone: AtomicI32::new(0),
        released: AtomicBool::new(false),
        guests: Mutex::default(),
        adaptation: Mutex::default(),
        serves_start_times: Default::default(),
        may_stay: AtomicBool::new(false),
        staff: Mutex::default(),
        left_at_home: Arc::default(),
        shared_files: Default::default(),
        leased_files: Default::default(),
        pause: Default::default(),
        was_welcomed: AtomicBool::new(false),
        lacks_memory: AtomicBool::new(false),
        has_mapped: AtomicBool::new(false),
        leaving: AtomicBool::new(false),
        questions: Mutex::default(),
        no_terminals: Mutex::default(),
        handles: Default::default(),
        own_locks: Arc::default(),
        affinities: Default::default(),
        own_addresses: Default::default(),
        shortage: Mutex::default(),
        is_out_of_memory: AtomicBool::new(false),
    });
    let stream = std::net::TcpStream::from(connection);
    let sink = Box::new(Sink(Arc::clone(&wiring)));
    let link = Link::accept(stream, key.server_config()?, SILENCE_LIMIT, sink)?;
    let _ = wiring.lanes.link.set(link.clone());
    let _ = wiring.link.set(link.clone());
    let control_path = args.control.clone();
    let mut host = Host { begun: Some(begun), ..Host::new(args, inbox, wiring, control) };
    let mut detail = host.run()?;
    while host.is_vacated && !host.is_cut {
        host = host.into_vacant()?;
        detail = host.run()?;
    }
    host.control.send(&HostEvent::Gone { detail });
    host.control.flush();
    if let Some(house) = host.house.as_ref().filter(|_| host.is_cut) {
        // Guests that wait for home end when they have an answer.
        house.end_by_force();
        host.wiring.view.get().inspect(|view| view.stop());
        host.pause.end(|_| false);
    }
    drop(host.house.take());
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

impl Host {
    /// A host without a house or guests.
    pub(super) fn new(
        args: HostArgs,
        inbox: Inbox<Event>,
        wiring: Arc<Wiring>,
        control: ControlServer<HostEvent>,
    ) -> Host {
        Host {
            args,
            inbox,
            wiring,
            control,
            welcome: None,
            comes_alone: false,
            early_task: None,
            welcomed_ns: (0, 0),
            house: None,
            begun: None,
            clock_ahead_ns: 0,
            seen_ns: 0,
            guests: Vec::new(),
            natives: HashMap::new(),
            told_ms: HashMap::new(),
            tops: Vec::new(),
            appearances: HashMap::new(),
            telling: None,
            named: HashMap::new(),
            new_deputies: Vec::new(),
            supervisors: Vec::new(),
            has_confined: false,
            released: false,
            deputies: Vec::new(),
            built: Vec::new(),
            leaving: None,
            manner: Manner::default(),
            known: Vec::new(),
            backlog_move: None,
            move_home: None,
            stops_asked: 0,
            backlog: Default::default(),
            pulled: None,
            standing: None,
            keeper: None,
            dismissed: Default::default(),
            ending: None,
            may_come_back: false,
            mm: MmImage::default(),
            kept: None,
            room: Room::default(),
            joined: None,
            common_pages: Default::default(),
            relations: HashMap::new(),
            vdsos: HashMap::new(),
            objects: objects::Known::default(),
            target: Target::default(),
            source: Source::default(),
            why: String::new(),
            blockers: Vec::new(),
            is_cut: false,
            last_stat: Instant::now(),
            continued: None,
            cpu_time: Default::default(),
            patience: SILENCE_LIMIT,
            write_lag: homefs::client::WRITE_LAG,
            restarts: false,
            pause: Pause::default(),
            series: None,
            is_checkpointing: false,
            is_vacated: false,
        }
    }
}
