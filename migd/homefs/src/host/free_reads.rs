//! Lets the kernel serve the reads of a file from its pages, without asking for the attributes before each one.
//!
//! The kernel keeps no attributes here, as each stat(2) has to reach the host (`stat.rs`). But a read(2) needs only the length,
//! and the kernel notes for each attribute whether it is out of date (`fuse_update_get_attr`, fs/fuse/dir.c). So the host makes
//! a file *free* in three steps, while its reader waits:
//!
//! 1. The kernel is told to ask again for the file's names. A look-up ends the freedom, so no path leads to kept attributes.
//! 2. A thread of the host asks for the attributes, and is answered with a time-out.
//! 3. That thread reads no bytes, which puts the time of last access out of date. So fstat(2) asks as ever.
//!
//! Any other answer with attributes ends the freedom by itself. The host ends it when home's lease or delegation ends.

use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use foldhash::HashMap;
use linux::apart;

use super::HostView;
use super::answers::Question;
use super::closed::CONFIRMED;
use crate::abi::{ENTRY, InHeader, NOTIFY_INVAL_INODE, OPENED, OUT_HEADER, Reader, Reply, fopen, op};
use crate::home_stat;

/// Reads in a row from which on a file is made free. That takes about a third as long as they did.
const IN_A_ROW: u32 = 32;
/// Most free files. All are looked at for each of home's notices.
const MOST_FREE: usize = 64;
/// The body of a GETATTR that the kernel makes for a read.
const FOR_A_READ: [u8; 4] = home_stat::NAMES_FILE.to_le_bytes();

#[derive(Default)]
struct State {
    /// By open files: the thread that has read last, and its reads since anything else was done with the file.
    rows: HashMap<u64, (u32, u32)>,
    /// The files that may be free, each with the request of its reader.
    free: Vec<InHeader>,
}

/// See the module.
#[derive(Default)]
pub struct FreeReads {
    state: Mutex<State>,
    has_any: AtomicBool,
    /// The thread that makes a file free; 0: none does.
    maker: AtomicU32,
    /// The number of that thread's questions.
    questions: AtomicU32,
    /// Whether the third step acts on this kernel.
    works: OnceLock<bool>,
}

impl FreeReads {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a read. Returns whether its file is due to be made free.
    fn count(&self, read: &InHeader) -> bool {
        let mut state = self.lock();
        let has_room = state.free.len() < MOST_FREE;
        let (thread, count) = state.rows.entry(read.nodeid).or_default();
        *count = if std::mem::replace(thread, read.pid) == read.pid { count.saturating_add(1) } else { 1 };
        *count >= IN_A_ROW && has_room && self.works.get() != Some(&false)
    }

    /// Takes the last two steps. The first time, they are taken twice, to see that the kernel does ask again.
    fn keep_length(&self, mut file: &File) -> io::Result<bool> {
        let mut take_steps = || {
            let before = self.questions.load(SeqCst);
            nix::sys::stat::fstat(file)?;
            file.read(&mut []).map(|_| self.questions.load(SeqCst) != before)
        };
        let has_asked = take_steps()?;
        if self.works.get().is_none() {
            let _ = self.works.set(take_steps()?);
        }
        Ok(has_asked && self.works.get() == Some(&true))
    }
}

impl HostView {
    /// Notes any request. Returns its answer if it is that of the second step.
    pub(super) fn heed_free_reads(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let all = &self.free_reads;
        if header.opcode == op::GETATTR && header.pid != 0 && header.pid == all.maker.load(SeqCst) {
            all.questions.fetch_add(1, SeqCst);
            let refusal = || crate::abi::bare_reply(header.unique, -libc::EAGAIN).to_vec();
            return Some(self.lasting_attributes(header).unwrap_or_else(refusal));
        }
        let ended = header.changed_file(body).or((header.opcode == op::RELEASE).then_some(header.nodeid));
        if let Some(node) = ended.or(home_stat::is_asked(header.opcode, body).then_some(header.nodeid)) {
            all.lock().rows.remove(&node);
        }
        ended.inspect(|&node| self.end_free_reads(&|read| read.nodeid == node));
        None
    }

