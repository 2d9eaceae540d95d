//! The stream of an image: state and pages, framed, checksummed and compressed where it pays.
//!
//! ```text
//! 0..4    b"MGCK"
//! 4       version (8; 7 is read too)
//! 5       kind: 0 state, 1 data, 2 zero, 3 end, 4 process, 5 same, 6 object, 7 supplement
//! 6       flags: bit 0 = the body is zstd-compressed
//! 7       0
//! 8..16   sequence number, from 0
//! 16..24  address (data, zero, same); else 0
//! 24..28  length of the body in the stream, bytes
//! 28..32  CRC32C of bytes 0..28 and of the body
//! ```
//!
//! The states of all processes come first, each parent before its children. In version 8 a *supplement* frame
//! follows each state ([`super::SupplementImage`]); version 7 has none. Then come the objects: after an *object* frame,
//! addresses are offsets into that object, until the first *process* frame. The memory of processes comes last. A
//! *process* frame names the process to which the next frames belong, by its place among the states (as the address).
//! Without objects, the memory of the first process needs no such frame.
//!
//! The body of *state*, *supplement* and *object* is encoded by the codec. The body of *data* is whole pages, that of
//! *zero* and *same* a length (u64), and that of *end* the totals. A *same* frame stands for pages that equal those of
//! the process' parent at that address. Pages of zeros inside data become *zero* frames. All numbers are little-endian.

pub mod judge;

use super::objects::{MAX_OBJECTS, ObjectImage};
use super::{MAX_VDSO, ProcessImage, SupplementImage, codec};
use crate::bytes::{u32_at, u64_at};
use judge::{Judge, SAMPLE, Verdict};
use std::cell::Cell;
use std::io::{self, Read, Write};
use std::time::Instant;

const MAGIC: &[u8; 4] = b"MGCK";
const VERSION: u8 = 8;
/// The oldest version that is read: that of the first release, commit `331ed78`.
const OLDEST: u8 = 7;
const HEADER: usize = 32;
const COMPRESSED: u8 = 1;
/// Largest body of a data frame, bytes.
pub const CHUNK: usize = 1 << 20;
const PAGE: usize = 4096;
/// zstd's level, unless the caller asks for another one.
const AUTO_LEVEL: i32 = 1;
/// After so many bytes that do not shrink, the fastest level tries only the beginning of each chunk.
const MUCH_IN_VAIN: usize = 4 << 20;
/// Frames up to this length are gathered before they are written, bytes.
const SMALL: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Kind {
    State = 0,
    Data = 1,
    Zero = 2,
    End = 3,
    Process = 4,
    Same = 5,
    Object = 6,
    Supplement = 7,
}

/// An error of writing or reading a stream.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// Reading the input or writing the output failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The state does not encode or decode.
    #[error(transparent)]
    Codec(#[from] codec::CodecError),
    /// The stream is truncated, corrupt, or no image at all.
    #[error("the image is damaged at frame {frame}: {what}")]
    Damaged {
        /// Number of the frame, from 0.
        frame: u64,
        /// The fault.
        what: &'static str,
    },
    /// The stream was written in another version of the format.
    #[error("the image has format version {0}; this program reads versions {OLDEST} to {VERSION}")]
    Version(u8),
}

/// The use of compression.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Compress {
    /// zstd level 1 where it pays, measured on the data and the destination as they come.
    #[default]
    Auto,
    /// No compression.
    Off,
    /// Always compress, at this level.
    Level(i32),
}

/// Options of a writer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// Compression.
    pub compress: Compress,
}

/// Figures of a written stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamStats {
    /// Bytes of memory, zeros included.
    pub raw_bytes: u64,
    /// Bytes of the stream.
    pub wire_bytes: u64,
    /// Pages, zeros included.
    pub pages: u64,
    /// Pages of zeros among them.
    pub zero_pages: u64,
    /// Pages among them that are their parent's, and not in the stream again.
    pub shared_pages: u64,
}

