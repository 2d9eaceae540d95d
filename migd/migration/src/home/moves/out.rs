//! The first move: from home to a host. The source is this very process.

use super::phases::{self, MoveState, Phases};
use super::{MoveParams, STALL_LIMIT, STEP_LIMIT, alone, welcome};
use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::Parties;
use crate::job::deputies::{Away, Carried, Member};
use crate::job::host_link::HostLink;
use crate::job::objects::KeptObjects;
use crate::job::rest::Rest;
use crate::job::{Place, SILENCE_LIMIT, record};
use crate::preflight::{self, Inventories, confinement};
use crate::resources::checkpoints::here::Departure;
use crate::resources::files::home::carry::{self, Ahead};
use crate::resources::system::affinity;
use crate::resources::system::messages::HomeMachine;
use crate::rights::{self, Users};
use crate::transfer::commit::{HomeEvent, Outcome};
use crate::transfer::source::candidates::Candidate;
use crate::transfer::source::precopy::Followable;
use crate::transfer::source::throttle::Throttle;
use crate::transfer::source::{Leaving, Sent, SourceNode};
use checkpoint::deputy::Deputy;
use checkpoint::dump::objects::Object;
use checkpoint::dump::sockets::backlog::Waiting;
use checkpoint::dump::sockets::moving::Passed;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::ProcessImage;
use checkpoint::inspect::{self, Rules};
use linux::namespaces::Namespaces;
use linux::rights::Rights;
use linux::time_namespace::Offsets;
use machine::process;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};
use wire::control::{MoveFigures, TargetNode};
use wire::link::ImageWriter;
use wire::page_streams::outbound::{Outbound, Pace};
use wire::page_streams::{Sender, TlsStream};
use wire::rounds::{self, FilesAhead};
use wire::sandbox::ProcessIds;
use wire::session::StepKind;

/// How long a target may take to open a file, over a slow link.
const LIMIT_OF_A_FILE: Duration = Duration::from_millis(1);

/// Moves the process to a host. `back`: a host that has a sandbox for it, and the processes whose memory is still there.
pub fn move_out(
    home: &mut Home,
    id: u64,
    node: &TargetNode,
    params: MoveParams,
    back: Option<(HostLink, BTreeMap<i32, Followable>)>,
) -> (Place, Result<MoveFigures, MoveError>) {
    let MoveParams { dry_run, manner, is_restless, .. } = params;
    home.job.progress(id, "preparing", 0, 0);
    let epoch = home.job.next_epoch();
    let keeps = manner.keep_ms > 0 && !manner.stop && !dry_run && home.moves.keeping.room.is_there();
    let clocks = Offsets::of(home.job.top.pid).ok();
    let (back, known) = back.unzip();
    // A vacant sandbox makes the task while this node looks at the process.
    let looks_later = back.is_some() && manner.stop;
    let prepared = match back {
        Some(host) if looks_later => Ok(host),
        back => look_and_connect(home, node, params, keeps, back),
    };
    let host = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            home.job.view = None;
            return (Place::Home, Err(error.or_ended(home.job.top.pid)));
        }
    };
    host.notify(HomeMachine::of(home.job.top.pid, node));
    linux::socket_group::choose(confinement::other_group(home.job.top.pid));
    let mut out = Out {
        move_state: MoveState::new(id, epoch, params),
        task: alone::order_task(&home.job, &host, params),
        unlooked: looks_later.then_some(params),
        refusal: None,
        host,
        leaving: None,
        asked: None,
        keeps,
        is_restless,
        known: known.unwrap_or_default(),
        clocks,
        ahead: Ahead::new(),
        followed: BTreeSet::new(),
        tree: None,
        images: Vec::new(),
        carried: Vec::new(),
        members: Vec::new(),
        objects: KeptObjects::default(),
        departure: (!dry_run)
            .then(|| home.resources.checkpoints.depart(&mut home.job, epoch))
            .flatten()
            .map(|begun| (begun, Vec::new())),
    };
    let outcome = phases::run_move(home, &mut out);
    let Out { move_state, host, leaving, tree, images, members, objects, .. } = out;
    let place = match outcome {
        Outcome::Moved if !members.is_empty() => {
            let family = images.iter().map(|image| image.pid).collect();
            let rest = leaving.filter(Leaving::has_pages).map(Rest::here);
            let away = Away { host, members, family, numbers: home.job.top.numbers.clone(), objects, rest };
            return (Place::Away(Box::new(away)), Ok(move_state.made()));
        }
        Outcome::Failed => Place::Home,
        _ => Place::Gone,
    };
    // Dropping the tree thaws the processes, if they are still frozen here.
    drop(tree);
    host.link.close();
    home.job.view = None;
    home.release();
    record::remove(&home.job.args.record);
    match move_state.not_made() {
        Err(MoveError::Ended) => (Place::Gone, Err(MoveError::Ended)),
        result => (place, result.map_err(|error| error.or_ended(home.job.top.pid))),
    }
}

