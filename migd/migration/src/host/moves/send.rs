//! The source's side of a move: freezes the guest, sends its image, and then forgets the guest or lets it run on.

use super::{candidates, retained};
use crate::error::MoveError;
use crate::host::listen::NoStep;
use crate::host::{Host, Next, STEP_LIMIT, hooks};
use crate::resources::interface::HostSide;
use crate::transfer::commit::{Order, SourceAction, SourceEvent};
use crate::transfer::source::candidates::Candidate;
use crate::transfer::source::precopy::Followable;
use crate::transfer::source::{Leaving, SourceNode};
use anyhow::Context;
use checkpoint::dump::objects::Object;
use checkpoint::dump::sockets::backlog::Waiting;
use checkpoint::dump::sockets::moving::Passed;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::{Backing, ProcessImage, Vma, codec};
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::inspect::{proc_files, tree};
use checkpoint::restore::HomeVdso;
use checkpoint::tracee::{Tracee, TraceeError};
use linux::proc::status::Status;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::link::{ImageWriter, MAX_FRAME};
use wire::page_streams::TlsStream;
use wire::page_streams::outbound::{Outbound, Pace};
use wire::rounds::{self, FilesAhead};
use wire::session::{SendFigures, StepKind};

/// Runs the source's state machine of [`crate::transfer::commit`] from this event on.
pub fn as_source(host: &mut Host, epoch: u64, event: SourceEvent) -> anyhow::Result<Next> {
    let mut events = VecDeque::from([event]);
    let mut figures = SendFigures::default();
    let mut blockers = Vec::new();
    while let Some(event) = events.pop_front() {
        for action in host.departing.source.step(event) {
            match action {
                SourceAction::PreCopy => events.push_back(match pre_copy(host, epoch) {
                    Ok(()) => SourceEvent::Converged,
                    Err(error) => {
                        host.why = format!("on {}: {error}", host.args.name);
                        SourceEvent::SendFailed
                    }
                }),
                // The guest is served as ever until home's next message.
                SourceAction::TellConverged => host.reply(epoch, StepKind::Converged),
                SourceAction::FreezeAndSend => events.push_back(match freeze_and_send(host, epoch) {
                    Ok(sent) => {
                        figures = sent;
                        SourceEvent::Sent
                    }
                    Err(error) => {
                        host.why = format!("on {}: {error}", host.args.name);
                        if let MoveError::Blocked(found) = error {
                            blockers = found;
                        }
                        SourceEvent::SendFailed
                    }
                }),
                SourceAction::TellSent => {
                    if !host.departing.backlog.is_empty() {
                        host.reply(epoch, StepKind::Backlog(Vec::new()));
                    }
                    host.reply(epoch, StepKind::Sent { figures: std::mem::take(&mut figures) });
                    events.extend(await_fate(host, epoch));
                }
                SourceAction::TellFailed => {
                    tell_ends(host)?;
                    let (blockers, why) = (std::mem::take(&mut blockers), host.why.clone());
                    host.reply(epoch, StepKind::Failed { blockers, why });
                }
                SourceAction::Thaw => run_on(host)?,
                SourceAction::Suspend => host.guests.kill(None, libc::SIGSTOP),
                SourceAction::Discard if std::mem::take(&mut host.departing.may_come_back) => {
                    host.stay.handles.let_go();
                    host.shared.resources.each().for_each(HostSide::forget);
                    if let Err(error) = retained::keep_memory(host) {
                        tracing::warn!("the memory of a guest that has gone home is not kept: {error:#}");
                        return Ok(Next::End(format!("its memory cannot be kept: {error:#}")));
                    }
                    return Ok(Next::Go);
                }
                SourceAction::Discard => {
                    host.shared.resources.address.hand_over();
                    // The copy dies with its sandbox. Nobody is told, because the guest lives elsewhere.
                    if host.departing.frozen.is_some() {
                        host.spare_mutexes();
                    }
                    host.guests.known.clear();
                    host.departing.frozen.take().map(FrozenTree::into_tids);
                    return Ok(Next::End(host.why.clone()));
                }
                SourceAction::Ignore(event) => tracing::debug!(?event, "nothing follows from this"),
            }
        }
    }
    Ok(Next::Go)
}