impl std::ops::AddAssign for StreamStats {
    fn add_assign(&mut self, other: StreamStats) {
        self.raw_bytes += other.raw_bytes;
        self.wire_bytes += other.wire_bytes;
        self.pages += other.pages;
        self.zero_pages += other.zero_pages;
        self.shared_pages += other.shared_pages;
    }
}

/// The compressor with its buffer. Getting its memory takes up to two milliseconds, so a thread keeps it for its next
/// stream.
struct Coder {
    level: i32,
    compressor: zstd::bulk::Compressor<'static>,
    compressed: Vec<u8>,
}

thread_local! {
    static SPARE: Cell<Option<Coder>> = const { Cell::new(None) };
}

impl Coder {
    fn new(level: i32) -> io::Result<Coder> {
        match SPARE.take().filter(|spare| spare.level == level) {
            Some(spare) => Ok(spare),
            None => Ok(Coder {
                level,
                compressor: zstd::bulk::Compressor::new(level)?,
                compressed: Vec::with_capacity(zstd::zstd_safe::compress_bound(CHUNK)),
            }),
        }
    }
}

/// Prepares this thread, so that a stream written during a freeze starts at once.
pub fn make_ready() {
    SPARE.set(Coder::new(AUTO_LEVEL).ok());
}

fn has_shrunk(from: usize, to: usize) -> bool {
    to < from - from / 20
}

/// Writes a stream.
pub struct StreamWriter<W: Write> {
    out: W,
    options: Options,
    coder: Coder,
    /// Frames that are written together.
    small: Vec<u8>,
    judge: Judge,
    /// Bytes in a row that have not become smaller.
    in_vain: usize,
    /// See [`StreamWriter::set_behind`].
    is_behind: bool,
    sequence: u64,
    stats: StreamStats,
}

impl<W: Write> StreamWriter<W> {
    /// Starts a stream.
    pub fn new(out: W, options: Options) -> Result<StreamWriter<W>, StreamError> {
        let level = match options.compress {
            Compress::Level(level) => level,
            _ => AUTO_LEVEL,
        };
        Ok(StreamWriter {
            out,
            options,
            coder: Coder::new(level)?,
            sequence: 0,
            small: Vec::with_capacity(2 * SMALL + HEADER),
            judge: Judge::default(),
            in_vain: 0,
            is_behind: false,
            stats: StreamStats::default(),
        })
    }

