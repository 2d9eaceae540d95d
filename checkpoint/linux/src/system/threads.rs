//! Starts threads.

use std::cell::OnceCell;
use std::io;
use std::thread::{Builder, JoinHandle};

thread_local!(static BEFORE_STARTS: OnceCell<Box<dyn Fn()>> = const { OnceCell::new() });

/// Has the calling thread give up what a new thread must not inherit, each time before it starts one. Only its first call counts.
pub fn before_starts(give_up: impl Fn() + 'static) {
    BEFORE_STARTS.with(|known| _ = known.get_or_init(|| Box::new(give_up)));
}

fn builder(name: &str) -> Builder {
    // A thread that is ending has nothing to give up.
    let _ = BEFORE_STARTS.try_with(|known| known.get().map(|give_up| give_up()));
    Builder::new().name(name.into())
}

/// Starts a thread with a name.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    crate::next_pid::guarded(|| builder(name).spawn(work))
}

/// Does `work` in a new thread and waits for it, so that changes of ids, namespaces or descriptors end with that thread.
pub fn aside<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = builder(name).spawn_scoped(scope, work)?;
        thread.join().map_err(|panic| std::panic::resume_unwind(panic))
    })
}
