//! The first move: from home to a host. The source is this very process.

use super::carry::{Ahead, Carried};
use super::checkpoints::Departure;
use super::listen::Parties;
use super::objects::Kept;
use super::outsiders::{Cleared, Shareable};
use super::peer::Host;
use super::push::Rest;
use super::record;
use super::run::{Course, Phases};
use super::shared_files::SharedFiles;
use super::{Away, Event, Home, How, Member, MoveError, Place, SILENCE_LIMIT, STALL_LIMIT, STEP_LIMIT};
use crate::commit::{HomeEvent, Outcome};
use crate::messages::control::{MoveFigures, TargetNode};
use crate::messages::rounds::{self, FilesAhead};
use crate::messages::session::{StepKind, Welcome};
use crate::preflight;
use crate::rights::{self, Users};
use crate::sandbox::{Kin, Setup};
use crate::source::candidates::Candidate;
use crate::source::precopy::Followable;
use crate::source::throttle::Throttle;
use crate::source::{Leaving, Sent, SourceNode};
use crate::transport::link::ImageWriter;
use crate::transport::page_streams::outbound::{Outbound, Pace};
use crate::transport::page_streams::{self, TlsStream};
use checkpoint::deputy::Deputy;
use checkpoint::dump::objects::Object;
use checkpoint::dump::sockets::backlog::Waiting;
use checkpoint::dump::sockets::moving::Passed;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::ProcessImage;
use checkpoint::inspect::{self, Rules};
use homefs::HomeView;
use linux::rights::Rights;
use linux::time_namespace::Offsets;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

