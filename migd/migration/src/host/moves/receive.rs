//! The target's side of a move: makes a place, builds processes in it, and releases them at the commit.

use super::incoming::Incoming;
use super::incoming::file_sources::{ByPath, CommonFiles, InSandbox};
use super::incoming::files::{Program, enter_directory, note_directory};
use super::incoming::prepare::outlive_parent;
use super::mapped_rights;
use super::objects::{self, Known};
use crate::host::{Host, Next, STEP_LIMIT, hooks};
use crate::preflight;
use crate::resources::processes::cpu_time::CpuTime;
use crate::resources::sockets::{mirror_key, socket_handle};
use crate::resources::system::shield;
use crate::sandbox::{self, Sandbox};
use crate::stay::Event;
use crate::stay::guests::Guest;
use crate::stay::guests::stops::Stop;
use crate::stay::process_table::ProcessTable;
use crate::syscalls::{Supervisor, freezing, install};
use crate::transfer::commit::{Order, TargetAction, TargetEvent};
use crate::transfer::target::arrivals::Arrivals;
use crate::transfer::target::pull::Late;
use crate::transfer::target::{Filling, Pages, in_order, receive_objects};
use anyhow::{Context, bail};
use checkpoint::deputy::groups;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::stream::StreamReader;
use checkpoint::image::{Backing, FileKind, ProcessImage};
use checkpoint::inspect;
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::restore::prefill::Prefill;
use checkpoint::restore::{GUEST_CAPABILITIES, HomeVdso, RebuildOptions, reports};
use checkpoint::tracee::{Tracee, TraceeError};
use homefs::HostView;
use homefs::client::DiskCache;
use linux::control_groups::LimitedGroup;
use linux::fd::pidfd_open;
use linux::namespaces::UserMaps;
use linux::proc;
use linux::time_namespace::{Offsets, clocks_ns};
use linux::userfaultfd::Tracking;
use machine::process;
use net::mirror::host::Place;
use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use wire::link::ImageReader;
use wire::sandbox::{ProcessIds, Setup};
use wire::session::{StepKind, ToHome};

/// A sandbox that has no guests yet, and its `/dev/fuse`.
pub type Begun = (Sandbox, OwnedFd);

/// Begins to make a sandbox, beside everything else that the shepherd has to do before its first guest comes.
pub fn begin_sandbox() -> anyhow::Result<Begun> {
    let device = HostView::open_device().context("opening /dev/fuse")?;
    // `/proc/self/exe` is the program that runs here, whatever an upgrade has put in its place.
    let exe = Path::new("/proc/self/exe");
    let sandbox = Sandbox::begin(exe, device.try_clone()?).context("making the guest's place")?;
    Ok((sandbox, device))
}