/// Looks at the processes, and connects to the host unless `back` leads there.
fn look_and_connect(
    home: &mut Home,
    node: &TargetNode,
    params: MoveParams,
    keeps: bool,
    back: Option<HostLink>,
) -> Result<HostLink, MoveError> {
    let found = look(home, params).inspect_err(|_| back.iter().for_each(|host| host.link.close()))?;
    let host = back.map_or_else(|| welcome::prepare_out(home, node, keeps), Ok)?;
    clear_way(home, &host, &found).inspect_err(|_| host.link.close())?;
    Ok(host)
}

/// Looks for blockers of a job that runs at home.
fn look(home: &Home, params: MoveParams) -> Result<Inventories, MoveError> {
    if params.is_plain {
        return Ok(Inventories::new());
    }
    let relatives = &home.resources.sockets.relatives;
    let (found, blockers) =
        preflight::inspect(home.job.top.pid, relatives, params.manner.stop).map_err(MoveError::failed)?;
    if blockers.is_empty() { Ok(found) } else { Err(MoveError::Blocked(blockers)) }
}

/// Does what follows from a look that has found no blocker.
fn clear_way(home: &mut Home, host: &HostLink, found: &Inventories) -> Result<(), MoveError> {
    home.resources.each().try_for_each(|resource| resource.prepare(&home.job, found))?;
    home.resources.each().for_each(|resource| resource.announce(host));
    Ok(())
}

/// A move from home. The source is the process itself, here.
struct Out {
    move_state: MoveState,
    host: HostLink,
    /// The task that the host makes before the freeze ([`super::alone::order_task`]).
    task: Option<ProcessIds>,
    /// The options of the move, as long as the processes have not been looked at for blockers.
    unlooked: Option<MoveParams>,
    /// The error of the look for blockers. The source can fail only after the target has answered.
    refusal: Option<MoveError>,
    /// The processes, since their memory began to be sent.
    leaving: Option<Leaving>,
    /// The connection on which the target asks for pages that were left behind.
    asked: Option<TlsStream>,
    /// Tracked processes whose memory the host still has from their last stay, by PID.
    known: BTreeMap<i32, Followable>,
    /// Whether home retains for a while the memory that was sent ahead.
    keeps: bool,
    /// See [`MoveParams::is_restless`].
    is_restless: bool,
    /// Files that the target opened while the process still ran.
    ahead: Ahead,
    /// The clocks for which the sandbox is made.
    clocks: Option<Offsets>,
    /// PIDs of the processes whose memory was sent ahead.
    followed: BTreeSet<i32>,
    tree: Option<FrozenTree>,
    images: Vec<ProcessImage>,
    carried: Vec<Carried>,
    members: Vec<Member>,
    objects: KeptObjects,
    /// The checkpoint from which the job can start again, and the objects that belong into it.
    departure: Option<(Departure, Vec<Object>)>,
}

impl Phases for Out {
    fn move_state(&mut self) -> &mut MoveState {
        &mut self.move_state
    }

    fn target_name(&self, _: &Home) -> String {
        self.host.name.clone()
    }

    fn prepare(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.host.tell_terms(home.patience, home.write_lag, home.job.restarts());
        let told = self.move_state.tell_target(&self.host, StepKind::Prepare);
        if let Some(params) = self.unlooked.take() {
            self.refusal = look(home, params).and_then(|found| clear_way(home, &self.host, &found)).err();
        }
        told
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.resources.folders.follow(&mut home.job, &self.host);
        // The job has got its first checkpoint since the offer of the folders.
        if self.departure.is_some() && home.job.folders.any_is_writable() {
            self.refusal.get_or_insert(MoveError::Unsettled);
        }
        match self.refusal.take().map_or_else(|| self.send_ahead(home), Err) {
            Ok(()) => vec![HomeEvent::Converged],
            Err(error) => self.failed(home, error),
        }
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        match self.freeze_and_send(home) {
            Ok(()) => vec![HomeEvent::Sent],
            Err(error) => self.failed(home, error),
        }
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        if let Some(((departure, _), view)) = self.departure.as_mut().zip(home.job.view.as_ref()) {
            departure.mark(view, &self.images, &home.job.pids);
        }
        home.job.view.iter().for_each(|view| view.let_guests_run(self.host.view_connection));
        let deputies = self.images.iter().map(|image| (image.pid, false)).collect();
        let told = self.move_state.tell_target(&self.host, StepKind::Commit { deputies });
        // Progress is reported only after the order was sent, because the process is frozen.
        self.move_state.report_commit(home);
        told
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.resources.address.hand_over(&self.host);
        self.host.outwait(home.patience);
        if let Some(((departure, objects), tree)) = self.departure.take().zip(self.tree.as_ref()) {
            departure.write(tree, &self.images, &objects);
        }
        self.park();
        // A parked process has given back its memory, so there are no pages left to disarm. With
        // post-copy, requests for pages would have to wait until its pages are disarmed.
        self.leaving = self.leaving.take().filter(Leaving::has_pages);
        Vec::new()
    }

