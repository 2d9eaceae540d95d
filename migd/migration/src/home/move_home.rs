//! The way home: the guest's image is rebuilt in the deputy, which then simply is the process again.

use super::carry::Carried;
use super::listen::Parties;
use super::objects::{self, AtHome, Kept};
use super::peer::Host;
use super::pull::{self, Pull, Pulling};
use super::record::{self, Record};
use super::run::{Course, Phases};
use super::serve::{end_deputy, is_echo};
use super::{Away, Home, How, Member, MoveError, Place, STEP_LIMIT};
use super::{addresses, descriptors};
use crate::commit::{HomeEvent, Outcome};
use crate::messages::control::MoveFigures;
use crate::messages::session::StepKind;
use crate::preflight;
use crate::target::arrivals::Arrivals;
use crate::target::{Ahead, Filling, ImageInput, Pages, in_order};
use api::move_options::{Manner, PostCopy};
use checkpoint::deputy::{self, Deputy, SigInfo, births};
use checkpoint::image::stream::StreamReader;
use checkpoint::image::{FileKind, OpenFile, ProcessImage, ThreadImage};
use checkpoint::restore::MovingSockets;
use checkpoint::restore::objects::Objects;
use checkpoint::restore::pipes::Pipes;
use checkpoint::restore::prefill::{Heritage, Prefill};
use checkpoint::restore::{self, RebuildOptions};
use checkpoint::tracee::{Tracee, TraceeError};
use linux::rlimit::{self, Lifted};
use linux::userfaultfd::Tracking;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

impl Home {
    pub(super) fn move_home(&mut self, id: u64, host: Host, how: How) -> Result<MoveFigures, MoveError> {
        let manner = match pull::is_possible() {
            true => how.manner,
            false => Manner { post_copy: PostCopy::Never, ..how.manner },
        };
        let epoch = self.next_epoch();
        let hold = self.view.as_ref().map(|view| view.hold());
        let mut homewards = Homewards::new(Course::new(id, epoch, How { manner, ..how }), host.clone());
        let outcome = self.run_move(&mut homewards);
        self.keeping.set_unfit(homewards.had_kept && homewards.unfit);
        homewards.empty_ahead(self);
        let pulls = outcome == Outcome::Moved && homewards.pull.is_needed();
        if !pulls {
            homewards.memory.pages.inbound.end("the move is over");
        }
        let Homewards { course, members, family, objects, released, tracking, memory, pull, .. } = homewards;
        drop(hold);
        match outcome {
            Outcome::Moved if !released.is_empty() => {
                self.pids = released;
                self.place = Place::Home;
                if let Some(tracking) = tracking {
                    record::remove(&self.args.record);
                    self.remember(host, tracking, manner);
                    return Ok(course.made());
                }
                if let Some(view) = self.view.take() {
                    view.disconnect(host.view_connection);
                    view.release_all();
                }
                if pulls {
                    let (late_pages, begun) = (course.sent.late_pages, Instant::now());
                    self.pulling = Some(Pulling { host, pull, pages: memory.pages, late_pages, begun });
                } else {
                    host.link.close();
                }
                Ok(course.made())
            }
            // The guest was not frozen: all of it is where it was.
            _ if matches!(self.place, Place::Away(_)) => course.not_made(),
            _ if !members.is_empty() => {
                let away = Away { host, members, family, objects, rest: None };
                // The daemon kills the processes of a record that is `refilling`, whoever has their PIDs by then.
                let (pid, node) = (self.args.pid, away.host.name.clone());
                let back = Record { pid, epoch, node, refilling: false, pids: away.pids(), lost: None };
                if let Err(error) = record::commit(&self.args.record, &back) {
                    tracing::warn!(%error, "the record could not be set right");
                }
                self.place = Place::Away(Box::new(away));
                course.not_made()
            }
            _ => {
                host.kill_guest(None);
                host.link.close();
                self.place = Place::Gone;
                let was_frozen = course.is_frozen();
                Err(match course.why {
                    Some(MoveError::Ended) | None => MoveError::Ended,
                    // The job has ended by itself, or with its host: `in_truth` tells which.
                    Some(why) if !was_frozen => why,
                    Some(why) => MoveError::Destroyed(why.to_string()),
                })
            }
        }
    }
}