/// Makes the place: namespaces of its own, with the home view mounted as root.
pub fn prepare(host: &mut Host) -> anyhow::Result<()> {
    if host.retained.kept.is_some() {
        // The guest comes back to the place where it was.
        host.stay.home.queue.reset();
        return Ok(());
    }
    let welcome = host.guests.welcome.clone().context("home has not said who comes")?;
    if let Some(sandbox) = &mut host.guests.sandbox {
        host.stay.home.queue.reset();
        return sandbox.settle(&welcome.setup).context("readying a vacant place");
    }
    let here = host.arrival.welcomed_ns;
    let (mut sandbox, device) = host.arrival.begun.take().context("there is no place")??;
    let (wire, hooks) = (Arc::clone(&host.stay.home), Arc::clone(&host.shared));
    let view = HostView::start(device, wire, hooks).context("serving /dev/fuse")?;
    if let Some(folder) = host.args.cache.clone().filter(|_| host.args.cache_bytes > 0) {
        let owner = (welcome.home.clone(), welcome.uid);
        view.set_cache(DiskCache { folder, limit: host.args.cache_bytes, owner });
    }
    view.set_write_lag(host.write_lag);
    let _ = host.stay.view.set(view);
    let own = Offsets::of(std::process::id() as i32).unwrap_or_default();
    let offset = |home: u64, here: u64| (home as i64).saturating_sub(here as i64);
    let setup = Setup {
        monotonic_offset_ns: offset(welcome.clocks_ns.0, here.0).saturating_add(own.monotonic_ns),
        boottime_offset_ns: offset(welcome.clocks_ns.1, here.1).saturating_add(own.boottime_ns),
        ..welcome.setup
    };
    host.arrival.clock_ahead_ns = offset(welcome.clocks_ns.0, here.0);
    sandbox.settle(&setup).context("making the guest's place")?;
    host.shared.resources.address.furnish(sandbox.init()).context("giving it its address")?;
    let has_address = host.shared.resources.address.is_there();
    let (home, underlay) = (hooks::way_home(&host.shared), host.stay.home.underlay);
    host.shared.resources.sockets.mirrors.set_place(Place {
        home,
        underlay,
        pid: sandbox.init(),
        has_address,
    });
    let group =
        LimitedGroup::make(welcome.limits, host.args.guest_group.as_deref(), &host.args.limited_group);
    sandbox.set_group(group.context("giving it the limits of its control group")?);
    let (verdict, mounts) = host.shared.resources.folders.accept(&welcome.folders, &host.args.shared);
    if let Some(user) = welcome.folders.user.filter(|_| !mounts.is_empty()) {
        sandbox.mount_folders(&verdict.used, user, &mounts).context("mounting shared folders")?;
    }
    if verdict.used.any_is_writable() {
        host.stay.view.get().inspect(|view| view.write_files_through());
    }
    host.stay.home.tell(&ToHome::Folders(verdict)).context("telling home of shared folders")?;
    if let Some(view) = host.stay.view.get() {
        sandbox.set_view(Arc::clone(view));
        view.follow_names(format!("/proc/{}/root", sandbox.init()).into(), setup.token);
    }
    if let Ok(at_home) = homefs::device_of(sandbox.init()) {
        // Asking for the names of the guests' files would ask home, a file at a time.
        inspect::files::serve(at_home);
        if let Err(error) = homefs::client::raise_read_ahead(at_home) {
            tracing::debug!(%error, "the read-ahead of a guest's files stays as it is");
        }
    }
    host.guests.sandbox = Some(sandbox);
    Ok(())
}

/// Makes the task of a process that comes alone, while it still runs at home.
fn make_early_task(host: &mut Host) -> anyhow::Result<()> {
    let comes_alone = std::mem::take(&mut host.arrival.comes_alone);
    if let (true, Some(sandbox), Some(welcome)) =
        (comes_alone, &mut host.guests.sandbox, &host.guests.welcome)
    {
        let ids = ProcessIds { ppid: 0, ..welcome.setup.root };
        let pids = sandbox.expect(&[ids]).context("starting the guest's process")?;
        host.arrival.early_task = pids.first().map(|&pid| (ids, pid));
    }
    Ok(())
}

