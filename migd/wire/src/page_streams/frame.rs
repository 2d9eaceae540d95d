//! The frames of a page stream.
//!
//! ```text
//! 0..4    b"mgLA"
//! 4       0: pages, 1: the end of a round
//! 5       how the contents are sent: 0 as they are, 1 compressed by zstd, 2 by LZ4 (one block)
//! 6..8    number of ranges
//! 8..12   round, from 1
//! 12..16  length of the contents, bytes
//! 16..20  length of the contents as they are sent, bytes
//! 20..24  how much of the contents, at their end, are parts of pages, bytes
//! 24..    ranges: PID (i32), pages (u32), address (u64)
//!         then the contents of all ranges, one behind the other: whole pages, then parts
//! ```
//!
//! Two kinds of ranges have no contents of their own: zeros (the highest bit of `pages`), and pages that are
//! all like one page among the contents (the second highest bit), whose place the lowest bits of the address
//! tell. Both bits mark pages that the target has, of which only the changed parts are sent
//! ([`super::delta`]).
//!
//! The third highest bit marks pages that a process has in common with another one, whose PID (i32) is their part.
//! The target copies what it has placed at the same addresses for that process. Pages with one address take one page
//! stream, so it has placed them by then.
//!
//! Numbers are little-endian. TLS sees to it that nothing is changed or lost on the way.

use super::delta::{self, Changed};
use super::{PAGE, is_zero};
use std::io::{self, Read, Write};

const MAGIC: &[u8; 4] = b"mgLA";

const HEADER: usize = 24;

const RANGE: usize = 16;

const ZEROS: u32 = 1 << 31;

const LIKE: u32 = 1 << 30;

const COMMON: u32 = 1 << 29;

/// Length of the part that names the other process of common pages, bytes.
const OTHER: usize = 4;

/// Most contents of one frame, bytes.
pub const CONTENTS: usize = 256 << 10;

const _: () = assert!(CONTENTS == checkpoint::live::WHOLE, "a buffer that was read becomes a frame");

/// Most ranges of one frame.
pub const RANGES: usize = 1024;

/// Pages of a process that are side by side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The PID of the process at home.
    pub pid: i32,
    pub addr: u64,
    pub pages: u32,
    pub what: What,
}

/// A way to compress contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Codec {
    /// Compresses best.
    Zstd = 1,
    /// Takes about half the time of zstd, at either end.
    Lz4 = 2,
}

/// The contents of the pages of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// The next part of the frame's contents.
    Contents,
    Zeros,
    /// Each page is like the page at this place among the frame's contents.
    Like(u8),
    /// Each page is as the target has it, but for the next parts.
    Changed,
    /// Each page is like that of another process at the same address. The next part names the process.
    Common,
}

impl Range {
    /// Length, bytes.
    pub fn len(&self) -> usize {
        self.pages as usize * PAGE
    }
}

/// The pages of one frame.
#[derive(Debug, Default)]
pub struct Pages {
    pub round: u32,
    pub ranges: Vec<Range>,
    /// Empty, or as long as a frame can be. Bytes behind `filled` are left from before.
    buffer: Vec<u8>,
    filled: usize,
    /// Parts of pages that are gathered. They come behind the whole pages.
    parts: Vec<u8>,
    /// How many bytes of parts are in the buffer, behind `filled`.
    closed: usize,
    /// Finds pages that are alike: by a number made of some of a page's bytes, the place of the last such
    /// page among the contents, plus one.
    alike: Vec<u8>,
}

impl Pages {
    /// A frame of this round, without any pages yet.
    pub fn of(round: u32) -> Pages {
        Pages { round, ..Pages::default() }
    }

    pub fn clear(&mut self) {
        self.ranges.clear();
        (self.filled, self.closed) = (0, 0);
        self.parts.clear();
        self.alike.fill(0);
    }

    pub fn is_full(&self) -> bool {
        self.filled + self.parts.len() + PAGE > CONTENTS || self.ranges.len() >= RANGES
    }

