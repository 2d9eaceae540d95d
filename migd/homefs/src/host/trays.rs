//! Lets guests that read many small files do that without requests.
//!
//! Each read(2) makes a request, even if the kernel has the pages: it asks for the file's length. So a thread whose reads could
//! often have been spared gets a tray ([`linux::tray`]). When it opens a file whose contents the host keeps ([`super::closed`]),
//! these are put there. They stay until the file is closed, opened once more, or changed. A tray also takes appends ([`super::logs`]).

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use linux::tray::Tray;

use super::HostView;
use crate::abi::{InHeader, Reader, op};
use crate::home_stat;

/// Requests after which a tray is offered for reads. The freeze for that costs half as much as they did. Python's start makes fewer.
const OFTEN: u32 = 256;
/// Most trays of a house. The oldest one is given up for another.
const MOST: usize = 64;
/// Most counts. Beyond them, all are forgotten.
const MOST_COUNTS: usize = 1024;

/// A thread that has a tray.
struct Holder {
    pid: i32,
    tid: u32,
    /// Another user's thread may get the same number.
    user: (u32, u32),
    tray: Arc<Tray>,
    /// The node and the handle of the file that the tray shows.
    shown: Option<(u64, u64)>,
}

impl Holder {
    fn asks(&self, header: &InHeader) -> bool {
        (self.tid, self.user) == (header.pid, (header.uid, header.gid))
    }
}

/// The tray may outlive its holder, for a log.
impl Drop for Holder {
    fn drop(&mut self) {
        self.tray.hide();
    }
}

#[derive(Default)]
struct State {
    holders: Vec<Holder>,
    /// Requests that a tray could have spared, by thread and call.
    counts: HashMap<(u32, libc::c_long), u32>,
}

/// A thread that would gain by a tray.
#[derive(Debug, Clone, Copy)]
pub struct WantedTray {
    /// The thread's number on this node.
    pub tid: i32,
    /// The address at which its calls end.
    pub behind: u64,
    user: (u32, u32),
}

/// The trays of a house.
#[derive(Default)]
pub struct Trays {
    state: Mutex<State>,
    has_any: AtomicBool,
}

impl Trays {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether any guest has had a tray since the last move.
    fn has_any(&self) -> bool {
        self.has_any.load(SeqCst)
    }

    /// The tray of the thread that makes a request.
    pub fn of(&self, header: &InHeader) -> Option<Arc<Tray>> {
        self.lock().holders.iter().find(|holder| holder.asks(header)).map(|holder| holder.tray.clone())
    }

    /// Takes files off their trays. `is_meant` gets node and handle.
    pub fn hide(&self, is_meant: &dyn Fn(u64, u64) -> bool) {
        if self.has_any() {
            for holder in &mut self.lock().holders {
                holder
                    .shown
                    .take_if(|(node, handle)| is_meant(*node, *handle))
                    .inspect(|_| holder.tray.hide());
            }
        }
    }
}

impl HostView {
    /// Notes any request.
    pub(super) fn heed_trays(&self, header: &InHeader, body: &[u8]) {
        let is_shown = |at: usize| {
            self.closed.may_be_shown(Reader(body.get(at..).unwrap_or_default()).u64().unwrap_or(0))
        };
        let ended = match header.opcode {
            op::GETATTR if !home_stat::is_asked(header.opcode, body) && is_shown(8) => {
                return self.count_spared(header, libc::SYS_read, OFTEN);
            }
            op::IOCTL if is_shown(0) => return self.count_spared(header, libc::SYS_ioctl, OFTEN),
            // The next descriptor may be one that cannot read, or maps the file to write it.
            op::OPEN | op::RELEASE => Some(header.nodeid),
            _ => header.changed_file(body),
        };
        ended.inspect(|&ended| self.trays.hide(&|node, _| node == ended));
    }

    /// Counts what a tray could have spared a thread in this call. It is offered at the count `often`, and whenever that has
    /// doubled: the thread may run another program by then.
    pub(super) fn count_spared(&self, header: &InHeader, call: libc::c_long, often: u32) {
        let mut state = self.trays.lock();
        if state.counts.len() >= MOST_COUNTS {
            state.counts.clear();
        }
        let count = state.counts.entry((header.pid, call)).or_default();
        *count = count.saturating_add(1);
        let is_due = *count >= often && count.is_power_of_two();
        drop(state);
        let (tid, user) = (header.pid as i32, (header.uid, header.gid));
        if is_due && let Some(behind) = linux::proc::end_of_call(tid, call) {
            self.hooks.wants_tray(WantedTray { tid, behind, user });
        }
    }

    /// Shows a file on the tray of the thread that is about to open it.
    pub(super) fn show_on_tray(&self, open: &InHeader, handle: u64) {
        if !self.trays.has_any() || self.passthrough.opens(open.nodeid) > 0 {
            return;
        }
        // A change that home tells of from here on finds the file shown.
        if let Some(holder) = self.trays.lock().holders.iter_mut().find(|holder| holder.asks(open))
            && let Some(contents) = self.closed.keep_contents(handle)
        {
            holder.tray.show(open.nodeid, &contents);
            holder.shown = Some((open.nodeid, handle));
        }
    }

    /// Whether the thread was given a tray. It may have executed another program since.
    pub fn serves_by_tray(&self, wanted: &WantedTray) -> bool {
        self.trays
            .lock()
            .holders
            .iter()
            .any(|holder| (holder.tid, holder.user) == (wanted.tid as u32, wanted.user))
    }

    /// Serves a thread by the new tray that its process `pid` has mapped.
    pub fn serve_by_tray(&self, wanted: &WantedTray, pid: i32, tray: Tray) {
        let (tid, mut state) = (wanted.tid as u32, self.trays.lock());
        state.holders.retain(|holder| holder.pid != pid && holder.tid != tid);
        if state.holders.len() >= MOST {
            state.holders.remove(0);
        }
        state.holders.push(Holder { pid, tid, user: wanted.user, tray: Arc::new(tray), shown: None });
        self.trays.has_any.store(true, SeqCst);
        self.closed.keep_many_contents();
    }

    /// Ends the use of all trays. Returns whether there were any.
    pub fn end_trays(&self) -> bool {
        *self.trays.lock() = State::default();
        self.close_log();
        self.trays.has_any.swap(false, SeqCst)
    }
}
