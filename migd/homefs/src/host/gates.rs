//! The gates to `/proc` and `/dev`, on which a host mounts file systems of its own.
//!
//! Nothing tells what a guest looks for in those. But each path leads there through a name in home's root, for which
//! the kernel asks every time. The host answers that itself, after a look at the path that the thread has named. If
//! only home has the answer to the call, the thread waits here until a freeze takes it there.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use linux::kernel;
use linux::path_call::PathCall;

use super::HostView;
use super::remembered::VALID_AT;
use super::retreat::RETREAT_AGAIN;
use super::stat::{Stat, tracer_of};
use crate::abi::{self, COVERED, ENTRY, InHeader, OUT_HEADER, ROOT_ID, op};

/// Interval at which a waiting thread is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// Longest wait of a thread that is traced and not interrupted. Its tracer may be waiting for this very call.
const TRACED_WAITS: Duration = Duration::from_secs(2);

/// Home's entries of the covered names (`struct fuse_entry_out`).
#[derive(Default)]
pub struct Gates([OnceLock<[u8; ENTRY]>; COVERED.len()]);

impl Gates {
    fn of(&self, folder: u64, name: &[u8]) -> Option<&OnceLock<[u8; ENTRY]>> {
        let index = COVERED.iter().position(|covered| folder == ROOT_ID && *covered == name)?;
        Some(&self.0[index])
    }

    /// Whether a name is to be a gate. Old kernels unmount what covers a name if a thread is killed while it asks for
    /// the name (`fuse_dentry_revalidate`, mended in July 2023).
    pub fn is_one(&self, folder: u64, name: &[u8]) -> bool {
        self.of(folder, name).is_some() && !matches!(kernel::version(), (6, 0 | 2..=4))
    }

    /// Keeps home's entry of a gate, and takes the time-out of the name out of it.
    pub fn keep(&self, name: &[u8], entry: &mut [u8]) {
        if let (Some(gate), Some(entry)) = (self.of(ROOT_ID, name), entry.first_chunk_mut::<ENTRY>()) {
            entry[VALID_AT..VALID_AT + 8].fill(0);
            gate.get_or_init(|| *entry);
        }
    }

    /// The answer to a request that is a thread's way through a gate.
    pub fn answer(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let name = body.strip_suffix(b"\0").filter(|_| header.opcode == op::LOOKUP)?;
        let mut answer = [&[0; OUT_HEADER][..], self.of(header.nodeid, name)?.get()?].concat();
        abi::put_header(&mut answer, header.unique, 0);
        Some(answer)
    }
}

impl HostView {
    /// Lets a thread through a gate with this answer, or has it make its call again at home.
    pub(super) fn pass_gate(&self, header: &InHeader, answer: &[u8]) -> io::Result<()> {
        let tid = header.pid as i32;
        let call = self.hooks.may_remember().then(|| PathCall::of(tid)).flatten();
        let Some(call) = call.filter(|call| self.hooks.may_concern_home(call)) else {
            return self.write(answer);
        };
        let waiting = Arc::<Stat>::default();
        self.table().stats.insert(header.unique, Arc::clone(&waiting));
        self.attention.call_back();
        let passed = self.beside_readers(|is_served| {
            let reason = is_served.then(|| self.hooks.needs_home(tid, &call)).flatten();
            if !reason.is_some_and(|reason| self.await_interrupt(tid, &waiting, &reason)) {
                return self.write(answer);
            }
            let is_held = self.hold_for(tid, &waiting);
            // Any other error would unmount what covers the name. The thread's tracer has the call made again
            // (`restart::hide_interrupt`).
            let refused = self.write(&abi::bare_reply(header.unique, -libc::ENOMEM));
            is_held.then(|| waiting.complete(tid));
            refused
        });
        self.table().stats.remove(&header.unique);
        passed
    }

    /// Asks for the way home, and waits until a freeze or a signal interrupts the thread. `false`: the thread has to go
    /// on here.
    fn await_interrupt(&self, tid: i32, waiting: &Stat, reason: &str) -> bool {
        let (mut asked, mut untraced) = (None::<Instant>, Instant::now());
        loop {
            let is_traced = tracer_of(tid) != Some(0);
            if !is_traced && asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN) {
                self.hooks.retreat(reason);
                asked = Some(Instant::now());
            }
            if waiting.is_interrupted() {
                return true;
            }
            if !is_traced {
                untraced = Instant::now();
            }
            if self.refusing.load(Ordering::SeqCst) || untraced.elapsed() > TRACED_WAITS {
                return false;
            }
            thread::sleep(LOOK_EVERY);
        }
    }
}