    /// Contents of the ranges that have some of their own, one behind the other. When the frame is closed,
    /// parts of pages follow.
    pub fn contents(&self) -> &[u8] {
        &self.buffer[..self.filled + self.closed]
    }

    /// Ends the gathering of pages, and puts the parts behind the whole pages.
    pub fn close(&mut self) {
        if self.parts.is_empty() {
            return;
        }
        let (from, mut parts) = (self.filled, std::mem::take(&mut self.parts));
        self.room(from, parts.len())[from..].copy_from_slice(&parts);
        parts.clear();
        self.parts = parts;
    }

    /// Makes room for so many bytes of whole pages and of parts.
    fn room(&mut self, whole: usize, parts: usize) -> &mut [u8] {
        if self.buffer.is_empty() {
            self.buffer = vec![0; CONTENTS];
        }
        (self.filled, self.closed) = (whole, parts);
        &mut self.buffer[..whole + parts]
    }

    /// Adds one page.
    pub fn push(&mut self, pid: i32, addr: u64, page: &[u8]) {
        let from = self.filled;
        let what = like(&mut self.alike, &self.buffer[..from], page);
        if what == What::Contents {
            self.room(from + PAGE, 0)[from..].copy_from_slice(page);
        }
        self.add(pid, addr, what);
    }

    /// Adds one page that the target has, as the parts that have changed. They are no longer than a page.
    pub fn push_changed(&mut self, pid: i32, addr: u64, page: &[u8], changed: Changed) {
        changed.write(page, &mut self.parts);
        self.add(pid, addr, What::Changed);
    }

    /// Adds pages that are like those of another process, as they were sent last.
    pub fn push_common(&mut self, pid: i32, other: i32, addr: u64, pages: u32) {
        self.parts.extend_from_slice(&other.to_le_bytes());
        self.ranges.push(Range { pid, addr, pages, what: What::Common });
    }

    /// Takes a whole buffer of pages into an empty frame, and leaves the frame's own buffer in its place.
    pub fn take(&mut self, pid: i32, addr: u64, buffer: &mut Vec<u8>) {
        debug_assert!(self.ranges.is_empty() && buffer.len() == CONTENTS);
        std::mem::swap(&mut self.buffer, buffer);
        for (from, at) in (0..CONTENTS).step_by(PAGE).zip((addr..).step_by(PAGE)) {
            let (before, rest) = self.buffer.split_at(from);
            let what = like(&mut self.alike, &before[..self.filled], &rest[..PAGE]);
            if what == What::Contents {
                // Pages without contents of their own leave gaps, which are closed.
                if self.filled != from {
                    self.buffer.copy_within(from..from + PAGE, self.filled);
                }
                self.filled += PAGE;
            }
            self.add(pid, at, what);
        }
    }

    fn add(&mut self, pid: i32, addr: u64, what: What) {
        match self.ranges.last_mut() {
            Some(last)
                if last.pid == pid
                    && last.what == what
                    && what != What::Common
                    && last.addr + last.len() as u64 == addr
                    && last.pages < COMMON - 1 =>
            {
                last.pages += 1;
            }
            _ => self.ranges.push(Range { pid, addr, pages: 1, what }),
        }
    }

    /// The contents, to be taken range by range.
    pub fn to_place(&self) -> ToPlace<'_> {
        ToPlace { contents: self.contents(), at: 0, part: self.filled }
    }

    /// Writes the frame. `compressed`: its contents, if they are to be sent compressed. Returns the length.
    pub fn write(
        &self,
        out: &mut impl Write,
        head: &mut Vec<u8>,
        compressed: Option<(Codec, &[u8])>,
    ) -> io::Result<u64> {
        let (codec, sent) = compressed.map_or((0, self.contents()), |(codec, sent)| (codec as u8, sent));
        head.clear();
        let (ranges, length) = (self.ranges.len() as u16, self.contents().len() as u32);
        header(head, 0, codec, ranges, self.round, [length, sent.len() as u32, self.closed as u32]);
        for range in &self.ranges {
            head.extend_from_slice(&range.pid.to_le_bytes());
            let (flag, place) = match range.what {
                What::Contents => (0, 0),
                What::Zeros => (ZEROS, 0),
                What::Like(place) => (LIKE, u64::from(place)),
                What::Changed => (ZEROS | LIKE, 0),
                What::Common => (COMMON, 0),
            };
            head.extend_from_slice(&(range.pages | flag).to_le_bytes());
            head.extend_from_slice(&(range.addr | place).to_le_bytes());
        }
        out.write_all(head)?;
        out.write_all(sent)?;
        Ok((head.len() + sent.len()) as u64)
    }
}