impl Home {
    /// Makes the deputies of lost guests the processes of a checkpoint, and lets them run. If that fails, they stay deputies.
    pub(super) fn fill_from(
        &mut self,
        images: &mut [ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        let Place::Away(away) = std::mem::replace(&mut self.place, Place::Gone) else {
            return Err(MoveError::Ended);
        };
        let Away { host, members, family, objects, .. } = *away;
        let course = Course::new(0, self.next_epoch(), How::default());
        let mut homewards =
            Homewards { members, family, objects, takes_locks: true, ..Homewards::new(course, host) };
        if let Err(error) = homewards.fill(self, images, stream) {
            homewards.abort_target(self);
            let Homewards { host, members, family, objects, .. } = homewards;
            self.place = Place::Away(Box::new(Away { host, members, family, objects, rest: None }));
            return Err(error);
        }
        homewards.commit(self);
        if let Some(error) = &homewards.course.why {
            tracing::error!(pid = self.args.pid, %error, "a process did not go on from its checkpoint");
        }
        (self.pids, self.place) = (homewards.released, Place::Home);
        Ok(())
    }
}

/// A deputy that is frozen, to be filled.
pub(super) struct Frozen {
    pub(super) tracee: Tracee,
    /// The state that the deputy gets; until it is filled, the state that it had.
    pub(super) image: ProcessImage,
    pub(super) carried: Carried,
    /// The process was born on a host.
    born: bool,
    /// The deputy was made in this move, and the host does not know of it.
    pub(super) is_new: bool,
    /// Signals that the deputy had caught, and that were not passed on.
    pub(super) queued: Vec<SigInfo>,
    /// The deputy was stopped, as its guest was.
    stopped: bool,
    /// The deputy was sent a SIGCONT because its guest goes on.
    continued: bool,
    /// Memory that was placed in the deputy ahead.
    prefill: Option<Prefill>,
    /// Memory that a new deputy has from its parent's.
    heritage: Option<Heritage>,
    /// The deputy has all that its guest had.
    filled: bool,
}

/// A move home. The target is the deputy, here.
pub(super) struct Homewards {
    pub(super) course: Course,
    pub(super) host: Host,
    pub(super) arrivals: Option<Arrivals>,
    /// Memory that is placed in the deputies ahead. It is armed if the host is to retain the process' memory when the
    /// process is home.
    pub(super) memory: Ahead,
    /// Memory that comes when the processes run here.
    pub(super) pull: Pull,
    /// The parked deputies, since the freeze.
    pub(super) members: Vec<Member>,
    pub(super) family: BTreeSet<i32>,
    objects: Kept,
    /// Deputies that are frozen, then filled, and not yet released; in the order of the image.
    pub(super) frozen: Vec<Frozen>,
    /// The latest time that a guest had on its clock when it was frozen, ns.
    seen_ns: u64,
    /// All deputies are filled.
    filled: bool,
    /// PIDs of the processes that run here again.
    released: Vec<i32>,
    /// Tracks what the process writes from its return on.
    tracking: Option<Tracking>,
    /// Some deputies had retained their memory.
    pub(super) had_kept: bool,
    /// Some memory that came could not be placed in the deputies.
    pub(super) unfit: bool,
    /// The deputies do not have the POSIX locks that the images name.
    takes_locks: bool,
}

impl Phases for Homewards {
    fn course(&mut self) -> &mut Course {
        &mut self.course
    }

    fn target_name(&self, home: &Home) -> String {
        home.args.name.clone()
    }

    fn is_incomplete(&self) -> bool {
        self.pull.is_needed()
    }

