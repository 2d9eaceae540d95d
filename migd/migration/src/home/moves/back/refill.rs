//! Fills the deputies with the images of their guests.

use super::MoveHome;
use super::frozen::Frozen;
use super::pull::Pull;
use crate::error::MoveError;
use crate::home::Home;
use crate::job::deputies::{Member, is_echo, leaders};
use crate::job::no_view;
use crate::job::record::{self, Record};
use crate::resources::files::home::mapped::{self, DeputyFiles};
use crate::resources::files::home::{descriptors, directories};
use crate::resources::sockets::home;
use crate::transfer::target::{Filling, ImageInput, Pages, in_order, receive_objects};
use checkpoint::deputy::{self, SigInfo, children};
use checkpoint::dump::sockets::moving;
use checkpoint::image::stream::StreamReader;
use checkpoint::image::{FileKind, OpenFile, ProcessImage, ThreadImage};
use checkpoint::inspect::proc_files;
use checkpoint::restore::objects::Objects;
use checkpoint::restore::pipes::Pipes;
use checkpoint::restore::prefill::Prefill;
use checkpoint::restore::{self, MovingSockets, RebuildOptions, RestoreError, reports};
use checkpoint::tracee::{Call, Tracee};
use linux::rlimit::{self, Lifted};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;

impl MoveHome {
    /// Makes the deputies the processes of these images, whose memory is in the stream.
    pub fn fill(
        &mut self,
        home: &mut Home,
        images: &mut [ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        self.seen_ns = images.iter().map(|image| image.misc.clocks_ns.0).max().unwrap_or(0);
        let node = self.host.name.clone();
        let deputies = self.members.iter().map(|member| member.deputy.pid()).collect();
        let pids = record::with_new(deputies, &home.job.top.numbers, images.iter().map(|image| image.pid));
        let refilling = Record {
            pid: home.job.args.pid,
            epoch: self.move_state.epoch - 1,
            node,
            refilling: true,
            pids,
            lost: None,
        };
        record::commit(&home.job.args.record, &refilling)
            .map_err(|error| MoveError::Failed(format!("the record of it cannot be written: {error}")))?;
        let result = self.freeze(images, home);
        self.hear_witnesses(&mut home.job.witnesses);
        let result = result.and_then(|()| {
            for (frozen, image) in self.frozen.iter_mut().zip(&mut *images) {
                directories::enter_directory(&home.job, &mut frozen.tracee, image)?;
            }
            self.refill(home, images, stream)
        });
        (self.filled, self.unfit) = (result.is_ok(), self.unfit || result.is_err());
        result
    }

    /// Freezes the deputies of the processes that come, in the order of the images. A process without an
    /// image has ended on the host, and its deputy ends here.
    fn freeze(&mut self, images: &[ProcessImage], home: &Home) -> Result<(), MoveError> {
        let mut members = std::mem::take(&mut self.members);
        // The leader of a session ends when the deputies of the session's orphans are made.
        let ended = members.extract_if(.., |member| {
            let pid = member.inner_pid();
            !images.iter().any(|image| image.pid == pid || image.sid == pid)
        });
        ended.for_each(|member| leaders::end(member.deputy, images));
        let mut died = None;
        for image in images {
            let Some(at) = members.iter().position(|member| member.inner_pid() == image.pid) else {
                continue;
            };
            let mut member = match self.inherit(members.remove(at), image, images) {
                Ok(member) => member,
                Err(error) => {
                    died.get_or_insert(error);
                    continue;
                }
            };
            let stopped = member.stopping.is_some();
            // A guest may have been frozen before it could act on its deputy's SIGSTOP.
            let is_stop = |info: &Vec<u8>| info.starts_with(&libc::SIGSTOP.to_le_bytes());
            if image.signals.stopped_by.is_none() && !image.signals.pending.iter().any(is_stop) {
                member.continue_deputy();
            }
            died = died.or(self.freeze_one(member, stopped).err());
        }
        for member in members {
            let stopped = member.stopping.is_some();
            died = died.or(self.freeze_one(member, stopped).err());
        }
        died.map_or(Ok(()), Err)?;
        self.fork_deputies(images, &home.job.users, &home.job.top.numbers)?;
        self.end_leaders(images)?;
        let places: BTreeMap<i32, usize> = images.iter().map(|image| image.pid).zip(0..).collect();
        self.frozen.sort_by_key(|frozen| places.get(&frozen.image.pid).copied());
        for (frozen, image) in
            self.frozen.iter_mut().zip(images).filter(|(_, image)| !image.zombies.is_empty())
        {
            self.family.extend(image.zombies.iter().map(|zombie| zombie.pid));
            self.memory.before_forks(image.pid, &mut frozen.tracee, &[]).map_err(MoveError::failed)?;
            let left = children::leave_zombies(&mut frozen.tracee, &image.zombies);
            self.memory.after_forks(image.pid, &mut frozen.tracee).and(left).map_err(MoveError::failed)?;
        }
        self.join_groups(images)?;
        for (at, image) in images.iter().enumerate() {
            if self.frozen.get(at).is_some_and(|frozen| frozen.forked) {
                self.run_program(at, image, home)?;
            }
        }
        Ok(())
    }

    fn freeze_one(&mut self, member: Member, stopped: bool) -> Result<(), MoveError> {
        let Member { deputy, image, carried, forked, continued, .. } = member;
        let pid = deputy.inner_pid();
        let (tracee, queued) = deputy.freeze().inspect_err(|_| self.host.kill_guest(Some(pid)))?;
        let frozen = Frozen::new(tracee, image, carried, false);
        self.frozen.push(Frozen { queued, forked, stopped, continued, ..frozen });
        Ok(())
    }

    fn refill(
        &mut self,
        home: &mut Home,
        images: &[ProcessImage],
        stream: &mut StreamReader<impl ImageInput>,
    ) -> Result<(), MoveError> {
        let pipes = Pipes::make(images.iter().map(|image| (&image.files, image.creds.owner())))
            .map_err(MoveError::failed)?;
        for Frozen { tracee, image, carried, .. } in &mut self.frozen {
            reports::forget_continued(tracee, images).map_err(MoveError::failed)?;
            // The old sockets have the addresses that the new ones are to have. A file that was locked may be open under the
            // number of one.
            let old = home::old_sockets(image).filter(|fd| !carried.fds.contains_key(fd));
            let close = |fd: i32| Call::may("closing a socket", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0]);
            tracee.must_all(0, &old.map(close).collect::<Vec<_>>())?;
        }
        let objects =
            receive_objects(stream, &self.memory.pages.inbound.intake, &mut |image| self.objects.give(image));
        let objects = objects.map_err(MoveError::failed)?;
        let is_contained = home.job.top.namespaces.has_own("mnt");
        let mut makers = Makers { shared: BTreeMap::new(), pipes, objects: &objects, is_contained };
        let pids: Vec<i32> = self.frozen.iter().map(|frozen| frozen.tracee.pid()).collect();
        let sockets = self.make_sockets(home, images, &mut makers)?;
        home.resources.each().for_each(|resource| resource.begin_return());
        let mut next = Some(0);
        while let Some(who) = next {
            let (Some(frozen), Some(image)) = (self.frozen.get_mut(who), images.get(who)) else {
                return Err(MoveError::Failed("the image has more processes than deputies".into()));
            };
            // The parent must be one of those that come: whatever the image says, the memory of no other
            // process is read.
            let parent = images[..who].iter().position(|parent| parent.pid == image.ppid).map(|at| pids[at]);
            frozen.prefill = self.memory.take(image.pid);
            frozen.inherited_memory = self.memory.inherited_memories.remove(&image.pid);
            // Memory that comes late is registered with another userfaultfd, so writes to it cannot be
            // tracked.
            let is_whole = !self.pull.has(image.pid);
            // The host holds the memory only of the program that came there.
            // Which shared folders it may use there is decided anew for each stay.
            let may_go_back = !frozen.forked && image.zombies.is_empty() && home.job.folders.is_empty();
            if self.memory.arms && is_whole && may_go_back {
                self.tracking = frozen.prefill.as_ref().and_then(Prefill::tracking);
            }
            let late = (&mut self.pull, &self.memory.pages);
            let takes_locks = self.takes_locks;
            let mut files = Files { parent, makers: &mut makers, sockets: &sockets, late, takes_locks };
            let then = refill(home, frozen, image, &self.family, &mut files, stream)?;
            next = in_order(then, who, images.len())?;
        }
        for (image, frozen) in images.iter().zip(&mut self.frozen) {
            reports::take_stops(&mut frozen.tracee, image.pid, images).map_err(MoveError::failed)?;
        }

        home.resources.address.arrive(&pids, images)?;
        restore::watch_closed(images, &pids).map_err(MoveError::failed)?;
        images
            .iter()
            .zip(pids)
            .try_for_each(|(image, pid)| proc_files::go_to_marks(pid, image))
            .map_err(|error| MoveError::while_("reading its list of mappings", error))?;
        self.sockets = sockets;
        objects.seal().map(|segments| segments.keep()).map_err(MoveError::failed)
    }