impl Home {
    /// Moves the process to a host. `back`: a host that has a house for it, and the processes whose memory is still there.
    pub(super) fn move_out(
        &mut self,
        id: u64,
        node: &TargetNode,
        how: How,
        back: Option<(Host, BTreeMap<i32, Followable>)>,
    ) -> (Place, Result<MoveFigures, MoveError>) {
        let How { dry_run, manner, is_restless, .. } = how;
        self.progress(id, "preparing", 0, 0);
        let epoch = self.next_epoch();
        let keeps = manner.keep_ms > 0 && !manner.stop && !dry_run && self.keeping.has_room();
        let clocks = Offsets::of(self.args.pid).ok();
        let (back, known) = back.unzip();
        // A vacant house makes the task while this node looks at the process.
        let looks_later = back.is_some() && manner.stop;
        let prepared = match back {
            Some(host) if looks_later => Ok((host, Cleared::default())),
            back => self.look_and_connect(node, how, keeps, back),
        };
        let (host, cleared) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                self.view = None;
                return (Place::Home, Err(error.or_ended(self.args.pid)));
            }
        };
        host.describe_home(self.args.pid, node);
        linux::socket_group::choose(crate::machine::confinement::other_group(self.args.pid));
        let mut out = Out {
            course: Course::new(id, epoch, how),
            task: self.order_task(&host, how),
            unlooked: looks_later.then_some(how),
            refusal: None,
            host,
            leaving: None,
            asked: None,
            keeps,
            is_restless,
            known: known.unwrap_or_default(),
            cleared,
            clocks,
            ahead: Ahead::new(),
            followed: BTreeSet::new(),
            tree: None,
            images: Vec::new(),
            carried: Vec::new(),
            members: Vec::new(),
            objects: Kept::default(),
            departure: (!dry_run).then(|| self.depart(epoch)).flatten().map(|begun| (begun, Vec::new())),
        };
        let outcome = self.run_move(&mut out);
        let Out { course, host, leaving, tree, images, members, objects, .. } = out;
        let place = match outcome {
            Outcome::Moved if !members.is_empty() => {
                let family = images.iter().map(|image| image.pid).collect();
                let rest = leaving.filter(Leaving::has_pages).map(Rest::here);
                let away = Away { host, members, family, objects, rest };
                return (Place::Away(Box::new(away)), Ok(course.made()));
            }
            Outcome::Failed => Place::Home,
            _ => Place::Gone,
        };
        // Dropping the tree thaws the processes, should they still stand here.
        drop(tree);
        host.link.close();
        (self.view, self.mapped_files, self.segments) = Default::default();
        record::remove(&self.args.record);
        match course.not_made() {
            Err(MoveError::Ended) => (Place::Gone, Err(MoveError::Ended)),
            result => (place, result.map_err(|error| error.or_ended(self.args.pid))),
        }
    }

    /// Looks at the processes, and connects to the host unless `back` leads there.
    fn look_and_connect(
        &mut self,
        node: &TargetNode,
        how: How,
        keeps: bool,
        back: Option<Host>,
    ) -> Result<(Host, Cleared), MoveError> {
        let shareable =
            self.check_leaving(how).inspect_err(|_| back.iter().for_each(|host| host.link.close()))?;
        let host = back.map_or_else(|| self.prepare_out(node, keeps), Ok)?;
        let cleared = self.clear_way(&host, shareable).inspect_err(|_| host.link.close())?;
        Ok((host, cleared))
    }

    /// Does what follows from a look that has found no blocker.
    fn clear_way(&mut self, host: &Host, shareable: Shareable) -> Result<Cleared, MoveError> {
        self.prepare_for_connections();
        self.shared_files = SharedFiles::of(self.args.pid);
        self.announce_what_stays(host);
        self.clear_outsiders(shareable)
    }

    /// Connects to the host, and tells it who comes.
    fn prepare_out(&mut self, node: &TargetNode, keeps: bool) -> Result<Host, MoveError> {
        let view = self.make_view()?;
        let terminal = self.terminal(&view);
        self.terminal = terminal.as_ref().map(|(_, handle)| *handle);
        self.connections += 1;
        let host = Host::connect(node, self.connections, &self.key, &view, self.sender.clone())?;
        host.welcome(self.welcome(terminal, keeps)?)?;
        self.vacancy.begin(self.args.pid, &host);
        Ok(host)
    }

    fn make_view(&mut self) -> Result<std::sync::Arc<HomeView>, MoveError> {
        let pid = self.args.pid;
        let root = root_of(pid).ok_or(MoveError::Ended)?;
        let failed = |what: &str, error| MoveError::Failed(format!("{what}: {error}"));
        let token: [u8; 16] = rand::random();
        let view = HomeView::new(OwnedFd::from(root), Vec::new(), token)
            .map_err(|error| failed("its files could not be made ready to be served", error))?;
        view.set_deputy(pid).map_err(|error| failed("its identity could not be read", error))?;
        view.set_stand_ins(self.addresses.clone());
        view.set_on_lost_data(self.args.stderr, super::notice::of_lost_data(pid, self.args.stderr));
        let recorder = self.checkpoints.standby.as_ref().and_then(|standby| standby.recorder.clone());
        recorder.into_iter().for_each(|recorder| view.record_pipes(recorder));
        let closed = self.sender.clone();
        view.set_on_closed(move |handle| {
            closed.push(Event::Closed(handle));
        });
        self.token = token;
        // A guard serves one view.
        self.mapped_files = Default::default();
        self.view = Some(std::sync::Arc::clone(&view));
        Ok(view)
    }

    /// The controlling terminal of the process, if it has one: its path, and the handle of a file that is
    /// opened here and stands for `/dev/tty` on the host.
    pub(super) fn terminal(&self, view: &HomeView) -> Option<(Vec<u8>, u64)> {
        let path = linux::pty::controlling(self.first_pid())?;
        let flags = libc::O_NOCTTY | libc::O_CLOEXEC;
        let file = fs::OpenOptions::new().read(true).write(true).custom_flags(flags).open(&path).ok()?;
        let handle = view.add_handle(OwnedFd::from(file), homefs::HandleKind::Stream).ok()?;
        Some((path.into_bytes(), handle))
    }

    /// The first message to a host. `keeps_memory`: home retains the memory of the processes, until further notice.
    pub(super) fn welcome(
        &mut self,
        terminal: Option<(Vec<u8>, u64)>,
        keeps_memory: bool,
    ) -> Result<Welcome, MoveError> {
        let pid = self.first_pid();
        let pid_max = preflight::pid_max();
        let (root, ancestors) = preflight::relations(pid).ok_or(MoveError::Ended)?;
        let (hostname, domainname) = preflight::utsname();
        if !matches!(self.place, Place::Away(_)) {
            self.new_pids.release_all();
        }
        Ok(Welcome {
            home: self.args.name.clone(),
            pid: self.args.pid,
            uid: preflight::owner(pid).ok_or(MoveError::Ended)?,
            command: preflight::command_line(pid),
            clocks_ns: preflight::clocks_of_ns(pid),
            keeps_memory,
            setup: Setup {
                hostname,
                domainname,
                token: self.token,
                terminal,
                new_pids: self.new_pids.first(pid_max),
                pid_max,
                root,
                ancestors,
                ..Setup::default()
            },
        })
    }
}

