//! Room in pipes, which lets a host answer a guest's next small writes before home has made them.
//!
//! Home tells with the answer to a write how much surely fits into the pipe after it. Others may fill the pipe all the same. The
//! pipe is then made larger for a while, as bytes that wait for room could be overtaken by later ones of the same job.
//!
//! When the last reader has gone, the host hears of it before any later message from home. So a guest that can know of that gets
//! its `SIGPIPE`. A write that was on its way by then counts as one that came just in time.

use crate::proto::fuse::Answer;
use crate::proto::{Room, ToHost};
use crate::server::Shared;
use crate::server::handles::Handle;
use parking_lot::Mutex;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use linux::pipe;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Most pipes with room at a time. Each costs a look before every answer.
const MOST: usize = 8;
/// How long a pipe is looked at after its room was told. Hosts forget the room much sooner.
const LOOKED_AT_FOR: Duration = Duration::from_secs(1);
/// The size up to which every user may enlarge a pipe (pipe(7), `pipe-max-size`), and the largest pipe of which room is told.
const LARGEST: u32 = 1 << 20;
const LARGEST_TOLD: u32 = LARGEST / 8;
const PAGE: u32 = 4096;

/// The pipes of which hosts know room, and when they were last told.
#[derive(Default)]
pub struct PipeRoom(Mutex<Vec<(Weak<Handle>, Instant)>>);

impl PipeRoom {
    /// The room that is left after a write.
    pub fn of(&self, handle: &Arc<Handle>) -> Room {
        let Some(room) = room_in(handle).filter(|&room| room > 0) else { return Room::None };
        let mut all = self.0.lock();
        all.retain(|(other, _)| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(handle));
        if all.len() == MOST {
            return Room::None;
        }
        all.push((Arc::downgrade(handle), Instant::now()));
        Room::Pipe(room)
    }

    /// Tells hosts which of the pipes have lost their last reader.
    pub fn tell(&self, shared: &Shared) {
        self.0.lock().retain(|(handle, told)| {
            let Some(handle) = handle.upgrade().filter(|_| told.elapsed() < LOOKED_AT_FOR) else {
                return false;
            };
            if !events(&handle, PollFlags::empty(), PollTimeout::ZERO).contains(PollFlags::POLLERR) {
                return true;
            }
            shared.connections.tell(&ToHost::NoReader(handle.id));
            false
        });
    }
}

/// The bytes that fit into a pipe in writes of any size. A write that does not fit into the last page begins a new one
/// (`pipe_write`, fs/pipe.c), so pages may be half empty. The first one may be nearly read.
fn room_in(handle: &Handle) -> Option<u32> {
    let stream = handle.stream().filter(|stream| stream.pipe.is_some())?;
    let pipe = handle.file.as_fd();
    let (filled, usual) = (pipe::filled(pipe).ok()? as u32, stream.usual_capacity.load(Ordering::Relaxed));
    if usual > 0 {
        pipe::set_capacity(pipe, usual).ok()?;
        stream.usual_capacity.store(0, Ordering::Relaxed);
    }
    let capacity = pipe::capacity(pipe).ok().filter(|&capacity| capacity <= LARGEST_TOLD)?;
    (capacity / 2).checked_sub(PAGE + filled)
}

/// Writes bytes that the guest takes for written. `write` writes what fits. Returns whether the pipe has a reader.
pub fn write_all(handle: &Handle, mut data: &[u8], write: impl Fn(&[u8]) -> Answer<usize>) -> Answer<bool> {
    while !data.is_empty() {
        match write(data) {
            Ok(written) => data = &data[written..],
            Err(Errno::EPIPE) => return Ok(false),
            Err(Errno::EINTR) => {}
            Err(Errno::EAGAIN) if enlarge(handle).is_some() => {}
            Err(Errno::EAGAIN) => _ = events(handle, PollFlags::POLLOUT, PollTimeout::NONE),
            Err(errno) => return Err(errno),
        }
    }
    Ok(true)
}

/// Doubles a pipe. It gets its size back with a later write, when its contents fit.
fn enlarge(handle: &Handle) -> Option<()> {
    let capacity = pipe::capacity(handle.file.as_fd()).ok().filter(|&capacity| capacity < LARGEST)?;
    pipe::set_capacity(handle.file.as_fd(), capacity * 2).ok()?;
    let _ =
        handle.stream()?.usual_capacity.compare_exchange(0, capacity, Ordering::Relaxed, Ordering::Relaxed);
    Some(())
}

fn events(handle: &Handle, wanted: PollFlags, limit: PollTimeout) -> PollFlags {
    let mut asked = [PollFd::new(handle.file.as_fd(), wanted)];
    poll(&mut asked, limit).ok().and_then(|_| asked[0].revents()).unwrap_or(PollFlags::empty())
}