/// Waits for home's decision about the frozen guest, as long as home is there. Without home the guest may
/// already run elsewhere, so it is never let run on.
fn await_fate(host: &mut Host, epoch: u64) -> Vec<SourceEvent> {
    let forget = |step: &StepKind| match step {
        StepKind::Forget { keep } => Some(*keep),
        _ => None,
    };
    let fate = match host.departing.backlog.is_empty() {
        true => host.await_step(epoch, None, forget),
        false => {
            let is_order = |step: &StepKind| matches!(step, StepKind::SendBacklog).then_some(());
            host.await_step(epoch, None, is_order).and_then(|()| {
                send_backlog(host, epoch);
                host.await_step(epoch, None, forget).map_err(|why| NoStep::NoWayBack(why.to_string()))
            })
        }
    };
    match fate {
        Ok(keep) => {
            host.guests.pause.forget();
            host.departing.may_come_back = keep && host.retained.memory_holder.is_some();
            push_the_rest(host, epoch);
            host.why = "the guest has moved on".into();
            vec![SourceEvent::Order(Order::Forget)]
        }
        Err(why) => {
            tracing::info!(%why, "the move is off");
            host.why = why.to_string();
            match why {
                NoStep::CalledOff(_) => vec![SourceEvent::Order(Order::Abort)],
                NoStep::HomeLost(_) | NoStep::NoWayBack(_) | NoStep::Late | NoStep::Deaf(_) => {
                    vec![SourceEvent::LinkLost, SourceEvent::FenceElapsed]
                }
            }
        }
    }
}

/// Sends the connections that wait to be accepted.
fn send_backlog(host: &mut Host, epoch: u64) {
    let taken = std::mem::take(&mut host.departing.backlog)
        .take()
        .context("reading connections that wait to be accepted");
    let send = |one| {
        host.reply(epoch, StepKind::Backlog(Vec::new()));
        codec::encode(&one)?
            .chunks(MAX_FRAME / 8)
            .for_each(|part| host.reply(epoch, StepKind::Backlog(part.to_vec())));
        Ok(())
    };
    match taken.and_then(|all| all.into_iter().try_for_each(send)) {
        Ok(()) => host.reply(epoch, StepKind::Sent { figures: SendFigures::default() }),
        Err(error) => host.fail(epoch, &error),
    }
}

/// Sends the memory that the guests still miss, which run elsewhere. It stays here until they have it.
fn push_the_rest(host: &mut Host, epoch: u64) {
    let Some(leaving) = host.departing.leaving.as_mut().filter(|leaving| leaving.has_pages()) else { return };
    leaving.send_the_rest();
    // Home closes the link when the guests have everything. If the link is lost, so are the guests.
    let _ = host.await_step(epoch, None, |_| None::<()>);
}

