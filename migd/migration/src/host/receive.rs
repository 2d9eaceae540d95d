//! The target's side of a move: makes a place, builds processes in it, and releases them at the commit.

use super::coming::Coming;
use super::file_sources::{ByPath, CommonFiles, InHouse};
use super::files::{Program, enter_directory, note_directory};
use super::natives::Staff;
use super::objects::{self, Known};
use super::stops::Stop;
use super::{Event, Guest, Host, Next, STEP_LIMIT};
use crate::commit::{Order, TargetAction, TargetEvent};
use crate::messages::session::StepKind;
use crate::preflight;
use crate::sandbox::{self, GuestHouse, Kin, Setup};
use crate::syscalls::{self, Supervisor};
use crate::target::arrivals::Arrivals;
use crate::target::pull::Late;
use crate::target::{Filling, Pages, in_order, receive_objects};
use crate::transport::link::ImageReader;
use anyhow::{Context, bail};
use checkpoint::deputy::groups;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::stream::StreamReader;
use checkpoint::image::{Backing, ProcessImage};
use checkpoint::inspect;
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::restore::prefill::Prefill;
use checkpoint::restore::reports;
use checkpoint::restore::{GUEST_CAPABILITIES, NativeVdso, RebuildOptions};
use checkpoint::tracee::{Tracee, TraceeError};
use homefs::client::DiskCache;
use homefs::{self, HostView};
use linux::fd::pidfd_open;
use linux::time_namespace::{Offsets, clocks_ns};
use linux::userfaultfd::Tracking;
use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// A house that has no guests yet, and its `/dev/fuse`.
pub(super) type Begun = (GuestHouse, OwnedFd);

/// Begins to make a house, beside everything else that the shepherd has to do before its first guest comes.
pub(super) fn begin_house() -> anyhow::Result<Begun> {
    let device = HostView::open_device().context("opening /dev/fuse")?;
    // `/proc/self/exe` is the program that runs here, whatever an upgrade has put in its place.
    let exe = Path::new("/proc/self/exe");
    let house = GuestHouse::begin(exe, device.try_clone()?).context("making the guest's place")?;
    Ok((house, device))
}

impl Host {
    /// Makes the place: namespaces of its own, with the home view mounted as root.
    pub(super) fn prepare(&mut self) -> anyhow::Result<()> {
        if self.kept.is_some() {
            // The guest comes back to the place where it was.
            self.wiring.queue.reset();
            return Ok(());
        }
        let welcome = self.welcome.clone().context("home has not said who comes")?;
        if let Some(house) = &mut self.house {
            self.wiring.queue.reset();
            return house.settle(&welcome.setup).context("readying a vacant place");
        }
        let here = self.welcomed_ns;
        let (mut house, device) = self.begun.take().context("there is no place")??;
        let wire = Arc::clone(&self.wiring);
        let hooks = Arc::clone(&self.wiring);
        let view = HostView::start(device, wire, hooks).context("serving /dev/fuse")?;
        if let Some(folder) = self.args.cache.clone().filter(|_| self.args.cache_bytes > 0) {
            let owner = (welcome.home.clone(), welcome.uid);
            view.set_cache(DiskCache { folder, limit: self.args.cache_bytes, owner });
        }
        view.set_write_lag(self.write_lag);
        let _ = self.wiring.view.set(view);
        let own = Offsets::of(std::process::id() as i32).unwrap_or_default();
        let offset = |home: u64, here: u64| (home as i64).saturating_sub(here as i64);
        let setup = Setup {
            monotonic_offset_ns: offset(welcome.clocks_ns.0, here.0).saturating_add(own.monotonic_ns),
            boottime_offset_ns: offset(welcome.clocks_ns.1, here.1).saturating_add(own.boottime_ns),
            ..welcome.setup
        };
        self.clock_ahead_ns = offset(welcome.clocks_ns.0, here.0);
        house.settle(&setup).context("making the guest's place")?;
        if let Some(view) = self.wiring.view.get() {
            house.set_view(Arc::clone(view));
            view.follow_names(format!("/proc/{}/root", house.init()).into(), setup.token);
        }
        if let Ok(at_home) = homefs::device_of(house.init()) {
            // Asking for the names of the guests' files would ask home, a file at a time.
            inspect::files::serve(at_home);
            if let Err(error) = homefs::client::raise_read_ahead(at_home) {
                tracing::debug!(%error, "the read-ahead of a guest's files stays as it is");
            }
        }
        self.house = Some(house);
        Ok(())
    }

