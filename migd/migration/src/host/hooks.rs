//! The requests of the home view and the supervisors of system calls to a host shepherd, each from threads of its own.

use crate::resources::HostResources;
use crate::resources::files::host::shared;
use crate::resources::interface::HostSide;
use crate::resources::system::machine_files;
use crate::stay::{Event, Stay, interrupts};
use crate::syscalls::hooks::{FrozenCall, SupervisorHooks};
use crate::syscalls::policy::Differences;
use homefs::{Hold, HostHooks, InterruptReply};
use linux::path_call::PathCall;
use net::mirror::Carrier;
use net::mirror::host::Home;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::session::{Reply, ToHome};

/// Longest time for which a guest's message waits until home has given its closed locks and addresses up.
const CLOSES_WITHIN: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// The part of a host shepherd that its other threads have.
pub struct Shared {
    itself: Weak<Shared>,
    pub stay: Arc<Stay>,
    pub resources: HostResources,
}

impl Shared {
    pub fn new(stay: Arc<Stay>) -> Arc<Shared> {
        Arc::new_cyclic(|itself| Shared { itself: itself.clone(), stay, resources: HostResources::default() })
    }
}

impl HostHooks for Shared {
    fn interrupted(&self, tid: i32, reply: InterruptReply) {
        interrupts::repair_soon(tid, reply);
    }

    fn group_at_home(&self, tid: i32) -> Option<i32> {
        self.stay.relation_among_groups(tid).map(|(group, _)| group)
    }

    fn may_remember(&self) -> bool {
        self.stay.is_released()
    }

    fn may_hold(&self, tid: i32) -> Hold {
        if !self.stay.is_released() {
            return Hold::No;
        }
        match self.stay.is_frozen(tid) && self.stay.is_guest(tid) {
            true => Hold::Later,
            false => Hold::Yes,
        }
    }

    fn may_concern_home(&self, call: &PathCall) -> bool {
        machine_files::may_concern_home(call)
    }

    fn needs_home(&self, tid: i32, call: &PathCall) -> Option<String> {
        self.resources.system.needs_home(&self.stay, tid, call)
    }

    fn retreat(&self, reason: &str) {
        self.stay.tell(&ToHome::Retreat { reason: reason.into() });
    }

    fn has_untold_closes(&self) -> bool {
        self.may_remember()
            && !self.stay.is_freezing()
            && self.resources.each().any(HostSide::has_untold_closes)
    }

    fn has_untold_unlocks(&self) -> bool {
        self.may_remember() && !self.stay.is_freezing() && self.resources.locks.own.were_given_up()
    }

    fn tell_closes(&self) {
        self.itself.upgrade().inspect(tell_closes);
    }

    fn send_written(&self) {
        self.resources.sockets.mirrors.catch_up();
    }

    fn writes_number(&self, tid: i32, number: i32) {
        self.stay.await_deputy_of(number, tid);
    }

    fn wants_stat_cache(&self, tid: i32, behind: u64) {
        self.stay.sender.push(Event::WantsStatCache { tid, behind });
    }
}

/// The hooks for the supervisor of the guest `pid` (its PID at home).
pub fn of_guest(shared: &Arc<Shared>, pid: i32, is_confined: bool) -> Arc<dyn SupervisorHooks> {
    Arc::new(Hooks { shared: Arc::clone(shared), pid, is_confined })
}