    /// Makes the sockets, with the descriptors that are in flight in them.
    fn make_sockets(
        &self,
        home: &Home,
        images: &[ProcessImage],
        makers: &mut Makers<'_>,
    ) -> Result<MovingSockets, MoveError> {
        let mut make = |file: &OpenFile, sockets: &MovingSockets| match file.kind {
            FileKind::Foreign { handle } => {
                let is_shared = self.frozen.iter().any(|frozen| frozen.carried.shared.contains(&handle));
                home.resources.files.file_in_flight(&home.job, handle, file, is_shared)
            }
            _ if moving::may_be_in_flight(file) => makers.make(file, self.frozen[0].tracee.pid(), sockets),
            _ => Err(MoveError::failed("no such file can come home")),
        };
        let mut in_flight = |sockets: &MovingSockets| {
            let made = images[0].files.in_flight.iter().map(|file| make(file, sockets));
            made.collect::<Result<_, _>>()
                .map_err(|error| RestoreError::Unfit(format!("a descriptor in flight: {}", error.why())))
        };
        let tables = images.iter().map(|image| &image.files);
        MovingSockets::make(tables, restore::Site::Home(&*home.resources.sockets.addresses), &mut in_flight)
            .map_err(MoveError::failed)
    }
}

/// The sources from which the descriptors and the memory of deputies are made.
struct Files<'a, 'b> {
    /// The parent, if it comes home too: memory in common is there.
    parent: Option<i32>,
    makers: &'a mut Makers<'b>,
    /// Sockets that go along.
    sockets: &'a MovingSockets,
    /// Memory that comes when the processes run.
    late: (&'a mut Pull, &'a Pages),
    /// See [`MoveHome::takes_locks`].
    takes_locks: bool,
}

