//! Calls that wait for something at home: a lock, a semaphore, a message, room in a socket.
//!
//! Home never waits, as it has other guests to answer. So it is asked again and again. The kernel lets no signal end such
//! a call, and the supervisor does that in its place.

use super::{Outcome, Supervision, askers};
use checkpoint::tracee::restart;
use linux::proc::status::Status;
use linux::ptrace::{self, Regs, Stop};
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use parking_lot::{Condvar, Mutex};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

const FIRST_PAUSE: Duration = Duration::from_millis(1);

const LONGEST_PAUSE: Duration = Duration::from_millis(30);

/// Ends the pauses of calls when a guest has changed what they wait for.
#[derive(Default)]
pub struct Wakeup(Mutex<u64>, Condvar);

impl Wakeup {
    pub const fn new() -> Wakeup {
        Wakeup(Mutex::new(0), Condvar::new())
    }

    pub fn ring(&self) {
        *self.0.lock() += 1;
        self.1.notify_all();
    }

    /// Waits until there have been more than `heard` wake-ups, and returns their number.
    fn wait(&self, heard: u64, limit: Duration) -> u64 {
        let mut rings = self.0.lock();
        self.1.wait_while_for(&mut rings, |rings| *rings == heard, limit);
        *rings
    }
}

impl Supervision {
    /// Runs `wait`, during which this thread does not count as an asker. Otherwise many that wait would keep the holder of a lock
    /// from asking for anything.
    pub fn aside<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.askers.fetch_sub(1, Ordering::AcqRel);
        let result = wait();
        self.askers.fetch_add(1, Ordering::AcqRel);
        result
    }

    /// Lets the kernel make a call that a signal has met already, if it is one. It fails with `EINTR` instead of sleeping.
    pub fn continues_awake(&self, call: &Call) -> bool {
        let is_one = self.waiting.lock().receipts.must_not_sleep(call);
        is_one && self.answer_and_stop(call, Answer::Continue, restart::fail_interrupted)
    }

    /// Answers a call while its thread has a tracer's interrupt pending, which ends any sleep. `amend` may change the registers at
    /// the stop. Otherwise the kernel repeats an interrupted call if the thread gets no signal. `false`: the call is not answered.
    fn answer_and_stop(&self, call: &Call, answer: Answer, amend: fn(&mut Regs) -> bool) -> bool {
        let Some(pinned) = self.pin(call) else { return false };
        let (tid, (tell, told)) = (call.tid, std::sync::mpsc::channel());
        let hold = move || {
            if ptrace::try_seize(tid, 0).and_then(|()| ptrace::interrupt(tid)).is_ok() {
                let _ = tell.send(());
                let signal =
                    if let Ok(Some(Stop::Signal(signal))) = ptrace::await_sole(tid) { signal } else { 0 };
                // An error: the thread was killed.
                let _ = ptrace::regs(tid)
                    .and_then(|mut regs| if amend(&mut regs) { ptrace::set_regs(tid, &regs) } else { Ok(()) })
                    .and_then(|()| ptrace::detach(tid, signal));
            }
        };
        let is_held = askers::in_new_thread(hold).is_ok() && told.recv().is_ok();
        if is_held {
            pinned.answer(answer);
        }
        is_held
    }
}

/// The time between the questions for one call.
pub struct Sleep<'a> {
    shared: &'a Supervision,
    call: &'a Call,
    pause: Duration,
    /// The wake-up, and its count before the last question.
    wakeup: Option<(&'a Wakeup, u64)>,
    /// Signals for the whole process that the last look has found.
    found: u64,
    since: Option<Instant>,
}

impl<'a> Sleep<'a> {
    pub fn new(shared: &'a Supervision, call: &'a Call, wakeup: Option<&'a Wakeup>) -> Sleep<'a> {
        let wakeup = wakeup.map(|wakeup| (wakeup, wakeup.wait(u64::MAX, Duration::ZERO)));
        Sleep { shared, call, pause: FIRST_PAUSE, wakeup, found: 0, since: None }
    }

    /// Whether the call still waits for its answer.
    pub fn goes_on(&self) -> bool {
        self.shared.waiting.lock().calls.get(&self.call.tid) == Some(&self.call.id)
    }

    /// How long the call would have slept at home. `None`: it has not had to.
    pub fn time(&self) -> Option<Duration> {
        self.since.map(|since| since.elapsed())
    }

    /// Makes a pause of which the program notices nothing.
    pub fn pause(&mut self) {
        self.shared.aside(|| match &mut self.wakeup {
            Some((wakeup, heard)) => *heard = wakeup.wait(*heard, self.pause),
            None => thread::sleep(self.pause),
        });
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    /// Notes that the call has moved so many bytes. A freeze ends it with their number, and has its thread make a call for the rest.
    pub fn has_moved(&mut self, bytes: u64) {
        self.shared.secure_answer(self.call);
        self.shared.waiting.lock().asleep.insert(self.call.id, Answer::Value(bytes as i64));
        self.pause = FIRST_PAUSE;
    }

    /// Makes a pause for a call that would sleep at home. An error: a signal has ended the call, with `interrupted`.
    pub fn nap(&mut self, interrupted: Answer) -> Result<(), Outcome> {
        self.lie_down(interrupted).map(|()| self.pause())
    }

    /// Like [`Sleep::nap`], for a caller that makes the pause in another way.
    pub fn lie_down(&mut self, interrupted: Answer) -> Result<(), Outcome> {
        if self.shared.waiting.lock().receipts.must_not_sleep(self.call) {
            return Err(Outcome::Answer(match interrupted {
                Answer::Interrupted | Answer::InterruptedForGood => Answer::Error(Errno::EINTR),
                part => part,
            }));
        }
        self.since.get_or_insert_with(Instant::now);
        self.shared.waiting.lock().asleep.insert(self.call.id, interrupted);
        let status = Status::read(self.call.tid).map_err(|_| Outcome::Nothing)?;
        let pending = |key| status.mask(key).unwrap_or(0) & !status.mask("SigBlk").unwrap_or(0);
        let (own, common) = (pending("SigPnd"), pending("ShdPnd"));
        if own != 0 || common != 0 && status.decimal("Threads") == Some(1) {
            return Err(Outcome::Answer(interrupted));
        }
        // Nothing tells which thread the kernel has chosen. Another one would have taken the signal by now.
        if std::mem::replace(&mut self.found, common) & common != 0
            && self.shared.answer_and_stop(self.call, interrupted, |_| false)
        {
            return Err(Outcome::Answered);
        }
        Ok(())
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        self.shared.waiting.lock().asleep.remove(&self.call.id);
    }
}
