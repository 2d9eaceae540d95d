//! The threads that read `/dev/fuse`. There are always some that are free for a request.

use std::io::{self, Read};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::Duration;

use linux::thread_kick;
use nix::errno::Errno;

use super::HostView;
use crate::abi::{InHeader, MAX_FRAME, Reply};

/// Threads that read the device: one that waits in [`Wire::send`] must not hold up the others.
pub(super) const READERS: usize = 4;
/// Fewest readers that stay free while others wait. Further readers are started if there are fewer.
const FREE_READERS: usize = 2;
/// Most free readers. Further ones end.
const MAX_FREE_READERS: usize = 16;

impl HostView {
    pub(super) fn add_reader(&self) -> io::Result<()> {
        let reader = self.weak.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        self.attention.call_back();
        self.free_readers.fetch_add(1, Ordering::SeqCst);
        let started = linux::threads::spawn("fuse-read", move || reader.run());
        if started.is_err() {
            self.free_readers.fetch_sub(1, Ordering::SeqCst);
        }
        started.map(drop)
    }

    /// Runs something that may wait for other requests, which other readers have to read. `wait` is told whether enough of
    /// them are free.
    pub(super) fn beside_readers<T>(&self, wait: impl FnOnce(bool) -> T) -> T {
        let others = self.free_readers.fetch_sub(1, Ordering::SeqCst) - 1;
        let done = wait(others >= FREE_READERS || self.add_reader().is_ok());
        self.free_readers.fetch_add(1, Ordering::SeqCst);
        done
    }

    fn run(self: Arc<Self>) {
        let Some(device) = self.device() else { return };
        let tid = nix::unistd::gettid().as_raw();
        self.readers.lock().unwrap_or_else(PoisonError::into_inner).push(tid);
        if let Err(error) = thread_kick::accept() {
            tracing::warn!(%error, "a reader of the home file system cannot be interrupted");
        }
        let mut buffer = vec![0u8; MAX_FRAME];
        let mut reply = Reply::default();
        let mut is_free = true;
        while !self.stopping.load(Ordering::SeqCst) && is_free {
            self.attention.await_turn();
            match (&*device).read(&mut buffer) {
                Ok(0) => break,
                Ok(n) => self.take_request(&buffer[..n], &mut reply),
                Err(error) => match Errno::from_raw(error.raw_os_error().unwrap_or(0)) {
                    // ENOENT: the request was aborted while it was read.
                    Errno::EINTR | Errno::EAGAIN | Errno::ENOENT => {}
                    Errno::ENODEV | Errno::ECONNABORTED => break,
                    Errno::EPERM => thread::sleep(Duration::from_millis(1)), // not mounted yet
                    errno => {
                        tracing::error!(%errno, "reading /dev/fuse failed; this guest's files are gone");
                        break;
                    }
                },
            }
            is_free = !self.leave();
        }
        drop(device);
        // The seat must not keep the number of a thread that ends.
        self.attention.call_back();
        if is_free {
            self.free_readers.fetch_sub(1, Ordering::SeqCst);
        }
        self.readers.lock().unwrap_or_else(PoisonError::into_inner).retain(|r| *r != tid);
    }

    /// Answers a request, or sends it home.
    fn take_request(&self, frame: &[u8], reply: &mut Reply) {
        let Some((header, body)) = InHeader::parse(frame) else {
            return tracing::error!(len = frame.len(), "the kernel's FUSE request has a bad length");
        };
        // While guests are built, their shepherd works on their CPU and would hold a reader there up.
        if self.hooks.may_remember() {
            self.attention.asked(header.pid);
        }
        self.in_order(&header, body, || self.request(header, frame, body, reply));
    }

    /// Whether the calling reader is to end, as there are enough without it. Such a reader is not counted as free any
    /// more.
    fn leave(&self) -> bool {
        let less = |free: usize| (free > MAX_FREE_READERS).then(|| free - 1);
        self.free_readers.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok()
    }
}
