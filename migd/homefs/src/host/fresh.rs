//! Attributes of files that home has just sent, and the contents of small files that were opened.
//!
//! A program that opens a file asks for these next, and so does a stat(2) that has looked a name up. The kernel asks for the
//! attributes before each read(2). They are right until home's next word: nobody here can know before that something has
//! changed since. They also end after a moment, as a program may do nothing but wait for a file to change.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashMap;

use crate::abi::{self, ATTR, Answer, ENTRY, InHeader, MODE_AT, OUT_HEADER, Reader, Reply, op};
use crate::home_stat::{self, HomeStat, INODE_BITS};

/// Most files of which something is known.
const MOST: usize = 64;
/// Longest time for which something is known.
pub const LASTS: Duration = Duration::from_millis(10);

struct File {
    /// Number of home's words up to the one that told of the file.
    heard: u64,
    told: Instant,
    attributes: Vec<u8>,
    /// The numbers of [`HomeStat`], which a regular file keeps; empty: not known yet.
    numbers: Vec<u8>,
    /// The whole contents, unless the file is large or the kernel has its pages.
    contents: Option<Vec<u8>>,
}

/// The files that home has just opened, by their nodes.
pub struct Fresh {
    lasts: Duration,
    heard: AtomicU64,
    news: AtomicU64,
    files: Mutex<HashMap<u64, File>>,
    /// Home's devices, by the upper bits of the inode numbers that the kernel is told.
    devices: Mutex<HashMap<u64, (u32, u32)>>,
}

impl Default for Fresh {
    fn default() -> Fresh {
        Fresh {
            lasts: LASTS,
            heard: AtomicU64::new(0),
            news: AtomicU64::new(0),
            files: Mutex::default(),
            devices: Mutex::default(),
        }
    }
}

impl Fresh {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, File>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that home has said something that guests may hear of.
    pub fn hear(&self) {
        self.hear_alone();
        self.news.fetch_add(1, Ordering::SeqCst);
    }

    /// Notes a word that only this host hears: the answer to an early change, or the end of other answers.
    pub fn hear_alone(&self) {
        self.heard.fetch_add(1, Ordering::SeqCst);
    }

    /// The number of words without those.
    pub fn news(&self) -> u64 {
        self.news.load(Ordering::SeqCst)
    }

    /// The number of all words.
    pub fn heard(&self) -> u64 {
        self.heard.load(Ordering::SeqCst)
    }

    /// Forgets everything: a guest changes something.
    pub fn clear(&self) {
        self.lock().clear();
    }

    /// Notes what home has told of a file: its attributes, the numbers of [`HomeStat`], and its contents if they follow.
    pub fn note(&self, node: u64, told: &[u8], has_contents: bool) {
        let Some((attributes, rest)) = told.split_at_checked(ATTR) else { return };
        let Some((numbers, contents)) = rest.split_at_checked(HomeStat::LEN) else { return };
        self.insert(node, attributes, numbers.to_vec(), has_contents.then(|| contents.to_vec()));
    }

    /// Notes home's answer to a GETATTR: `struct fuse_attr_out`, and perhaps the numbers of [`HomeStat`].
    pub fn note_again(&self, node: u64, body: &[u8]) {
        let Some((attributes, numbers)) = body.get(16..).and_then(|rest| rest.split_at_checked(ATTR)) else {
            return;
        };
        let known = || self.lock().get(&node).map_or(Vec::new(), |file| file.numbers.clone());
        let numbers = if numbers.is_empty() { known() } else { numbers.to_vec() };
        self.insert(node, attributes, numbers, None);
    }

    /// Notes home's answer to a LOOKUP, LINK or MKDIR (`struct fuse_entry_out`), if the number of the file's device is known.
    pub fn note_found(&self, entry: &[u8]) {
        let Some(attributes) = entry.get(ENTRY - ATTR..ENTRY) else { return };
        let (Ok(node), Ok((shown, mode))) = (Reader(entry).u64(), inode_and_mode(attributes)) else { return };
        let index = shown >> INODE_BITS;
        let Some(device) = self.devices().get(&index).copied() else { return };
        let mut numbers = Reply::empty();
        HomeStat { device, inode: shown ^ index << INODE_BITS, mode, stands_for: (0, 0) }.put(&mut numbers);
        self.insert(node, attributes, numbers.body().to_vec(), None);
    }

