//! Serves a running guest: signals from home, questions and retreats.

use super::{Host, Wiring};
use crate::messages::session::{IdentityQuestion, Question, Reply, ToHome, ToHost};
use crate::preflight::{Usage, further_runnable, is_fed};
use crate::syscalls::affinity::Affinities;
use crate::syscalls::{LockRequest, OwnAddresses, OwnLocks, SupervisorHooks};
use checkpoint::deputy::{self, SigInfo};
use checkpoint::tracee::{Tracee, TraceeError};
use homefs::{HostHooks, IS_TERMINAL};
use linux::fd::pidfd_send_signal;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long home may take to answer a question.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Time in which a reader of the home view gets the kernel's word of a close.
const CLOSE_TOLD_WITHIN: Duration = Duration::from_millis(10);
/// Longest time for which a guest's word waits until home has given its closed locks and addresses up.
const CLOSES_WITHIN: Duration = Duration::from_millis(500);
/// Most streams of which it is remembered that they are no terminals.
const MOST_NO_TERMINALS: usize = 16;
/// How often home hears how the guest is doing.
const STAT_EVERY: Duration = Duration::from_secs(1);

impl Host {
    /// The PID on this node of the process whose deputy has the PID `inside`.
    fn with_deputy(&self, inside: i32) -> Option<i32> {
        let guest = self.guests.iter().find(|guest| guest.inside == inside).map(|guest| guest.pid);
        // A new deputy may catch a signal before its process is taken in here.
        guest.or_else(|| self.new_deputies.contains(&inside).then(|| self.wiring.pid_here(inside))?)
    }

    /// Gives the guests the signal that a message of home's has brought.
    pub(super) fn take_signal(&mut self, message: ToHost) {
        self.wiring.view.get().inspect(|view| _ = view.settle_names());
        match message {
            ToHost::Signal { pid, tid, info } => self.pass_signal(pid, tid, &info),
            ToHost::GroupSignal { group, info, spared } => self.signal_group(group, &info, &spared),
            ToHost::Kill { pid, signal } => self.kill(pid, signal),
            _ => return,
        }
        self.wiring.view.get().inspect(|view| view.signal_is_passed());
    }

    /// Queues a signal in the guest as if it had been sent to it here, with home's siginfo.
    pub(super) fn pass_signal(&mut self, pid: i32, tid: Option<i32>, info: &[u8]) {
        let (Some(guest), Ok(info)) = (self.with_deputy(pid), SigInfo::try_from(info)) else { return };
        let mut is_queued = false;
        let queue = |tracee: &mut Tracee| {
            let thread = tid.and_then(|tid| crate::preflight::index_inside(tracee, tid));
            deputy::requeue_signal(tracee, thread, &info).inspect(|()| is_queued = true)
        };
        match self.act_in(guest, queue) {
            Err(error) if !is_queued => self.signal_plainly(guest, &info, &error),
            Ok(()) | Err(TraceeError::Died { .. }) => {}
            Err(error) => tracing::error!(%error, "a guest was not thawed after a signal"),
        }
    }

    /// Signals a guest in which nothing can be queued. One of its threads may be waiting for a slow disk, or for the child of a vfork(2).
    pub(super) fn signal_plainly(&mut self, guest: i32, info: &SigInfo, error: &TraceeError) {
        // A guest that has just ended needs no signal.
        if !matches!(error, TraceeError::Died { .. }) {
            tracing::warn!(%error, "a guest gets a signal without its sender");
            self.send_signal(guest, deputy::signal_number(info));
        }
    }

    /// Sends a plain signal to one guest, or to all of them.
    pub(super) fn kill(&mut self, pid: Option<i32>, signal: i32) {
        // These must have acted when home asks for stops, which it does next.
        if let (Some(pid), libc::SIGSTOP | libc::SIGCONT) = (pid, signal) {
            return self.with_deputy(pid).into_iter().for_each(|here| self.send_signal(here, signal));
        }
        if let (Some(pid), libc::SIGKILL) = (pid, signal) {
            return self.kill_one(pid);
        }
        let natives = if pid.is_none() { self.natives() } else { Vec::new() };
        let Some(house) = &mut self.house else { return };
        let meant = self.guests.iter_mut().filter(|guest| pid.is_none_or(|pid| pid == guest.inside));
        let guests = meant.map(|guest| {
            guest.is_killed |= signal == libc::SIGKILL;
            guest.inside
        });
        let new = pid.filter(|pid| self.new_deputies.contains(pid));
        for inside in guests.chain(new).chain(natives.iter().map(|found| found.kin.pid)) {
            let _ = house.kill(inside, signal);
        }
    }