    /// Tells whether the output is still busy with earlier frames. [`Compress::Auto`] then uses that time: the speed of its
    /// writes does not show a slow output behind a large buffer.
    pub fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
    }

    /// Writes the state of a process. All states come before anything else.
    pub fn state(&mut self, image: &ProcessImage) -> Result<(), StreamError> {
        let body = codec::encode(image)?;
        self.frame(Kind::State, 0, 0, &body)?;
        let body = codec::encode(&image.supplement)?;
        self.frame(Kind::Supplement, 0, 0, &body)
    }

    /// Describes an object, whose contents follow. All objects come before the memory of processes, which then begins
    /// with [`Self::process`].
    pub fn object(&mut self, object: &ObjectImage) -> Result<(), StreamError> {
        let body = codec::encode(object)?;
        self.frame(Kind::Object, 0, 0, &body)
    }

    /// Begins the memory of a process, which is named by its place among the states.
    pub fn process(&mut self, index: usize) -> Result<(), StreamError> {
        self.frame(Kind::Process, 0, index as u64, &[])
    }

    /// Writes contents of memory: whole pages.
    pub fn data(&mut self, addr: u64, bytes: &[u8]) -> Result<(), StreamError> {
        if !bytes.len().is_multiple_of(PAGE) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not whole pages").into());
        }
        self.stats.raw_bytes += bytes.len() as u64;
        self.stats.pages += (bytes.len() / PAGE) as u64;
        let mut at = 0;
        while at < bytes.len() {
            let zero = is_zero(&bytes[at..at + PAGE]);
            let mut end = at + PAGE;
            while end < bytes.len() && end - at < CHUNK && is_zero(&bytes[end..end + PAGE]) == zero {
                end += PAGE;
            }
            let here = addr + at as u64;
            if zero {
                self.stats.zero_pages += ((end - at) / PAGE) as u64;
                self.frame(Kind::Zero, 0, here, &((end - at) as u64).to_le_bytes())?;
            } else {
                self.chunk(here, &bytes[at..end])?;
            }
            at = end;
        }
        Ok(())
    }

    /// Writes that a range is zero.
    pub fn zero(&mut self, addr: u64, len: u64) -> Result<(), StreamError> {
        self.stats.raw_bytes += len;
        self.stats.pages += len / PAGE as u64;
        self.stats.zero_pages += len / PAGE as u64;
        self.frame(Kind::Zero, 0, addr, &len.to_le_bytes())
    }

    /// Writes that a range equals the memory of the process' parent.
    pub fn same(&mut self, addr: u64, len: u64) -> Result<(), StreamError> {
        self.stats.raw_bytes += len;
        self.stats.pages += len / PAGE as u64;
        self.stats.shared_pages += len / PAGE as u64;
        self.frame(Kind::Same, 0, addr, &len.to_le_bytes())
    }

    fn chunk(&mut self, addr: u64, bytes: &[u8]) -> Result<(), StreamError> {
        let compress = match self.options.compress {
            Compress::Off => false,
            Compress::Level(1) if self.in_vain >= MUCH_IN_VAIN => {
                let (Coder { compressor, compressed, .. }, sample) =
                    (&mut self.coder, &bytes[..bytes.len().min(SAMPLE)]);
                has_shrunk(sample.len(), compressor.compress_to_buffer(sample, compressed)?)
            }
            Compress::Level(_) => true,
            Compress::Auto => self.is_behind && self.in_vain < MUCH_IN_VAIN || self.is_worth_it(bytes)?,
        };
        if !compress {
            self.judge.left_plain();
            return self.frame(Kind::Data, 0, addr, bytes);
        }
        let mut compressed = std::mem::take(&mut self.coder.compressed);
        let length = self.compress(bytes, &mut compressed)?;
        let result = if has_shrunk(bytes.len(), length) {
            self.in_vain = 0;
            self.frame(Kind::Data, COMPRESSED, addr, &compressed[..length])
        } else {
            self.in_vain += bytes.len();
            self.frame(Kind::Data, 0, addr, bytes)
        };
        self.coder.compressed = compressed;
        result
    }

    fn is_worth_it(&mut self, bytes: &[u8]) -> Result<bool, StreamError> {
        match self.judge.verdict() {
            Verdict::Plain => Ok(false),
            Verdict::Compress => Ok(true),
            Verdict::Sample => {
                let mut compressed = std::mem::take(&mut self.coder.compressed);
                self.compress(&bytes[..bytes.len().min(SAMPLE)], &mut compressed)?;
                self.coder.compressed = compressed;
                Ok(self.judge.verdict() == Verdict::Compress)
            }
        }
    }

    fn compress(&mut self, bytes: &[u8], into: &mut Vec<u8>) -> Result<usize, StreamError> {
        let begun = Instant::now();
        let length = self.coder.compressor.compress_to_buffer(bytes, into)?;
        self.judge.coded(bytes.len(), length, begun.elapsed());
        Ok(length)
    }

    fn frame(&mut self, kind: Kind, flags: u8, addr: u64, body: &[u8]) -> Result<(), StreamError> {
        let mut header = [0; HEADER];
        header[..4].copy_from_slice(MAGIC);
        header[4] = VERSION;
        header[5] = kind as u8;
        header[6] = flags;
        header[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        header[16..24].copy_from_slice(&addr.to_le_bytes());
        header[24..28].copy_from_slice(&(body.len() as u32).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..28]), body);
        header[28..].copy_from_slice(&crc.to_le_bytes());
        self.small.extend_from_slice(&header);
        if body.len() <= SMALL {
            self.small.extend_from_slice(body);
            if self.small.len() > SMALL {
                self.write_small()?;
            }
        } else {
            self.write_small()?;
            let begun = Instant::now();
            self.out.write_all(body)?;
            self.judge.wrote(body.len(), begun.elapsed());
        }
        self.sequence += 1;
        self.stats.wire_bytes += (HEADER + body.len()) as u64;
        Ok(())
    }

    fn write_small(&mut self) -> Result<(), StreamError> {
        self.out.write_all(&self.small)?;
        self.small.clear();
        Ok(())
    }

    /// Passes on all frames that were written so far.
    pub fn flush(&mut self) -> Result<(), StreamError> {
        self.write_small()?;
        Ok(self.out.flush()?)
    }

    /// The output. It may lack the last small frames.
    pub fn output(&mut self) -> &mut W {
        &mut self.out
    }

    /// Ends and flushes the stream. Returns the output and the figures.
    pub fn finish(mut self) -> Result<(W, StreamStats), StreamError> {
        let totals = [self.sequence, self.stats.raw_bytes, self.stats.pages];
        let body: Vec<u8> = totals.iter().flat_map(|n| n.to_le_bytes()).collect();
        self.frame(Kind::End, 0, 0, &body)?;
        self.write_small()?;
        self.out.flush()?;
        SPARE.set(Some(self.coder));
        Ok((self.out, self.stats))
    }
}

