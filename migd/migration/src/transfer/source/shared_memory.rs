//! Shared memory of a family at the source: its pages go ahead with those of the processes.
//!
//! The source keeps a digest of each page that it has sent. Where the page tables do not tell all writes
//! ([`checkpoint::live::Seen::is_sure`]), it sends the pages with another digest.

use checkpoint::image::objects::ObjectKey;
use checkpoint::image::stream::{Options, StreamError};
use checkpoint::image::{Backing, MappedFile, Vma, VmaFlags};
use checkpoint::live::source::SourceError;
use checkpoint::live::stream::SectionWriter;
use checkpoint::live::{Change, Contents, Seen, SharedMemory, Tracker};
use checkpoint::ranges::Ranges;
use linux::proc;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use twox_hash::XxHash3_64;
use wire::page_streams::outbound::Outbound;
use wire::rounds;
use wire::shared_memory::{self, MOST};

const PAGE: usize = 4096;

/// Length of a part that is read at a time, bytes.
const PART: usize = 256 << 10;

/// Largest number of threads that compare the pages of frozen processes.
const MOST_THREADS: usize = 4;

/// A function that is called while the source waits.
pub type Attend<'a> = dyn FnMut() -> io::Result<()> + 'a;

/// The shared memory of the processes that leave.
pub struct SharedSource {
    memory: SharedMemory,
    sent: BTreeMap<ObjectKey, Sent>,
    /// The names at home of files that have others here.
    at_home: BTreeMap<ObjectKey, ObjectKey>,
    /// The digests are made with a secret, so that nobody finds two pages with one digest.
    secret: [u8; 192],
}

/// Pages of one memory that were sent.
struct Sent {
    number: i32,
    sections: u32,
    /// The file that the target makes or takes for the memory; `None`: it is anonymous.
    file: Option<MappedFile>,
    /// Digests of the pages that the target has; 0: none.
    digests: Vec<u64>,
}

/// A look at the frozen processes.
pub struct Frozen<'a> {
    /// PIDs on this node of all processes that leave.
    pub pids: &'a [i32],
    /// The memory that becomes objects of the image: its names here ([`Seen::id`]), and those that the image has for it.
    pub objects: &'a BTreeMap<ObjectKey, ObjectKey>,
}

impl Default for SharedSource {
    fn default() -> SharedSource {
        SharedSource {
            memory: SharedMemory::default(),
            sent: BTreeMap::new(),
            at_home: BTreeMap::new(),
            secret: rand::random(),
        }
    }
}

impl SharedSource {
    /// Sends memfds and deleted files ahead too. `at_home`: the names of those that have come from there, by their names here.
    pub fn follow_files(&mut self, at_home: BTreeMap<ObjectKey, ObjectKey>) {
        self.memory.follow_files();
        self.at_home = at_home;
    }

    /// Inode numbers of the anonymous memory that was sent.
    pub fn sent(&self) -> BTreeSet<u64> {
        self.sent.keys().filter(|id| id.0 == 0).map(|id| id.1).collect()
    }

    /// Whether a mapping is of memory that goes ahead.
    pub fn follows(&self, pid: i32, start: u64) -> bool {
        self.memory.follows(pid, start)
    }

    /// Approximate number of pages that another round would send.
    pub fn dirty_pages(&self, trackers: &mut [&mut Tracker]) -> u64 {
        self.memory.dirty_pages(trackers)
    }

    /// Sends what has changed since the last round. Returns the number of pages.
    pub fn round(
        &mut self,
        trackers: &mut [&mut Tracker],
        out: &mut impl Write,
        page_streams: &mut Outbound,
        attend: &mut Attend<'_>,
    ) -> Result<u64, SourceError> {
        let mut pages = 0;
        for seen in self.memory.look(trackers, None)? {
            let place = self.sent.len();
            if place == MOST && !self.sent.contains_key(&seen.id) {
                continue;
            }
            let new = || Sent::new(place, &seen, self.at_home.get(&seen.id).copied().unwrap_or_default());
            let sent = self.sent.entry(seen.id).or_insert_with(new);
            pages += sent.send(&seen, &self.secret, None, &mut *out, Some(&mut *page_streams), attend)?;
        }
        Ok(pages)
    }

