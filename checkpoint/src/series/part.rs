//! The format of a part: what one checkpoint adds to the ones before it.
//!
//! ```text
//! b"MGCP", version (1)
//! any number of rounds:  head, frames with pages of one process
//! the image:             head, an image without the pages of the rounds
//! of a guest:            head with its files at home, and perhaps some with its pipes, nameless files and terminals there
//! ```
//!
//! A head is its length (u32, little-endian) and a [`Head`] by the codec. Frames are those of [`crate::image::stream`].
//! In a round, a *same* frame says that earlier pages of its range are void. The manifest has a checksum of the whole.

use super::{HomeFiles, SeriesError};
use crate::gpu::{Area, Digests, trailer};
use crate::image::objects::ObjectImage;
use crate::image::stream::{Compress, Options, StreamError, StreamWriter};
use crate::image::terminals::TerminalImage;
use crate::image::{PipeImage, ProcessImage, codec};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::sync::Arc;

const MAGIC: &[u8; 4] = b"MGCP";
const VERSION: u8 = 1;
/// Most memory that waits until its frozen processes run on, bytes. More is written while they stand.
const MOST_HELD: usize = 256 << 20;

/// The beginning of a piece of a part.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Head {
    /// Changes of the memory of the process with this PID.
    Round(i32),
    /// For each process, the ranges whose pages are those of the rounds.
    Image(Vec<Vec<(u64, u64)>>),
    HomeFiles(HomeFiles),
    /// [`HomeFiles::pipes`], if there are any.
    HomePipes(Vec<PipeImage>),
    /// A file of [`HomeFiles::nameless`].
    Nameless(super::Nameless),
    /// One of [`HomeFiles::terminals`].
    HomeTerminal(TerminalImage),
}

impl Head {
    pub fn write(&self, out: &mut dyn Write) -> Result<(), StreamError> {
        let body = codec::encode(self)?;
        out.write_all(&(body.len() as u32).to_le_bytes())?;
        Ok(out.write_all(&body)?)
    }

    /// `None`: the part ends here.
    pub fn read(input: &mut impl Read) -> Result<Option<Head>, StreamError> {
        let mut bytes = Vec::new();
        input.by_ref().take(4).read_to_end(&mut bytes)?;
        let Some(length) = bytes.first_chunk().copied().map(u32::from_le_bytes) else { return Ok(None) };
        bytes.clear();
        input.take(u64::from(length).min(codec::LIMIT as u64)).read_to_end(&mut bytes)?;
        Ok(Some(codec::decode(&bytes)?))
    }
}

impl HomeFiles {
    /// Adds the files to a part that is finished.
    pub fn append_to(mut self, part: &mut dyn Write) -> Result<(), StreamError> {
        let (pipes, nameless) = (std::mem::take(&mut self.pipes), std::mem::take(&mut self.nameless));
        let terminals = std::mem::take(&mut self.terminals);
        Head::HomeFiles(self).write(part)?;
        let pipes = (!pipes.is_empty()).then_some(Head::HomePipes(pipes));
        pipes
            .into_iter()
            .chain(nameless.into_iter().map(Head::Nameless))
            .chain(terminals.into_iter().map(Head::HomeTerminal))
            .try_for_each(|head| head.write(part))
    }
}

/// Reads the first bytes of a part.
pub(super) fn read_magic(input: &mut impl Read) -> io::Result<()> {
    let mut found = [0; 5];
    input.read_exact(&mut found)?;
    match found.split_at(4) {
        (magic, [VERSION]) if magic == MAGIC => Ok(()),
        (magic, [version]) if magic == MAGIC => {
            Err(io::Error::other(format!("it has version {version}; this program reads version {VERSION}")))
        }
        _ => Err(io::Error::other("it is no part of a checkpoint")),
    }
}

/// Something to be written into a part.
pub(super) enum Entry {
    Head(Head),
    State(Box<ProcessImage>),
    Object(ObjectImage),
    Process(usize),
    Data(u64, Vec<u8>),
    Zero(u64, u64),
    Same(u64, u64),
    /// The parts of a staging area that differ from the digests. The area outlasts the freeze, so it is read only when it is written.
    GpuMemory(Area, Arc<Mutex<Digests>>),
}