/// Tells home which guests have ended, before it hears of a failure that their end has caused.
fn tell_ends(host: &mut Host) -> anyhow::Result<()> {
    const NOTICED_WITHIN: Duration = Duration::from_millis(500);
    let deadline = Instant::now() + NOTICED_WITHIN;
    while host.guests.known.iter().any(|guest| !tree::lives(guest.pid)) && Instant::now() < deadline {
        host.attend_sandbox()?;
        host.attend_ends();
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn run_on(host: &mut Host) -> anyhow::Result<()> {
    host.departing.backlog = Default::default();
    host.shared.resources.address.resume();
    host.stay.handles.let_go();
    host.stay.leaving.store(false, Ordering::Release);
    // Deputies that were being filled have missed changes.
    host.guests.appearances.clear();
    if let Some(tree) = &mut host.departing.frozen
        && let Err(error) = std::mem::take(&mut host.departing.closed).open_again(tree)
    {
        host.departing.frozen.take().map(FrozenTree::into_tids);
        return Err(error.context("giving the guests their files back"));
    }
    host.shared.resources.each().for_each(HostSide::thaw);
    let result = host.departing.frozen.take().map_or(Ok(()), FrozenTree::thaw);
    host.stay.thawed();
    if let Some(leaving) = host.departing.leaving.take() {
        leaving.stop();
    }
    match result {
        // A guest was killed in the freeze. The others run.
        Ok(()) | Err(TraceeError::Died { .. }) => Ok(()),
        Err(error) => Err(error).context("letting the guest run on"),
    }
}

/// Sends the guests' memory while they run. They are served all the while.
fn pre_copy(host: &mut Host, epoch: u64) -> Result<(), MoveError> {
    let link = host.stay.home.link.get().ok_or(MoveError::Failed("there is no link".into()))?.clone();
    let out = ImageWriter::new(link, Arc::clone(&host.stay.home.credits), epoch, STEP_LIMIT);
    // Home would close these files in the freeze.
    host.stay.view.get().inspect(|view| view.give_up_closed());
    host.guests.take_in_programs();
    candidates::name_programs(host)
        .map_err(|error| MoveError::while_("telling home the guests' programs", error))?;
    // Calls that wait at home are interrupted for a moment.
    host.stay.freezing.store(true, Ordering::Release);
    let candidates = candidates::candidates(host);
    let kept = std::mem::take(&mut host.departing.known);
    let known = host.guests.known.iter_mut().filter_map(|guest| {
        let is_known = kept.contains(&guest.inside);
        guest.tracking.take().map(|tracking| (guest.pid, Followable { tracking, is_known }))
    });
    let mut leaving = Leaving::begin(epoch, out, &candidates, host.departing.manner, known.collect());
    host.stay.thawed();
    leaving.parts()?.0.follow_files(host.origin.objects.names_at_home());
    host.departing.directories.clear();
    let sent = if leaving.goes_ahead() { send_rounds(host, &mut leaving, &candidates) } else { Ok(()) };
    host.departing.leaving = Some(leaving);
    sent
}

fn send_rounds(host: &mut Host, leaving: &mut Leaving, all: &[Candidate]) -> Result<(), MoveError> {
    for &Candidate { pid, ids, .. } in all.iter().filter(|_| host.departing.may_settle) {
        if let Some(program) =
            linux::proc::link(pid, "exe").ok().filter(|name| !name.ends_with(b" (deleted)"))
        {
            let ahead = FilesAhead { pid: ids.pid, files: Default::default(), program };
            rounds::files(leaving.parts()?.1, &ahead).map_err(MoveError::failed)?;
        }
    }
    let page_streams = host.stay.home.page_streams.outbound(leaving.epoch);
    let page_streams = page_streams.and_then(|page_streams| {
        Outbound::start(page_streams, Pace::new(host.departing.manner.bytes_per_sec))
    });
    let page_streams =
        page_streams.map_err(|error| MoveError::while_("making ready to send the guest's memory", error))?;
    let files = host.stay.handles.look(host.guests.known.iter().map(|guest| guest.pid));
    leaving.send_ahead(page_streams, &mut || host.attend_while_copying())?;
    let looked = host.attend_until_closed(&files);
    looked.map_err(|error| MoveError::while_("looking at the guest's files", error))?;
    if host.departing.may_settle { settle(host, leaving) } else { Ok(()) }
}

/// Lets the next host make ready for a family that has stayed as it was announced.
fn settle(host: &mut Host, leaving: &mut Leaving) -> Result<(), MoveError> {
    let (memory, out) = leaving.parts()?;
    let Some((now, view)) =
        memory.may_settle().then(|| candidates::all_candidates(host)).flatten().zip(host.stay.view.get())
    else {
        return Ok(());
    };
    let tell = |one: &Candidate| {
        let directory = candidates::directory_of(one.pid).filter(|_| works_at_home(host, one.pid))?;
        view.tell_directory(one.ids.pid, one.pid).ok().map(|()| (one.pid, directory))
    };
    let Some(directories) = now.iter().map(tell).collect() else { return Ok(()) };
    host.departing.directories = directories;
    memory.settle(out, &now, false, &mut || host.attend_while_copying()).map_err(MoveError::failed)
}

/// Whether the working directory of a guest is in no shared folder, where the next host would find it by its name.
fn works_at_home(host: &Host, pid: i32) -> bool {
    let folders = host.shared.resources.folders.used();
    folders.zip(linux::proc::link(pid, "cwd").ok()).is_none_or(|(all, path)| all.of(&path).is_none())
}

fn freeze_and_send(host: &mut Host, epoch: u64) -> Result<SendFigures, MoveError> {
    host.reports.cpu_time.tell(&host.stay);
    let begun = Instant::now();
    let tree = host.guests.freeze_all().map_err(|error| MoveError::while_("freezing the guest", error));
    let mut tree = tree?;
    let stop_us = begun.elapsed().as_micros() as u64;
    host.report_closes(true);
    let is_there = |top: &i32| {
        let mut named = host.guests.known.iter().filter(|guest| guest.inside == *top);
        host.guests.new_deputies.contains(top) || named.any(|guest| tree.live_tid_of(guest.pid).is_some())
    };
    if let Some(top) = host.departing.tops.iter().find(|top| !is_there(top)) {
        host.departing.frozen = Some(tree);
        return Err(MoveError::Failed(format!("process {top} has just ended")));
    }
    let Some(mut leaving) = host.departing.leaving.take_if(|leaving| leaving.epoch == epoch) else {
        host.departing.frozen = Some(tree);
        return Err(MoveError::Failed("the guests were not followed in this move".into()));
    };
    // A deputy that has to execute another program loses what was placed in it.
    leaving.follow_only(|pid| host.departing.named.get(&pid).is_none_or(|told| told.is_run_by(pid)));
    let sent = leaving.send_frozen(&mut tree, &mut FromHost { host, epoch });
    let sent = sent.and_then(|sent| {
        let closed =
            host.shared.resources.folders.close_written(&mut tree, &sent.images, &mut host.departing.closed);
        closed.map(|()| sent).map_err(|error| MoveError::while_("closing its files", error))
    });
    (host.departing.frozen, host.departing.leaving) = (Some(tree), Some(leaving));
    Ok(SendFigures { stop_us, ..sent?.figures })
}

/// Names mapped files of the home file system by home's open files, if they are written through memory or
/// have lost their name.
fn name_mapped(host: &Host, pid: i32, image: &mut ProcessImage) -> anyhow::Result<()> {
    let token = host.guests.welcome.as_ref().context("home has not said who comes")?.setup.token;
    let at_home = homefs::device_of(pid).context("looking for home's file system")?;
    for vma in &mut image.mm.vmas {
        let writes = named_and_written(vma).is_some();
        let Backing::File(file) = &mut vma.backing else { continue };
        if homefs::semaphore_at(&file.path).is_some() {
            file.deleted = false;
        } else if file.dev == at_home && (writes || file.deleted) {
            file.path = homefs::inode_path(&token, file.ino).into_os_string().into_vec();
            file.deleted = false;
        }
    }
    Ok(())
}

/// Replaces groups and sessions by those at home.
fn name_relations(host: &Host, pid: i32, image: &mut ProcessImage) {
    (image.pgid, image.sid) = host.guests.relation_at_home(pid, image.pid);
    if image.zombies.is_empty() {
        return;
    }
    let here = host.guests.relations_of_children(pid);
    for zombie in &mut image.zombies {
        // A zombie that has come with a move is in its own group here only if it leads that.
        let (here, known) = (here.get(&zombie.pid), host.guests.relations.get(&zombie.pid));
        let leads = here.filter(|(pgid, _)| *pgid == zombie.pid);
        (zombie.pgid, zombie.sid) = *leads.or(known).or(here).unwrap_or(&(image.pgid, image.sid));
    }
}

/// Where a program knows the vDSO of another kernel (`AT_SYSINFO_EHDR` in getauxval(3)), of which it has a copy there.
fn copy_of_vdso(image: &ProcessImage) -> Option<u64> {
    const AT_SYSINFO_EHDR: u64 = 33;
    let (words, _) = image.mm.auxv.as_chunks::<8>();
    let mut pairs = words
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| (u64::from_ne_bytes(pair[0]), u64::from_ne_bytes(pair[1])));
    let (_, at) = pairs.find(|(kind, _)| *kind == AT_SYSINFO_EHDR)?;
    let is_this_kernels = |vma: &Vma| vma.start == at && vma.backing == Backing::Vdso;
    (!image.mm.vmas.iter().any(is_this_kernels)).then_some(at)
}

/// A host as the source of a move.
pub struct FromHost<'a> {
    pub host: &'a mut Host,
    pub epoch: u64,
}

