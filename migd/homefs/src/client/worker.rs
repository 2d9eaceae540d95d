//! A background thread for work that may block.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

type Task = Box<dyn FnOnce() + Send>;

/// Runs tasks in their order. The thread begins with the first one, and ends with this value.
#[derive(Default)]
pub struct Worker(OnceLock<Sender<Task>>);

impl Worker {
    /// Has the thread do something. If it cannot be started, this task is left undone.
    pub fn soon(&self, task: impl FnOnce() + Send + 'static) {
        if self.0.get().is_none() {
            let (give, take) = channel::<Task>();
            let work = move || take.into_iter().for_each(|task| task());
            match linux::threads::spawn("fs-worker", work) {
                Ok(_) => _ = self.0.set(give),
                Err(error) => {
                    tracing::warn!(%error, "work on a guest's files is left undone, as no thread can be started")
                }
            }
        }
        self.0.get().map(|give| give.send(Box::new(task)));
    }
}
