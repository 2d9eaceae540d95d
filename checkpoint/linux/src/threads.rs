//! Starts threads.

use std::io;
use std::thread::{Builder, JoinHandle};

/// Starts a thread with a name. The work is boxed, as the standard library would add some 5 kB of code for each closure.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn_boxed(name, Box::new(work))
}

#[inline(never)]
fn spawn_boxed<T: Send + 'static>(
    name: &str,
    work: Box<dyn FnOnce() -> T + Send>,
) -> io::Result<JoinHandle<T>> {
    Builder::new().name(name.into()).spawn(work)
}