    /// The answer with a time-out. If the freedom ends before the kernel has taken it, the kernel discards it (`attr_version`).
    fn lasting_attributes(&self, asked: &InHeader) -> Option<Vec<u8>> {
        let read = *self.free_reads.lock().free.iter().find(|read| read.nodeid == asked.nodeid)?;
        // Besides the reader, only the host has the file open. Another process could call fstat(2) between the last two steps.
        (self.passthrough.opens(read.nodeid) == 2 && self.remembered.drop_names_of(read.nodeid))
            .then_some(())?;
        let mut answer = self.known_for_read(&InHeader { unique: asked.unique, ..read })?;
        answer.get_mut(OUT_HEADER..OUT_HEADER + 8)?.copy_from_slice(&CONFIRMED.as_secs().to_le_bytes());
        Some(answer)
    }

    /// The answer to the GETATTR of a read, if a delegation or a lease gives it.
    pub(super) fn known_for_read(&self, read: &InHeader) -> Option<Vec<u8>> {
        let question = Question::of(read, &FOR_A_READ)?;
        let leased = || {
            Some(self.answers.find(&question, read.unique, || true)?.0)
                .filter(|_| !self.ahead.is_behind(read.nodeid))
        };
        self.delegated.answer(read, &FOR_A_READ, |_| ()).or_else(leased)
    }

    /// Counts a read whose GETATTR is about to be answered by a lease or a delegation, and makes its file free if that is due.
    pub(super) fn consider_free_reads(&self, read: &InHeader) {
        let (all, node) = (&self.free_reads, read.nodeid);
        let is_due = all.count(read) && self.passthrough.opens(node) == 1 && self.hooks.may_remember();
        let Some(root) = self.names.root().filter(|_| is_due && self.remembered.drop_names_of(node)) else {
            return;
        };
        all.lock().rows.remove(&node);
        let make = || {
            let thread = nix::unistd::gettid().as_raw() as u32;
            if all.maker.compare_exchange(0, thread, SeqCst, SeqCst).is_err() {
                return true;
            }
            let mut state = all.lock();
            state.free.retain(|other| other.nodeid != node);
            state.free.push(*read);
            all.has_any.store(true, SeqCst);
            drop(state);
            let file = self.stale_pages.open(root, node, fopen::DIRECT_IO | fopen::KEEP_CACHE);
            let is_right = file.and_then(|file| all.keep_length(&file)).unwrap_or(false);
            all.maker.store(0, SeqCst);
            is_right
        };
        self.attention.call_back();
        if !self.beside_readers(|is_served| is_served && apart::ask(make)) {
            self.end_free_reads(&|read| read.nodeid == node);
        }
    }

    /// Ends the freedom of the file that a frame for the kernel gives a name, if it does.
    pub(super) fn end_free_reads_by(&self, frame: &[u8]) {
        if let Some(entry) =
            frame.get(OUT_HEADER..).filter(|body| [ENTRY, ENTRY + OPENED].contains(&body.len()))
        {
            self.end_free_reads(&|read| Reader(entry).u64() == Ok(read.nodeid));
        }
    }

    /// Ends the freedom of files of whose changes home does not tell any more.
    pub(super) fn review_free_reads(&self) {
        let is_leased =
            |read: &InHeader| Question::of(read, &FOR_A_READ).is_some_and(|it| self.answers.has(&it));
        self.end_free_reads(&|read| !is_leased(read) && !self.delegated.has(read.nodeid));
    }

    /// Ends the freedom of some files. The kernel waits for nothing to do that.
    pub(super) fn end_free_reads(&self, such: &dyn Fn(&InHeader) -> bool) {
        let all = &self.free_reads;
        if !all.has_any.load(SeqCst) {
            return;
        }
        let free = all.lock().free.clone();
        for node in free.into_iter().filter(such).map(|read| read.nodeid) {
            // Until the kernel knows, no other thread may find the file off the list.
            let mut state = all.lock();
            let mut notice = Reply::empty();
            // With a negative position, the pages stay.
            [node, u64::MAX, 0].into_iter().for_each(|word| notice.u64(word));
            if let Err(error) = self.write(notice.finish_notification(NOTIFY_INVAL_INODE)) {
                tracing::error!(%error, "a guest may read old bytes of a file for a second");
            }
            state.free.retain(|read| read.nodeid != node);
            all.has_any.store(!state.free.is_empty(), SeqCst);
        }
    }
}