    fn devices(&self) -> MutexGuard<'_, HashMap<u64, (u32, u32)>> {
        self.devices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, node: u64, attributes: &[u8], numbers: Vec<u8>, contents: Option<Vec<u8>>) {
        if let (Ok((shown, _)), Ok((_, home))) = (inode_and_mode(attributes), HomeStat::split_off(&numbers)) {
            self.devices().insert((shown ^ home.inode) >> INODE_BITS, home.device);
        }
        let (heard, told) = (self.heard.load(Ordering::SeqCst), Instant::now());
        let file = File { heard, told, attributes: attributes.to_vec(), numbers, contents };
        let mut files = self.lock();
        if files.len() >= MOST {
            files.clear();
        }
        files.insert(node, file);
    }

    fn is_right(&self, file: &File) -> bool {
        file.heard == self.heard.load(Ordering::SeqCst) && file.told.elapsed() < self.lasts
    }

    /// The attributes of a file (`struct fuse_attr`).
    pub fn attributes(&self, node: u64) -> Option<[u8; ATTR]> {
        self.lock().get(&node).filter(|file| self.is_right(file))?.attributes.first_chunk().copied()
    }

    /// Answers a request from what is known, or forgets everything if the request changes something.
    pub fn answer(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        match header.opcode {
            op::GETATTR | op::READ => {}
            op::LOOKUP | op::OPEN | op::OPENDIR | op::RELEASE => return None,
            op::ACCESS | op::READLINK | op::GETXATTR | op::LISTXATTR | op::STATFS | op::STATX | op::FLUSH => {
                return None;
            }
            _ => {
                self.clear();
                return None;
            }
        }
        let files = self.lock();
        let file = files.get(&header.nodeid).filter(|file| self.is_right(file))?;
        let mut reply = vec![0; OUT_HEADER];
        if header.opcode == op::GETATTR {
            reply.extend_from_slice(&[0; 16]); // the time-out, and padding
            reply.extend_from_slice(&file.attributes);
            if home_stat::is_asked(header.opcode, body) {
                if file.numbers.is_empty() {
                    return None;
                }
                reply.extend_from_slice(&file.numbers);
            }
        } else {
            reply.extend_from_slice(part(file.contents.as_ref()?, body)?);
        }
        abi::put_header(&mut reply, header.unique, 0);
        Some(reply)
    }
}

/// Reads a `struct fuse_attr`.
fn inode_and_mode(attributes: &[u8]) -> Answer<(u64, u32)> {
    Ok((Reader(attributes).u64()?, Reader(&attributes[MODE_AT..]).u32()?))
}

/// The part of a file's contents that a READ asks for (`struct fuse_read_in`).
pub fn part<'a>(contents: &'a [u8], read: &[u8]) -> Option<&'a [u8]> {
    let mut r = Reader(read);
    let (_handle, offset, size) = (r.u64().ok()?, r.u64().ok()?, r.u32().ok()?);
    let rest = contents.get(usize::try_from(offset).ok()?..).unwrap_or_default();
    Some(&rest[..rest.len().min(size as usize)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_home_has_told_is_right_until_its_next_word() {
        let fresh = Fresh { lasts: Duration::MAX, ..Fresh::default() };
        let told = [&[7; ATTR][..], &[8; HomeStat::LEN], b"contents"].concat();
        let header = |opcode| InHeader { len: 0, opcode, unique: 1, nodeid: 5, uid: 0, gid: 0, pid: 0 };
        let read = [&9u64.to_le_bytes()[..], &3u64.to_le_bytes(), &4u32.to_le_bytes(), &[0; 20]].concat();
        let reads = || fresh.answer(&header(op::READ), &read).map(|reply| reply[OUT_HEADER..].to_vec());
        fresh.hear();
        fresh.note(5, &told, true);
        assert_eq!(reads().as_deref(), Some(&b"tent"[..]));
        let asked = |flags| fresh.answer(&header(op::GETATTR), &[flags, 0, 0, 0]).map(|reply| reply.len());
        assert_eq!(
            (asked(0), asked(1)),
            (Some(OUT_HEADER + 16 + ATTR + HomeStat::LEN), Some(OUT_HEADER + 16 + ATTR))
        );
        fresh.hear();
        assert_eq!((reads(), asked(0)), (None, None));
        fresh.note(5, &told, false);
        assert_eq!((reads(), asked(1).is_some()), (None, true), "the kernel has the pages");
        // The kernel asks for itself, and gets no numbers: they are still known.
        fresh.hear();
        fresh.note_again(5, &[&[0; 16][..], &[9; ATTR]].concat());
        assert_eq!(asked(0), Some(OUT_HEADER + 16 + ATTR + HomeStat::LEN));
        // A guest changes something.
        assert!(fresh.answer(&header(op::WRITE), &[]).is_none() && asked(1).is_none());
    }

    #[test]
    fn a_look_up_answers_its_stat_once_the_device_is_known() {
        let fresh = Fresh { lasts: Duration::MAX, ..Fresh::default() };
        let attributes = |inode: u64| {
            let mut all = [0; ATTR];
            all[..8].copy_from_slice(&(3 << INODE_BITS | inode).to_le_bytes());
            all[MODE_AT..][..4].copy_from_slice(&0o100_644_u32.to_le_bytes());
            all
        };
        let home = |inode| HomeStat { device: (8, 17), inode, mode: 0o100_644, stands_for: (0, 0) };
        let found = || {
            fresh.note_found(&[&5u64.to_le_bytes()[..], &[0; ENTRY - ATTR - 8], &attributes(70)].concat());
            let header =
                InHeader { len: 0, opcode: op::GETATTR, unique: 1, nodeid: 5, uid: 0, gid: 0, pid: 0 };
            fresh.answer(&header, &[0; 16]).map(|reply| HomeStat::split_off(&reply).expect("numbers").1)
        };
        assert_eq!(found(), None);
        let mut told = Reply::empty();
        told.bytes(&attributes(9));
        home(9).put(&mut told);
        fresh.note(6, told.body(), false);
        assert_eq!(found(), Some(home(70)));
    }
}