    fn abort_target(&mut self, _: &mut Home) {
        self.move_state.tell_target(&self.host, self.move_state.abort());
    }

    fn abort_source(&mut self, _: &mut Home) {
        if let Some(tree) = self.tree.take()
            && let Err(error) = tree.thaw()
        {
            self.move_state.why = Some(error.into());
        }
        if let Some(leaving) = self.leaving.take() {
            leaving.stop();
        }
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        // The target has to open the files, if it could not open them ahead.
        let files: usize = self.images.iter().map(|image| image.files.files.len()).sum();
        let deadline =
            Instant::now() + STEP_LIMIT + LIMIT_OF_A_FILE * files as u32 + crate::time_for(self.images.len());
        self.move_state.heard(home.hear(self.parties(), Some(deadline)))
    }

    fn cut_target(&mut self) {
        self.host.link.close();
    }
}

impl Out {
    /// The processes are at home, so there is no guest to be served meanwhile.
    fn parties(&self) -> Parties {
        Parties {
            epoch: self.move_state.epoch,
            source: None,
            target: Some(self.host.number),
            are_frozen: true,
        }
    }

    fn failed(&mut self, home: &mut Home, error: MoveError) -> Vec<HomeEvent> {
        let error = error.or_ended(home.job.top.pid);
        if let Some(heard) = home.reason_of_target(self.parties(), &error, self.move_state.is_frozen()) {
            return vec![self.move_state.heard(heard)];
        }
        let event = match error {
            MoveError::Ended => HomeEvent::SourceLost,
            _ => HomeEvent::SourceFailed,
        };
        self.move_state.explain(error);
        vec![event]
    }

    /// Sends the memory while the process runs.
    fn send_ahead(&mut self, home: &mut Home) -> Result<(), MoveError> {
        let MoveState { id, epoch, manner, .. } = self.move_state;
        home.job.progress(id, "pre-copy", 0, 0);
        let pid = home.job.top.pid;
        // The process runs all the while, so a link that is cut may come back.
        let (link, credits) = (self.host.link.clone(), self.host.credits.clone());
        let out = ImageWriter::new(link, credits, epoch, SILENCE_LIMIT);
        let candidates = if manner.stop { Vec::new() } else { Candidate::at_home(pid) };
        let mut leaving = Leaving::begin(epoch, out, &candidates, manner, std::mem::take(&mut self.known));
        leaving.parts()?.0.follow_files(BTreeMap::new());
        let sent = match leaving.goes_ahead() {
            true => self.send_rounds(home, &mut leaving, &candidates),
            false => Ok(()),
        };
        self.leaving = Some(leaving);
        sent.map_err(|error| error.or_ended(pid))
    }

    fn send_rounds(
        &mut self,
        home: &Home,
        leaving: &mut Leaving,
        all: &[Candidate],
    ) -> Result<(), MoveError> {
        for &Candidate { pid, ids, .. } in all {
            let Some(program) =
                linux::proc::link(pid, "exe").ok().filter(|name| !name.ends_with(b" (deleted)"))
            else {
                continue;
            };
            // Relatives have open files in common, which are told apart only when all of them are frozen.
            let files = if all.len() == 1 { carry::files_ahead(&home.job) } else { None };
            let (files, ahead) = files.unwrap_or_default();
            rounds::files(leaving.parts()?.1, &FilesAhead { pid: ids.pid, files, program })
                .map_err(MoveError::failed)?;
            self.ahead.extend(ahead);
        }
        if all.len() > 1 {
            // The freeze looks for others that hold the family's files, such as a shell's script.
            linux::bpf::files::prepare();
        }
        let MoveState { epoch, manner, .. } = self.move_state;
        let page_streams = self.host.page_streams(epoch, Sender::Home)?;
        if manner.may_leave_pages() {
            self.asked = self.host.page_streams(epoch, Sender::Asked)?.pop();
        }
        let page_streams =
            Outbound::start(page_streams, Pace::new(manner.bytes_per_sec)).map_err(MoveError::failed)?;
        let (slower, mut throttle) = (leaving.parts()?.0.slower(), Throttle::new(home.job.top.pid));
        let mut attend = || {
            throttle.attend(slower.get()).map_err(io::Error::other)?;
            home.moves.limit.check().map_err(io::Error::other)
        };
        let mut sent = leaving.send_ahead(page_streams, &mut attend);
        if sent.is_ok() && !self.is_restless {
            sent = settle(home, leaving, &mut attend);
        }
        sent.and(throttle.let_run().map_err(MoveError::from))
    }