    fn prepare(&mut self, _: &mut Home) -> Vec<HomeEvent> {
        vec![HomeEvent::Prepared]
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "pre-copy", 0, 0);
        match self.begin_to_read(home) {
            Ok(kept) => {
                let step = StepKind::PreCopy { manner: self.course.manner, kept };
                self.course.tell_source(home, &self.host, step)
            }
            Err(error) => {
                self.course.why = Some(error);
                vec![HomeEvent::TargetFailed]
            }
        }
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "freezing", 0, 0);
        let tops = home.tops();
        self.course.freezes();
        let Place::Away(away) = std::mem::replace(&mut home.place, Place::Gone) else {
            self.course.explain(MoveError::Ended);
            return vec![HomeEvent::SourceLost];
        };
        (self.members, self.family, self.objects) = (away.members, away.family, away.objects);
        let mut events = self.course.tell_source(home, &self.host, StepKind::Freeze { tops });
        if events.is_empty() {
            events.extend(self.receive(home));
        }
        events
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "committing", self.course.sent.bytes, self.course.sent.wire_bytes);
        if !self.filled {
            return vec![HomeEvent::TargetFailed];
        }
        let first = self.frozen.first().map_or(home.args.pid, |frozen| frozen.tracee.pid());
        preflight::await_clock(self.seen_ns, || preflight::clocks_of_ns(first).0);
        home.stand_down();
        self.keep_cpu_times(home);
        // A file that a process closes must be closed: a program that was just written could not be run otherwise.
        home.view.iter().for_each(|view| view.release_but(home.terminal));
        // Children are released first, so that a parent that waits for one finds it at work.
        for Frozen { tracee, .. } in std::mem::take(&mut self.frozen).into_iter().rev() {
            self.released.insert(0, tracee.pid());
            if let Err(error) = tracee.release() {
                // The deputy has ended just now. Its guest must not go on without it.
                self.course.why = Some(error.into());
            }
        }
        vec![HomeEvent::Running]
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.tracking = self.tracking.take().filter(|_| self.released.len() == 1);
        let keep = self.tracking.is_some();
        if !keep {
            home.silence(&self.host);
        }
        self.course.tell_source(home, &self.host, StepKind::Forget { keep })
    }

    fn abort_target(&mut self, home: &mut Home) {
        home.addresses.take_back();
        self.pull.give_up();
        let mut all = std::mem::take(&mut self.frozen);
        let mut members = Vec::with_capacity(all.len());
        while let Some(frozen) = all.pop() {
            let pid = frozen.tracee.pid();
            if frozen.is_new {
                // The process lives on, as the native of its host that it was before.
                let above = all.iter().position(|other| other.image.pid == frozen.image.ppid).unwrap_or(0);
                if let Some(parent) = all.get_mut(above)
                    && let Err(error) = births::unmake(&mut parent.tracee, frozen.tracee)
                {
                    tracing::error!(pid, %error, "a deputy that is not needed stays");
                }
                continue;
            }
            if let Some(view) = &home.view {
                // The deputy has to close the files that it was given when its guest does.
                frozen.carried.fds.values().for_each(|&handle| _ = view.shared_with_deputy(handle));
            }
            match park(frozen) {
                Some(member) => members.push(member),
                None => self.host.kill_guest(Some(pid)),
            }
        }
        // Parents come first.
        self.members.extend(members.into_iter().rev());
        self.objects.empty();
    }

    fn abort_source(&mut self, home: &mut Home) {
        let abort = self.course.abort();
        self.course.tell_source(home, &self.host, abort);
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        if !self.course.is_frozen() {
            return self.follow(home);
        }
        let heard = home.hear(self.parties(), Some(Instant::now() + STEP_LIMIT));
        if let (HomeEvent::Sent, false, Some(why)) = (heard.event, self.filled, &self.course.why) {
            // The source has sent everything, and it could not be read here. There is nothing more to wait
            // for while the process is frozen.
            tracing::warn!(pid = home.args.pid, %why, "a guest that comes home could not be received");
            self.unfit = true;
            return HomeEvent::TargetFailed;
        }
        self.course.heard(heard)
    }

    fn cut_target(&mut self) {}
}

