//! The threads that wait for home on behalf of a guest's call. Starting a thread takes longer than most answers, so some stay.

use parking_lot::Mutex;
use std::io;
use std::sync::mpsc::{Sender, channel};

/// Most threads that wait for work.
const MOST_IDLE: usize = 4;

type Work = Box<dyn FnOnce() + Send>;

static IDLE: Mutex<Vec<Sender<Work>>> = Mutex::new(Vec::new());

/// Does work in a thread that ends with it. The work may trace a guest.
pub fn in_new_thread(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    linux::threads::spawn("supervisor-ask", work).map(drop)
}

/// Does work that leaves its thread as it was.
pub fn in_any_thread(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let waiting = IDLE.lock().pop();
    if let Some(thread) = waiting {
        return thread.send(Box::new(work)).map_err(|_| io::ErrorKind::BrokenPipe.into());
    }
    in_new_thread(move || {
        work();
        let (give, given) = channel::<Work>();
        while IDLE.lock().len() < MOST_IDLE {
            IDLE.lock().push(give.clone());
            given.recv().into_iter().for_each(|work| work());
        }
    })
}
