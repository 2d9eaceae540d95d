//! A thread for work that may take its time.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

type Chore = Box<dyn FnOnce() + Send>;

/// Does chores in their order. The thread begins with the first one, and ends with this value.
#[derive(Default)]
pub struct Chores(OnceLock<Sender<Chore>>);

impl Chores {
    /// Has the thread do something. `false`: it cannot be started, and this chore is left undone.
    pub fn soon(&self, chore: impl FnOnce() + Send + 'static) -> bool {
        if self.0.get().is_none() {
            let (give, take) = channel::<Chore>();
            let work = move || take.into_iter().for_each(|chore| chore());
            match linux::threads::spawn("chores", work) {
                Ok(_) => _ = self.0.set(give),
                Err(error) => {
                    tracing::warn!(%error, "work on a guest's files is left undone, as no thread can be started")
                }
            }
        }
        self.0.get().is_some_and(|give| give.send(Box::new(chore)).is_ok())
    }
}