/// Runs the target's state machine of [`crate::transfer::commit`] from this event on.
pub fn as_target(host: &mut Host, epoch: u64, event: TargetEvent) -> anyhow::Result<Next> {
    let (mut events, mut process_table) = (VecDeque::from([event]), ProcessTable::default());
    while let Some(event) = events.pop_front() {
        for action in host.arrival.target.step(event) {
            match action {
                TargetAction::MakePlace => {
                    events.push_back(match prepare(host).and_then(|()| make_early_task(host)) {
                        Ok(()) => TargetEvent::PlaceMade,
                        Err(error) => build_failed(host, &error),
                    })
                }
                TargetAction::TellPrepared => {
                    host.reply(epoch, StepKind::Prepared);
                    events.push_back(match rebuild(host, epoch) {
                        Ok(built) => {
                            host.arrival.built = built;
                            TargetEvent::Built
                        }
                        Err(error) => build_failed(host, &error),
                    });
                }
                TargetAction::TellReady => {
                    host.reply(epoch, StepKind::Ready);
                    // Home's verdict takes a round trip and a write.
                    process_table = fill_process_table(host);
                    events.push_back(TargetEvent::Order(await_verdict(host, epoch)));
                }
                TargetAction::Release => release(host, epoch, std::mem::take(&mut process_table))?,
                // Home was told a moment before.
                TargetAction::TellRunning => host.guests.tell_daemon("running"),
                TargetAction::TellFailed => host.fail(epoch, &anyhow::anyhow!(host.why.clone())),
                TargetAction::Suspend => host.guests.kill(None, libc::SIGSTOP),
                TargetAction::Discard => {
                    // The copy is not the process, or is not any more: it dies with its sandbox.
                    host.spare_mutexes();
                    for built in host.arrival.built.drain(..) {
                        built.tracee.into_tids();
                    }
                    return Ok(Next::End(host.why.clone()));
                }
                TargetAction::Ignore(event) => tracing::debug!(?event, "nothing follows from this"),
            }
        }
    }
    Ok(Next::Go)
}

fn fill_process_table(host: &Host) -> ProcessTable {
    let pids: Vec<i32> = host.arrival.built.iter().map(|built| built.tracee.pid()).collect();
    ProcessTable::of(host.guests.sandbox.as_ref().map_or(0, Sandbox::init), &pids, &host.guests.relations)
}

fn build_failed(host: &mut Host, error: &anyhow::Error) -> TargetEvent {
    host.why = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        // Some errors have their cause in their own text.
        if !host.why.ends_with(&cause) {
            host.why = format!("{}: {cause}", host.why);
        }
    }
    TargetEvent::BuildFailed
}

/// Waits for commit or abort. Before the commit, silence and a lost link count as an abort.
fn await_verdict(host: &mut Host, epoch: u64) -> Order {
    let deadline = Instant::now() + STEP_LIMIT;
    let verdict = host.await_step(epoch, Some(deadline), |step| match step {
        StepKind::Commit { deputies } => Some(deputies.clone()),
        _ => None,
    });
    match verdict {
        Ok(deputies) => {
            host.arrival.deputies = deputies;
            Order::Commit
        }
        Err(why) => {
            host.why = format!("the move was given up: {why}");
            Order::Abort
        }
    }
}

