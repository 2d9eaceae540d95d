//! The rounds of pre-copy on the wire: the part of a move's stream that comes before the image.
//!
//! ```text
//! b"MGFM" length (u32)               the processes of the subtree, by the codec, parents first: once, at first
//! b"MGRD" PID (i32, little-endian)   a section of [`checkpoint::live::stream`] follows, of this process
//! b"MGSY" round (u32)                all sections of this round have come; its pages may still be under way
//! b"MGLT" PID, length (u32)          pages that come when the process runs at the target (post-copy), by the
//!                                    codec; an empty list announces that there will be some
//! b"MGUS" PID, length (u32)          ranges of mapped files that are in use, by the codec: to be read ahead
//! b"MGFL" length                     the program of a process, and its open files if it comes alone, by the codec:
//!                                    they can be opened ahead
//! b"MGST" 1 or 2                     the processes that will come are those that were announced; 2:
//!                                    they work where they did when home was last asked
//! b"MGAL" PID, length (u32)          ranges of all mappings of the only process, by the codec: it was frozen before it
//!                                    was announced, and no round comes
//! b"MGOL" PID, length (u32)          the mappings and the program of the only process, by the codec: it is frozen,
//!                                    its task was made for it as it is now, and no round comes
//! b"MGIM" 0                          the image follows, without the memory that the rounds have told
//! ```

use crate::sandbox::ProcessIds;
use checkpoint::image::stream::StreamError;
use checkpoint::image::{FilesImage, Vma, codec};
use checkpoint::page_set::PageSet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};

const ROUND: &[u8; 4] = b"MGRD";

const IMAGE: &[u8; 4] = b"MGIM";

const SYNC: &[u8; 4] = b"MGSY";

const LATER: &[u8; 4] = b"MGLT";

const IN_USE: &[u8; 4] = b"MGUS";

const FILES: &[u8; 4] = b"MGFL";

const AS_ANNOUNCED: &[u8; 4] = b"MGST";

const ALONE: &[u8; 4] = b"MGAL";

const OUTLINE: &[u8; 4] = b"MGOL";

const FAMILY: &[u8; 4] = b"MGFM";

/// Longest list of ranges or files, bytes.
const MAX_LIST: usize = 32 << 20;

/// Longest list of processes, bytes.
const MAX_FAMILY: usize = 64 << 10;

/// Most processes of a subtree whose memory is sent ahead. The memory of further ones is copied in the freeze.
pub const MAX_FOLLOWED: usize = 64;

const PAGE: u64 = 4096;

/// The open files of a process that still runs at its source. The process will have most of them when it is frozen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesAhead {
    /// The PID of the process at home.
    pub pid: i32,
    /// The descriptors of the process, with handles of the home view.
    pub files: FilesImage,
    /// The name of the process' program.
    pub program: Vec<u8>,
}

/// The part of a frozen process that is known before its state has been read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// All mappings, in rising order and without their flags.
    pub vmas: Vec<Vma>,
    /// The name of the process' program.
    pub program: Vec<u8>,
}

/// The next tag of the stream, with what belongs to it.
#[derive(Debug, PartialEq, Eq)]
pub enum Piece {
    /// The processes of the subtree, parents first.
    Family(Vec<ProcessIds>),
    /// A round of this process.
    Round(i32),
    /// Everything but the pages of this round has come; the pages may still be under way.
    Sync(u32),
    /// Pages of this process that come when it runs at the target.
    Later(i32, PageSet),
    /// Ranges of mapped files that this process uses.
    InUse(i32, Vec<(u64, u64)>),
    /// The open files so far of a process.
    Files(FilesAhead),
    /// The processes that will come are those that were announced.
    AsAnnounced {
        /// The processes work in the directories that they had when home was last asked.
        stays: bool,
    },
    /// The only process, and the ranges of its mappings. The process is frozen already, and no round comes.
    Alone(i32, Vec<(u64, u64)>),
    /// The only process and its outline, if its task was made before the freeze
    /// ([`crate::session::ToHost::ComesAlone`]).
    Outline(i32, Outline),
    Image,
}