    /// Kills a guest before home's next word, which may be an order to send it on. Home may have made its deputy in a move.
    fn kill_one(&mut self, inside: i32) {
        // Home may wait for the end, also in the rounds of a move.
        if let Some(at) = self.new_deputies.iter().position(|&new| new == inside) {
            self.new_deputies.remove(at);
            self.have_deputies(&[inside]);
        }
        if let Some(guest) = self.guests.iter_mut().find(|guest| guest.inside == inside) {
            guest.is_killed = true;
            // The guest may have ended.
            let _ = pidfd_send_signal(guest.pidfd.as_fd(), libc::SIGKILL);
        } else if self.wiring.is_relative(inside) {
            self.wiring.pid_here(inside).into_iter().for_each(|here| self.send_signal(here, libc::SIGKILL));
        }
    }

    /// Has home end the locks that frozen guests have just lost. Their next host would not know of these.
    pub(super) fn tell_unlocks(&self) {
        self.wiring.own_locks.unlocks().into_iter().for_each(|question| self.ask_without_waiting(question));
    }

    /// Has home give up the addresses of closed sockets.
    pub(super) fn release_addresses(&self) {
        self.wiring.own_addresses.release_closed(|question| self.ask_without_waiting(question));
    }

    fn ask_without_waiting(&self, question: Question) {
        // No thread waits for the answer to question 0.
        let pid = self.guests.first().map_or(0, |guest| guest.inside);
        self.tell(&ToHome::Ask { pid, id: 0, question });
    }

    pub(super) fn tell_stat(&mut self) {
        if self.last_stat.elapsed() < STAT_EVERY {
            return;
        }
        self.last_stat = Instant::now();
        if self.released {
            self.watch_shortage();
            self.tell_natives(false);
            self.tell_appearances();
            self.tell_joined();
            self.tell_cpu_time();
            self.cpu_time.enforce_limits();
            if let Some(view) = self.wiring.view.get() {
                view.give_up_unused();

                view.is_in_the_way().inspect(|reason| view.retreat_now_and_then(reason));
            }
            self.release_addresses();
        }
        let all = self.usage_of_all();
        self.let_writers_yield(all.iter().map(|(_, here, ..)| *here));
        if let Some(view) = self.wiring.view.get().filter(|_| self.released && !all.is_empty()) {
            let further = all
                .iter()
                .filter(|(.., usage)| usage.threads > 1)
                .map(|(_, here, ..)| further_runnable(*here));
            let runnable = all.iter().map(|(.., usage)| usage.runnable).chain(further).sum();
            let fed = all.iter().filter(|(_, here, ..)| is_fed(*here)).map(|(pid, ..)| *pid).collect();
            // A reported call costs a guest as much as a request for files that the host answers.
            let requests = view.requests() + crate::syscalls::reported();
            self.tell(&ToHome::Effort { requests, runnable, fed });
        }
        for (pid, .., Usage { cpu_ms, rss_bytes, common_bytes, state, runnable, .. }) in all {
            self.tell(&ToHome::Stat { pid, cpu_ms, rss_bytes, common_bytes, state, runnable });
        }
        self.tell_stops();
    }
}

/// The hooks for the supervisor of the guest `pid` (its PID at home).
pub(super) fn hooks(wiring: &Arc<Wiring>, pid: i32, is_confined: bool) -> Arc<dyn SupervisorHooks> {
    Arc::new(Hooks { wiring: Arc::clone(wiring), pid, is_confined })
}

