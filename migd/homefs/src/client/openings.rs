//! Open files of home that a move is about to open: home is asked for all of them at once.
//!
//! Opening a handle takes two requests, LOOKUP and OPEN. Home gets all handles in one message instead, and gives both answers for
//! each. It is told which files were opened when all are open, and before any close.

use super::HostView;
use super::call::Call;
use super::pending::Home;
use crate::proto::fuse::{Answer, InHeader, OpenIn, ROOT_ID, Request, op};
use crate::proto::{Entry, Hints, MOST_ITEMS, Opened, Outcome, Purpose, TOKEN_DIR_ID, ToHome};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::io;
use zerocopy::IntoBytes;

/// The number of our own request. Those of the kernel count up from 0, and `FUSE_UNIQUE_RESEND` is the bit above.
const OURS: u64 = 1 << 62;

#[derive(Default)]
struct State {
    /// Home's answers that no thread has used yet, by the names of their handles.
    known: HashMap<Vec<u8>, (Entry, Opened)>,
    /// The nodes and files that threads have looked up, and open next.
    looked_up: HashMap<u32, (u64, Opened)>,
    /// Handles that have been opened, of which home does not know yet.
    opened: Vec<u64>,
}

#[derive(Default)]
pub struct Openings(Mutex<State>);

impl Openings {
    /// The answer to a LOOKUP, if home has given it. Any other look-up shows that its thread does not open the last handle.
    pub fn look_up(&self, call: &Call<'_>, name: &[u8]) -> Option<Entry> {
        let mut state = self.0.lock();
        state.looked_up.remove(&call.header.pid);
        let (entry, opened) = (call.header.nodeid == TOKEN_DIR_ID).then(|| state.known.remove(name))??;
        state.looked_up.insert(call.header.pid, (entry.node, opened));
        Some(entry)
    }

    /// The answer to an OPEN, if home has given it.
    pub fn open(&self, call: &Call<'_>) -> Option<Opened> {
        let mut state = self.0.lock();
        let (_, opened) =
            state.looked_up.remove(&call.header.pid).filter(|(node, _)| *node == call.header.nodeid)?;
        state.opened.push(opened.handle);
        Some(opened)
    }

    /// Tells home which files were opened so far. This must come before each close: a task may open a file anew and close its old
    /// descriptor, which home would take for the last one.
    pub fn tell_opened(&self, home: &Home) -> Answer<()> {
        let mut state = self.0.lock();
        std::mem::take(&mut state.opened)
            .chunks(MOST_ITEMS)
            .try_for_each(|some| home.tell(&ToHome::Opened(some.to_vec())))
    }
}

impl HostView {
    /// Asks home for all of these handles of regular files and streams, as they are about to be opened. Call
    /// [`HostView::have_opened`] when they are open.
    pub fn expect_openings(&self, handles: &[u64]) {
        let (open, len) = (OpenIn::default(), (size_of::<InHeader>() + size_of::<OpenIn>()) as u32);
        let header = InHeader { len, opcode: op::OPEN, unique: OURS, nodeid: ROOT_ID, ..InHeader::default() };
        let request = Request { header, body: open.as_bytes() };
        for some in handles.chunks(MOST_ITEMS / 4) {
            let waiter = self.home.begin(request);
            let hints = Hints { purpose: Purpose::OpenHandles(some.to_vec()), ..Hints::default() };
            // Without the answers, each file is asked for by itself.
            if let Ok(Outcome::OpenedHandles(all)) =
                self.home.ask(request, hints, true).and_then(|()| waiter.wait().result)
            {
                let named = |answers: (Entry, Opened)| (answers.1.handle.to_string().into_bytes(), answers);
                self.openings.0.lock().known.extend(all.into_iter().map(named));
            }
            self.home.end(OURS);
        }
    }

    /// Tells home which of the expected files were opened, and gives back the answers that were not used.
    pub fn have_opened(&self) -> io::Result<()> {
        let mut state = self.openings.0.lock();
        state.looked_up.clear();
        let unused = std::mem::take(&mut state.known);
        drop(state);
        self.cache.forget(unused.values().map(|(entry, _)| (entry.node, 1)));
        Ok(self.openings.tell_opened(&self.home)?)
    }
}