/// Has home close the files, locks and addresses that the guests have closed, before a message of theirs.
fn send_closes(shared: &Arc<Shared>) {
    shared.stay.view.get().inspect(|view| view.send_closes());
    let is_moving = || shared.stay.is_freezing() || shared.stay.home.questions.lock().are_deputies_busy;
    let begun = Instant::now();
    loop {
        let was_moving = is_moving();
        if shared.has_untold_closes() {
            tell_closes(shared);
        }
        // Home takes no question then. The freeze reports the locks that have ended, unless it is called off.
        let must_wait = (was_moving || is_moving()) && shared.resources.locks.own.is_report_due();
        if !must_wait || begun.elapsed() > CLOSES_WITHIN {
            return;
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

/// The way home for the pump of mirrored sockets.
pub fn way_home(shared: &Arc<Shared>) -> Arc<dyn Home> {
    Arc::new(ToPump(Arc::downgrade(shared)))
}

struct ToPump(Weak<Shared>);

impl Home for ToPump {
    fn suspend_write_behind(&self, is_suspended: bool) -> bool {
        let suspend = |shared: Arc<Shared>| Some(shared.stay.view.get()?.suspend_write_behind(is_suspended));
        self.0.upgrade().and_then(suspend) == Some(true)
    }

    fn copy_of_socket(&self, inode: u64) -> Option<OwnedFd> {
        let (name, guests) = (format!("socket:[{inode}]"), self.0.upgrade()?.stay.all_guests());
        let mut all =
            guests.into_iter().flat_map(|pid| linux::proc::fds(pid).into_iter().map(move |fd| (pid, fd)));
        let (pid, fd) = all.find(|(pid, fd)| {
            linux::proc::link(*pid, &format!("fd/{fd}")).is_ok_and(|link| link == name.as_bytes())
        })?;
        // The guest may have given the number to another file meanwhile.
        linux::fd::copy_of(pid, fd)
            .ok()
            .filter(|copy| nix::sys::stat::fstat(copy).is_ok_and(|it| it.st_ino == inode))
    }
}

impl Carrier for ToPump {
    fn send_earlier_effects(&self) {
        self.0.upgrade().inspect(send_closes);
    }

    fn send(&self, frame: Vec<u8>) {
        let _ = self.0.upgrade().map(|shared| shared.stay.home.send_to_pump(frame));
    }
}

/// Has home give up the locks and addresses that guests have closed. Another thread asks, as home may not answer during a freeze, and
/// the freeze waits for the caller's guest.
pub fn tell_closes(shared: &Arc<Shared>) {
    let (hooks, (is_done, done), begun) = (of_guest(shared, 0, false), mpsc::channel::<()>(), Instant::now());
    let theirs = Arc::clone(shared);
    // Without a thread, home hears of them a moment later.
    let _ = linux::threads::spawn("closes", move || {
        theirs.resources.each().for_each(|resource| resource.await_closes(&*hooks, begun + CLOSES_WITHIN));
        drop(is_done);
    });
    while done.recv_timeout(LOOK_EVERY) == Err(mpsc::RecvTimeoutError::Timeout)
        && !shared.stay.is_freezing()
        && begun.elapsed() < CLOSES_WITHIN
    {}
}

/// Hooks of one guest's supervisor, which ask home over the link.
struct Hooks {
    shared: Arc<Shared>,
    /// PID at home of the guest that is supervised.
    pid: i32,
    is_confined: bool,
}

impl Hooks {
    /// The guest in whose name home is asked. Home does not know every guest that was forked away.
    fn asker(&self) -> i32 {
        let guests = self.shared.stay.guests.lock();
        let known = guests.contains_key(&self.pid).then_some(self.pid);
        known.or_else(|| guests.keys().copied().min()).unwrap_or(self.pid)
    }
}

impl SupervisorHooks for Hooks {
    fn round_trip(&self, question: Parcel) -> io::Result<Reply> {
        if question.traits.is_visible {
            send_closes(&self.shared);
            self.shared.send_written();
        }
        let reply = self.shared.stay.home.ask(self.asker(), question);
        self.shared.stay.view.get().inspect(|view| _ = view.settle_names());
        reply
    }

    fn shares_position(&self, call: &linux::seccomp::Call, handle: u64) -> bool {
        shared::shares_position(call, handle, &self.shared.resources.files)
    }

    fn tell(&self, question: Parcel) {
        self.shared.stay.tell(&ToHome::Ask { pid: self.asker(), id: 0, question });
    }

    fn has_copies(&self) -> bool {
        self.shared.stay.handles.has_copies()
    }

    fn close_stale_copies(&self) {
        self.shared.stay.handles.close_stale();
    }

    fn is_freezing(&self) -> bool {
        self.shared.stay.is_freezing()
    }

    fn is_confined(&self) -> bool {
        self.is_confined
    }

    fn view(&self) -> Option<&homefs::HostView> {
        self.shared.stay.view.get().map(|view| &**view)
    }

    fn differences(&self) -> Differences {
        self.shared.stay.left_at_home.lock().differences
    }

    fn lacks_sockets(&self) -> bool {
        self.shared.stay.left_at_home.lock().sockets
    }

    fn all_guests(&self) -> Vec<i32> {
        self.shared.stay.all_guests()
    }

    fn make_in_freeze(&self, call: Box<dyn FrozenCall>) {
        self.shared.stay.sender.push(Event::FrozenCall(call));
    }

    fn uses_locks(&self) {
        self.shared.resources.sockets.mirrors.forbid_direct_paths();
    }

    fn wants_deputies(&self) {
        self.shared.stay.sender.push(Event::WantsDeputies);
    }

    fn is_relative(&self, pid: i32) -> bool {
        self.shared.stay.is_relative(pid)
    }

    fn is_stand_in(&self, group: i32) -> bool {
        self.shared.stay.is_stand_in(group)
    }

    fn was_brought(&self, group: i32) -> bool {
        self.shared.stay.was_brought(group)
    }

    fn has_group(&self, group: i32) -> bool {
        self.shared.stay.has_group(group)
    }

    fn place_at_home(&self, tid: i32) -> Option<(i32, i32)> {
        self.shared.stay.is_local(tid).then(|| self.shared.stay.relation_of(tid))?
    }

    fn has_regrouped(&self, pid: i32) {
        self.shared.stay.has_regrouped(pid);
    }

    fn continues_guests(&self) {
        self.shared.stay.sender.push(Event::Continues);
    }

    fn pid_here(&self, pid: i32) -> Option<i32> {
        self.shared.stay.pid_here(pid)
    }

    fn is_local(&self, tid: i32) -> bool {
        self.shared.stay.is_local(tid)
    }

    fn may_execute(&self, tid: i32) -> bool {
        self.shared.stay.may_execute(tid, |pid| self.shared.stay.home.tell(&ToHome::Executes { pid }).is_ok())
    }

    fn has_right_pages(&self, tid: i32, fd: i32) -> bool {
        self.shared.stay.view.get().is_some_and(|view| view.has_right_pages(tid, fd))
    }

    fn closes_quietly(&self) -> bool {
        self.shared.stay.view.get().is_some_and(|view| view.closes_quietly())
    }

    fn retreat(&self, reason: String) {
        HostHooks::retreat(&*self.shared, &reason);
    }
}