impl Homewards {
    fn new(course: Course, host: Host) -> Homewards {
        Homewards {
            course,
            host,
            arrivals: None,
            memory: Ahead::new(Arc::default(), false),
            pull: Pull::new(),
            members: Vec::new(),
            family: BTreeSet::new(),
            objects: Kept::default(),
            frozen: Vec::new(),
            seen_ns: 0,
            filled: false,
            released: Vec::new(),
            had_kept: false,
            tracking: None,
            unfit: false,
            takes_locks: false,
        }
    }

    pub(super) fn parties(&self) -> Parties {
        let Course { epoch, .. } = self.course;
        Parties { epoch, source: Some(self.host.number), target: None, are_frozen: self.course.is_frozen() }
    }

    /// Fills the deputies with what comes. `None`: the stream broke, and the source will say why.
    fn receive(&mut self, home: &mut Home) -> Option<HomeEvent> {
        let reader = match self.read_last(home) {
            Ok(reader) => reader,
            Err(error) => {
                self.course.explain(error);
                return None;
            }
        };
        let mut broken = |error: &dyn std::fmt::Display| {
            self.course.explain(MoveError::Failed(format!("the image did not arrive: {error}")));
            None
        };
        let mut stream = match StreamReader::new(reader) {
            Ok(stream) => stream,
            Err(error) => return broken(&error),
        };
        let mut images = match stream.states() {
            Ok(images) => images,
            Err(error) => return broken(&error),
        };
        home.progress(self.course.id, "copying", 0, 0);
        match self.fill(home, &mut images, &mut stream) {
            Ok(()) => Some(HomeEvent::Ready),
            Err(error) => {
                self.course.why = Some(error);
                Some(HomeEvent::TargetFailed)
            }
        }
    }

