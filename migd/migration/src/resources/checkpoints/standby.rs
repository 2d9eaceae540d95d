//! The standby: a process that starts a job again whose home shepherd was killed while the job was away.
//!
//! The standby is a copy of the shepherd from before its first thread, and the two have one table of descriptors. So
//! the job's pipes, pins and journal outlive the shepherd without being passed on. The shepherd's restart state says which
//! descriptor is what. It is replaced before any descriptor that it names is closed.

use super::pins::Pins;
use super::{Checkpoints, Point};
use crate::job::deputies::{Away, Carried, Member};
use crate::job::host_link::HostLink;
use crate::job::top::Top;
use crate::job::{HomeArgs, Job, Place, record};
use crate::title;
use crate::transfer::commit::fencing;
use anyhow::Context;
use checkpoint::deputy::{self, Deputy, Locks, SigInfo};
use checkpoint::image::stream::StreamReader;
use checkpoint::image::{ProcessImage, codec};
use checkpoint::series::Chain;
use checkpoint::series::journal::Journal;
use checkpoint::series::store::{Checkpoint, Manifest, PartEntry};
use checkpoint::tracee::{Recovered, Tracee, TraceeError, recover};
use cluster_key::ClusterKey;
use homefs::HomeView;
use linux::fork::{Side, exit_now, fork};
use linux::proc::status::Status;
use linux::recorder::Recorder;
use linux::{fd, proc, wait};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;
use wire::control::Plan;

/// The name of the process. It is not the daemon's, so that the standby survives when all processes of that name are
/// killed.
pub const NAME: &CStr = c"mosstandby";

/// All that a restart needs. `P`: the pins, or a reference to them.
#[derive(Serialize, Deserialize)]
struct RestartState<P> {
    epoch: u64,
    token: [u8; 16],
    journal: RawFd,
    parts: Vec<(PartEntry, RawFd)>,
    pins: P,
    held: BTreeMap<u64, RawFd>,
    signals: Vec<(u64, i32, Vec<u8>)>,
    plan: Option<Plan>,
    folder: OsString,
    /// The manifest, in JSON.
    manifest: Vec<u8>,
}

/// The shepherd's handle of its standby. The standby ends when this is dropped.
pub struct Standby {
    pid: i32,
    restart_state: File,
    /// The recorder of the job's pipes.
    pub recorder: Option<Arc<Mutex<Recorder>>>,
}

/// The things that a standby has got from its dead shepherd.
pub struct Leftovers {
    restart_state: Vec<u8>,
    recorder: Option<Recorder>,
    descriptors: BTreeMap<RawFd, OwnedFd>,
}

/// The state that a standby needs to start the job again.
pub struct Succession {
    /// The reason for the restart.
    pub detail: String,
    pub changes: io::Result<Journal>,
    /// The descriptors that the journal names by their numbers. They stay open until the changes are taken back.
    _places: BTreeMap<RawFd, OwnedFd>,
}

/// The part that a process has after [`start`].
pub enum Role {
    Shepherd(Standby),
    Successor(Box<Leftovers>),
}