/// Makes the open files that come along.
struct Makers<'a> {
    /// Files that were made here and that several deputies share, by the image's numbers.
    shared: BTreeMap<u32, OwnedFd>,
    /// Pipes that the processes have among themselves.
    pipes: Pipes,
    objects: &'a Objects,
    /// The deputies have mounts of their own.
    is_contained: bool,
}

impl Makers<'_> {
    fn make(&mut self, file: &OpenFile, deputy: i32, sockets: &MovingSockets) -> Result<OwnedFd, MoveError> {
        let mut make = || match file.kind {
            FileKind::Memfd | FileKind::Regular { .. } => mapped::open(self.objects, file),
            FileKind::Pipe { .. } => self.pipes.open(file).map_err(MoveError::failed),
            FileKind::MovingSocket => sockets.open(file).map_err(MoveError::failed),
            // A host may name any file, and this one is read to its end.
            FileKind::Maps(_) if file.link.ends_with(b"maps") => descriptors::open_of_proc(file, deputy),
            FileKind::Proc { .. } => descriptors::open_of_proc(file, deputy),
            FileKind::Directory | FileKind::Path { .. } => descriptors::open_by_path(file, deputy),
            FileKind::LocalDevice if self.is_contained => descriptors::open_by_path(file, deputy),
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

/// Whether a process has set its limits or priorities while it was away.
fn has_new_settings(known: &ProcessImage, image: &ProcessImage) -> bool {
    let is_changed = |thread: &ThreadImage| {
        // A new thread begins like the deputy's first one.
        let before = known.threads.iter().find(|before| before.tid == thread.tid).or(known.threads.first());
        before.is_some_and(|before| (&before.sched, before.ioprio) != (&thread.sched, thread.ioprio))
    };
    known.limits != image.limits || image.threads.iter().any(is_changed)
}

/// Whether the soft limit of a process may leave no room for the descriptors that its rebuild needs.
fn lacks_descriptors(image: &ProcessImage) -> bool {
    const ROOM: u64 = 64;
    let highest = image.files.fds.last().map_or(0, |fd| fd.fd as u64);
    image
        .limits
        .iter()
        .any(|&(resource, soft, _)| resource == libc::RLIMIT_NOFILE && soft < highest.saturating_add(ROOM))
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

/// Fills one deputy. Returns the index of the next one.
fn refill(
    home: &mut Home,
    frozen: &mut Frozen,
    image: &ProcessImage,
    family: &BTreeSet<i32>,
    files: &mut Files<'_, '_>,
    stream: &mut StreamReader<impl ImageInput>,
) -> Result<Option<usize>, MoveError> {
    let Frozen {
        tracee,
        image: known,
        carried,
        forked,
        queued,
        stopped,
        continued,
        prefill,
        inherited_memory,
        filled,
        ..
    } = frozen;
    let tids: Vec<i32> = image.threads.iter().map(|thread| thread.tid).collect();
    deputy::reconcile_threads(tracee, &tids)?;
    deputy::drop_settings(tracee, known, image)?;
    queued.extend(take_signals(tracee)?);
    queued.retain(|info| !is_echo(info, family) && !is_own_cont(info, continued));
    // A stop that has come in the freeze takes the place of that report, and must not be ended.
    if tracee.group_stop().is_none() {
        reports::continue_again(tracee, image).map_err(MoveError::failed)?;
    }
    // The process may have set its limits below what it had by then, and all of that has to come back.
    let lifted = Lifted::of(tracee.pid(), &rlimit::OF_MEMORY);
    let limits = *forked || has_new_settings(known, image) || lacks_descriptors(image);
    if limits {
        // The deputy's limits are unknown until the rebuild has set them, so an attempt after a failure sets them too.
        known.limits.clear();
        deputy::raise_own_limits(tracee)?;
    }
    let wanted: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    tracee.make_way(&wanted)?;
    let unknown: Vec<i32> = image.zombies.iter().map(|zombie| zombie.pid).collect();
    deputy::reap_ended_children(tracee, &unknown)?;
    let pid = tracee.pid();
    let locks = home.resources.files.place_files(&home.job, tracee, image, carried, &mut |file| {
        files.makers.make(file, pid, files.sockets)
    })?;
    // The deputy of a guest that stopped a moment ago has not been sent its stop yet, or has had no CPU to take it.
    let is_continued = queued.iter().any(|info| deputy::signal_number(info) == libc::SIGCONT);
    let is_late = !*stopped || tracee.group_stop().is_none() && !is_continued;
    let stop = image.signals.stopped_by.is_some() && is_late;
    let options = RebuildOptions {
        stop,
        // Nothing of these is kept by the deputy of a process that was forked away.
        place_vdso: *forked,
        copies_vdso: *forked,
        limits,
        // The images of a checkpoint have the masks of the host.
        affinity: !files.takes_locks,
        misc: *forked,
        pdeathsig: *forked && image.ppid != 0,
        ..RebuildOptions::deputy()
    };
    let filling = Filling {
        options,
        prefill: prefill.take(),
        inherited_memory: inherited_memory.take(),
        parent: files.parent,
    };
    let ((pull, pages), takes_locks) = (&mut files.late, files.takes_locks);
    let view = home.job.view.clone().ok_or_else(no_view)?;
    let mut files = DeputyFiles { objects: files.makers.objects, view: &view, locks: &locks };
    *known = ProcessImage { limits: std::mem::take(&mut known.limits), ..image.clone() };
    let goes_on = || home.moves.limit.check();
    let (mut rebuild, next) =
        filling.fill(tracee, image, &mut files, stream, &pages.inbound.intake, &goes_on)?;
    home.resources.each().try_for_each(|resource| resource.refill(&view, rebuild.tracee(), image))?;
    locks.renew(rebuild.tracee())?;
    if takes_locks {
        deputy::copy_locks(rebuild.tracee(), &image.files)?;
    }
    pull.attend(rebuild.tracee(), &image.mm.vmas, pages)?;
    rebuild.queue_after(queued.clone());
    rebuild.finish().map_err(MoveError::failed)?;
    if limits {
        lifted.are_replaced();
        known.limits.clone_from(&image.limits);
    }
    *filled = true;
    Ok(next)
}