/// Opens the root directory of a process. Its first thread has none while another one executes a program.
fn root_of(pid: i32) -> Option<fs::File> {
    const MOST_LOOKS: usize = 100;
    let mut how = fs::OpenOptions::new();
    how.read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC);
    let open = |thread: i32| how.open(format!("/proc/{thread}/root")).ok();
    let of_others = || linux::proc::tids(pid).ok()?.into_iter().find_map(open);
    let mut looks = (0..MOST_LOOKS).take_while(|&look| look == 0 || checkpoint::tracee::goes_on(pid));
    looks.find_map(|_| open(pid).or_else(of_others))
}

/// How long a target may take to open a file, over a slow link.
const LIMIT_OF_A_FILE: Duration = Duration::from_millis(1);

/// A move from home. The source is the process itself, here.
struct Out {
    course: Course,
    host: Host,
    /// The task that the host makes before the freeze ([`Home::order_task`]).
    task: Option<Kin>,
    /// The options of the move, as long as the processes have not been looked at for blockers.
    unlooked: Option<How>,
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
    /// See [`How::is_restless`].
    is_restless: bool,
    /// Files that the target opened while the process still ran.
    ahead: Ahead,
    cleared: Cleared,
    /// The clocks for which the house is made.
    clocks: Option<Offsets>,
    /// PIDs of the processes whose memory was sent ahead.
    followed: BTreeSet<i32>,
    tree: Option<FrozenTree>,
    images: Vec<ProcessImage>,
    carried: Vec<Carried>,
    members: Vec<Member>,
    objects: Kept,
    /// The checkpoint from which the job can start again, and the objects that belong into it.
    departure: Option<(Departure, Vec<Object>)>,
}

impl Phases for Out {
    fn course(&mut self) -> &mut Course {
        &mut self.course
    }

    fn target_name(&self, _: &Home) -> String {
        self.host.name.clone()
    }

    fn prepare(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.host.tell_terms(home.patience, home.write_lag, home.checkpoints.restart());
        let told = self.course.tell_target(&self.host, StepKind::Prepare);
        if let Some(how) = self.unlooked.take() {
            match home.check_leaving(how).and_then(|shareable| home.clear_way(&self.host, shareable)) {
                Ok(cleared) => self.cleared = cleared,
                Err(error) => self.refusal = Some(error),
            }
        }
        told
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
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
        if let Some(((departure, _), view)) = self.departure.as_mut().zip(home.view.as_ref()) {
            departure.mark(view, &self.images);
        }
        home.view.iter().for_each(|view| view.let_guests_run(self.host.view_connection));
        let deputies = self.images.iter().map(|image| (image.pid, false)).collect();
        let told = self.course.tell_target(&self.host, StepKind::Commit { deputies });
        // Progress is reported only after the order was sent, because the process stands still.
        home.progress(self.course.id, "committing", self.course.sent.bytes, self.course.sent.wire_bytes);
        told
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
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
        let abort = self.course.abort();
        self.course.tell_target(&self.host, abort);
    }

    fn abort_source(&mut self, _: &mut Home) {
        if let Some(tree) = self.tree.take()
            && let Err(error) = tree.thaw()
        {
            self.course.why = Some(error.into());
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
        self.course.heard(home.hear(self.parties(), Some(deadline)))
    }

    fn cut_target(&mut self) {
        self.host.link.close();
    }
}

impl Out {
    /// The processes are at home, so there is no guest to be served meanwhile.
    fn parties(&self) -> Parties {
        Parties { epoch: self.course.epoch, source: None, target: Some(self.host.number), are_frozen: true }
    }