/// The contents of a frame, as they are taken range by range.
pub struct ToPlace<'a> {
    contents: &'a [u8],
    at: usize,
    /// Where the next part of a page is.
    part: usize,
}

impl<'a> ToPlace<'a> {
    /// The contents of the next range.
    pub fn next(&mut self, length: usize) -> &'a [u8] {
        let from = self.at;
        self.at += length;
        &self.contents[from..self.at]
    }

    /// Puts the next parts into a page.
    pub fn change(&mut self, page: &mut [u8]) -> io::Result<()> {
        self.part += delta::apply(page, &self.contents[self.part..])?;
        Ok(())
    }

    /// The process of which the next range is a copy.
    pub fn other(&mut self) -> io::Result<i32> {
        let named = self.contents[self.part..].first_chunk::<OTHER>().ok_or(io::ErrorKind::InvalidData)?;
        self.part += OTHER;
        Ok(i32::from_le_bytes(*named))
    }

    /// Skips the parts of so many pages.
    pub fn skip_changes(&mut self, pages: u32) -> io::Result<()> {
        (0..pages).try_for_each(|_| {
            self.part += delta::length(&self.contents[self.part..])?;
            Ok(())
        })
    }

    /// The whole page at this place.
    pub fn page(&self, place: u8) -> &'a [u8] {
        &self.contents[usize::from(place) * PAGE..][..PAGE]
    }
}

/// Says what to send for a page that follows these contents. Many pages are zero or alike, as programs fill
/// arrays with one value, and tables with one entry.
fn like(alike: &mut Vec<u8>, contents: &[u8], page: &[u8]) -> What {
    if is_zero(page) {
        return What::Zeros;
    }
    alike.resize(256, 0);
    let known = &mut alike[usize::from(mark(page))];
    if let Some(place) = known.checked_sub(1)
        && contents[usize::from(place) * PAGE..][..PAGE] == *page
    {
        return What::Like(place);
    }
    *known = (contents.len() / PAGE) as u8 + 1;
    What::Contents
}

/// A number that is the same for pages that are alike, made of a word in each 512 bytes.
fn mark(page: &[u8]) -> u8 {
    let word = |part: &[u8]| u64::from_le_bytes(part[248..256].try_into().expect("eight"));
    let mixed = page
        .as_chunks::<512>()
        .0
        .iter()
        .fold(0u64, |sum, part| (sum ^ word(part)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    (mixed >> 56) as u8
}

fn header(out: &mut Vec<u8>, kind: u8, codec: u8, ranges: u16, round: u32, lengths: [u32; 3]) {
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&[kind, codec]);
    out.extend_from_slice(&ranges.to_le_bytes());
    out.extend_from_slice(&round.to_le_bytes());
    lengths.iter().for_each(|length| out.extend_from_slice(&length.to_le_bytes()));
}

/// Writes that a round is over on this page stream.
pub fn write_end(out: &mut impl Write, round: u32) -> io::Result<()> {
    let mut head = Vec::with_capacity(HEADER);
    header(&mut head, 1, 0, 0, round, [0, 0, 0]);
    out.write_all(&head)
}

/// The kind of a frame that has come.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// Pages, which are in the reader.
    Pages,
    /// The end of this round.
    End(u32),
}

/// Reads frames. Nothing in them is trusted.
pub struct Reader {
    /// The pages of the last frame.
    pub pages: Pages,
    /// Bytes of all frames with pages.
    pub wire_bytes: u64,
    sent: Vec<u8>,
    decompressor: zstd::bulk::Decompressor<'static>,
}