impl FromHost<'_> {
    /// Whether the target is a home that has sent [`wire::session::ToHost::TakesDescriptors`].
    fn goes_home(&self) -> bool {
        self.host.departing.move_home == Some(self.epoch)
    }

    fn view(&self) -> Result<&Arc<homefs::HostView>, MoveError> {
        self.host.stay.view.get().ok_or(MoveError::Failed("home's files are not served".into()))
    }
}

impl SourceNode for FromHost<'_> {
    fn read_sockets(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let waiting = match self.host.departing.backlog_move {
            Some((epoch, most)) if epoch == self.epoch => Waiting::Later(most),
            _ => Waiting::Listed,
        };
        let passed = if self.goes_home() { Passed::Carried } else { Passed::Refused };
        let address = &self.host.shared.resources.address;
        if self.host.guests.is_checkpointing && address.is_there() {
            return Err(MoveError::failed("no checkpoint can hold its address"));
        }
        address.depart(&tree.pids(), images)?;
        let (sockets, mut holders) = (&self.host.shared.resources.sockets, HashMap::new());
        for (pid, image) in tree.pids().into_iter().zip(&mut *images) {
            sockets.name_mirrors(pid, &mut image.files, &mut holders);
        }
        let read = tree.read_sockets(images, waiting, passed);
        self.host.departing.backlog =
            read.map_err(|error| MoveError::while_("reading its sockets", error))?;
        sockets.name_mirrors(std::process::id() as i32, tree.flight_mut(), &mut holders);
        sockets
            .freeze_mirrors(&holders)
            .map_err(|error| MoveError::while_("sending what is in its sockets", error))
    }

    fn relations(&self) -> Option<Vec<Candidate>> {
        // A single process is made as quickly in the freeze.
        let is_of_use = !self.goes_home() && self.host.guests.known.len() > 1;
        is_of_use.then(|| candidates::all_candidates(self.host))?
    }

    fn work_where_shown(&self, pids: &[i32]) -> bool {
        let told = &self.host.departing.directories;
        pids.iter().all(|pid| {
            told.get(pid).is_some_and(|told| candidates::directory_of(*pid).as_ref() == Some(told))
        })
    }

    fn tell_directories(&self, tree: &FrozenTree) -> Result<(), MoveError> {
        let view = self.view()?;
        // The directory itself is told, whatever has become of its name.
        let told =
            tree.tracees().filter(|tracee| works_at_home(self.host, tracee.pid())).try_for_each(|tracee| {
                let inside = Status::read(tracee.process())?.inner_id().ok_or(io::ErrorKind::InvalidData)?;
                view.tell_directory(inside, tracee.pid())
            });
        told.map_err(|error| MoveError::while_("telling its working directory", error))
    }

    fn translate(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let (pids, mut flight): (Vec<i32>, _) =
            (tree.tracees().map(Tracee::pid).collect(), tree.flight().clone());
        let (folders, hooks) =
            (&self.host.shared.resources.folders, hooks::of_guest(&self.host.shared, 0, false));
        folders.name_files(&*hooks, (&pids, images), &mut flight, self.goes_home())?;
        tree.read_pipes(images).map_err(|error| MoveError::while_("reading its pipes", error))?;
        let users_of = |pid: i32| linux::proc::link(pid, "ns/user").ok();
        let our_users = self.host.origin.users.clone().or_else(|| users_of(std::process::id() as i32));
        for (tracee, image) in tree.tracees().zip(&mut *images) {
            if copy_of_vdso(image).is_some_and(|at| self.host.origin.vdsos.contains_key(&at))
                && HomeVdso::strands(image).is_some()
            {
                return Err(MoveError::Failed(
                    "it is reading the clock of a kernel that is not home's: let it run, and try again"
                        .into(),
                ));
            }
            // A guest can get past its filter. Capabilities of a namespace of its own would count in full on the next host.
            if users_of(tracee.pid()).is_some_and(|own| Some(own) != our_users) {
                return Err(MoveError::Failed("it has entered a user namespace on its host".into()));
            }
            checkpoint::inspect::filters::forget_hosts(image);
            // A restore from a checkpoint would enter the host's groups.
            image.traits.cgroups.clear();
            if self.goes_home() {
                proc_files::mark_half_read(tracee.pid(), &mut image.files);
            }
            self.host.shared.resources.each().for_each(|resource| resource.leave(image));
            // No descendant of a confined guest can lose `no_new_privs`.
            image.supplement.is_confined = self.host.guests.has_confined && image.creds.no_new_privs;
            self.host.stay.handles.name(tracee.pid(), &mut image.files).map_err(MoveError::failed)?;
            name_mapped(self.host, tracee.pid(), image).map_err(MoveError::failed)?;
            name_relations(self.host, tracee.pid(), image);
        }
        self.host
            .stay
            .handles
            .name_open(std::process::id() as i32, &mut flight)
            .map_err(MoveError::failed)?;
        images[0].files.in_flight = flight.files;
        self.view()?.without_disk(|| tree.write_back(images)).map_err(MoveError::failed)
    }

    fn name_files(&mut self, images: &mut [ProcessImage], objects: &mut [Object]) -> Result<(), MoveError> {
        self.host.origin.objects.rename(images, objects);
        Ok(())
    }

    fn complete(&mut self, images: &mut [ProcessImage]) {
        if let ([image], Some(_)) = (&*images, &self.host.retained.memory_holder) {
            self.host.retained.mm.clone_from(&image.mm);
        }
        // The next node that rebuilds the process needs the vDSO of its home.
        for image in images {
            // A program that was started here has this node's.
            if let Some(vdso) = copy_of_vdso(image).and_then(|at| self.host.origin.vdsos.get(&at)) {
                vdso.tell(image);
            }
        }
    }

    fn requests(&mut self) -> Result<TlsStream, MoveError> {
        let page_stream = self.host.stay.home.page_streams.asking(self.epoch, true);
        page_stream.ok_or(MoveError::Failed("home has made no connection for pages that come late".into()))
    }

    fn pid_here(&self, at_home: i32) -> i32 {
        let guest = self.host.guests.known.iter().find(|guest| guest.inside == at_home);
        guest.map_or(at_home, |guest| guest.pid)
    }

    fn goes_on(&self) -> Result<(), MoveError> {
        // If home calls the move off, or is lost, nothing can be written any more.
        Ok(())
    }
}
