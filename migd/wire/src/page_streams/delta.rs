//! Sends only the changed parts of pages that the target has already.
//!
//! A working program writes a little into many pages: `python3` counts references to its objects, a database changes
//! a row. In a page that is dirty again, a quarter has changed. The source remembers a digest of each block that it
//! has sent, and sends the blocks with another digest. The target puts them into its page, and checks a digest of the
//! whole page. If the digest is wrong, the move fails, and the process runs on at its source.
//!
//! A program's memory may hold a stranger's data, and XXH3 alone does not withstand a search for two blocks with one
//! digest. The digests of blocks are therefore made with a secret of the move, which never leaves the source.
//!
//! Digests pay only on slow links. [`Sent`] is told of everything else that happens to a page at the target.
//!
//! A page is sent as a word with its changed blocks (the lowest eight bits) and the digest (the rest), and then the
//! blocks.

use super::PAGE;
use std::collections::BTreeMap;
use std::io;
use twox_hash::XxHash3_64;

const BLOCK: usize = 512;

const BLOCKS: usize = PAGE / BLOCK;

/// Length of the word before the blocks of a page, bytes.
pub const HEAD: usize = 8;

/// With more changed blocks than this, a page is sent whole: then it need not be read at the target.
const MOST: u32 = 6;

/// Address bits of a region.
const REGION: u32 = 18;

const PAGES: usize = (1 << REGION) / PAGE;

/// Most regions of which digests are kept: 24 MiB for 1.5 GiB.
const MOST_REGIONS: usize = 6 << 10;

type Digests = [u64; BLOCKS];

struct Region {
    /// Pages whose digests are those of what the target has, a bit each.
    known: u64,
    pages: [Digests; PAGES],
}

const _: () = assert!(PAGES == u64::BITS as usize && BLOCKS == u8::BITS as usize);

/// Digests of the pages that the target has.
pub struct Sent {
    secret: [u8; 192],
    regions: BTreeMap<(i32, u64), Box<Region>>,
}

/// Blocks of a page that are to be sent, a bit each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Changed {
    blocks: u8,
    check: u64,
}

impl Default for Sent {
    fn default() -> Sent {
        Sent { secret: rand::random(), regions: BTreeMap::new() }
    }
}

impl Sent {
    /// Notes that a page is sent. Returns the blocks that the target lacks, if it is worth it to send only those.
    pub fn note(&mut self, pid: i32, addr: u64, page: &[u8]) -> Option<Changed> {
        if super::is_zero(page) {
            // At the target, a page of zeros becomes one that has to be made.
            self.forget(pid, addr, addr + PAGE as u64);
            return None;
        }
        let (key, at) = place(pid, addr);
        if !self.regions.contains_key(&key) {
            if self.regions.len() >= MOST_REGIONS {
                return None;
            }
            self.regions.insert(key, Box::new(Region { known: 0, pages: [[0; BLOCKS]; PAGES] }));
        }
        let digests = self.digests(page);
        let region = self.regions.get_mut(&key)?;
        let before = std::mem::replace(&mut region.pages[at], digests);
        let was_known = region.known & 1 << at != 0;
        region.known |= 1 << at;
        let differs = |n: &usize| before[*n] != digests[*n];
        let blocks = (0..BLOCKS).filter(differs).fold(0u8, |blocks, n| blocks | 1 << n);
        (was_known && blocks.count_ones() <= MOST).then(|| Changed { blocks, check: check(page) })
    }

    fn digests(&self, page: &[u8]) -> Digests {
        let digest = |n| XxHash3_64::oneshot_with_secret(&self.secret, &page[n * BLOCK..][..BLOCK]);
        std::array::from_fn(|n| digest(n).expect("as long as XXH3 wants it"))
    }

    /// Forgets the digests of a range: the target has something else there, or it is not known what.
    pub fn forget(&mut self, pid: i32, start: u64, end: u64) {
        if self.regions.is_empty() || start >= end {
            return;
        }
        let ((_, first), (_, last)) = (place(pid, start), place(pid, end - 1));
        let (first, last) = ((first as u64), (last as u64));
        let (from, to) = (start >> REGION, (end - 1) >> REGION);
        let mut touched = self.regions.range_mut((pid, from)..=(pid, to));
        touched.by_ref().for_each(|(&(_, number), region)| {
            let low = if number == from { first } else { 0 };
            let high = if number == to { last } else { u64::from(u64::BITS) - 1 };
            let bits = (u64::MAX >> (63 - high)) & (u64::MAX << low);
            region.known &= !bits;
        });
    }
}