pub fn read_next(reader: &mut impl Read) -> Result<Piece, StreamError> {
    let mut tag = [0; 8];
    reader.read_exact(&mut tag)?;
    let (kind, number) = tag.split_at(4);
    let number = i32::from_le_bytes(number.try_into().expect("four bytes"));
    match (kind, number) {
        (kind, 1..) if kind == ROUND => Ok(Piece::Round(number)),
        (kind, 1..) if kind == SYNC => Ok(Piece::Sync(number as u32)),
        (kind, 0) if kind == IMAGE => Ok(Piece::Image),
        (kind, 1 | 2) if kind == AS_ANNOUNCED => Ok(Piece::AsAnnounced { stays: number == 2 }),
        (kind, 1..) if kind == LATER => Ok(Piece::Later(number, read_list(reader)?)),
        (kind, 1..) if kind == IN_USE => Ok(Piece::InUse(number, read_ranges(reader)?)),
        (kind, 1..) if kind == ALONE => Ok(Piece::Alone(number, read_ranges(reader)?)),
        (kind, 1..) if kind == OUTLINE => Ok(Piece::Outline(number, read_outline(reader)?)),
        (kind, 1..) if kind == FILES => {
            Ok(Piece::Files(codec::decode(&read_body(reader, number as usize)?)?))
        }
        (kind, 1..) if kind == FAMILY && number as usize <= MAX_FAMILY => {
            let mut body = vec![0; number as usize];
            reader.read_exact(&mut body)?;
            let announced: Vec<ProcessIds> = codec::decode(&body)?;
            match announced.len() <= MAX_FOLLOWED {
                true => Ok(Piece::Family(announced)),
                false => Err(StreamError::Damaged { frame: 0, what: "too many processes" }),
            }
        }
        _ => Err(StreamError::Damaged { frame: 0, what: "neither a round nor an image" }),
    }
}

fn read_list<T: DeserializeOwned>(reader: &mut impl Read) -> Result<T, StreamError> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    Ok(codec::decode(&read_body(reader, u32::from_le_bytes(length) as usize)?)?)
}

fn read_ranges(reader: &mut impl Read) -> Result<Vec<(u64, u64)>, StreamError> {
    let ranges: Vec<(u64, u64)> = read_list(reader)?;
    match ranges.iter().all(|&(start, end)| are_pages(start, end)) {
        true => Ok(ranges),
        false => Err(StreamError::Damaged { frame: 0, what: "ranges that cannot be" }),
    }
}

fn read_outline(reader: &mut impl Read) -> Result<Outline, StreamError> {
    let outline: Outline = read_list(reader)?;
    let rises = outline.vmas.is_sorted_by(|one, next| one.end <= next.start);
    match rises && outline.vmas.iter().all(|vma| are_pages(vma.start, vma.end)) {
        true => Ok(outline),
        false => Err(StreamError::Damaged { frame: 0, what: "mappings that cannot be" }),
    }
}

fn are_pages(start: u64, end: u64) -> bool {
    start < end && start.is_multiple_of(PAGE) && end.is_multiple_of(PAGE)
}

fn read_body(reader: &mut impl Read, length: usize) -> Result<Vec<u8>, StreamError> {
    let mut body = Vec::new();
    // The buffer grows with what really comes: a lying length allocates nothing.
    reader.take(length.min(MAX_LIST) as u64).read_to_end(&mut body)?;
    match body.len() == length {
        true => Ok(body),
        false => Err(StreamError::Damaged { frame: 0, what: "a list that is cut off" }),
    }
}

/// Announces the image, which follows.
pub fn image(out: &mut impl Write) -> io::Result<()> {
    out.write_all(IMAGE)?;
    out.write_all(&[0; 4])
}

/// Announces a section with changes of a process ([`checkpoint::live::stream`]), which follows.
pub fn round(out: &mut impl Write, pid: i32) -> Result<(), StreamError> {
    tag(out, ROUND, pid)
}

/// Tells that all sections of a round have been sent.
pub fn sync(out: &mut impl Write, round: u32) -> Result<(), StreamError> {
    tag(out, SYNC, round as i32)?;
    Ok(out.flush()?)
}

/// Tells which pages of a process come late. An empty set announces that there will be some.
pub fn late(out: &mut impl Write, pid: i32, pages: &PageSet) -> Result<(), StreamError> {
    tell(out, LATER, pid, pages)
}

/// Tells which ranges of mapped files a process uses.
pub fn in_use(out: &mut impl Write, pid: i32, ranges: &[(u64, u64)]) -> Result<(), StreamError> {
    tell(out, IN_USE, pid, &ranges)
}