/// Lets the guests run, which is the last step that can fail. Home is told just before: whatever a guest
/// asks of home then comes behind that message on the link. If the link breaks in between, home has done
/// nothing for a copy that it takes for one that never ran.
fn release(host: &mut Host, epoch: u64, process_table: ProcessTable) -> anyhow::Result<()> {
    host.stay.view.get().inspect(|view| view.renew_changed_files());
    process::await_clock(host.arrival.seen_ns, || {
        clocks_ns().0.saturating_add_signed(host.arrival.clock_ahead_ns)
    });
    let deputies: HashMap<i32, bool> = std::mem::take(&mut host.arrival.deputies).into_iter().collect();
    // Deputies without a guest are those of children that ended just before the freeze. Home is told when they are taken in.
    host.guests
        .new_deputies
        .extend(deputies.keys().filter(|&&pid| host.arrival.built.iter().all(|built| built.inside != pid)));
    let known = host
        .arrival
        .built
        .iter()
        .filter_map(|built| Some((built.inside, (built.tracee.pid(), *deputies.get(&built.inside)?))));
    host.stay.guests.lock().extend(known);
    host.stay.leaving.store(false, Ordering::Release);
    *host.stay.process_table.lock() = process_table;
    host.guests.supervisors.clear();
    // All supervisors listen before the first guest can make a call.
    for built in &mut host.arrival.built {
        let (pid, inside) = (built.tracee.pid(), built.inside);
        let hooks = hooks::of_guest(&host.shared, inside, built.is_confined);
        host.guests.has_confined |= built.is_confined;
        host.shared.resources.each().for_each(|resource| resource.start(&hooks));
        let listener = built.listener.take().context("there is no filter to listen to")?;
        let supervisor = Supervisor::start(listener, pid, hooks, host.shared.resources.handlers())
            .context("supervising the guest")?;
        let pidfd = pidfd_open(pid).context("pidfd_open")?;
        let (top, stop, tracking) = (built.top, Stop::known_at_home(built.stopped_by), built.tracking.take());
        host.guests.supervisors.push(supervisor);
        // The others are local children here, as they were on their last host.
        if let Some(&forked) = deputies.get(&inside) {
            let guest = Guest { top, forked, stop, tracking, ..Guest::forked(pid, inside, pidfd) };
            host.guests.known.push(guest);
        }
    }
    freezing::admit_trackers(&host.guests.supervisors);
    // A guest that was here before had been frozen when it left.
    host.stay.thawed();
    host.stay.set_released(true);
    host.apply_patience();
    host.watch_shortage();
    host.reply(epoch, StepKind::Running);
    host.shared.resources.folders.begin(hooks::of_guest(&host.shared, 0, false));
    // Guests that run would keep the others from their last stop. An error comes again in the release.
    host.arrival.built.iter_mut().for_each(|built| _ = built.tracee.settle());
    host.shared.resources.address.await_open();
    // Children are released first, so that a parent that waits for one finds it at work.
    for built in std::mem::take(&mut host.arrival.built).into_iter().rev() {
        match built.tracee.release() {
            // The guest was killed just now.
            Ok(()) | Err(TraceeError::Died { .. }) => {}
            Err(error) => return Err(error).context("letting the guest run"),
        }
    }
    host.reports.cpu_time.tell(&host.stay);
    Ok(())
}