impl Reader {
    pub fn new() -> io::Result<Reader> {
        let decompressor = zstd::bulk::Decompressor::new()?;
        Ok(Reader { pages: Pages::default(), wire_bytes: 0, sent: Vec::new(), decompressor })
    }

    /// Reads the next frame; `None`: the peer has closed between two frames.
    pub fn next(&mut self, input: &mut impl Read) -> io::Result<Option<Frame>> {
        let bad = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut head = [0; HEADER];
        match input.read(&mut head)? {
            0 => return Ok(None),
            n => input.read_exact(&mut head[n..])?,
        }
        let word = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
        let (count, round) = (u16::from_le_bytes([head[6], head[7]]) as usize, word(8));
        let (length, sent, parts) = (word(12) as usize, word(16) as usize, word(20) as usize);
        if &head[..4] != MAGIC || head[4] > 1 || head[5] > 2 || parts > length || round == 0 {
            return Err(bad("not a frame of a page stream"));
        }
        if head[4] == 1 {
            return match (head[5], count, length, sent) {
                (0, 0, 0, 0) => Ok(Some(Frame::End(round))),
                _ => Err(bad("the end of a round with contents")),
            };
        }
        let plain = head[5] == 0;
        if count > RANGES || length > CONTENTS || sent > CONTENTS || (plain && length != sent) {
            return Err(bad("a frame over the limits"));
        }
        let mut ranges = vec![0; count * RANGE];
        input.read_exact(&mut ranges)?;
        self.wire_bytes += (HEADER + ranges.len() + sent) as u64;
        self.pages.round = round;
        self.pages.ranges.clear();
        self.pages.ranges.extend(ranges.as_chunks::<RANGE>().0.iter().map(|bytes| range(bytes)));
        let own = |range: &&Range| range.what == What::Contents;
        let told = self.pages.ranges.iter().filter(own).map(Range::len).sum::<usize>();
        if told != length - parts || self.pages.ranges.iter().any(|range| !range.is_possible(told, parts)) {
            return Err(bad("ranges that do not fit their contents"));
        }
        let contents = self.pages.room(told, parts);
        if plain {
            input.read_exact(contents)?;
            return Ok(Some(Frame::Pages));
        }
        self.sent.resize(sent, 0);
        input.read_exact(&mut self.sent)?;
        let got = match head[5] == Codec::Zstd as u8 {
            true => self.decompressor.decompress_to_buffer(&self.sent, contents).ok(),
            false => lz4::block::decompress_to_buffer(&self.sent, Some(length as i32), contents).ok(),
        };
        match got {
            Some(n) if n == length => Ok(Some(Frame::Pages)),
            _ => Err(bad("contents that do not decompress")),
        }
    }
}

impl Range {
    /// Whether the range can be in a frame with so many bytes of whole pages, and of parts.
    fn is_possible(&self, whole: usize, parts: usize) -> bool {
        const TOP: u64 = 1 << 56;
        let is_there = match self.what {
            What::Like(place) => usize::from(place) * PAGE < whole,
            What::Changed => self.pages as usize <= parts / delta::HEAD,
            What::Common => parts >= OTHER,
            What::Contents | What::Zeros => true,
        };
        if !is_there {
            return false;
        }
        self.pid > 0 && self.pages > 0 && self.addr.is_multiple_of(PAGE as u64) && self.addr < TOP
    }
}

