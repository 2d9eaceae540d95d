//! A thread for work that may take its time, and for which nobody waits.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

type Chore = Box<dyn FnOnce() + Send>;

/// Does chores in their order. The thread begins with the first one, and ends with this value.
#[derive(Default)]
pub struct Chores(OnceLock<Sender<Chore>>);

impl Chores {
    /// Has the thread do something. If it cannot be started, this chore is left undone.
    pub fn soon(&self, chore: Chore) {
        if self.0.get().is_none() {
            let (give, take) = channel::<Chore>();
            let work = move || take.into_iter().for_each(|chore| chore());
            match linux::threads::spawn("chores", work) {
                Ok(_) => _ = self.0.set(give),
                Err(error) => tracing::warn!(%error, "files stay open at home, or are read from there"),
            }
        }
        self.0.get().map(|give| give.send(chore));
    }
}
