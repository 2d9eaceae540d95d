//! Frames about sockets that have to wait. A peer may have renamed a file before it has sent its message, and the guest must not get
//! the message before this kernel has dropped the old name. The link's thread cannot wait for that.

use homefs::HostView;
use net::mirror::host::Mirrors;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;

#[derive(Default)]
pub struct LateFrames {
    /// The first one stays here until it is delivered.
    frames: Mutex<VecDeque<Arc<[u8]>>>,
    emptied: Condvar,
}

impl LateFrames {
    /// Delivers a frame, at once or in its turn.
    pub fn deliver(self: &Arc<Self>, frame: Vec<u8>, view: Option<&Arc<HostView>>, mirrors: &Mirrors) {
        let Some(view) = view else { return pass_on(&frame, mirrors) };
        view.hear();
        let mut frames = self.frames.lock();
        if frames.is_empty() && view.are_names_settled() {
            return pass_on(&frame, mirrors);
        }
        frames.push_back(frame.into());
        let (late, view, theirs) = (Arc::clone(self), Arc::clone(view), mirrors.clone());
        if frames.len() == 1
            && linux::threads::spawn("late frames", move || late.deliver_all(&view, &theirs)).is_err()
        {
            frames.drain(..).for_each(|frame| pass_on(&frame, mirrors));
        }
    }

    fn deliver_all(&self, view: &HostView, mirrors: &Mirrors) {
        let mut next = self.frames.lock().front().cloned();
        while let Some(frame) = next {
            view.settle_names();
            pass_on(&frame, mirrors);
            let mut frames = self.frames.lock();
            frames.pop_front();
            next = frames.front().cloned();
        }
        self.emptied.notify_all();
    }

    /// Waits until no frame is left.
    pub fn await_all(&self) {
        self.emptied.wait_while(&mut self.frames.lock(), |frames| !frames.is_empty());
    }
}

fn pass_on(frame: &[u8], mirrors: &Mirrors) {
    if let Err(error) = mirrors.receive(frame) {
        tracing::warn!(%error, "a frame about sockets is not understood");
    }
}