fn range(bytes: &[u8]) -> Range {
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let addr = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
    let (pid, pages) = (word(0) as i32, word(4) & !(ZEROS | LIKE | COMMON));
    match word(4) & (ZEROS | LIKE | COMMON) {
        0 => Range { pid, addr, pages, what: What::Contents },
        ZEROS => Range { pid, addr, pages, what: What::Zeros },
        LIKE => Range { pid, addr: addr & !0xff, pages, what: What::Like(addr as u8) },
        COMMON => Range { pid, addr, pages, what: What::Common },
        // No range has these flags. One without pages is refused.
        flags if flags & COMMON != 0 => Range { pid, addr, pages: 0, what: What::Common },
        _ => Range { pid, addr, pages, what: What::Changed },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page_streams::delta::Sent;
    use proptest::prelude::*;

    fn sample() -> Pages {
        let mut pages = Pages::of(3);
        pages.push(7, 0x1000, &[1; PAGE]);
        pages.push(7, 0x2000, &[2; PAGE]);
        pages.push(7, 0x3000, &[0; PAGE]);
        pages.push(7, 0x4000, &[0; PAGE]);
        pages.push(8, 0x5000, &[5; PAGE]);
        pages.push(8, 0x6000, &[1; PAGE]);
        pages.push(8, 0x7000, &[1; PAGE]);
        pages.push(8, 0x8000, &[6; PAGE]);
        pages
    }

    #[test]
    fn parts_of_pages_come_behind_whole_ones() {
        let mut sent = Sent::default();
        let mut there: Vec<Vec<u8>> = (1..=3).map(|n| vec![n; PAGE]).collect();
        let now: Vec<Vec<u8>> =
            there.iter().map(|page| [&page[..100], &[9], &page[101..]].concat()).collect();
        let mut pages = Pages::of(3);
        for (page, addr) in there.iter().zip([0x1000, 0x2000, 0x9000]) {
            assert_eq!(sent.note(7, addr, page), None);
        }
        for (page, addr) in now.iter().zip([0x1000, 0x2000, 0x9000]) {
            let changed = sent.note(7, addr, page).expect("a part will do");
            pages.push_changed(7, addr, page, changed);
            pages.push(7, addr + 0x10_0000, page);
        }
        pages.close();
        let ranges = [(0x1000, 1), (0x10_1000, 1), (0x2000, 1), (0x10_2000, 1), (0x9000, 1), (0x10_9000, 1)];
        assert!(pages.ranges.iter().map(|range| (range.addr, range.pages)).eq(ranges));
        for codec in [None, Some(Codec::Zstd), Some(Codec::Lz4)] {
            let bytes = written(&pages, codec);
            let (mut input, mut reader) = (bytes.as_slice(), Reader::new().expect("a reader"));
            assert_eq!(reader.next(&mut input).expect("a frame"), Some(Frame::Pages));
            let mut came = reader.pages.to_place();
            for (n, range) in reader.pages.ranges.iter().enumerate() {
                match range.what {
                    What::Changed => {
                        let mut page = there[n / 2].clone();
                        came.change(&mut page).expect("fits");
                        assert!(page == now[n / 2]);
                    }
                    _ => assert!(came.next(PAGE) == now[n / 2]),
                }
            }
        }
        pages.clear();
        there.iter_mut().zip([0x1000, 0x2000]).for_each(|(page, addr)| pages.push(7, addr, page));
        assert_eq!(pages.contents().len(), 2 * PAGE, "nothing is left of it");
    }

    #[test]
    fn common_pages_name_the_other_process() {
        let mut pages = Pages::of(2);
        pages.push(7, 0x1000, &[1; PAGE]);
        pages.push_common(8, 7, 0x1000, 1);
        pages.push_common(9, 8, 0x1000, 3);
        pages.push(9, 0x4000, &[2; PAGE]);
        pages.close();
        let sent = written(&pages, None);
        let mut reader = Reader::new().expect("a reader");
        reader.next(&mut sent.as_slice()).expect("a frame");
        assert_eq!(reader.pages.ranges, pages.ranges);
        let mut came = reader.pages.to_place();
        assert_eq!((came.other().ok(), came.other().ok(), came.other().ok()), (Some(7), Some(8), None));
    }

    fn written(pages: &Pages, codec: Option<Codec>) -> Vec<u8> {
        let (mut out, mut head) = (Vec::new(), Vec::new());
        let body = codec.map(|codec| match codec {
            Codec::Zstd => (codec, zstd::bulk::compress(pages.contents(), 1).expect("compressed")),
            Codec::Lz4 => (codec, lz4::block::compress(pages.contents(), None, false).expect("compressed")),
        });
        let body = body.as_ref().map(|(codec, body)| (*codec, body.as_slice()));
        let length = pages.write(&mut out, &mut head, body).expect("written");
        assert_eq!(length, out.len() as u64);
        write_end(&mut out, 3).expect("written");
        out
    }

    #[test]
    fn pages_come_as_they_went_and_zeros_cost_nothing() {
        let pages = sample();
        assert_eq!(pages.ranges.len(), 5);
        assert_eq!(pages.ranges[3], Range { pid: 8, addr: 0x6000, pages: 2, what: What::Like(0) });
        assert_eq!(pages.contents().len(), 4 * PAGE);
        assert_eq!(pages.to_place().page(3), [6; PAGE]);
        for codec in [None, Some(Codec::Zstd), Some(Codec::Lz4)] {
            let bytes = written(&pages, codec);
            let (mut input, mut reader) = (bytes.as_slice(), Reader::new().expect("a reader"));
            assert_eq!(reader.next(&mut input).expect("a frame"), Some(Frame::Pages));
            assert_eq!(reader.pages.ranges, pages.ranges);
            assert!(reader.pages.contents() == pages.contents());
            assert_eq!(reader.next(&mut input).expect("a frame"), Some(Frame::End(3)));
            assert_eq!(reader.next(&mut input).expect("an end"), None);
        }
    }

    #[test]
    fn a_buffer_that_is_taken_says_what_its_pages_say() {
        let filled = |page: usize| [0, 1, 2, 1, 0, 3, 3, 4][page % 8] * (page < 40) as u8;
        let mut buffer: Vec<u8> = (0..CONTENTS).map(|at| filled(at / PAGE)).collect();
        let (mut taken, mut pushed) = (Pages::default(), Pages::default());
        for (at, page) in (0x40000..).step_by(PAGE).zip(buffer.as_chunks::<PAGE>().0) {
            pushed.push(7, at, page);
        }
        for _ in 0..2 {
            taken.take(7, 0x40000, &mut buffer.clone());
            assert_eq!((&taken.ranges, taken.contents()), (&pushed.ranges, pushed.contents()));
            taken.clear();
        }
        taken.take(7, 0x40000, &mut buffer);
        assert_eq!((buffer.len(), taken.contents().len()), (CONTENTS, 4 * PAGE));
    }

    #[test]
    fn cuts_are_errors_and_lies_are_found() {
        let bytes = written(&sample(), None);
        for at in 1..bytes.len() - HEADER {
            assert!(Reader::new().expect("a reader").next(&mut &bytes[..at]).is_err(), "cut at {at}");
        }
        // Bytes that can as well mean another round, process or address are left as they are.
        for at in (0..8).chain(12..24).chain(28..32) {
            let mut changed = bytes.clone();
            changed[at] ^= 0x80;
            let got = Reader::new().expect("a reader").next(&mut changed.as_slice());
            assert!(got.is_err(), "changed at {at}: {got:?}");
        }
    }

    proptest! {
        #[test]
        fn never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let input = [&MAGIC[..], &bytes].concat();
            let _ = Reader::new().expect("a reader").next(&mut input.as_slice());
        }

        /// Sends parts of pages that lie about what they are.
        #[test]
        fn parts_that_lie_are_refused(bytes in proptest::collection::vec(any::<u8>(), 8..3000), pages in 1u32..4) {
            let mut lying = Pages { round: 1, parts: bytes.clone(), ..Pages::default() };
            lying.ranges.push(Range { pid: 7, addr: 0x1000, pages, what: What::Changed });
            lying.close();
            let sent = written(&lying, None);
            let mut reader = Reader::new().expect("a reader");
            if reader.next(&mut sent.as_slice()).is_ok() {
                let mut came = reader.pages.to_place();
                let mut page = [0; PAGE];
                prop_assert!((0..pages).any(|_| came.change(&mut page).is_err()));
                let _ = reader.pages.to_place().skip_changes(pages);
            }
        }
    }
}