fn rebuild(host: &mut Host, epoch: u64) -> anyhow::Result<Vec<Built>> {
    host.stay.view.get().inspect(|view| view.forget_changed_files());
    let link = host.stay.home.link.get().context("no link")?.clone();
    let reader = ImageReader::new(link.clone(), Arc::clone(&host.stay.home.queue), epoch, STEP_LIMIT);
    let sender = host.stay.sender.clone();
    let late = Late::new(move |pulled| _ = sender.push(Event::Pulled(pulled)));
    let arrivals = Arrivals::start(reader).context("reading what comes")?;
    let sandbox = host.guests.sandbox.as_mut().context("no place was made")?;
    let welcome = host.guests.welcome.as_ref().context("home has not said who comes")?;
    let token = welcome.setup.token;
    // No thread that is made here gets so high a number.
    let holder_pid = welcome.setup.pid_max.min(process::pid_max()) - 1;
    let files = ByPath(host.stay.view.get().context("no place was made")?.clone());
    let mut incoming =
        Incoming::new(host.stay.home.page_streams.inbound(epoch), (link, epoch), late, welcome, files);
    incoming.left_at_home = Arc::clone(&host.stay.left_at_home);
    if let Some((ids, pid)) = host.arrival.early_task.take() {
        incoming.announced = vec![ids];
        incoming.tasks.pids.insert(ids.pid, pid);
        incoming.tasks.traced(ids.pid, std::iter::empty())?;
    }
    let reader = incoming.receive(sandbox, &arrivals, host.retained.kept.take(), holder_pid)?;
    incoming.memory.pages.inbound.close_shared();
    host.retained.memory_holder = incoming.memory_holder.take();
    host.stay.lacks_memory.store(!incoming.late.pages.is_empty(), Ordering::Release);
    if !incoming.late.pages.is_empty() {
        let page_stream = host.stay.home.page_streams.asking(epoch, false);
        incoming.late.begin(page_stream).context("making ready for memory that comes late")?;
    }
    let mut stream = StreamReader::new(reader).context("receiving the image")?;
    let mut images = stream.states().context("receiving the states")?;
    // Another host does not know where its guests go.
    host.arrival.blockers = preflight::blockers_for_hosts(&images);
    host.arrival.blockers.extend(
        host.shared.resources.each().flat_map(|resource| resource.admit(&host.args.name, &mut images)),
    );
    if !host.arrival.blockers.is_empty() {
        bail!("its processes have something that can only go home");
    }
    if !images.iter().all(brings_nothing) {
        host.stay.home.forgo_reuse();
    }
    anyhow::ensure!(incoming.tasks.files.0.settle_names(), "the kernel keeps old names of files");
    host.arrival.seen_ns = images.iter().map(|image| image.misc.clocks_ns.0).max().unwrap_or(0);
    for image in &images {
        host.guests.relations.insert(image.pid, (image.pgid, image.sid));
        let vdso = image.mm.vmas.iter().find(|vma| vma.backing == Backing::Vdso);
        host.origin.vdsos.extend(vdso.map(|vma| (vma.start, HomeVdso::of(image))));
        let zombies = image.zombies.iter().map(|zombie| (zombie.pid, (zombie.pgid, zombie.sid)));
        host.guests.relations.extend(zombies);
    }
    let objects = receive_objects(&mut stream, &incoming.memory.pages.inbound.intake, &mut objects::give)
        .context("receiving what they share")?;
    host.origin.objects = Known::of(&objects).context("looking at what they share")?;
    host.shared.resources.system.name_terminals(sandbox, &images).context("naming its terminals")?;
    let mirrors = host.shared.resources.sockets.make_mirrors(&mut images)?;
    let given = objects.files().map(|(image, file)| (image.key, file.as_fd()));
    let given: Vec<(ObjectKey, BorrowedFd<'_>)> =
        given.chain(mirrors.iter().map(|(handle, mirror)| (mirror_key(*handle), mirror.as_fd()))).collect();
    let numbers = sandbox.give(&given).context("handing on what they share")?;
    // PID 1 has them now, and the pump closes each when it is complete.
    drop(mirrors);
    let numbers = objects.files().map(|(_, file)| file.as_raw_fd()).zip(numbers).collect();
    let is_new = |image: &ProcessImage| !incoming.tasks.pids.contains_key(&image.pid);
    let makes_children = images.iter().any(|image| is_new(image) || !image.zombies.is_empty());
    // Dropping the tracees on an error would let them go. Here they stay, and die with their sandbox.
    let mut family = UnstartedTasks(Vec::with_capacity(images.len()));
    let mut programs = vec![Program::Unknown; images.len()];
    let same_cpu;
    let pids = if incoming.has_all_tasks(&images) {
        family.0.extend(images.iter().filter_map(|image| incoming.tasks.tracees.remove(&image.pid)));
        if family.0.len() != images.len() {
            bail!("the image has a process twice");
        }
        same_cpu = incoming.same_cpu(&images, family.0.iter().map(Tracee::pid));
        programs = incoming.complete_tasks(sandbox, &mut family.0, &images)?;
        Vec::new()
    } else if incoming.is_back || incoming.as_announced {
        bail!("the image has other processes than were announced");
    } else {
        incoming.let_run(&images, makes_children)?;
        let pids = sandbox.spawn(&images).context("starting the guests' processes")?;
        same_cpu = incoming.same_cpu(&images, pids.iter().copied());
        pids
    };
    for (image, pid) in images.iter().zip(pids) {
        let mut tracee = Tracee::freeze(pid).context("adopting a guest's process")?;
        let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        tracee.install_stub(&avoid).context("mapping the stub")?;
        outlive_parent(&mut tracee)?;
        if makes_children {
            incoming.memory.after_forks(image.pid, &mut tracee).context("readying a guest")?;
        }
        family.0.push(tracee);
    }
    if !incoming.as_announced {
        let mut guests: Vec<_> =
            images.iter().map(|image| incoming.ids_of(image)).zip(&mut family.0).collect();
        sandbox::join_groups(&mut guests);
        for (image, tracee) in images.iter().zip(&mut family.0) {
            groups::put_zombies(tracee, &image.zombies).context("readying a guest's ended children")?;
        }
    }
    for (image, tracee) in images.iter_mut().zip(&mut family.0) {
        // A process that was not seen frozen may have gone elsewhere since its task entered a directory.
        let known = incoming
            .prepared
            .get(&image.pid)
            .filter(|_| incoming.as_announced)
            .and_then(|task| task.directory);
        if known.map_or_else(|| enter_directory(tracee, image.pid, &token), Ok)? {
            note_directory(image, tracee, &token)?;
        }
    }
    let (helper, common) = (sandbox.helper(), CommonFiles::of(sandbox, images.len()));
    let mut files =
        InSandbox { by_path: incoming.tasks.files.clone(), objects: &objects, numbers, helper, common };
    let users =
        welcome.setup.users.as_ref().map(UserMaps::make).transpose().context("making its user namespace")?;
    host.origin.users = users
        .as_ref()
        .map(|file| proc::link(std::process::id() as i32, &format!("fd/{}", file.as_raw_fd())))
        .transpose()?;
    let mut filled = Vec::with_capacity(images.len());
    let mut next = Some(0);
    while let Some(who) = next {
        let parent = images[..who].iter().position(|image| image.pid == images[who].ppid);
        let parent = parent.map(|up| family.0[up].pid());
        let prefill = incoming.memory.take(images[who].pid);
        // Memory that comes late is registered with another userfaultfd, so writes to it cannot be tracked.
        let is_whole = !incoming.late.pages.contains_key(&images[who].pid);
        let tracking = prefill.as_ref().filter(|_| is_whole).and_then(Prefill::tracking);
        let listener = incoming.prepared.remove(&images[who].pid).and_then(|task| task.listener);
        let (listener, then) = fill(
            &images[who],
            &mut family.0[who],
            (prefill, programs[who], listener),
            (parent, users.as_ref().map(AsFd::as_fd)),
            &mut files,
            &mut stream,
            &mut incoming,
        )
        .with_context(|| format!("rebuilding process {}", images[who].pid))?;
        filled.push((listener, tracking));
        next = in_order(then, who, images.len())?;
    }
    for (image, tracee) in images.iter().zip(&mut family.0) {
        reports::take_stops(tracee, image.pid, &images).context("taking the reports of stops")?;
    }
    let pids: Vec<i32> = family.0.iter().map(Tracee::pid).collect();
    checkpoint::restore::watch_closed(&images, &pids).context("completing their epolls")?;
    mapped_rights::check(&family.0, &images, &token)?;
    objects.seal().context("sealing what they share")?.keep();
    sandbox.let_go().context("letting go of what they share")?;
    let mut vmas = images.iter().flat_map(|image| &image.mm.vmas);
    if vmas.any(|vma| named_and_written(vma).is_some()) {
        sandbox.write_back().context("seeing to mapped files")?;
    }
    drop(same_cpu);
    host.shared.resources.sockets.connect_mirrors()?;
    let arrived: Vec<_> = family.0.iter().map(Tracee::process).zip(&images).collect();
    host.shared.resources.each().try_for_each(|resource| resource.arrive(&arrived))?;
    host.reports.cpu_time = CpuTime::of(&family.0, &images);
    let tracees = std::mem::take(&mut family.0);
    let built = tracees.into_iter().zip(filled).zip(&images);
    Ok(built
        .map(|((tracee, (listener, tracking)), image)| Built {
            tracee,
            listener: Some(listener),
            tracking,
            inside: image.pid,
            top: image.ppid == 0,
            is_confined: image.supplement.is_confined,
            stopped_by: image.signals.stopped_by,
        })
        .collect())
}

/// A process that is built, and has not run yet.
pub struct Built {
    tracee: Tracee,
    listener: Option<OwnedFd>,
    /// Tracks writes, as the pages are armed since they were made.
    tracking: Option<Tracking>,
    inside: i32,
    top: bool,
    is_confined: bool,
    stopped_by: Option<u8>,
}

/// Processes that must not run. When dropped, they stay as they are, and end with their sandbox.
struct UnstartedTasks(Vec<Tracee>);

impl Drop for UnstartedTasks {
    fn drop(&mut self) {
        for tracee in self.0.drain(..) {
            tracee.into_tids();
        }
    }
}

/// Fills one process with what comes. `listener`: that of its filter, if the filter is installed already. `users`: its user namespace.
/// Returns the listener of the filter, and the index of the next process.
fn fill(
    image: &ProcessImage,
    tracee: &mut Tracee,
    (prefill, program, listener): (Option<Prefill>, Program, Option<OwnedFd>),
    (parent, users): (Option<i32>, Option<BorrowedFd<'_>>),
    files: &mut InSandbox<'_>,
    stream: &mut StreamReader<ImageReader>,
    incoming: &mut Incoming,
) -> anyhow::Result<(OwnedFd, Option<usize>)> {
    reports::continue_again(tracee, image).context("renewing what its parent is to hear")?;
    // A returning guest has the memory of its program already.
    let exe = !incoming.is_back && program != Program::IsSet;
    let pdeathsig = image.ppid != 0;
    let credentials = Some(GUEST_CAPABILITIES | image.creds.caps[4] & shield::CAPABILITY);
    let filling = Filling {
        options: RebuildOptions { exe, pdeathsig, credentials, ..RebuildOptions::guest() },
        prefill,
        inherited_memory: incoming.memory.inherited_memories.remove(&image.pid),
        parent,
    };
    // If home calls the move off, the stream ends.
    let (mut rebuild, next) =
        filling.fill(tracee, image, files, stream, &incoming.memory.pages.inbound.intake, &|| Ok(()))?;
    if let Program::Open(program) = program {
        rebuild.set_program(program);
    }
    let Pages { inbound, round, .. } = &incoming.memory.pages;
    // No watchdog is needed: all guests end with this shepherd.
    let witness = Box::new(|_: BorrowedFd<'_>| {});
    let late = incoming.late.attend(image.pid, rebuild.tracee(), &image.mm.vmas, (inbound, *round), witness);
    late.context("making ready for memory that comes late")?;
    // Threads are made before the filter is installed, as all of them are to have it.
    match users {
        Some(namespace) => {
            rebuild.enter_users(namespace).context("entering its user namespace")?;
            let tids: Vec<i32> = image.threads.iter().map(|thread| thread.tid).collect();
            checkpoint::deputy::reconcile_threads(rebuild.tracee(), &tids).context("making its threads")?;
        }
        None => rebuild.make_threads().context("making its threads")?,
    }
    let left = incoming.left_at_home.lock().clone();
    let listener = match listener {
        Some(_) if image.supplement.is_confined => bail!("it has a filter that does not keep its sandbox"),
        Some(listener) => listener,
        None => {
            let install =
                if image.supplement.is_confined { install::install_confined } else { install::install };
            install(rebuild.tracee(), &incoming.ids_of(image), &left).context("installing the filter")?
        }
    };
    checkpoint::deputy::copy_locks(rebuild.tracee(), &image.files).context("taking its locks")?;
    rebuild.finish().context("rebuilding its state")?;
    Ok((listener, next))
}

/// Whether a process comes without sockets and locks, which home would hold for it.
fn brings_nothing(image: &ProcessImage) -> bool {
    image.files.files.iter().all(|file| {
        file.kind != FileKind::MovingSocket && socket_handle(file).is_none() && file.locks.is_empty()
    })
}