    /// Makes the task of a process that comes alone, while it still runs at home.
    fn make_early_task(&mut self) -> anyhow::Result<()> {
        let comes_alone = std::mem::take(&mut self.comes_alone);
        if let (true, Some(house), Some(welcome)) = (comes_alone, &mut self.house, &self.welcome) {
            let kin = Kin { ppid: 0, ..welcome.setup.root };
            let pids = house.expect(&[kin]).context("starting the guest's process")?;
            self.early_task = pids.first().map(|&pid| (kin, pid));
        }
        Ok(())
    }

    /// Runs the target's state machine of [`crate::commit`] from this event on.
    pub(super) fn as_target(&mut self, epoch: u64, event: TargetEvent) -> anyhow::Result<Next> {
        let (mut events, mut staff) = (VecDeque::from([event]), Staff::default());
        while let Some(event) = events.pop_front() {
            for action in self.target.step(event) {
                match action {
                    TargetAction::MakePlace => {
                        events.push_back(match self.prepare().and_then(|()| self.make_early_task()) {
                            Ok(()) => TargetEvent::PlaceMade,
                            Err(error) => self.build_failed(&error),
                        })
                    }
                    TargetAction::TellPrepared => {
                        self.reply(epoch, StepKind::Prepared);
                        events.push_back(match self.rebuild(epoch) {
                            Ok(built) => {
                                self.built = built;
                                TargetEvent::Built
                            }
                            Err(error) => self.build_failed(&error),
                        });
                    }
                    TargetAction::TellReady => {
                        self.reply(epoch, StepKind::Ready);
                        // Home's verdict takes a round trip and a write.
                        staff = self.staff();
                        events.push_back(TargetEvent::Order(self.await_verdict(epoch)));
                    }
                    TargetAction::Release => self.release(epoch, std::mem::take(&mut staff))?,
                    // Home was told a moment before.
                    TargetAction::TellRunning => self.tell_daemon("running"),
                    TargetAction::TellFailed => self.fail(epoch, &anyhow::anyhow!(self.why.clone())),
                    TargetAction::Suspend => self.kill(None, libc::SIGSTOP),
                    TargetAction::Discard => {
                        // The copy is not the process, or is not any more: it dies with its house.
                        for built in self.built.drain(..) {
                            built.tracee.into_tids();
                        }
                        return Ok(Next::End(self.why.clone()));
                    }
                    TargetAction::Ignore(event) => tracing::debug!(?event, "nothing follows from this"),
                }
            }
        }
        Ok(Next::Go)
    }

    fn staff(&self) -> Staff {
        let pids: Vec<i32> = self.built.iter().map(|built| built.tracee.pid()).collect();
        Staff::of(self.house.as_ref().map_or(0, GuestHouse::init), &pids, &self.relations)
    }

    fn build_failed(&mut self, error: &anyhow::Error) -> TargetEvent {
        self.why = error.to_string();
        for cause in error.chain().skip(1).map(ToString::to_string) {
            // Some errors have their cause in their own text.
            if !self.why.ends_with(&cause) {
                self.why = format!("{}: {cause}", self.why);
            }
        }
        TargetEvent::BuildFailed
    }