/// Makes a standby, in which this returns only if there is a job to be started again. The caller must have one thread.
pub fn start(args: &HomeArgs) -> io::Result<Role> {
    let mut restart_state = File::from(memfd_create("brief", MFdFlags::MFD_CLOEXEC)?);
    let shepherd = fd::pidfd_open(std::process::id() as i32)?;
    let recorder = Recorder::new().inspect_err(|error| tracing::debug!(%error, "no recorder of pipes")).ok();
    let own = open_descriptors();
    if let Side::Parent(pid) = linux::next_pid::unchosen_sharing(|| fork(libc::CLONE_FILES, None))? {
        // The standby waits with this descriptor.
        std::mem::forget(shepherd);
        return Ok(Role::Shepherd(Standby {
            pid,
            restart_state,
            recorder: recorder.map(Mutex::new).map(Arc::new),
        }));
    }
    let _ = nix::sys::prctl::set_name(NAME);
    let _ = title::set(&[&NAME.to_string_lossy(), &args.pid.to_string()]);
    while poll(&mut [PollFd::new(shepherd.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).is_err() {}
    let mut bytes = Vec::new();
    let is_updated = restart_state
        .rewind()
        .and_then(|()| restart_state.read_to_end(&mut bytes))
        .is_ok_and(|length| length > 0);
    // The daemon sees to processes that are whole, or were being filled.
    let is_away =
        record::read(&args.record).is_some_and(|record| record.node != args.name && !record.refilling);
    if !(is_updated && is_away) {
        exit_now(0);
    }
    let descriptors =
        (&open_descriptors() - &own).into_iter().map(|number| (number, fd::own(number))).collect();
    Ok(Role::Successor(Box::new(Leftovers { restart_state: bytes, recorder, descriptors })))
}

fn open_descriptors() -> BTreeSet<RawFd> {
    let mut all = proc::fds(std::process::id() as i32);
    // One of them was that of the list.
    all.retain(|&number| proc::link(std::process::id() as i32, &format!("fd/{number}")).is_ok());
    all
}

impl Standby {
    /// Replaces the restart state in one step.
    fn tell(&self, restart_state: &RestartState<&Pins>) -> anyhow::Result<()> {
        let mut new = File::from(memfd_create("brief", MFdFlags::MFD_CLOEXEC)?);
        new.write_all(&codec::encode(restart_state)?)?;
        Ok(linux::close_range::place(new.as_raw_fd(), self.restart_state.as_raw_fd(), true)?)
    }

    /// Takes the restart state back: the standby does nothing if the shepherd dies.
    pub fn withdraw(&self) {
        if self.restart_state.set_len(0).is_err() {
            let _ = wait::kill(self.pid, libc::SIGKILL);
        }
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Unwinding would close the descriptors that the standby needs.
            exit_now(101);
        }
        let _ = wait::kill(self.pid, libc::SIGKILL).and_then(|()| wait::child(self.pid));
    }
}

impl Checkpoints {
    /// Tells the standby the present state. `but`: handles whose files are about to be closed.
    pub fn update_standby(&self, job: &Job, but: &[u64]) {
        let Some(standby) = &self.standby else { return };
        let (Some(point), Some(last), Place::Away(_)) = (&self.point, &self.last, &job.place) else {
            return standby.withdraw();
        };
        let mut held = self.closes.held.numbers();
        held.retain(|handle, _| !but.contains(handle));
        let restart_state = RestartState {
            epoch: point.epoch,
            token: job.token,
            journal: point.journal,
            parts: point.chain.0.iter().map(|(entry, file)| (entry.clone(), file.as_raw_fd())).collect(),
            pins: &point.pins,
            held,
            signals: self.signals.iter().map(|(epoch, pid, info)| (*epoch, *pid, info.to_vec())).collect(),
            plan: job.plan.as_ref().map(|(plan, _)| plan.clone()),
            folder: last.folder.clone().into(),
            manifest: serde_json::to_vec(&last.manifest).unwrap_or_default(),
        };
        if let Err(error) = standby.tell(&restart_state) {
            tracing::warn!(%error, "the job would be lost with its shepherd until its next checkpoint");
            standby.withdraw();
        }
    }

    /// Takes over the deputies and the checkpoint of a dead shepherd. After an error, the daemon ends what is left of the
    /// job.
    pub fn succeed(
        &mut self,
        job: &mut Job,
        key: &ClusterKey,
        leftovers: Leftovers,
    ) -> anyhow::Result<Succession> {
        tracing::error!(pid = job.args.pid, "its shepherd has died, and the standby takes over");
        let Leftovers { restart_state, mut recorder, mut descriptors } = leftovers;
        let RestartState::<Pins> {
            epoch,
            token,
            journal,
            parts,
            pins,
            held,
            signals,
            plan,
            folder,
            manifest,
        } = codec::decode(&restart_state)?;
        let mut take = |number: RawFd| {
            descriptors.remove(&number).context("a descriptor of the restart state is closed")
        };
        let parts = parts.into_iter().map(|(entry, number)| Ok((entry, Arc::new(File::from(take(number)?)))));
        let chain = Chain(parts.collect::<anyhow::Result<_>>()?);
        for (handle, number) in held {
            self.closes.held.insert(handle, take(number)?);
        }
        pins.find_locked(&self.closes.held, &mut descriptors);
        let changes = Journal::of_writer(journal, self.secret, epoch).and_then(|mut changes| {
            let last = recorder.as_mut().and_then(Recorder::last);
            last.map_or(Ok(()), |(label, bytes)| changes.add_recorded(label, bytes)).map(|()| changes)
        });
        let needed = changes.as_ref().map(Journal::descriptors).unwrap_or_default();
        // This closes the links too. A host that does not hear of that pauses its guests, and no shepherd can ever wake
        // them.
        descriptors.retain(|number, _| needed.contains(number));
        std::thread::sleep(fencing::at_home(fencing::PAUSE_AFTER));

        let record = record::read(&job.args.record).context("its record is gone")?;
        let images = StreamReader::new(chain.as_taken()?)?.states()?;
        job.top = Top::join(job.args.pid)?;
        let numbers = job.top.numbers.clone();
        let adopt = |&pid: &i32| {
            let inner = numbers.inner(pid)?;
            let adopted = adopt(pid, images.iter().find(|image| image.pid == inner).unwrap_or(&images[0]));
            adopted.inspect_err(|error| tracing::debug!(pid, %error, "no deputy")).ok().flatten()
        };
        let members: Vec<Member> = record.pids.iter().filter_map(adopt).collect();
        let first = members.first().map(|member| member.deputy.pid()).context("it has ended")?;
        let view = view_for(first, &members, token)?;
        view.number_handles_above(pins.last_handle());
        let host = HostLink::gone(&record.node, key)?;
        let (family, objects) =
            (record.pids.iter().filter_map(|&pid| numbers.inner(pid)).collect(), Default::default());
        job.place = Place::Away(Box::new(Away { host, members, family, numbers, objects, rest: None }));
        (job.view, job.token) = (Some(view), token);
        job.set_pids(record.pids);
        job.epoch = record.epoch.max(epoch);

        plan.into_iter().for_each(|plan| job.set_plan(plan, Duration::ZERO));
        let manifest: Manifest = serde_json::from_slice(&manifest)?;
        self.last = Some(Checkpoint { folder: folder.into(), manifest });
        let signal = |(epoch, pid, info): (_, _, Vec<u8>)| Some((epoch, pid, SigInfo::try_from(info).ok()?));
        self.signals = signals.into_iter().filter_map(signal).collect();
        self.point = Some(Point { epoch, chain, pins, journal });
        let detail = format!("its home shepherd has died while it ran on {}", record.node);
        Ok(Succession { detail, changes, _places: descriptors })
    }
}

/// Traces a deputy of the dead shepherd's. `None`: the process is none.
fn adopt(pid: i32, image: &ProcessImage) -> Result<Option<Member>, TraceeError> {
    if recover(pid)? != Recovered::Parked {
        return Ok(None);
    }
    let mut tracee = Tracee::freeze(pid)?;
    let caught = deputy::take_slot(&mut tracee)?.into_iter().collect();
    // A socket may have an address that the job needs again. The user is told through descriptor 2.
    let is_socket =
        |fd: &i32| proc::link(pid, &format!("fd/{fd}")).is_ok_and(|link| link.starts_with(b"socket:"));
    let (sockets, others): (BTreeSet<i32>, _) =
        proc::fds(pid).into_iter().partition(|fd| *fd != libc::STDERR_FILENO && is_socket(fd));
    if !sockets.is_empty() {
        deputy::install_fds(&mut tracee, &others, &[])?;
    }
    let locks = Locks::of(pid, &others);
    let locked = others.into_iter().filter(|&fd| locks.are_through(fd)).collect();
    let stopping = tracee.group_stop();
    let deputy = Deputy::park_prefilled(tracee, caught)?;
    // Nothing is known of what the deputy has kept of its process, as if that were forked away.
    Ok(Some(Member {
        stopping,
        ..Member::new(deputy, image.clone(), Carried { locked, ..Carried::default() }, true)
    }))
}

/// A view that acts for the users of these deputies.
fn view_for(first: i32, members: &[Member], token: [u8; 16]) -> io::Result<Arc<HomeView>> {
    let root = File::options().read(true).custom_flags(libc::O_PATH).open(format!("/proc/{first}/root"))?;
    let view = HomeView::of_process(first, root.into(), token)?;
    view.set_deputy(first)?;
    let pids = std::iter::once(first).chain(members.iter().map(|member| member.deputy.pid()));
    let all: Vec<_> = pids.filter_map(|pid| Status::read(pid).ok()?.credentials(0)).collect();
    view.set_rights(all.iter().map(linux::rights::Rights::of));
    Ok(view)
}