/// Tells that the processes that will come are those that were announced. `stays`: they work in the directories that
/// they had when home was last asked.
pub fn as_announced(out: &mut impl Write, stays: bool) -> Result<(), StreamError> {
    tag(out, AS_ANNOUNCED, if stays { 2 } else { 1 })?;
    Ok(out.flush()?)
}

/// Tells the ranges of the mappings of the only process ([`Piece::Alone`]).
pub fn alone(out: &mut impl Write, pid: i32, ranges: &[(u64, u64)]) -> Result<(), StreamError> {
    tell(out, ALONE, pid, &ranges)
}

/// Tells the outline of the only process ([`Piece::Outline`]).
pub fn outline(out: &mut impl Write, pid: i32, outline: &Outline) -> Result<(), StreamError> {
    tell(out, OUTLINE, pid, outline)
}

fn tag(out: &mut impl Write, kind: &[u8; 4], pid: i32) -> Result<(), StreamError> {
    out.write_all(kind)?;
    Ok(out.write_all(&pid.to_le_bytes())?)
}

fn tell(out: &mut impl Write, kind: &[u8; 4], pid: i32, what: &impl Serialize) -> Result<(), StreamError> {
    let body = codec::encode(what)?;
    tag(out, kind, pid)?;
    out.write_all(&(body.len() as u32).to_le_bytes())?;
    Ok(out.write_all(&body)?)
}

/// Names the processes that come, parents first.
pub fn family(out: &mut impl Write, family: &[ProcessIds]) -> Result<(), StreamError> {
    let body = codec::encode(&family)?;
    tag(out, FAMILY, body.len() as i32)?;
    Ok(out.write_all(&body)?)
}

/// Tells the open files of a process.
pub fn files(out: &mut impl Write, ahead: &FilesAhead) -> Result<(), StreamError> {
    let body = codec::encode(ahead)?;
    tag(out, FILES, body.len() as i32)?;
    Ok(out.write_all(&body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_has_whole_pages_in_rising_order() {
        let comes = |ranges: &[&str]| {
            let maps: String = ranges.iter().map(|range| format!("{range} r--p 0 08:01 7 /a\n")).collect();
            let told = Outline { vmas: linux::proc::maps::parse(maps.as_bytes()), program: b"/a".to_vec() };
            let mut bytes = Vec::new();
            outline(&mut bytes, 9, &told).expect("written");
            read_next(&mut bytes.as_slice()).is_ok_and(|piece| piece == Piece::Outline(9, told))
        };
        assert!(comes(&["1000-3000", "3000-4000"]));
        assert!(!comes(&["1000-3000", "2000-4000"]) && !comes(&["1000-1800"]));
    }

    #[test]
    fn tags() {
        let mut bytes = Vec::new();
        let ids = ProcessIds { pid: 7, ppid: 0, pgid: 7, sid: 1 };
        family(&mut bytes, &[ids]).expect("written");
        round(&mut bytes, 77).expect("written");
        sync(&mut bytes, 3).expect("written");
        let pages = PageSet::from_iter([(0x1000, 0x3000)]);
        late(&mut bytes, 9, &pages).expect("written");
        in_use(&mut bytes, 9, &[(0x1000, 0x2000)]).expect("written");
        let ahead = FilesAhead { program: b"/bin/x".to_vec(), ..FilesAhead::default() };
        files(&mut bytes, &ahead).expect("written");
        as_announced(&mut bytes, true).expect("written");
        alone(&mut bytes, 9, &[(0x1000, 0x2000)]).expect("written");
        image(&mut bytes).expect("written");
        let mut from = bytes.as_slice();
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Family(vec![ids]));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Round(77));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Sync(3));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Later(9, pages));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::InUse(9, vec![(0x1000, 0x2000)]));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Files(ahead));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::AsAnnounced { stays: true });
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Alone(9, vec![(0x1000, 0x2000)]));
        assert_eq!(read_next(&mut from).expect("a tag"), Piece::Image);
        for bad in [
            *b"MGRD\0\0\0\0",
            *b"MGRD\xff\xff\xff\xff",
            *b"MGIM\x01\0\0\0",
            *b"MGSY\0\0\0\0",
            *b"MGCK\x01\0\0\0",
            *b"MGST\x03\0\0\0",
            *b"MGFM\xff\xff\xff\x7f",
            *b"MGFL\xff\xff\xff\x7f",
        ] {
            assert!(read_next(&mut bad.as_slice()).is_err());
        }
        assert!(read_next(&mut &bytes[..5]).is_err());
    }
}