    /// Waits for commit or abort. Before the commit, silence and a lost link count as an abort.
    fn await_verdict(&mut self, epoch: u64) -> Order {
        let deadline = Instant::now() + STEP_LIMIT;
        let verdict = self.await_step(epoch, Some(deadline), |step| match step {
            StepKind::Commit { deputies } => Some(deputies.clone()),
            _ => None,
        });
        match verdict {
            Ok(deputies) => {
                self.deputies = deputies;
                Order::Commit
            }
            Err(why) => {
                self.why = format!("the move was given up: {why}");
                Order::Abort
            }
        }
    }

    /// Lets the guests run, which is the last step that can fail. Home is told just before: whatever a guest
    /// asks of home then comes behind that word on the link. If the link breaks in between, home has done
    /// nothing for a copy that it takes for one that never ran.
    fn release(&mut self, epoch: u64, staff: Staff) -> anyhow::Result<()> {
        self.wiring.view.get().inspect(|view| view.renew_changed_files());
        preflight::await_clock(self.seen_ns, || clocks_ns().0.saturating_add_signed(self.clock_ahead_ns));
        let deputies: HashMap<i32, bool> = std::mem::take(&mut self.deputies).into_iter().collect();
        // Deputies without a guest are those of children that ended just before the freeze. Home is told when they are taken in.
        self.new_deputies
            .extend(deputies.keys().filter(|&&pid| self.built.iter().all(|built| built.inside != pid)));
        let known = self
            .built
            .iter()
            .filter_map(|built| Some((built.inside, (built.tracee.pid(), *deputies.get(&built.inside)?))));
        self.wiring.guests.lock().extend(known);
        self.wiring.leaving.store(false, Ordering::Release);
        *self.wiring.staff.lock() = staff;
        self.supervisors.clear();
        // All supervisors listen before the first guest can make a call.
        for built in &mut self.built {
            let (pid, inside) = (built.tracee.pid(), built.inside);
            let hooks = super::serve::hooks(&self.wiring, inside, built.is_confined);
            self.has_confined |= built.is_confined;
            self.wiring.own_locks.watch(Arc::clone(&hooks));
            let listener = built.listener.take().context("there is no filter to listen to")?;
            let supervisor = Supervisor::start(listener, pid, hooks).context("supervising the guest")?;
            let pidfd = pidfd_open(pid).context("pidfd_open")?;
            let (top, stop, tracking) =
                (built.top, Stop::known_at_home(built.stopped_by), built.tracking.take());
            self.supervisors.push(supervisor);
            // The others are natives here as they were on their last host.
            if let Some(&born) = deputies.get(&inside) {
                let (parent, cpu_ms, is_killed) = (0, 0, false);
                self.guests.push(Guest {
                    pid,
                    inside,
                    pidfd,
                    top,
                    born,
                    parent,
                    cpu_ms,
                    is_killed,
                    stop,
                    tracking,
                });
            }
        }
        syscalls::admit_trackers(&self.supervisors);
        // A guest that was here before had been frozen when it left.
        self.thawed();
        self.released = true;
        self.wiring.released.store(true, Ordering::Release);
        self.apply_patience();
        self.watch_shortage();
        self.reply(epoch, StepKind::Running);
        // Guests that run would keep the others from their last stop. An error comes again in the release.
        self.built.iter_mut().for_each(|built| _ = built.tracee.settle());
        // Children are released first, so that a parent that waits for one finds it at work.
        for built in std::mem::take(&mut self.built).into_iter().rev() {
            match built.tracee.release() {
                // The guest was killed just now.
                Ok(()) | Err(TraceeError::Died { .. }) => {}
                Err(error) => return Err(error).context("letting the guest run"),
            }
        }
        self.tell_cpu_time();
        Ok(())
    }