    /// Sends what is still missing of the memory of frozen processes. Returns the number of pages, and the objects whose
    /// contents the target has.
    pub fn last(
        &mut self,
        trackers: &mut [&mut Tracker],
        frozen: &Frozen<'_>,
        out: &mut impl Write,
        mut page_streams: Option<&mut Outbound>,
        attend: &mut Attend<'_>,
    ) -> Result<(u64, BTreeSet<ObjectKey>), SourceError> {
        let (mut pages, mut whole) = (0, BTreeSet::new());
        if self.sent.is_empty() {
            return Ok((pages, whole));
        }
        for mut seen in self.memory.look(trackers, Some(frozen.pids))? {
            let (Some(sent), Some(&key)) = (self.sent.get_mut(&seen.id), frozen.objects.get(&seen.id)) else {
                continue;
            };
            if !seen.is_sure {
                seen.dirty =
                    sent.differing(seen.file, &seen.dirty, &self.secret).map_err(StreamError::from)?;
            }
            pages +=
                sent.send(&seen, &self.secret, Some(key), &mut *out, page_streams.as_deref_mut(), attend)?;
            whole.insert(key);
        }
        Ok((pages, whole))
    }
}

impl Sent {
    fn new(place: usize, seen: &Seen<'_>, (dev, ino): ObjectKey) -> Sent {
        let file = (seen.id.0 != 0).then(|| {
            let link = proc::link(std::process::id() as i32, &format!("fd/{}", seen.file.as_raw_fd()))
                .unwrap_or_default();
            let path = link.strip_suffix(b" (deleted)").unwrap_or(&link).to_vec();
            MappedFile { path, deleted: true, dev, ino, offset: 0, may_write: true }
        });
        Sent { number: shared_memory::number(place), sections: 0, file, digests: Vec::new() }
    }

    /// Sends the pages that have changed. `last`: the name of the object, after the last look.
    fn send(
        &mut self,
        seen: &Seen<'_>,
        secret: &[u8],
        last: Option<ObjectKey>,
        out: &mut impl Write,
        mut page_streams: Option<&mut Outbound>,
        attend: &mut Attend<'_>,
    ) -> Result<u64, SourceError> {
        self.digests.resize((seen.size as usize).div_ceil(PAGE), 0);
        self.sections += 1;
        rounds::round(&mut *out, self.number)?;
        let mut section = SectionWriter::new(out, self.sections, last.is_some(), Options::default());
        let object = Backing::Object { key: last.unwrap_or_default(), offset: 0, may_write: true };
        let backing = self.file.clone().filter(|_| last.is_none()).map_or(object, Backing::File);
        section.change(&Change::Mappings(&[mapping(seen.size, backing)]))?;
        for (start, end) in seen.gone.iter() {
            self.digests[start as usize / PAGE..end as usize / PAGE].fill(0);
            page_streams.iter_mut().for_each(|page_streams| page_streams.forget(self.number, start, end));
            section.change(&Change::Gone { addr: start, len: end - start })?;
        }
        let (mut buffer, mut pages) = (vec![0; PART], 0);
        for (start, end) in seen.dirty.iter() {
            for at in (start..end).step_by(PART) {
                let bytes = &mut buffer[..PART.min((end - at) as usize)];
                read_pages(seen.file, bytes, at).map_err(StreamError::from)?;
                let first = at as usize / PAGE;
                for (from, to) in changed(bytes, &mut self.digests[first..], secret) {
                    let (addr, part) = (at + from as u64, &bytes[from..to]);
                    pages += (part.len() / PAGE) as u64;
                    match &mut page_streams {
                        Some(page_streams) => page_streams
                            .data(self.number, addr, Contents::Part(part), attend)
                            .map_err(StreamError::from)?,
                        None => section.change(&Change::Data { addr, bytes: Contents::Part(part) })?,
                    }
                }
            }
        }
        section.finish()?;
        Ok(pages)
    }