/// Writes a part. What is read of frozen processes waits in memory, to be compressed when they run again.
pub struct Part<W: Write> {
    /// The output, between two pieces.
    out: Option<W>,
    frames: Option<StreamWriter<W>>,
    held: Vec<Entry>,
    /// Bytes of memory in `held`. `None`: nothing is held back.
    held_bytes: Option<usize>,
}

impl<W: Write> Part<W> {
    /// Begins a part.
    pub fn new(mut out: W) -> io::Result<Part<W>> {
        out.write_all(MAGIC)?;
        out.write_all(&[VERSION])?;
        Ok(Part { out: Some(out), frames: None, held: Vec::new(), held_bytes: None })
    }

    /// Ends the piece that is being written, and gives the output.
    pub fn output(&mut self) -> Result<&mut W, StreamError> {
        if let Some(frames) = self.frames.take() {
            self.out = Some(frames.finish()?.0);
        }
        self.out.as_mut().ok_or_else(broken)
    }

    /// Holds back what follows until [`Part::finish`].
    pub(super) fn hold(&mut self) {
        self.held_bytes = Some(0);
    }

    pub(super) fn put(&mut self, entry: Entry) -> Result<(), StreamError> {
        let Some(held_bytes) = &mut self.held_bytes else { return self.write(entry) };
        if let Entry::Data(_, bytes) = &entry {
            *held_bytes += bytes.len();
        }
        self.held.push(entry);
        if *held_bytes > MOST_HELD {
            self.hold();
            self.write_held()?;
        }
        Ok(())
    }

    /// Puts pages, which are copied only if they are held back.
    pub(super) fn put_data(&mut self, addr: u64, bytes: &[u8]) -> Result<(), StreamError> {
        match (&mut self.frames, self.held_bytes) {
            (Some(frames), None) => frames.data(addr, bytes),
            _ => self.put(Entry::Data(addr, bytes.to_vec())),
        }
    }

    fn write_held(&mut self) -> Result<(), StreamError> {
        std::mem::take(&mut self.held).into_iter().try_for_each(|entry| self.write(entry))
    }

    fn write(&mut self, entry: Entry) -> Result<(), StreamError> {
        match (entry, &mut self.frames) {
            (Entry::Head(head), _) => {
                head.write(self.output()?)?;
                let out = self.out.take().ok_or_else(broken)?;
                self.frames = Some(StreamWriter::new(out, Options { compress: Compress::Level(1) })?);
                Ok(())
            }
            (_, None) => Err(broken()),
            (Entry::State(image), Some(frames)) => frames.state(&image),
            (Entry::Object(object), Some(frames)) => frames.object(&object),
            (Entry::Process(index), Some(frames)) => frames.process(index),
            (Entry::Data(addr, bytes), Some(frames)) => frames.data(addr, &bytes),
            (Entry::Zero(addr, len), Some(frames)) => frames.zero(addr, len),
            (Entry::Same(addr, len), Some(frames)) => frames.same(addr, len),
            (Entry::GpuMemory(area, digests), Some(frames)) => {
                write_gpu_memory(area, &mut digests.lock(), frames)
                    .map_err(|error| io::Error::other(error).into())
            }
        }
    }

    /// Writes what is left. The processes need not be frozen any more.
    pub fn finish(mut self) -> Result<(), StreamError> {
        self.write_held()?;
        self.output().map(drop)
    }
}

fn write_gpu_memory(
    area: Area,
    digests: &mut Digests,
    frames: &mut StreamWriter<impl Write>,
) -> Result<(), SeriesError> {
    let changes = digests.update(area.pid, area.staged_bytes)?;
    trailer::read_ranges(area.pid, &changes, |addr, bytes| Ok(frames.data(addr, bytes)?))
}

fn broken() -> StreamError {
    io::Error::other("an earlier write has failed").into()
}