    fn rebuild(&mut self, epoch: u64) -> anyhow::Result<Vec<Built>> {
        self.wiring.view.get().inspect(|view| view.forget_changed_files());
        let link = self.wiring.link.get().context("no link")?.clone();
        let reader = ImageReader::new(link.clone(), Arc::clone(&self.wiring.queue), epoch, STEP_LIMIT);
        let sender = self.wiring.sender.clone();
        let late = Late::new(move |pulled| _ = sender.push(Event::Pulled(pulled)));
        let arrivals = Arrivals::start(reader).context("reading what comes")?;
        let house = self.house.as_mut().context("no place was made")?;
        let welcome = self.welcome.as_ref().context("home has not said who comes")?;
        let token = welcome.setup.token;
        // No thread that is made here gets so high a number.
        let keeper_pid = welcome.setup.pid_max.min(preflight::pid_max()) - 1;
        let files = ByPath(self.wiring.view.get().context("no place was made")?.clone());
        let mut coming = Coming::new(self.wiring.lanes.inbound(epoch), (link, epoch), late, welcome, files);
        coming.left_at_home = Arc::clone(&self.wiring.left_at_home);
        if let Some((kin, pid)) = self.early_task.take() {
            coming.kins = vec![kin];
            coming.tasks.pids.insert(kin.pid, pid);
            coming.tasks.traced(kin.pid, std::iter::empty())?;
        }
        let reader = coming.receive(house, &arrivals, self.kept.take(), keeper_pid)?;
        coming.memory.pages.inbound.close_shared();
        self.keeper = coming.keeper.take();
        self.wiring.lacks_memory.store(!coming.late.pages.is_empty(), Ordering::Release);
        if !coming.late.pages.is_empty() {
            let lane = self.wiring.lanes.asking(epoch, false);
            coming.late.begin(lane).context("making ready for memory that comes late")?;
        }
        let mut stream = StreamReader::new(reader).context("receiving the image")?;
        let mut images = stream.states().context("receiving the states")?;
        // Another host does not know where its guests go.
        self.blockers = crate::preflight::blockers_for_hosts(&images);
        self.blockers.extend(self.wiring.adaptation.lock().arrive(&mut images));
        if images.iter().any(inspect::proc_files::writes_its_memory)
            && linux::process_vm::only_tracers_force()
        {
            let what =
                format!("it writes through /proc/self/mem, which the kernel of {} restricts", self.args.name);
            self.blockers.push(api::Blocker { kind: "kernel".into(), what });
        }
        if !self.blockers.is_empty() {
            bail!("its processes have something that can only go home");
        }
        if !images.iter().all(super::vacancy::brings_nothing) {
            self.wiring.forgo_vacancy();
        }
        anyhow::ensure!(coming.tasks.files.0.settle_names(), "the kernel keeps old names of files");
        self.seen_ns = images.iter().map(|image| image.misc.clocks_ns.0).max().unwrap_or(0);
        for image in &images {
            self.relations.insert(image.pid, (image.pgid, image.sid));
            let vdso = image.mm.vmas.iter().find(|vma| vma.backing == Backing::Vdso);
            self.vdsos.extend(vdso.map(|vma| (vma.start, NativeVdso::of(image))));
            let zombies = image.zombies.iter().map(|zombie| (zombie.pid, (zombie.pgid, zombie.sid)));
            self.relations.extend(zombies);
        }
        let objects = receive_objects(&mut stream, &coming.memory.pages.inbound.intake, &mut objects::give)
            .context("receiving what they share")?;
        self.objects = Known::of(&objects).context("looking at what they share")?;
        let given: Vec<(ObjectKey, BorrowedFd<'_>)> =
            objects.files().map(|(image, file)| (image.key, file.as_fd())).collect();
        let numbers = house.give(&given).context("handing on what they share")?;
        let numbers = objects.files().map(|(_, file)| file.as_raw_fd()).zip(numbers).collect();
        let is_new = |image: &ProcessImage| !coming.tasks.pids.contains_key(&image.pid);
        let makes_children = images.iter().any(|image| is_new(image) || !image.zombies.is_empty());
        // Dropping the tracees on an error would let them go. Here they stay, and die with their house.
        let mut family = Shells(Vec::with_capacity(images.len()));
        let mut programs = vec![Program::Unknown; images.len()];
        let alongside;
        let pids = if coming.has_all_tasks(&images) {
            family.0.extend(images.iter().filter_map(|image| coming.tasks.tracees.remove(&image.pid)));
            if family.0.len() != images.len() {
                bail!("the image has a process twice");
            }
            alongside = coming.alongside(&images, family.0.iter().map(Tracee::pid));
            programs = coming.complete_tasks(house, &mut family.0, &images)?;
            Vec::new()
        } else if coming.is_back || coming.stands {
            bail!("the image has other processes than were announced");
        } else {
            coming.let_run(&images, makes_children)?;
            let pids = house.spawn(&images).context("starting the guests' processes")?;
            alongside = coming.alongside(&images, pids.iter().copied());
            pids
        };
        for (image, pid) in images.iter().zip(pids) {
            let mut tracee = Tracee::adopt(pid).context("adopting a guest's process")?;
            let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
            tracee.install_stub(&avoid).context("mapping the stub")?;
            outlive_parent(&mut tracee)?;
            if makes_children {
                coming.memory.after_births(image.pid, &mut tracee).context("readying a guest")?;
            }
            family.0.push(tracee);
        }
        if !coming.stands {
            let mut guests: Vec<_> =
                images.iter().map(|image| coming.kin_of(image)).zip(&mut family.0).collect();
            sandbox::join_groups(&mut guests);
            for (image, tracee) in images.iter().zip(&mut family.0) {
                groups::put_zombies(tracee, &image.zombies).context("readying a guest's ended children")?;
            }
        }
        for (image, tracee) in images.iter_mut().zip(&mut family.0) {
            // A process that was not seen to stand still may have gone elsewhere since its task entered a directory.
            let entered = match coming
                .readied
                .get(&image.pid)
                .and_then(|task| task.directory)
                .filter(|_| coming.stands)
            {
                Some(entered) => entered,
                None => enter_directory(tracee, image.pid, &token)?,
            };
            if entered {
                note_directory(image, tracee, &token)?;
            }
        }
        let common = CommonFiles::of(house, images.len());
        let mut files = InHouse { by_path: coming.tasks.files.clone(), objects: &objects, numbers, common };
        let mut filled = Vec::with_capacity(images.len());
        let mut next = Some(0);
        while let Some(who) = next {
            let parent = images[..who].iter().position(|image| image.pid == images[who].ppid);
            let parent = parent.map(|up| family.0[up].pid());
            let prefill = coming.memory.take(images[who].pid);
            // Memory that comes late is registered with another userfaultfd, so writes to it cannot be tracked.
            let is_whole = !coming.late.pages.contains_key(&images[who].pid);
            let tracking = prefill.as_ref().filter(|_| is_whole).and_then(Prefill::tracking);
            let listener = coming.readied.remove(&images[who].pid).and_then(|task| task.listener);
            let (listener, then) = fill(
                &images[who],
                &mut family.0[who],
                (prefill, programs[who], listener),
                parent,
                &mut files,
                &mut stream,
                &mut coming,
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
        super::mapped_rights::check(&family.0, &images, &token)?;
        objects.seal().context("sealing what they share")?.keep();
        house.let_go().context("letting go of what they share")?;
        let mut vmas = images.iter().flat_map(|image| &image.mm.vmas);
        if vmas.any(|vma| named_and_written(vma).is_some()) {
            house.write_back().context("seeing to mapped files")?;
        }
        self.wiring.affinities.arrive(&images, self.wiring.adaptation.lock().home.cpus);
        self.wiring.own_locks.bring(family.0.iter().map(Tracee::process).zip(&images));
        self.wiring.own_addresses.bring(family.0.iter().map(Tracee::process).zip(&images));
        drop(alongside);
        for pid in pids {
            self.wiring.affinities.confine(pid).context("keeping it on CPUs whose numbers home has")?;
        }
        self.cpu_time = super::cpu_time::CpuTime::of(&family.0, &images);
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
}

/// A process that is built, and has not run yet.
pub(super) struct Built {
    tracee: Tracee,
    listener: Option<OwnedFd>,
    /// Tracks writes, as the pages are armed since they were made.
    tracking: Option<Tracking>,
    inside: i32,
    top: bool,
    is_confined: bool,
    stopped_by: Option<u8>,
}

/// Processes that must not run. When dropped, they stay as they stand, and end with their house.
struct Shells(Vec<Tracee>);

impl Drop for Shells {
    fn drop(&mut self) {
        for tracee in self.0.drain(..) {
            tracee.into_tids();
        }
    }
}

/// Clears the task's parent-death signal: until this call it would die with its parent.
pub(super) fn outlive_parent(tracee: &mut Tracee) -> anyhow::Result<()> {
    let args = [libc::PR_SET_PDEATHSIG as u64, 0, 0, 0, 0, 0];
    tracee.must(0, "PR_SET_PDEATHSIG", libc::SYS_prctl, args).context("readying a guest")?;
    Ok(())
}

/// Fills one process with what comes. `listener`: that of its filter, if the filter is installed already.
/// Returns the listener of the filter, and the index of the next process.
fn fill(
    image: &ProcessImage,
    tracee: &mut Tracee,
    (prefill, program, listener): (Option<Prefill>, Program, Option<OwnedFd>),
    parent: Option<i32>,
    files: &mut InHouse<'_>,
    stream: &mut StreamReader<ImageReader>,
    coming: &mut Coming,
) -> anyhow::Result<(OwnedFd, Option<usize>)> {
    reports::continue_again(tracee, image).context("renewing what its parent is to hear")?;
    // A returning guest has the memory of its program already.
    let exe = !coming.is_back && program != Program::IsSet;
    let pdeathsig = image.ppid != 0;
    let credentials = Some(GUEST_CAPABILITIES | image.creds.caps[4] & super::shield::CAPABILITY);
    let filling = Filling {
        options: RebuildOptions { exe, pdeathsig, credentials, ..RebuildOptions::guest() },
        prefill,
        heritage: coming.memory.heritages.remove(&image.pid),
        parent,
    };
    // If home calls the move off, the stream ends.
    let (mut rebuild, next) =
        filling.fill(tracee, image, files, stream, &coming.memory.pages.inbound.intake, &|| Ok(()))?;
    if let Program::Open(program) = program {
        rebuild.set_program(program);
    }
    let Pages { inbound, round, .. } = &coming.memory.pages;
    // No watchdog is needed: all guests end with this shepherd.
    let witness = Box::new(|_: BorrowedFd<'_>| {});
    let late = coming.late.attend(image.pid, rebuild.tracee(), &image.mm.vmas, (inbound, *round), witness);
    late.context("making ready for memory that comes late")?;
    // Threads are made before the filter is installed, as all of them are to have it.
    rebuild.make_threads().context("making its threads")?;
    let left = coming.left_at_home.lock().clone();
    let listener = match listener {
        Some(_) if image.supplement.is_confined => bail!("it has a filter that does not keep its sandbox"),
        Some(listener) => listener,
        None if image.supplement.is_confined => {
            syscalls::install_confined(rebuild.tracee(), &coming.kin_of(image), &left)
                .context("installing the filter")?
        }
        None => syscalls::install(rebuild.tracee(), &coming.kin_of(image), &left)
            .context("installing the filter")?,
    };
    checkpoint::deputy::copy_locks(rebuild.tracee(), &image.files).context("taking its locks")?;
    rebuild.finish().context("rebuilding its state")?;
    Ok((listener, next))
}