    fn failed(&mut self, home: &mut Home, error: MoveError) -> Vec<HomeEvent> {
        let error = error.or_ended(home.args.pid);
        if let Some(heard) = home.reason_of_target(self.parties(), &error, self.course.is_frozen()) {
            return vec![self.course.heard(heard)];
        }
        let event = match error {
            MoveError::Ended => HomeEvent::SourceLost,
            _ => HomeEvent::SourceFailed,
        };
        self.course.explain(error);
        vec![event]
    }

    /// Sends the memory while the process runs.
    fn send_ahead(&mut self, home: &mut Home) -> Result<(), MoveError> {
        let Course { id, epoch, manner, .. } = self.course;
        home.progress(id, "pre-copy", 0, 0);
        let pid = home.args.pid;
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
        for &Candidate { pid, .. } in all {
            let Some(program) =
                linux::proc::link(pid, "exe").ok().filter(|name| !name.ends_with(b" (deleted)"))
            else {
                continue;
            };
            // Relatives have open files in common, which are told apart only when all of them are frozen.
            let files = if all.len() == 1 { home.files_ahead() } else { None };
            let (files, ahead) = files.unwrap_or_default();
            rounds::files(leaving.parts()?.1, &FilesAhead { pid, files, program })
                .map_err(MoveError::failed)?;
            self.ahead.extend(ahead);
        }
        if all.len() > 1 {
            // The freeze looks for others that hold the family's files, such as a shell's script.
            linux::bpf::files::prepare();
        }
        let Course { epoch, manner, .. } = self.course;
        let lanes = self.host.lanes(epoch, page_streams::Sender::Home)?;
        if manner.may_leave_pages() {
            self.asked = self.host.lanes(epoch, page_streams::Sender::Asked)?.pop();
        }
        let lanes = Outbound::start(lanes, Pace::new(manner.bytes_per_sec)).map_err(MoveError::failed)?;
        let (slower, mut throttle) = (leaving.parts()?.0.slower(), Throttle::new(home.args.pid));
        let mut attend = || {
            throttle.attend(slower.get()).map_err(io::Error::other)?;
            home.limit.check().map_err(io::Error::other)
        };
        let mut sent = leaving.send_ahead(lanes, &mut attend);
        if sent.is_ok() && !self.is_restless {
            sent = settle(home, leaving, &mut attend);
        }
        sent.and(throttle.let_run().map_err(MoveError::from))
    }

    fn freeze_and_send(&mut self, home: &mut Home) -> Result<(), MoveError> {
        let mut leaving = self.leaving.take().ok_or(MoveError::Failed("it was not followed".into()))?;
        leaving.set_stall_limit(STALL_LIMIT);
        home.progress(self.course.id, "freezing", 0, 0);
        self.course.freezes();
        let sent = self.send_frozen(home, &mut leaving);
        self.leaving = Some(leaving);
        let Sent { images, objects, followed, figures } = sent?;
        self.course.sent = figures;
        self.followed = followed;
        self.objects = Kept::of(&objects)?;
        if let Some((_, kept)) = &mut self.departure {
            *kept = objects;
        }
        home.pids = images.iter().map(|image| image.pid).collect();
        home.users = Users::of(images.iter().map(|image| &image.creds));
        linux::socket_group::introduce(home.users.people());
        self.images = images;
        Ok(())
    }

