//! The threads that read `/dev/fuse`. Each serves the request that it has read, so there is always a further one that is free.

use super::pinning::Pinning;
use super::requests;
use crate::client::HostView;
use crate::proto::fuse::{MAX_REQUEST, Request, errno_of};
use linux::thread_kick;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The number of readers at the start.
const FIRST: usize = 3;
/// Most free readers. Further ones end.
const MOST_FREE: usize = 16;
const STOP_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Readers {
    threads: Mutex<Vec<i32>>,
    free: AtomicUsize,
    requests: AtomicU64,
    is_stopping: AtomicBool,
    pub pinning: Arc<Pinning>,
}

impl Readers {
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    pub fn count(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Has all readers end, and waits for that, but not for long.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.pinning.free();
        let begun = Instant::now();
        while !self.threads.lock().is_empty() && begun.elapsed() < STOP_WITHIN {
            self.threads.lock().iter().for_each(|tid| _ = thread_kick::kick(*tid));
            thread::sleep(Duration::from_millis(2));
        }
    }
}

pub fn start(view: &Arc<HostView>) -> io::Result<()> {
    (0..FIRST).try_for_each(|_| add(view))
}

fn add(view: &Arc<HostView>) -> io::Result<()> {
    let (free, view) = (&view.readers.free, Arc::clone(view));
    free.fetch_add(1, Ordering::SeqCst);
    linux::threads::spawn("fuse-read", move || run(&view))
        .map(drop)
        .inspect_err(|_| _ = free.fetch_sub(1, Ordering::SeqCst))
}

fn run(view: &Arc<HostView>) {
    let (readers, tid) = (&view.readers, nix::unistd::gettid().as_raw());
    if let Err(error) = thread_kick::accept() {
        tracing::warn!(%error, "a reader of the home file system cannot be interrupted");
    }
    readers.threads.lock().push(tid);
    let mut buffer = vec![0; MAX_REQUEST];
    while let Some(length) = read(view, &mut buffer) {
        readers.count();
        let has_other = readers.free.fetch_sub(1, Ordering::SeqCst) > 1 || add(view).is_ok();
        match Request::parse(&buffer[..length]) {
            Some(request) => {
                // While guests are built, their shepherd works on their CPU.
                if request.header.pid != 0 && view.hooks.may_remember() {
                    readers.pinning.asked(request.header.tid());
                }
                requests::serve(view, request, has_other)
            }
            None => tracing::error!(length, "a request of the kernel's has a bad length"),
        }
        let one_more = |free| (free < MOST_FREE).then_some(free + 1);
        if readers.free.try_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_err() {
            break;
        }
        readers.pinning.await_turn(tid);
    }
    readers.pinning.free();
    readers.threads.lock().retain(|other| *other != tid);
}

/// Waits for the next request. `None`: the service has ended.
fn read(view: &HostView, buffer: &mut [u8]) -> Option<usize> {
    let device = view.device.file()?;
    while !view.readers.is_stopping.load(Ordering::SeqCst) {
        match (&*device).read(buffer).map_err(errno_of) {
            Ok(0) | Err(Errno::ENODEV | Errno::ECONNABORTED) => break,
            Ok(length) => return Some(length),
            // ENOENT: the request was aborted while it was read.
            Err(Errno::EINTR | Errno::EAGAIN | Errno::ENOENT) => {}
            Err(Errno::EPERM) => thread::sleep(Duration::from_millis(1)), // not mounted yet
            Err(errno) => {
                tracing::error!(%errno, "reading /dev/fuse failed, and the guests' files are gone");
                break;
            }
        }
    }
    None
}