    fn freeze_and_send(&mut self, home: &mut Home) -> Result<(), MoveError> {
        let mut leaving = self.leaving.take().ok_or(MoveError::Failed("it was not followed".into()))?;
        leaving.set_stall_limit(STALL_LIMIT);
        home.job.progress(self.move_state.id, "freezing", 0, 0);
        self.move_state.freezes();
        let sent = self.send_frozen(home, &mut leaving);
        self.leaving = Some(leaving);
        let Sent { images, objects, followed, figures } = sent?;
        self.move_state.sent = figures;
        self.followed = followed;
        self.objects = KeptObjects::of(&objects)?;
        if let Some((_, kept)) = &mut self.departure {
            *kept = objects;
        }
        home.job.set_pids(self.tree.iter().flat_map(FrozenTree::pids).collect());
        home.job.users = Users::of(images.iter().map(|image| &image.creds), home.job.top.users.is_some());
        linux::socket_group::introduce(home.job.users.people());
        self.images = images;
        Ok(())
    }

    fn send_frozen(&mut self, home: &mut Home, leaving: &mut Leaving) -> Result<Sent, MoveError> {
        let begun = Instant::now();
        let tree = self.tree.insert(FrozenTree::freeze(home.job.top.pid)?);
        let stop_us = begun.elapsed().as_micros() as u64;
        home.resources.sockets.look_ahead(&tree.pids());
        record::check_others(&home.job.args.record, home.job.args.pid, &tree.pids())?;
        if Offsets::of(home.job.top.pid).ok() != self.clocks {
            return Err(MoveError::Failed("it has just entered another time namespace".into()));
        }
        if let Some(kind) = Namespaces::of(home.job.top.pid).differences(&home.job.top.namespaces).next() {
            return Err(MoveError::Failed(format!("it has just entered another {kind} namespace")));
        }
        if self.move_state.manner.stop {
            alone::announce_alone(&home.job, leaving.parts()?.1, tree, self.task)?;
        }
        if !leaving.goes_ahead() {
            home.job.progress(self.move_state.id, "copying", 0, 0);
        }
        let mut node = FromHome {
            pids: tree.pids(),
            home,
            target: &self.host,
            ahead: &self.ahead,
            asked: &mut self.asked,
            carried: &mut self.carried,
        };
        let mut sent = leaving.send_frozen(tree, &mut node)?;
        sent.figures.stop_us = stop_us;
        Ok(sent)
    }

    /// Turns each process into its own deputy: the guests run on the host.
    fn park(&mut self) {
        let Some(tree) = self.tree.take() else { return };
        let carried = std::mem::take(&mut self.carried);
        for ((tracee, image), carried) in tree.into_tracees().into_iter().zip(&self.images).zip(carried) {
            let misses_some = self.leaving.as_ref().is_some_and(|leaving| leaving.has_pages_of(image.pid));
            let kept_until = (self.keeps && !misses_some && self.followed.contains(&tracee.pid()))
                .then(|| Instant::now() + Duration::from_millis(self.move_state.manner.keep_ms));
            let parked = match kept_until {
                _ if misses_some => Deputy::park_whole(tracee, image),
                Some(_) => Deputy::park_keeping(tracee, image),
                None => Deputy::park(tracee, image),
            };
            match parked {
                Ok(deputy) => self
                    .members
                    .push(Member { kept_until, ..Member::new(deputy, image.clone(), carried, false) }),
                Err(error) => {
                    // The process was killed just now, and its guest goes with it.
                    self.host.kill_guest(Some(image.pid));
                    self.move_state.why = Some(error.into());
                }
            }
        }
        self.objects.empty();
    }
}