    /// Makes the deputies the processes of these images, whose memory is in the stream.
    fn fill(
        &mut self,
        home: &mut Home,
        images: &mut [ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        self.seen_ns = images.iter().map(|image| image.misc.clocks_ns.0).max().unwrap_or(0);
        let node = self.host.name.clone();
        let deputies = self.members.iter().map(|member| member.deputy.pid()).collect();
        let pids = record::with_new(deputies, images.iter().map(|image| image.pid));
        let refilling = Record {
            pid: home.args.pid,
            epoch: self.course.epoch - 1,
            node,
            refilling: true,
            pids,
            lost: None,
        };
        record::commit(&home.args.record, &refilling)
            .map_err(|error| MoveError::Failed(format!("the record of it cannot be written: {error}")))?;
        let result = self.freeze(images, home);
        self.hear_witnesses(&mut home.witnesses);
        let result = result.and_then(|()| {
            let all = self.frozen.iter_mut().zip(&mut *images);
            all.into_iter().try_for_each(|(frozen, image)| home.enter_directory(&mut frozen.tracee, image))
        });
        let result = result.and_then(|()| self.refill(home, images, stream));
        (self.filled, self.unfit) = (result.is_ok(), self.unfit || result.is_err());
        result
    }

    /// Freezes the deputies of the processes that come, in the order of the images. A process without an
    /// image has ended on the host, and its deputy ends here.
    fn freeze(&mut self, images: &[ProcessImage], home: &Home) -> Result<(), MoveError> {
        let mut members = std::mem::take(&mut self.members);
        let ended = members.extract_if(.., |member| {
            let pid = member.deputy.pid();
            !images.iter().any(|image| image.pid == pid)
        });
        let zombies = || images.iter().flat_map(|image| &image.zombies);
        for member in ended {
            let pid = member.deputy.pid();
            // If its parent has waited for the process already, any status will do.
            let status = zombies().find(|zombie| zombie.pid == pid).map_or(0, |zombie| zombie.status);
            end_deputy(member.deputy, status);
        }
        let mut died = None;
        for image in images {
            let Some(at) = members.iter().position(|member| member.deputy.pid() == image.pid) else {
                if let Err(error) = self.bear(image, images, &home.users) {
                    died.get_or_insert(error);
                }
                continue;
            };
            let mut member = members.remove(at);
            let stopped = member.stopping.is_some();
            if image.signals.stopped_by.is_none() {
                member.continue_deputy();
            }
            let Member { deputy, image, carried, born, continued, .. } = member;
            match deputy.freeze() {
                Ok((tracee, queued)) => {
                    self.stand(tracee, image, carried, false);
                    if let Some(frozen) = self.frozen.last_mut() {
                        (frozen.queued, frozen.born) = (queued, born);
                        (frozen.stopped, frozen.continued) = (stopped, continued);
                    }
                }
                Err(error) => drop(died.get_or_insert(error.into())),
            }
        }
        if let Some(error) = died {
            return Err(error);
        }
        // A group can be joined once its leader has made it.
        for leaders in [true, false] {
            for (frozen, image) in self.frozen.iter_mut().zip(images) {
                if frozen.born && leaders == (image.pgid == image.pid) {
                    births::relate(&mut frozen.tracee, image.pgid, image.sid);
                }
            }
        }
        for (frozen, image) in
            self.frozen.iter_mut().zip(images).filter(|(_, image)| !image.zombies.is_empty())
        {
            self.family.extend(image.zombies.iter().map(|zombie| zombie.pid));
            self.memory.before_births(image.pid, &mut frozen.tracee, &[]).map_err(MoveError::failed)?;
            let left = births::leave_zombies(&mut frozen.tracee, &image.zombies);
            self.memory.after_births(image.pid, &mut frozen.tracee).and(left).map_err(MoveError::failed)?;
        }
        let others = std::mem::take(&mut self.frozen).into_iter().zip(images);
        for (mut frozen, image) in others {
            if frozen.born {
                frozen = self.run_program(frozen, image, home)?;
            }
            self.frozen.push(frozen);
        }
        Ok(())
    }

    /// Adds a frozen deputy. `is_new`: it was made just now.
    pub(super) fn stand(&mut self, tracee: Tracee, image: ProcessImage, carried: Carried, is_new: bool) {
        self.frozen.push(Frozen {
            tracee,
            image,
            carried,
            born: is_new,
            is_new,
            queued: Vec::new(),
            stopped: false,
            continued: false,
            prefill: None,
            heritage: None,
            filled: false,
        });
    }

    fn refill(
        &mut self,
        home: &mut Home,
        images: &[ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        let mut shared = BTreeMap::new();
        let mut pipes = Pipes::make(images.iter().map(|image| (&image.files, image.creds.owner())))
            .map_err(MoveError::failed)?;
        for Frozen { tracee, image, carried, .. } in &mut self.frozen {
            // The old sockets have the addresses that the new ones are to have. A file that was locked may be open under the
            // number of one.
            for fd in addresses::old_sockets(image).filter(|fd| !carried.fds.contains_key(fd)) {
                tracee.syscall(0, libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
            }
        }
        let sockets = MovingSockets::make(
            images.iter().map(|image| &image.files),
            restore::Site::Home(&*home.addresses),
        )
        .map_err(MoveError::failed)?;
        let objects = Objects::receive_with(stream, &mut |image| self.objects.give(image));
        let objects = objects.map_err(MoveError::failed)?;
        let mut next = Some(0);
        while let Some(who) = next {
            let (Some(frozen), Some(image)) = (self.frozen.get_mut(who), images.get(who)) else {
                return Err(MoveError::Failed("the image has more processes than deputies".into()));
            };
            // The parent must be one of those that come: whatever the image says, the memory of no other
            // process is read.
            let parent =
                images[..who].iter().find(|parent| parent.pid == image.ppid).map(|parent| parent.pid);
            frozen.prefill = self.memory.take(image.pid);
            frozen.heritage = self.memory.heritages.remove(&image.pid);
            // Memory that comes late is registered with another userfaultfd, so writes to it cannot be
            // tracked.
            let is_whole = !self.pull.has(image.pid);
            // The host holds the memory only of the program that came there.
            if self.memory.arms && is_whole && !frozen.born && image.zombies.is_empty() {
                self.tracking = frozen.prefill.as_ref().and_then(Prefill::tracking);
            }
            let late = (&mut self.pull, &self.memory.pages);
            let (shared, pipes) = (&mut shared, &mut pipes);
            let takes_locks = self.takes_locks;
            let mut files =
                Files { parent, shared, pipes, sockets: &sockets, objects: &objects, late, takes_locks };
            let then = home.refill(frozen, image, &self.family, &mut files, stream)?;
            next = in_order(then, who, images.len())?;
        }
        objects.seal().map(|segments| segments.keep()).map_err(MoveError::failed)
    }
}

/// The sources from which the descriptors and the memory of deputies are made.
struct Files<'a> {
    /// The parent, if it comes home too: memory in common is there.
    parent: Option<i32>,
    /// Files that were made here and that several deputies share, by the image's numbers.
    shared: &'a mut BTreeMap<u32, OwnedFd>,
    /// Pipes that the processes have among themselves.
    pipes: &'a mut Pipes,
    /// Sockets that go along.
    sockets: &'a MovingSockets,
    objects: &'a Objects,
    /// Memory that comes when the processes run.
    late: (&'a mut Pull, &'a Pages),
    /// See [`Homewards::takes_locks`].
    takes_locks: bool,
}

impl Files<'_> {
    fn make(&mut self, file: &OpenFile, deputy: i32) -> Result<OwnedFd, MoveError> {
        let mut make = || match file.kind {
            FileKind::Memfd | FileKind::Regular { .. } => objects::open(self.objects, file),
            FileKind::Pipe { .. } => self.pipes.open(file).map_err(MoveError::failed),
            FileKind::MovingSocket => self.sockets.open(file).map_err(MoveError::failed),
            FileKind::Proc { .. } => descriptors::open_of_proc(file, deputy),
            FileKind::Directory | FileKind::Path { .. } => descriptors::open_by_path(file, deputy),
            _ => restore::make_local(file).map_err(MoveError::failed),
        };
        if file.shared == 0 {
            return make();
        }
        let made = match self.shared.remove(&file.shared) {
            Some(made) => made,
            None => make()?,
        };
        let copy = made.try_clone().map_err(MoveError::failed)?;
        self.shared.insert(file.shared, made);
        Ok(copy)
    }
}

impl Home {
    /// Fills one deputy. Returns the index of the next one.
    fn refill(
        &mut self,
        frozen: &mut Frozen,
        image: &ProcessImage,
        family: &BTreeSet<i32>,
        files: &mut Files<'_>,
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<Option<usize>, MoveError> {
        let Frozen {
            tracee,
            image: known,
            carried,
            born,
            queued,
            stopped,
            continued,
            prefill,
            heritage,
            filled,
            ..
        } = frozen;
        let tids: Vec<i32> = image.threads.iter().map(|thread| thread.tid).collect();
        deputy::reconcile_threads(tracee, &tids)?;
        deputy::drop_settings(tracee, known, image)?;
        queued.extend(take_signals(tracee)?);
        queued.retain(|info| !is_echo(info, family) && !is_own_cont(info, continued));
        // The process may have set its limits below what it had by then, and all of that has to come back.
        let lifted = Lifted::of(tracee.pid(), &rlimit::OF_MEMORY);
        let wanted: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        tracee.make_way(&wanted)?;
        let unknown: Vec<i32> = image.zombies.iter().map(|zombie| zombie.pid).collect();
        deputy::reap_ended_children(tracee, &unknown)?;
        let locks = self.place_files(tracee, image, carried, &mut |file| files.make(file, image.pid))?;
        // Only a guest that stopped a moment ago has a deputy that is not stopped yet.
        let stop = image.signals.stopped_by.is_some() && !*stopped;
        let options = RebuildOptions {
            stop,
            // Nothing of these is kept by the deputy of a process that was born away.
            place_vdso: *born,
            copies_vdso: *born,
            limits: *born || has_new_settings(known, image),
            misc: *born,
            pdeathsig: *born && image.ppid != 0,
            ..RebuildOptions::deputy()
        };
        let filling =
            Filling { options, prefill: prefill.take(), heritage: heritage.take(), parent: files.parent };
        let ((pull, pages), takes_locks) = (&mut files.late, files.takes_locks);
        let view = self.view.clone().ok_or_else(no_view)?;
        let mut files = AtHome { objects: files.objects, view: &view, locks: &locks };
        known.clone_from(image);
        let goes_on = || self.limit.check();
        let (mut rebuild, next) = filling.fill(tracee, image, &mut files, stream, &goes_on)?;
        locks.renew(rebuild.tracee())?;
        if takes_locks {
            deputy::copy_locks(rebuild.tracee(), &image.files)?;
        }
        pull.attend(rebuild.tracee(), &image.mm.vmas, pages)?;
        rebuild.queue_after(queued.clone());
        rebuild.finish().map_err(MoveError::failed)?;
        if options.limits {
            lifted.are_replaced();
        }
        *filled = true;
        Ok(next)
    }
}

pub(super) fn no_view() -> MoveError {
    MoveError::Failed("there is no home view".into())
}

/// Whether a process has set its limits or priorities while it was away.
fn has_new_settings(known: &ProcessImage, image: &ProcessImage) -> bool {
    let is_changed = |thread: &ThreadImage| {
        let before = known.threads.iter().find(|before| before.tid == thread.tid);
        before.is_some_and(|before| (&before.sched, before.ioprio) != (&thread.sched, thread.ioprio))
    };
    known.limits != image.limits || image.threads.iter().any(is_changed)
}

/// Takes the signals that wait in the deputy: the one in the slot, then those in the kernel's queue. They
/// come after the signals that are pending in the guest, which are older.
fn take_signals(tracee: &mut Tracee) -> Result<Vec<SigInfo>, MoveError> {
    let mut out: Vec<SigInfo> = deputy::take_slot(tracee)?.into_iter().collect();
    out.extend(deputy::drain_pending(tracee)?);
    Ok(out)
}

/// Whether a signal is the SIGCONT that was sent to continue a deputy after its guest. There is only one.
fn is_own_cont(info: &SigInfo, continued: &mut bool) -> bool {
    deputy::signal_number(info) == libc::SIGCONT && std::mem::take(continued)
}

/// Parks a deputy again whose guest does not come home after all.
fn park(frozen: Frozen) -> Option<Member> {
    let Frozen { mut tracee, image, carried, born, queued, filled, .. } = frozen;
    let told = |error: &TraceeError| tracing::error!(%error, "the deputy could not be parked again");
    keep_signals(&mut tracee, &image, queued, filled).inspect_err(told).ok()?;
    let deputy = Deputy::park_again(tracee, &image).inspect_err(told).ok()?;
    Some(Member::new(deputy, image, carried, born))
}

/// Puts the signals that the deputy had caught back into it. A deputy that was filled also has the signals
/// that are pending in its guest: these are dropped, as the guest keeps them.
fn keep_signals(
    tracee: &mut Tracee,
    image: &ProcessImage,
    queued: Vec<SigInfo>,
    filled: bool,
) -> Result<(), TraceeError> {
    // The end of the rebuild has removed the stub.
    tracee.install_stub(&[])?;
    let mut keep = queued;
    if filled {
        let pending = deputy::drain_pending(tracee)?;
        let known = image.signals.pending.iter().map(Vec::as_slice).chain(keep.iter().map(|info| &info[..]));
        // Signals that came meanwhile.
        let later = deputy::not_taken(pending, known);
        keep.extend(later);
        deputy::drop_thread_signals(tracee)?;
    }
    keep.iter().try_for_each(|info| deputy::requeue_signal(tracee, None, info))
}