/// Whether all bytes are zero. The C library compares them with vector code.
fn is_zero(page: &[u8]) -> bool {
    page == [0; PAGE]
}

/// One item of a stream.
#[derive(Debug)]
pub enum Item<'a> {
    /// The state of a process. States are the first items, and there is at least one.
    State(Box<ProcessImage>),
    /// The next items belong to this process, by its place among the states. Items before the first `Process` belong
    /// to the first process.
    Process(usize),
    /// The next items are contents of this object, by offsets.
    Object(Box<ObjectImage>),
    /// Contents of memory.
    Data {
        /// Address or offset.
        addr: u64,
        /// The contents: whole pages.
        bytes: &'a [u8],
    },
    /// A range of zeros.
    Zero {
        /// Address or offset.
        addr: u64,
        /// Length, bytes: whole pages.
        len: u64,
    },
    /// Pages that equal those of the process' parent.
    Same {
        /// Address.
        addr: u64,
        /// Length, bytes: whole pages.
        len: u64,
    },
    /// The end, with totals that agree.
    End,
}

/// Reads a stream. Nothing in it is trusted.
pub struct StreamReader<R: Read> {
    input: R,
    decompressor: zstd::bulk::Decompressor<'static>,
    body: Vec<u8>,
    plain: Vec<u8>,
    sequence: u64,
    /// Kind, flags and address of a frame that was read ahead, to see its kind. Its body is in `body`.
    ahead: Option<(u8, u8, u64)>,
    /// Version of the first frame, which all others must have too. 0: none was read.
    version: u8,
    /// States read so far.
    states: u64,
    /// Frames with states and their supplements read so far.
    state_frames: u64,
    objects: usize,
    /// The memory of processes has begun: no more objects may come.
    in_memory: bool,
    /// The stream has the pages of one process, and nothing else.
    only_pages: bool,
    raw_bytes: u64,
    ended: bool,
}

impl<R: Read> StreamReader<R> {
    /// Starts reading.
    pub fn new(input: R) -> Result<StreamReader<R>, StreamError> {
        Ok(StreamReader {
            input,
            decompressor: zstd::bulk::Decompressor::new()?,
            body: Vec::new(),
            plain: Vec::new(),
            sequence: 0,
            ahead: None,
            version: 0,
            states: 0,
            state_frames: 0,
            objects: 0,
            in_memory: false,
            only_pages: false,
            raw_bytes: 0,
            ended: false,
        })
    }

    /// Starts reading pages that come without any state ([`crate::live::stream`]).
    pub fn of_pages(input: R) -> Result<StreamReader<R>, StreamError> {
        Ok(StreamReader { only_pages: true, ..StreamReader::new(input)? })
    }

    /// The input, which stands right behind the last item.
    pub fn input(&mut self) -> &mut R {
        &mut self.input
    }

