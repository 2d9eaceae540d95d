//! Serves small reads of a pipe or socket from the bytes that home has shown behind those of the last read (`home/previews.rs`).
//!
//! Home takes them out of the pipe like an early write: before anything that the host sends later. A preview may be dropped at any
//! moment. It serves only reads that it fills, as the pipe may have more by now.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;

use super::HostView;
use super::changing::bytes_of;
use super::delegated::fills_pages;
use crate::abi::{IN_HEADER, InHeader, Reader, Reply, WANTS_PREVIEW, WITH_PREVIEWS, op};

/// Most streams that guests may read if any is to get a preview.
const MOST: usize = 64;
/// The place of the flags in `struct fuse_read_in`.
const FLAGS_AT: usize = 20;

#[derive(Default)]
struct Pipe {
    bytes: Vec<u8>,
    /// Number of these that guests have read.
    taken: usize,
    /// Number of reads that home is to answer.
    under_way: usize,
    /// The number and the size of the read that wants a preview.
    wish: Option<(u64, usize)>,
    /// Another read was under way with the last one, and may have taken the same bytes.
    is_crossed: bool,
}

enum Begun {
    Served(Vec<u8>),
    Asks { wants_preview: bool },
}

/// The streams that guests read, by their handles.
#[derive(Default)]
pub struct Previews {
    pipes: Mutex<HashMap<u64, Pipe>>,
    /// This lock is held until home is told of bytes that were taken, so that no read overtakes that word.
    telling: Mutex<()>,
}

impl Previews {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Pipe>> {
        self.pipes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes home's answer to a READ. Returns the read's own bytes if a preview follows them.
    pub fn answered<'a>(&self, handle: u64, unique: u64, answer: &'a [u8]) -> Option<&'a [u8]> {
        let mut all = self.lock();
        let pipe = all.get_mut(&handle)?;
        pipe.under_way = pipe.under_way.saturating_sub(1);
        let (_, size) =
            pipe.wish.take_if(|(of, _)| *of == unique).filter(|&(_, size)| answer.len() > size)?;
        if !pipe.is_crossed {
            (pipe.bytes, pipe.taken) = (answer[size..].to_vec(), 0);
        }
        Some(&answer[..size])
    }

    /// Whether a stream has bytes that no guest has read yet.
    pub fn has_bytes(&self, handle: u64) -> bool {
        self.lock().get(&handle).is_some_and(|pipe| pipe.taken < pipe.bytes.len())
    }

    /// Drops the preview of a stream that is closed, or of all if guests may have read elsewhere.
    pub fn forget(&self, handle: Option<u64>) {
        self.lock().retain(|of, pipe| handle.is_some_and(|it| it != *of) || pipe.under_way > 0);
    }
}

impl HostView {
    /// Answers the READ of a stream, or sends it home.
    pub(super) fn read_stream(&self, header: &InHeader, frame: &[u8]) -> io::Result<()> {
        let body = &frame[IN_HEADER..];
        let (handle, size) =
            (Reader(body).u64()?, bytes_of(body).map_or(0, |it| (it.end - it.start) as usize));
        let mut frame = frame.to_vec();
        match self.begin_read(handle, header.unique, size, !fills_pages(body)) {
            Begun::Served(bytes) => {
                let mut reply = Reply::empty();
                reply.bytes(&bytes);
                return self.write(reply.finish(header.unique, 0));
            }
            Begun::Asks { wants_preview: false } => {}
            Begun::Asks { wants_preview: true } => {
                let flags = Reader(body.get(FLAGS_AT..).unwrap_or_default()).u32()? | WANTS_PREVIEW;
                frame[IN_HEADER + FLAGS_AT..][..4].copy_from_slice(&flags.to_le_bytes());
            }
        }
        self.forward(header, &frame, body)
    }

    /// Gives a recv(2) its next `size` bytes from the preview, or has `ask` fetch up to so many. `ask` learns whether a preview may
    /// follow these. A call that `peeks` is never served here.
    pub fn receive(
        &self,
        handle: u64,
        size: usize,
        peeks: bool,
        ask: &mut dyn FnMut(bool) -> Vec<u8>,
    ) -> Vec<u8> {
        /// The kernel's requests have lower numbers.
        static NUMBER: AtomicU64 = AtomicU64::new(u64::MAX);
        let number = NUMBER.fetch_sub(1, Ordering::Relaxed);
        match self.begin_read(handle, number, size, !peeks && size > 0) {
            Begun::Served(bytes) => bytes,
            Begun::Asks { wants_preview } => {
                let mut bytes = ask(wants_preview);
                self.previews.answered(handle, number, &bytes);
                bytes.truncate(size);
                bytes
            }
        }
    }

    /// Serves a read, or notes that home is asked for it.
    fn begin_read(&self, handle: u64, unique: u64, size: usize, may: bool) -> Begun {
        let may = may && self.wire.version() >= WITH_PREVIEWS && !self.refusing.load(Ordering::SeqCst);
        let _telling = self.previews.telling.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all = self.previews.lock();
        let has_room = all.len() <= MOST;
        let pipe = all.entry(handle).or_default();
        if let Some(bytes) = pipe.bytes.get(pipe.taken..pipe.taken + size).filter(|_| may).map(<[u8]>::to_vec)
        {
            pipe.taken += size;
            drop(all);
            // If home is lost, the guest learns of it when the preview ends.
            let _ = self.tell_taken(handle, size as u64);
            self.readiness.sent(op::TAKEN);
            return Begun::Served(bytes);
        }
        let was_crossed = std::mem::replace(&mut pipe.is_crossed, pipe.under_way > 0);
        pipe.bytes = Vec::new();
        pipe.under_way += 1;
        let wants_preview = may && has_room && !was_crossed && !pipe.is_crossed;
        if wants_preview {
            pipe.wish = Some((unique, size));
        }
        Begun::Asks { wants_preview }
    }

    /// Adds bytes to the last word for home if that is of this kind, or sends a new one.
    fn tell_taken(&self, handle: u64, count: u64) -> io::Result<()> {
        let header =
            InHeader { len: IN_HEADER as u32 + 8, ..InHeader::word(op::TAKEN, handle, 0) }.to_bytes();
        let add = |frame: &mut [u8]| {
            let before = frame.strip_prefix(&header[..]).and_then(|body| Reader(body).u64().ok());
            before.map(|before| frame[IN_HEADER..].copy_from_slice(&(before + count).to_le_bytes())).is_some()
        };
        match self.wire.append(&[], &add) {
            true => Ok(()),
            false => self.wire.send_soon(&[&header[..], &count.to_le_bytes()].concat()),
        }
    }
}