/// Has home give up the locks and addresses that guests have closed. Another thread asks, as home may not answer during a freeze, and
/// the freeze waits for the caller's guest.
pub(super) fn tell_closes(wiring: &Arc<Wiring>) {
    const LOOK_EVERY: Duration = Duration::from_millis(1);
    let (hooks, (is_done, done), begun) = (hooks(wiring, 0, false), mpsc::channel::<()>(), Instant::now());
    // Without a thread, home hears of them a moment later.
    let _ = linux::threads::spawn("closes", move || {
        hooks
            .own_locks()
            .filter(|locks| locks.have_ended())
            .inspect(|locks| locks.await_ends(&*hooks, begun + CLOSES_WITHIN));
        hooks.own_addresses().inspect(|own| own.await_release(&*hooks));
        drop(is_done);
    });
    while done.recv_timeout(LOOK_EVERY) == Err(mpsc::RecvTimeoutError::Timeout)
        && !wiring.is_freezing()
        && begun.elapsed() < CLOSES_WITHIN
    {}
}

/// Hooks of one guest's supervisor, which ask home over the link.
struct Hooks {
    wiring: Arc<Wiring>,
    /// PID at home of the guest that is supervised.
    pid: i32,
    is_confined: bool,
}

impl Hooks {
    /// The guest in whose name home is asked. Home does not know every guest that was born away.
    fn asker(&self) -> i32 {
        let guests = self.wiring.guests.lock();
        let known = guests.contains_key(&self.pid).then_some(self.pid);
        known.or_else(|| guests.keys().copied().min()).unwrap_or(self.pid)
    }