/// Lets the target make ready for a family that has stayed as it was announced.
fn settle(
    home: &Home,
    leaving: &mut Leaving,
    attend: &mut dyn FnMut() -> io::Result<()>,
) -> Result<(), MoveError> {
    let (memory, out) = leaving.parts()?;
    let stays = |one: &Candidate| home.job.view.as_ref().is_some_and(|view| view.works_where_shown(one.pid));
    match memory.may_settle().then(|| Candidate::all_at_home(home.job.top.pid)).flatten() {
        Some(now) if now.iter().all(stays) => {
            memory.settle(out, &now, true, attend).map_err(MoveError::failed)
        }
        _ => Ok(()),
    }
}

/// Home as the source of a move.
struct FromHome<'a> {
    /// Outer PIDs of the frozen processes.
    pids: Vec<i32>,
    home: &'a mut Home,
    target: &'a HostLink,
    ahead: &'a Ahead,
    asked: &'a mut Option<TlsStream>,
    carried: &'a mut Vec<Carried>,
}

impl FromHome<'_> {
    /// Gives the images outer PIDs while resources work on them, as these look at the processes in `/proc`.
    fn with_outer_pids<T>(
        &mut self,
        images: &mut [ProcessImage],
        work: impl FnOnce(&mut Home, &mut [ProcessImage]) -> T,
    ) -> T {
        let mut others = self.pids.clone();
        let mut swap = |images: &mut [ProcessImage]| {
            images
                .iter_mut()
                .zip(&mut others)
                .for_each(|(image, other)| std::mem::swap(&mut image.pid, other))
        };
        swap(images);
        let done = work(self.home, images);
        swap(images);
        done
    }
}

impl SourceNode for FromHome<'_> {
    fn relations(&self) -> Option<Vec<Candidate>> {
        Candidate::all_at_home(self.home.job.top.pid)
    }

    fn work_where_shown(&self, pids: &[i32]) -> bool {
        self.home.job.view.as_ref().is_some_and(|view| pids.iter().all(|&pid| view.works_where_shown(pid)))
    }

    fn read_sockets(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        self.home.resources.address.depart(&self.pids, images)?;
        self.with_outer_pids(images, |home, images| home.resources.sockets.leave_sockets(&home.job, images))?;
        let read = tree.read_sockets(images, Waiting::ListedAndLeft, Passed::Refused);
        read.map(drop).map_err(|error| MoveError::while_("reading its sockets", error))
    }

    fn translate(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        for (image, &pid) in images.iter_mut().zip(&self.pids).filter(|(image, _)| image.creds.no_new_privs) {
            image.supplement.is_confined = process::is_confined(pid);
        }
        // The deputies keep this setting, and their signals reach the guests.
        images.iter_mut().flat_map(|image| &mut image.threads).for_each(|thread| thread.pdeathsig = 0);
        affinity::leave_home(images);
        let mut blockers = preflight::blockers_for_hosts(images);
        blockers.extend(preflight::of_each(
            self.home.job.top.pid,
            inspect::new_surroundings(tree.pids(), Rules::Homed),
        ));
        let creds = self.pids.iter().copied().zip(images.iter().map(|image| &image.creds));
        blockers.extend(rights::blockers(creds, self.home.job.top.users.as_ref()));
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }

        self.with_outer_pids(images, |Home { resources, job, .. }, images| {
            resources.each().try_for_each(|resource| resource.leave(job, images))
        })?;
        carry::choose_pipes(images);
        tree.read_pipes(images).map_err(|error| MoveError::while_("reading its pipes", error))
    }

    fn name_files(&mut self, images: &mut [ProcessImage], objects: &mut [Object]) -> Result<(), MoveError> {
        let (ahead, target) = (self.ahead, self.target);
        *self.carried = self.with_outer_pids(images, |Home { resources, job, .. }, images| {
            resources.each().try_for_each(|resource| resource.hold(job, images))?;
            let carried =
                resources.files.carry_out(job, images, objects, ahead, &resources.sockets.mirrored)?;
            resources.each().try_for_each(|resource| resource.seal(job, target, images)).map(|()| carried)
        })?;
        if let Some(view) = &self.home.job.view {
            view.set_rights(images.iter().map(|image| Rights::of(&image.creds)));
            view.set_family(self.pids.clone());
            view.may_hold_signals(true);
            // A sandbox that has had guests remembers files, of which the processes may have seen changes.
            view.tell_changes();
        }
        Ok(())
    }

    fn requests(&mut self) -> Result<TlsStream, MoveError> {
        let missing = || MoveError::Failed("there is no connection for pages that come late".into());
        self.asked.take().ok_or_else(missing)
    }

    fn pid_here(&self, at_home: i32) -> i32 {
        self.home.job.top.numbers.outer(at_home).unwrap_or(0)
    }

    fn goes_on(&self) -> Result<(), MoveError> {
        self.home.moves.limit.check()
    }
}