/// The region of a page, and the index of the page in it.
fn place(pid: i32, addr: u64) -> ((i32, u64), usize) {
    ((pid, addr >> REGION), addr as usize / PAGE % PAGES)
}

/// The digest of a whole page. It leaves room for the bits of the blocks.
fn check(page: &[u8]) -> u64 {
    XxHash3_64::oneshot(page) & !0xff
}

impl Changed {
    /// Length of the word and the blocks when they are written, bytes.
    pub fn len(self) -> usize {
        HEAD + self.blocks.count_ones() as usize * BLOCK
    }

    /// Writes the blocks that the target lacks of the page.
    pub fn write(self, page: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.check | u64::from(self.blocks)).to_le_bytes());
        for (_, block) in self.blocks_of(page.as_chunks::<BLOCK>().0.iter()) {
            out.extend_from_slice(block);
        }
    }

    fn blocks_of<T>(self, blocks: impl Iterator<Item = T>) -> impl Iterator<Item = (usize, T)> {
        blocks.enumerate().filter(move |(n, _)| self.blocks & 1 << n != 0)
    }

    /// Reads the word at the beginning of these bytes. `None`: it or its blocks are cut off.
    fn read(from: &[u8]) -> Option<Changed> {
        let head = u64::from_le_bytes(from.get(..HEAD)?.try_into().ok()?);
        let changed = Changed { blocks: head as u8, check: head & !0xff };
        (from.len() >= changed.len()).then_some(changed)
    }
}

/// How many of these bytes belong to the next page.
pub fn length(came: &[u8]) -> io::Result<usize> {
    Changed::read(came).map(Changed::len).ok_or_else(cut_off)
}

fn cut_off() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a part of a page that is cut off")
}

/// Puts changed blocks into a page that was there. Returns how many of the bytes were for this page.
pub fn apply(page: &mut [u8], came: &[u8]) -> io::Result<usize> {
    let changed = Changed::read(came).ok_or_else(cut_off)?;
    let mut blocks = came[HEAD..].as_chunks::<BLOCK>().0.iter();
    for (_, to) in changed.blocks_of(page.as_chunks_mut::<BLOCK>().0.iter_mut()) {
        to.copy_from_slice(blocks.next().ok_or_else(cut_off)?);
    }
    match check(page) == changed.check {
        true => Ok(changed.len()),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, "a page is not what was sent before")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn page(seed: u8) -> Vec<u8> {
        (0..PAGE).map(|at| (at / 7) as u8 ^ seed).collect()
    }

    #[test]
    fn what_has_changed_makes_the_page() {
        let mut sent = Sent::default();
        let (mut there, mut now) = (page(1), page(1));
        assert_eq!(sent.note(7, 0x5000, &now), None, "it was not there");
        for changes in [&[][..], &[0], &[511, 512, 4095], &[100, 700, 1300, 1900, 2500, 3000]] {
            changes.iter().for_each(|&at: &usize| now[at] ^= 0x55);
            let changed = sent.note(7, 0x5000, &now).expect("a part will do");
            let mut bytes = Vec::new();
            changed.write(&now, &mut bytes);
            assert_eq!(bytes.len(), changed.len());
            bytes.push(9);
            assert_eq!(apply(&mut there, &bytes).expect("fits"), changed.len());
            assert!(there == now);
            let mut other = page(2);
            assert!(apply(&mut other, &bytes).is_err(), "it is another page");
            assert!(apply(&mut there, &bytes[..changed.len() - 1]).is_err());
        }
        assert_eq!(sent.note(7, 0x5000, &page(3)), None, "all of it has changed");
        assert_eq!(sent.note(7, 0x6000, &page(3)), None, "another page");
        assert_eq!(sent.note(8, 0x5000, &page(3)), None, "another process");
        assert!(sent.note(7, 0x5000, &page(3)).is_some());
    }

    proptest! {
        /// Compares with a list of known pages.
        #[test]
        fn what_is_forgotten_is_sent_whole(
            steps in proptest::collection::vec((0u64..300, 0u64..200, any::<bool>()), 1..40),
        ) {
            let (mut sent, mut known) = (Sent::default(), std::collections::BTreeSet::new());
            for (first, count, forgets) in steps {
                let addr = |page: u64| page * PAGE as u64;
                if forgets {
                    sent.forget(7, addr(first), addr(first + count));
                    known.retain(|page| !(first..first + count).contains(page));
                } else {
                    let had = !known.insert(first);
                    prop_assert_eq!(sent.note(7, addr(first), &page(0)).is_some(), had);
                }
            }
            sent.forget(7, 0, u64::MAX);
            prop_assert!(known.iter().all(|page_at| sent.note(7, page_at * PAGE as u64, &page(0)).is_none()));
        }
    }
}