    fn damaged(&self, what: &'static str) -> StreamError {
        StreamError::Damaged { frame: self.sequence, what }
    }

    /// Reads the states of all processes, at least one. After that, [`Self::next`] returns objects and memory.
    pub fn states(&mut self) -> Result<Vec<ProcessImage>, StreamError> {
        let mut images = Vec::new();
        while images.is_empty() || self.next_kind()? == Kind::State as u8 {
            match self.next()? {
                Item::State(image) => images.push(*image),
                _ => return Err(self.damaged("there is no state in it")),
            }
        }
        if let Some((first, others)) = images.split_first_mut()
            && first.mm.vdso.len() <= MAX_VDSO
        {
            for other in others.iter_mut().filter(|other| other.mm.vdso.is_empty()) {
                other.mm.vdso.clone_from(&first.mm.vdso);
            }
        }
        Ok(images)
    }

    /// Whether the next item is an object.
    pub fn next_is_object(&mut self) -> Result<bool, StreamError> {
        Ok(self.next_kind()? == Kind::Object as u8)
    }

    fn next_kind(&mut self) -> Result<u8, StreamError> {
        let frame = match self.ahead {
            Some(frame) => frame,
            None => self.read_frame()?,
        };
        self.ahead = Some(frame);
        Ok(frame.0)
    }