    /// Waits for home's answer. The time of a cut does not count: the question is on its way, and must not go twice.
    fn await_answer(&self, answer: &mpsc::Receiver<Reply>) -> io::Result<Reply> {
        const STEP: Duration = Duration::from_secs(1);
        let mut waited = Duration::ZERO;
        while waited < ANSWER_LIMIT {
            match answer.recv_timeout(STEP) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                other => return other.map_err(|_| io::ErrorKind::NotConnected.into()),
            }
            if self.wiring.link.get().is_some_and(|link| link.silence().is_zero()) {
                waited += STEP;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl SupervisorHooks for Hooks {
    fn affinities(&self) -> Option<&Affinities> {
        Some(&self.wiring.affinities)
    }

    fn ask(&self, question: Question) -> io::Result<Reply> {
        static SERIAL: AtomicU64 = AtomicU64::new(1);
        let is_word = question.is_word();
        self.wiring.view.get().filter(|_| is_word).inspect(|view| view.send_closes());
        if is_word && self.wiring.has_untold_closes() {
            tell_closes(&self.wiring);
        }
        let id = SERIAL.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = mpsc::channel();
        let mut questions = self.wiring.questions.lock();
        if questions.are_deputies_busy && question.needs_deputy() {
            return Ok(Reply::refused(nix::errno::Errno::EINTR));
        }
        questions.waiting.insert(id, (sender, question.needs_deputy()));
        drop(questions);
        let asked = self.wiring.tell(&ToHome::Ask { pid: self.asker(), id, question });
        let reply = asked.and_then(|()| self.await_answer(&receiver));
        self.wiring.questions.lock().waiting.remove(&id);
        self.wiring.view.get().inspect(|view| _ = view.settle_names());
        reply
    }

    fn tell(&self, question: Question) {
        // A lost link is reported by the link itself.
        let _ = self.wiring.tell(&ToHome::Ask { pid: self.asker(), id: 0, question });
    }

    fn has_copies(&self) -> bool {
        self.wiring.handles.has_copies()
    }

    fn close_stale_copies(&self) {
        self.wiring.handles.close_stale();
    }

    fn identity(&self, question: IdentityQuestion) -> io::Result<i64> {
        self.ask(Question::Identity(question)).map(|reply| reply.result)
    }

    fn terminal(&self, tid: i32, handle: u64, request: u64, value: u64, bytes: &[u8]) -> io::Result<Reply> {
        // bash asks for the foreground at each fork.
        let tests = IS_TERMINAL.contains(&request) || request == libc::TIOCGPGRP;
        if tests && self.wiring.no_terminals.lock().contains(&handle) {
            return Ok(Reply::refused(nix::errno::Errno::ENOTTY));
        }
        let caller = self.place_at_home(tid);
        let reply = self.ask(Question::Terminal { handle, request, value, bytes: bytes.to_vec(), caller })?;
        let is_none = reply.result == -i64::from(libc::ENOTTY);
        if is_none && request == libc::TIOCGPGRP {
            // The terminal of another session answers so too.
            self.terminal(tid, handle, libc::TCGETS, 0, &[])?;
        } else if is_none && tests {
            let mut known = self.wiring.no_terminals.lock();
            known.insert(0, handle);
            known.truncate(MOST_NO_TERMINALS);
        }
        Ok(reply)
    }

    fn lock(&self, handle: u64, request: &LockRequest) -> io::Result<Reply> {
        // A file that is closed late would still have its lock, and its close would end the lock that a deputy gets now.
        let ask = || {
            self.close_stale_copies();
            self.wiring.view.get().inspect(|view| view.await_closes());
            self.ask(Question::Lock { handle, request: request.clone() })
        };
        let reply = ask()?;
        if reply.result != -i64::from(libc::EAGAIN) || !self.has_copies() {
            return Ok(reply);
        }
        // The kernel tells of a close in the background, and the question may have overtaken that of a copy.
        std::thread::sleep(CLOSE_TOLD_WITHIN);
        ask()
    }

    fn own_locks(&self) -> Option<&Arc<OwnLocks>> {
        Some(&self.wiring.own_locks)
    }

    fn own_addresses(&self) -> Option<&OwnAddresses> {
        Some(&self.wiring.own_addresses)
    }

    fn is_freezing(&self) -> bool {
        self.wiring.is_freezing()
    }

    fn has_mapped(&self) {
        self.wiring.has_mapped.store(true, Ordering::Release);
    }

    fn is_confined(&self) -> bool {
        self.is_confined
    }

    fn view(&self) -> Option<&homefs::HostView> {
        self.wiring.view.get().map(|view| &**view)
    }

    fn differences(&self) -> super::Differences {
        self.wiring.left_at_home.lock().differences
    }

    fn lacks_sockets(&self) -> bool {
        self.wiring.left_at_home.lock().sockets
    }

    fn shared_files(&self) -> Option<&crate::syscalls::SharedFiles> {
        Some(&self.wiring.shared_files)
    }

    fn leased_files(&self) -> Option<&crate::syscalls::LeasedFiles> {
        Some(&self.wiring.leased_files)
    }

    fn all_guests(&self) -> Vec<i32> {
        self.wiring.all_guests()
    }

    fn make_in_freeze(&self, call: crate::syscalls::SegmentCall) {
        self.wiring.sender.push(super::Event::Segment(call));
    }

    fn wants_deputies(&self) {
        self.wiring.sender.push(super::Event::WantsDeputies);
    }

    fn is_relative(&self, pid: i32) -> bool {
        self.wiring.is_relative(pid)
    }

    fn is_stand_in(&self, group: i32) -> bool {
        self.wiring.is_stand_in(group)
    }

    fn was_brought(&self, group: i32) -> bool {
        self.wiring.was_brought(group)
    }

    fn has_group(&self, group: i32) -> bool {
        self.wiring.has_group(group)
    }

    fn place_at_home(&self, tid: i32) -> Option<(i32, i32)> {
        self.wiring.is_native(tid).then(|| self.wiring.relation_of(tid))?
    }

    fn has_regrouped(&self, pid: i32) {
        self.wiring.has_regrouped(pid);
    }

    fn continues_guests(&self) {
        self.wiring.sender.push(super::Event::Continues);
    }

    fn pid_here(&self, pid: i32) -> Option<i32> {
        self.wiring.pid_here(pid)
    }

    fn is_native(&self, tid: i32) -> bool {
        self.wiring.is_native(tid)
    }

    fn may_execute(&self, tid: i32) -> bool {
        self.wiring.may_execute(tid, |pid| self.wiring.tell(&ToHome::Executes { pid }).is_ok())
    }

    fn has_right_pages(&self, tid: i32, fd: i32) -> bool {
        self.wiring.view.get().is_some_and(|view| view.has_right_pages(tid, fd))
    }

    fn closes_quietly(&self) -> bool {
        self.wiring.view.get().is_some_and(|view| view.closes_quietly())
    }

    fn retreat(&self, reason: String) {
        HostHooks::retreat(&*self.wiring, &reason);
    }
}
