//! Asks questions about files that this process itself may serve.
//!
//! Once a FUSE server has taken a request from `/dev/fuse`, no signal ends the wait for its answer
//! (`request_wait_answer` in fs/fuse/dev.c). The wait lasts until the server answers, or the last descriptor of its
//! device is closed. A server that asks such a question itself and is killed meanwhile would never end, as the waiting
//! thread keeps the device open. So the question is asked by a thread that has a table of descriptors of its own, with
//! nothing in it (unshare(2), `CLONE_FILES`).

use crate::close_range::{close_range, leave_table};
use crate::sched;
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Most threads that wait for a question. Starting one takes longer than most questions.
const MOST_IDLE: usize = 4;

/// A question, and the way on which its asker hears that it is over.
type Question = (&'static mut (dyn FnMut() + Send), SyncSender<()>);

/// The CPUs and the scheduling attributes that this process had when it began to serve a file system. The thread that starts
/// a further one may have others for a while.
static SERVES: OnceLock<[Option<Vec<u8>>; 2]> = OnceLock::new();
/// The threads that wait for a question.
static IDLE: Mutex<Vec<SyncSender<Question>>> = Mutex::new(Vec::new());

thread_local! {
    /// Whether this thread has a table of descriptors of its own.
    static HAS_OWN_TABLE: Cell<bool> = const { Cell::new(false) };
}

/// Declares that this process serves a file system, to which its own questions may lead.
pub fn serve() {
    SERVES.get_or_init(|| [sched::affinity(0).ok(), sched::attributes(0).ok()]);
}

/// Gives this thread an empty table of descriptors of its own. Descriptors that are open elsewhere in this process must
/// not be closed in this thread.
pub fn enter() {
    if leave_table().is_err() && unshare(CloneFlags::CLONE_FILES).is_ok() {
        let _ = close_range(0, u32::MAX);
    }
    HAS_OWN_TABLE.set(true);
}

/// Asks `question` so that this process can be killed meanwhile. The question names files by their paths, uses no
/// descriptor of this process, and leaves its thread as it was.
pub fn ask<T: Send>(question: impl FnOnce() -> T + Send) -> T {
    if SERVES.get().is_none() || HAS_OWN_TABLE.get() {
        return question();
    }
    let waiting = IDLE.lock().pop();
    let Some(thread) = waiting.or_else(start) else { return question() };
    let (mut question, mut answer) = (Some(question), None);
    let mut asked = || answer = question.take().map(|question| catch_unwind(AssertUnwindSafe(question)));
    let asked: &mut (dyn FnMut() + Send) = &mut asked;
    // SAFETY: only the lifetime changes. The other thread is done with the reference when it drops `done`, and this function
    // neither returns nor unwinds before that.
    let asked: &'static mut (dyn FnMut() + Send) = unsafe { std::mem::transmute(asked) };
    let (done, is_done) = sync_channel(0);
    drop(thread.send((asked, done)));
    let _ = is_done.recv();
    let mut idle = IDLE.lock();
    if idle.len() < MOST_IDLE {
        idle.push(thread);
    }
    drop(idle);
    answer.expect("a thread ends only when nobody can ask it").unwrap_or_else(|panic| resume_unwind(panic))
}

fn start() -> Option<SyncSender<Question>> {
    let (ask, asked) = sync_channel(1);
    crate::threads::spawn("question", move || answer_all(asked)).ok().map(|_| ask)
}

fn answer_all(questions: Receiver<Question>) {
    enter();
    if let Some([cpus, attributes]) = SERVES.get() {
        cpus.iter().for_each(|cpus| _ = sched::set_affinity(0, cpus));
        attributes.iter().for_each(|attributes| _ = sched::set_attributes(0, attributes));
    }
    for (question, _done) in questions {
        question();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::thread;

    #[test]
    fn nothing_of_ours_is_open_there() {
        let open = || fs::read_dir("/proc/thread-self/fd").map_or(0, Iterator::count);
        let file = fs::File::open("/proc/self/status").expect("opens");
        assert!(ask(open) > 1, "asked here");
        serve();
        // The only descriptor is that of the directory itself.
        assert_eq!(ask(|| ask(open)), 1);
        assert!(file.metadata().is_ok(), "what is open here stays open");
        assert!(catch_unwind(|| ask(|| panic!("passed on"))).is_err());
        assert_eq!(
            ask(|| thread::current().id()),
            ask(|| thread::current().id()),
            "the thread is used again"
        );
    }
}