    /// The pages of frozen processes that differ from those that were sent.
    fn differing(&self, file: &File, pages: &Ranges, secret: &[u8]) -> io::Result<Ranges> {
        let part = |(start, end): (u64, u64)| {
            (start..end).step_by(PART).map(move |at| (at, end.min(at + PART as u64)))
        };
        let parts: Vec<(u64, u64)> = pages.iter().flat_map(part).collect();
        let next = AtomicUsize::new(0);
        let compare = || -> io::Result<Vec<(u64, u64)>> {
            let (mut buffer, mut found) = (vec![0; PART], Vec::new());
            while let Some(&(start, end)) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                let bytes = &mut buffer[..(end - start) as usize];
                read_pages(file, bytes, start)?;
                for (page, at) in bytes.as_chunks::<PAGE>().0.iter().zip((start..).step_by(PAGE)) {
                    if self.digests.get(at as usize / PAGE) != Some(&digest(page, secret)) {
                        found.push((at, at + PAGE as u64));
                    }
                }
            }
            Ok(found)
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MOST_THREADS);
        std::thread::scope(|scope| {
            let helpers: Vec<_> = (1..threads).map(|_| scope.spawn(compare)).collect();
            let mut found = compare()?;
            for helper in helpers {
                found.extend(helper.join().map_err(|_| io::Error::other("a thread has ended"))??);
            }
            Ok(found.into_iter().collect())
        })
    }
}

/// Reads whole pages. Bytes behind the file's end are zero.
fn read_pages(file: &File, mut bytes: &mut [u8], mut at: u64) -> io::Result<()> {
    while !bytes.is_empty()
        && let got @ 1.. = file.read_at(bytes, at)?
    {
        (bytes, at) = (&mut bytes[got..], at + got as u64);
    }
    bytes.fill(0);
    Ok(())
}

/// Notes the digests of pages. Returns the ranges whose pages have another digest than before.
fn changed(bytes: &[u8], digests: &mut [u64], secret: &[u8]) -> Vec<(usize, usize)> {
    let mut out: Vec<(usize, usize)> = Vec::new();
    for ((page, known), at) in bytes.as_chunks::<PAGE>().0.iter().zip(digests).zip((0..).step_by(PAGE)) {
        let now = digest(page, secret);
        if std::mem::replace(known, now) != now {
            match out.last_mut() {
                Some(last) if last.1 == at => last.1 += PAGE,
                _ => out.push((at, at + PAGE)),
            }
        }
    }
    out
}

/// The digest of a page, which is never 0.
fn digest(page: &[u8], secret: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_secret(secret, page).expect("as long as XXH3 wants it") | 1
}

/// A mapping that tells the target the length of the memory, and the name of its file or object.
fn mapping(size: u64, backing: Backing) -> Vma {
    Vma {
        start: 0,
        end: size.next_multiple_of(PAGE as u64),
        prot: (libc::PROT_READ | libc::PROT_WRITE) as u32,
        backing,
        shared: true,
        flags: VmaFlags::empty(),
        name: None,
        pkey: 0,
        page_shift: 12,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_with_another_digest_have_changed() {
        let (secret, mut digests) = ([7; 192], vec![0; 5]);
        let mut bytes = vec![1; 5 * PAGE];
        assert_eq!(changed(&bytes, &mut digests, &secret), [(0, 5 * PAGE)]);
        assert_eq!(changed(&bytes, &mut digests, &secret), []);
        (bytes[PAGE], bytes[2 * PAGE], bytes[5 * PAGE - 1]) = (2, 2, 2);
        assert_eq!(changed(&bytes, &mut digests, &secret), [(PAGE, 3 * PAGE), (4 * PAGE, 5 * PAGE)]);
    }

    #[test]
    fn frozen_pages_are_compared_with_those_that_were_sent() {
        let secret = [7; 192];
        let file = tempfile::tempfile().expect("a file");
        let size = 3 * PART + PAGE;
        file.write_all_at(&vec![5; size], 0).expect("written");
        let digests = vec![digest(&[5; PAGE], &secret); size / PAGE];
        let sent = Sent { number: 1, sections: 1, file: None, digests };
        let all: Ranges = [(0, size as u64)].into_iter().collect();
        assert!(sent.differing(&file, &all, &secret).expect("reads").is_empty());
        file.write_all_at(&[6], 2 * PART as u64 + 5).expect("written");
        file.write_all_at(&[6], size as u64 - 1).expect("written");
        let differing: Vec<(u64, u64)> =
            sent.differing(&file, &all, &secret).expect("reads").into_iter().collect();
        let page = |at: usize| (at as u64, (at + PAGE) as u64);
        assert_eq!(differing, [page(2 * PART), page(3 * PART)]);
    }
}