    /// The next item.
    #[allow(clippy::should_implement_trait)] // it lends its buffer, which an Iterator cannot
    pub fn next(&mut self) -> Result<Item<'_>, StreamError> {
        if self.ended {
            return Err(self.damaged("nothing comes after the end"));
        }
        let (kind, flags, addr) = match self.ahead.take() {
            Some(frame) => frame,
            None => self.read_frame()?,
        };
        if self.only_pages {
            // States, processes and objects.
            if matches!(kind, 0 | 4 | 6) {
                return Err(self.damaged("something else among the pages"));
            }
        // A state follows only other states, and the first frame is a state.
        } else if kind != 0 && self.sequence == 0 || kind == 0 && self.sequence != self.state_frames {
            return Err(self.damaged("the states must be the first frames, and only those"));
        }
        let item = match kind {
            0 => Kind::State,
            1 => Kind::Data,
            2 => Kind::Zero,
            3 => Kind::End,
            4 => Kind::Process,
            5 => Kind::Same,
            6 => Kind::Object,
            7 => Kind::Supplement,
            _ => return Err(self.damaged("unknown kind of frame")),
        };
        if flags & !COMPRESSED != 0 || (flags != 0 && item != Kind::Data) {
            return Err(self.damaged("unknown flags"));
        }
        match item {
            Kind::State => {
                if self.states >= super::MAX_PROCESSES as u64 {
                    return Err(self.damaged("too many processes"));
                }
                let mut image: ProcessImage = codec::decode(&self.body)?;
                self.sequence += 1;
                self.states += 1;
                if self.version > 7 {
                    image.supplement = self.take_supplement()?;
                }
                self.state_frames = self.sequence;
                Ok(Item::State(Box::new(image)))
            }
            Kind::Supplement => Err(self.damaged("a supplement without a state")),
            Kind::Process => {
                if addr >= self.states || !self.body.is_empty() {
                    return Err(self.damaged("memory of a process that is not there"));
                }
                self.sequence += 1;
                self.in_memory = true;
                Ok(Item::Process(addr as usize))
            }
            Kind::Object => {
                if self.in_memory || self.objects >= MAX_OBJECTS {
                    return Err(self.damaged("an object where none may be"));
                }
                let object: ObjectImage = codec::decode(&self.body)?;
                self.sequence += 1;
                self.objects += 1;
                Ok(Item::Object(Box::new(object)))
            }
            Kind::Data => self.take_data(flags, addr),
            Kind::Zero | Kind::Same => {
                let len = self.word(0).ok_or(self.damaged("a frame without a length"))?;
                self.check_range(addr, len)?;
                self.raw_bytes = self.raw_bytes.saturating_add(len);
                self.sequence += 1;
                self.in_memory |= self.objects == 0;
                Ok(if item == Kind::Zero { Item::Zero { addr, len } } else { Item::Same { addr, len } })
            }
            Kind::End => {
                if self.word(0) != Some(self.sequence) || self.word(1) != Some(self.raw_bytes) {
                    return Err(self.damaged("the totals do not agree: frames are missing"));
                }
                self.ended = true;
                Ok(Item::End)
            }
        }
    }

    fn take_supplement(&mut self) -> Result<SupplementImage, StreamError> {
        let (kind, flags, _) = self.read_frame()?;
        if kind != Kind::Supplement as u8 || flags != 0 {
            return Err(self.damaged("a state without its supplement"));
        }
        let supplement = codec::decode_older(&self.body)?;
        self.sequence += 1;
        Ok(supplement)
    }

    fn take_data(&mut self, flags: u8, addr: u64) -> Result<Item<'_>, StreamError> {
        let compressed = flags & COMPRESSED != 0;
        let len = if compressed {
            // The buffer is not filled with zeros before: touching a megabyte for the first time takes longer than
            // everything else here.
            self.plain.clear();
            self.plain.reserve_exact(CHUNK);
            let result = self.decompressor.decompress_to_buffer(&self.body, &mut self.plain);
            result.map_err(|_| self.damaged("compressed data does not decompress"))?
        } else {
            self.body.len()
        };
        self.check_range(addr, len as u64)?;
        if len > CHUNK {
            return Err(self.damaged("a data frame over the limit"));
        }
        self.raw_bytes += len as u64;
        self.sequence += 1;
        self.in_memory |= self.objects == 0;
        let bytes = if compressed { &self.plain[..len] } else { &self.body[..] };
        Ok(Item::Data { addr, bytes })
    }

    fn check_range(&self, addr: u64, len: u64) -> Result<(), StreamError> {
        const TOP: u64 = 1 << 56;
        let whole = addr.is_multiple_of(PAGE as u64) && len.is_multiple_of(PAGE as u64) && len > 0;
        if !whole || addr >= TOP || len > TOP {
            return Err(self.damaged("a range that is not whole pages of memory"));
        }
        Ok(())
    }

    fn word(&self, n: usize) -> Option<u64> {
        let bytes = self.body.get(n * 8..n * 8 + 8)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    }

    /// Reads header and body of a frame, and checks what all kinds of frames have in common.
    fn read_frame(&mut self) -> Result<(u8, u8, u64), StreamError> {
        let mut header = [0; HEADER];
        self.fill(&mut header)?;
        if &header[..4] != MAGIC {
            return Err(self.damaged("not a frame of an image"));
        }
        if !(OLDEST..=VERSION).contains(&header[4]) {
            return Err(StreamError::Version(header[4]));
        }
        if self.version != 0 && header[4] != self.version {
            return Err(self.damaged("frames of two versions"));
        }
        self.version = header[4];
        if u64_at(&header, 8) != self.sequence || header[7] != 0 {
            return Err(self.damaged("frames are missing or out of order"));
        }
        let length = u32_at(&header, 24) as usize;
        let is_state = [Kind::State as u8, Kind::Supplement as u8].contains(&header[5]);
        let limit = if is_state { codec::LIMIT } else { CHUNK };
        if length > limit {
            return Err(self.damaged("a frame over the limit"));
        }
        self.body.clear();
        // The buffer grows with the bytes that really come: a false length allocates nothing.
        if (&mut self.input).take(length as u64).read_to_end(&mut self.body)? != length {
            return Err(self.damaged("it ends in the middle of a frame"));
        }
        if crc32c::crc32c_append(crc32c::crc32c(&header[..28]), &self.body) != u32_at(&header, 28) {
            return Err(self.damaged("wrong checksum"));
        }
        Ok((header[5], header[6], u64_at(&header, 16)))
    }

    fn fill(&mut self, header: &mut [u8; HEADER]) -> Result<(), StreamError> {
        self.input.read_exact(header).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged("it ends before its end frame"),
            _ => StreamError::Io(error),
        })
    }
}

#[cfg(test)]
mod tests;
