//! The files that a job has changed lately, as they were at a mark. A job mostly changes the same files again.

use checkpoint::inspect::marks::open_quietly;
use checkpoint::series::journal::{self, Attributes, MOST_BYTES, Undo};
use lru::LruCache;
use nix::sys::stat::lstat;
use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::num::NonZero;
use std::path::{Path, PathBuf};

/// Most files that are remembered, and their most bytes together.
const MOST_FILES: NonZero<usize> = NonZero::new(256).expect("not zero");

const MOST_KEPT: u64 = 16 << 20;

/// Most bytes of larger files that are read for their checksums: while the job runs, and while it is frozen.
const READ_AHEAD: u64 = 1 << 30;

const READ_AT_MARK: u64 = 16 << 20;

/// A larger file is read only as far as it has grown. If the job has changed it in place, its checksum fits no more.
const READ_WHOLE: u64 = 64 << 20;

#[derive(Clone)]
struct Version {
    found: Attributes,
    /// The time of the last change. `None`: a further change might get the same one.
    changed: Option<i64>,
    contents: Contents,
}

#[derive(Clone)]
enum Contents {
    Bytes(Vec<u8>),
    /// The length and the CRC-32C of a beginning of the file.
    Sum(u64, u32),
}

pub struct Saved {
    recent: LruCache<PathBuf, ()>,
    /// The files as they were last read.
    read: HashMap<PathBuf, Version>,
    /// The ways back to the mark, each with its bytes.
    marked: HashMap<PathBuf, (Undo, Vec<u8>)>,
}

impl Default for Saved {
    fn default() -> Saved {
        Saved { recent: LruCache::new(MOST_FILES), read: HashMap::new(), marked: HashMap::new() }
    }
}

impl Saved {
    pub fn note_changed(&mut self, path: &Path) {
        self.recent.put(path.into(), ());
    }

    pub fn recent(&self) -> impl Iterator<Item = &PathBuf> {
        self.recent.iter().map(|(path, ())| path)
    }

    /// Takes the way back to the mark.
    pub fn take(&mut self, path: &Path) -> Option<(Undo, Vec<u8>)> {
        self.marked.remove(path)
    }

    /// Takes the way back to the mark, if that has all of the file.
    pub fn take_copy(&mut self, path: &Path) -> Option<(Undo, Vec<u8>)> {
        matches!(self.marked.get(path)?, (Undo::Restore(_), _)).then(|| self.take(path))?
    }

    /// Reads what has changed. `open`: the files that the job has open for writing, and whether for reading too.
    pub fn prepare(&mut self, open: &BTreeMap<PathBuf, bool>) {
        self.read_all(open, READ_AHEAD);
    }

    /// Makes the present state the marked one. Returns the ways back for open files, whose writers make no event before their end.
    pub fn mark(&mut self, open: &BTreeMap<PathBuf, bool>) -> Vec<(PathBuf, Undo)> {
        self.read_all(open, READ_AT_MARK);
        let way_back = |(path, Version { found, contents, .. }): (&PathBuf, &Version)| match contents {
            Contents::Bytes(bytes) => Some((path.clone(), (Undo::Restore(*found), bytes.clone()))),
            Contents::Sum(length, crc) => {
                (*length == found.size).then(|| (path.clone(), (Undo::Shorten(*found, *crc), Vec::new())))
            }
        };
        self.marked = self.read.iter().filter_map(way_back).collect();
        self.marked
            .extract_if(|path, _| open.contains_key(path))
            .map(|(path, (undo, _))| (path, undo))
            .collect()
    }

    /// Gives the mark up, as the job goes on elsewhere.
    pub fn unmark(&mut self) {
        self.marked.clear();
    }

    fn read_all(&mut self, open: &BTreeMap<PathBuf, bool>, mut budget: u64) {
        let updated = open.iter().filter(|(_, is_read)| **is_read).map(|(path, _)| path);
        let closed = self.recent.iter().map(|(path, ())| path).filter(|path| !open.contains_key(*path));
        let (mut before, mut room) = (std::mem::take(&mut self.read), MOST_KEPT);
        for path in updated.take(MOST_FILES.get()).chain(closed) {
            // The checkpoint has copies of open files.
            let most = if open.contains_key(path) { None } else { Some(room.min(MOST_BYTES - 1)) };
            let Some(version) = read(path, before.remove(path), most, &mut budget) else { continue };
            if let Contents::Bytes(bytes) = &version.contents {
                room -= bytes.len() as u64;
            }
            self.read.insert(path.clone(), version);
        }
    }
}

/// Reads a file, unless it is as `before`. One of more than `most` bytes only gets a checksum.
fn read(path: &Path, before: Option<Version>, most: Option<u64>, budget: &mut u64) -> Option<Version> {
    let (now, stat) = (journal::now(), lstat(path).ok()?);
    let (found, changed) = (Attributes::from(stat), stat.st_ctime * 1_000_000_000 + stat.st_ctime_nsec);
    let before = before.filter(|before| before.found.id == found.id);
    let is_same = before.as_ref().is_some_and(|before| before.changed == Some(changed));
    let contents = match (found.kind(), before.map(|before| before.contents)) {
        (libc::S_IFDIR, _) => Contents::Bytes(Vec::new()),
        (libc::S_IFREG, before) if found.links == 1 && Some(found.size) <= most => match before {
            Some(Contents::Bytes(bytes)) if is_same => Contents::Bytes(bytes),
            _ => {
                let mut bytes = Vec::new();
                open_quietly(path.as_os_str().as_encoded_bytes())
                    .ok()?
                    .take(found.size)
                    .read_to_end(&mut bytes)
                    .ok()?;
                Contents::Bytes(bytes)
            }
        },
        (libc::S_IFREG, before) => {
            let may_go_on =
                |length| length <= found.size && (is_same || found.size > READ_WHOLE.min(*budget));
            let (from, crc) = match before {
                Some(Contents::Sum(length, crc)) if may_go_on(length) => (length, crc),
                _ => (0, 0),
            };
            let to = found.size.min(from + *budget);
            *budget -= to - from;
            Contents::Sum(to, journal::crc_of(path, from..to, crc).ok()?)
        }
        _ => return None,
    };
    Some(Version { found, changed: Some(changed).filter(|changed| *changed < now), contents })
}
