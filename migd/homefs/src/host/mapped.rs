//! Reads and writes of files that guests write through memory, on kernels before Linux 6.7.
//!
//! Descriptors of such a file have no cache (`home/mapped.rs`), and these kernels do not keep them in step with the mapping
//! (`fuse_direct_io`, fs/fuse/file.c). So such a call is made at home. Most programs never make one.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::answers::AsksHome;
use super::stat::Stat;
use super::{Hold, HostView};
use crate::abi::{self, InHeader, Reader, fopen, op};

/// Pause before a call is repeated. It cannot just wait for the freeze: a write holds the file's lock, and a thread that
/// waits for that lock cannot be stopped.
const PAUSE: Duration = Duration::from_millis(20);
/// Most pauses of a thread that somebody else traces. Its call fails then.
const MOST_PAUSES: usize = 250;
/// Time after which a retreat that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);
/// `FUSE_READ_LOCKOWNER` and `FUSE_WRITE_LOCKOWNER`, which requests for the cache never have.
const WITHOUT_CACHE: u32 = 1 << 1;

/// The files that are mapped. There are none on newer kernels.
#[derive(Default)]
pub struct Mapped(Mutex<State>);

#[derive(Default)]
struct State {
    nodes: BTreeSet<u64>,
    asked: Option<Instant>,
}

impl Mapped {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a file that was opened with these `FOPEN_*` flags while guests were built. Later they go home to map one.
    pub fn opened(&self, node: u64, flags: u32) {
        if flags & (fopen::DIRECT_IO | fopen::NOFLUSH) == 0 && linux::kernel::version() < (6, 7) {
            self.state().nodes.insert(node);
        }
    }
}

impl HostView {
    /// Whether a guest's READ or WRITE would miss what is written through memory, or be missed there.
    pub(super) fn passes_mapping(&self, header: &InHeader, body: &[u8]) -> bool {
        // The flags follow handle, offset and size.
        let flags = Reader(body.get(20..).unwrap_or_default()).u32().unwrap_or(0);
        flags & WITHOUT_CACHE != 0
            && self.mapped.state().nodes.contains(&header.nodeid)
            && self.hooks.may_hold(header.pid as i32) != Hold::No
            && !AsksHome::does(header.pid as i32)
    }

    /// Asks for the way home, and has the thread repeat its call (`restart::hide_interrupt`).
    pub(super) fn repeat_at_home(&self, header: &InHeader) -> io::Result<()> {
        let mut state = self.mapped.state();
        let is_due = state.asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN);
        state.asked = is_due.then(Instant::now).or(state.asked);
        drop(state);
        if is_due {
            let call = if header.opcode == op::READ { "read" } else { "write" };
            self.hooks.retreat(&format!("{call} of a mapped file, on a host before Linux 6.7"));
        }
        let (tid, waiting) = (header.pid as i32, Arc::<Stat>::default());
        self.table().stats.insert(header.unique, Arc::clone(&waiting));
        self.attention.call_back();
        let refused = self.beside_readers(|_| {
            let is_held = (0..MOST_PAUSES).find_map(|_| {
                thread::sleep(PAUSE);
                let is_held = self.hold_for(tid, &waiting);
                (is_held || waiting.is_stopped_by_others(tid)).then_some(is_held)
            });
            let refused = self.write(&abi::bare_reply(header.unique, -libc::ENOMEM));
            if is_held == Some(true) {
                waiting.complete(tid);
            }
            refused
        });
        self.table().stats.remove(&header.unique);
        refused
    }
}