    fn send_frozen(&mut self, home: &Home, leaving: &mut Leaving) -> Result<Sent, MoveError> {
        let begun = Instant::now();
        let tree = self.tree.insert(FrozenTree::freeze(home.args.pid)?);
        let stop_us = begun.elapsed().as_micros() as u64;
        record::check_others(&home.args.record, home.args.pid, &tree.pids())?;
        if Offsets::of(home.args.pid).ok() != self.clocks {
            return Err(MoveError::Failed("it has just entered another time namespace".into()));
        }
        if self.course.manner.stop {
            home.announce_alone(leaving.parts()?.1, tree, self.task)?;
        }
        if !leaving.goes_ahead() {
            home.progress(self.course.id, "copying", 0, 0);
        }
        let mut node = FromHome {
            home,
            target: &self.host,
            ahead: &self.ahead,
            cleared: &self.cleared,
            shareable: Shareable::default(),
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
            let kept_until = (self.keeps && !misses_some && self.followed.contains(&image.pid))
                .then(|| Instant::now() + Duration::from_millis(self.course.manner.keep_ms));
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
                    self.course.why = Some(error.into());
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
    let stays = |one: &Candidate| home.view.as_ref().is_some_and(|view| view.works_where_shown(one.pid));
    match memory.may_settle().then(|| Candidate::all_at_home(home.args.pid)).flatten() {
        Some(now) if now.iter().all(stays) => memory.settle(out, &now, attend).map_err(MoveError::failed),
        _ => Ok(()),
    }
}

/// Home as the source of a move.
struct FromHome<'a> {
    home: &'a Home,
    target: &'a Host,
    ahead: &'a Ahead,
    cleared: &'a Cleared,
    shareable: Shareable,
    asked: &'a mut Option<TlsStream>,
    carried: &'a mut Vec<Carried>,
}

impl SourceNode for FromHome<'_> {
    fn relations(&self) -> Option<Vec<Candidate>> {
        Candidate::all_at_home(self.home.args.pid)
    }

    fn work_where_shown(&self, pids: &[i32]) -> bool {
        self.home.view.as_ref().is_some_and(|view| pids.iter().all(|&pid| view.works_where_shown(pid)))
    }

    fn read_sockets(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        self.home.leave_sockets(images)?;
        let read = tree.read_sockets(images, Waiting::ListedAndLeft, Passed::Refused);
        read.map(drop).map_err(|error| MoveError::while_("reading its sockets", error))
    }

    fn translate(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        for image in images.iter_mut().filter(|image| image.creds.no_new_privs) {
            image.supplement.is_confined = preflight::is_confined(image.pid);
        }
        // The deputies keep this setting, and their signals reach the guests.
        images.iter_mut().flat_map(|image| &mut image.threads).for_each(|thread| thread.pdeathsig = 0);
        crate::syscalls::affinity::leave_home(images);
        let mut blockers = preflight::blockers_for_hosts(images);
        blockers.extend(preflight::of_each(
            self.home.args.pid,
            inspect::new_surroundings(tree.pids(), Rules::Homed),
        ));
        blockers.extend(rights::blockers(images.iter().map(|image| (image.pid, &image.creds))));
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }

        self.shareable =
            Shareable::of(images.iter().map(|image| (image.pid, &image.mm.vmas[..], &image.files)));
        let semaphores = self.shareable.take_common_semaphores(self.home.args.pid, self.cleared);
        self.home.leave_semaphores(&semaphores, images)?;
        self.home.check_queues(images)?;
        super::carry::choose_pipes(images);
        tree.read_pipes(images).map_err(|error| MoveError::while_("reading its pipes", error))
    }

    fn name_files(&mut self, images: &mut [ProcessImage], objects: &mut [Object]) -> Result<(), MoveError> {
        self.home.check_leases(images)?;
        self.home.hold_segments(images)?;
        self.home.protect_mapped(images)?;
        *self.carried = self.home.carry_out(images, objects, self.ahead)?;
        self.home.shared_files.announce(self.target);
        self.home.segments.bar()?;
        self.home.check_outsiders(
            images.iter().map(|image| image.pid).collect(),
            &self.shareable,
            self.cleared,
        )?;
        if let Some(view) = &self.home.view {
            view.set_rights(images.iter().map(|image| Rights::of(&image.creds)));
            view.set_family(images.iter().map(|image| image.pid).collect());
            view.may_hold_signals(true);
            // A house that has had guests remembers files, of which the processes may have seen changes.
            view.tell_changes();
        }
        Ok(())
    }

    fn requests(&mut self) -> Result<TlsStream, MoveError> {
        let missing = || MoveError::Failed("there is no connection for pages that come late".into());
        self.asked.take().ok_or_else(missing)
    }

    fn pid_here(&self, at_home: i32) -> i32 {
        at_home
    }

    fn goes_on(&self) -> Result<(), MoveError> {
        self.home.limit.check()
    }
}
