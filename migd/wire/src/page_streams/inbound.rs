//! The target's end of the page streams. One thread for each receives pages, and places them in the tasks
//! that are to become the processes.

use super::frame::{CONTENTS, Frame, Pages, Range, Reader, ToPlace, What};
use super::{PAGE, TlsStream};
use crate::shared_memory::Memory;
use checkpoint::restore::RestoreError;
use checkpoint::restore::missing::Missing;
use checkpoint::restore::prefill::{self, Shared as Prefill};
use machine::intake::Intake;
use machine::priority;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long mappings may take to be made when pages for them have come already.
const MAPPING_LIMIT: Duration = Duration::from_mins(1);

/// How many frames of one page stream are taken while mappings are made: 8 MiB.
const EARLY: usize = 32;

/// How many pages that have changed in parts are read and written back together.
const CHANGED_TOGETHER: usize = 16;

/// Where the pages of a process go.
#[derive(Clone)]
pub enum Place {
    /// Into a task that is to become the process.
    Ahead(Prefill),
    /// Into the process, which runs and misses them.
    Running(Arc<Missing>),
    /// Into memory that several processes share.
    Shared(Arc<Memory>),
    /// Nowhere: the process has ended while it was followed.
    Nowhere,
}

impl Place {
    fn data(&self, addr: u64, bytes: &[u8]) -> io::Result<()> {
        match self {
            // If the process is one of a family and has ended, its pages are not wanted any more.
            Place::Ahead(prefill) => match prefill::place(prefill, addr, bytes) {
                Err(_) if prefill.lock().has_ended() => Ok(()),
                placed => placed.map_err(told),
            },
            Place::Shared(memory) => memory.write(addr, bytes),
            Place::Nowhere => Ok(()),
            Place::Running(missing) => missing.place(addr, bytes).map_err(io::Error::from),
        }
    }

    /// Changes parts of pages that have come before.
    fn change(&self, range: &Range, came: &mut ToPlace<'_>) -> io::Result<()> {
        let prefill = match self {
            Place::Ahead(prefill) => prefill,
            Place::Shared(memory) => {
                let mut page = [0; PAGE];
                return (range.addr..).step_by(PAGE).take(range.pages as usize).try_for_each(|at| {
                    memory.read(at, &mut page)?;
                    came.change(&mut page)?;
                    memory.write(at, &page)
                });
            }
            // The process may have changed the pages itself.
            Place::Running(_) => return Err(io::ErrorKind::InvalidData.into()),
            Place::Nowhere => return came.skip_changes(range.pages),
        };
        let mut buffer = [0; CHANGED_TOGETHER * PAGE];
        let end = range.addr + range.len() as u64;
        for at in (range.addr..end).step_by(buffer.len()) {
            let length = buffer.len().min((end - at) as usize);
            let pages = &mut buffer[..length];
            if let Err(error) = prefill::read(prefill, at, pages) {
                if !prefill.lock().has_ended() {
                    return Err(told(error));
                }
                came.skip_changes((length / PAGE) as u32)?;
                continue;
            }
            pages.as_chunks_mut::<PAGE>().0.iter_mut().try_for_each(|page| came.change(page))?;
            self.data(at, pages)?;
        }
        Ok(())
    }

    /// Places the pages that another process has at the same addresses. Where that process has no page, it has zeros.
    fn copy(&self, range: &Range, other: &Place, intake: &Intake) -> io::Result<()> {
        let (own, other) = match (self, other) {
            (Place::Nowhere, _) => return Ok(()),
            (Place::Ahead(own), Place::Ahead(other)) => (own, other),
            // The other process has ended here, while this one lives on.
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "a process that others are like has ended",
                ));
            }
        };
        let rest = prefill::keep_common(own, other, range.addr, range.addr + range.len() as u64);
        rest.into_iter().try_for_each(|(start, end)| self.copy_part(other, start, end, intake))
    }

    fn copy_part(&self, other: &Prefill, start: u64, end: u64, intake: &Intake) -> io::Result<()> {
        let mut buffer = vec![0; CONTENTS.min((end - start) as usize)];
        for at in (start..end).step_by(buffer.len()) {
            let length = buffer.len().min((end - at) as usize);
            let pages = &mut buffer[..length];
            intake.take(length as u64)?;
            if prefill::read(other, at, pages).is_ok() {
                self.data(at, pages)?;
                continue;
            }
            for (at, page) in (at..).step_by(PAGE).zip(pages.as_chunks_mut::<PAGE>().0) {
                match prefill::read(other, at, page) {
                    Ok(()) => self.data(at, page)?,
                    Err(RestoreError::Unfit(_)) => self.zero(at, PAGE as u64)?,
                    Err(error) => return Err(told(error)),
                }
            }
        }
        Ok(())
    }

    fn zero(&self, addr: u64, len: u64) -> io::Result<()> {
        match self {
            Place::Ahead(prefill) => prefill.lock().zero(addr, len).map_err(told),
            Place::Running(missing) => missing.zero(addr, len).map_err(io::Error::from),
            Place::Shared(memory) => memory.zero(addr, len),
            Place::Nowhere => Ok(()),
        }
    }

    /// Places the pages of a range, which is the next one in `came`.
    pub fn pages(&self, range: &Range, came: &mut ToPlace<'_>) -> io::Result<()> {
        match range.what {
            What::Zeros => self.zero(range.addr, range.len() as u64),
            What::Contents => self.data(range.addr, came.next(range.len())),
            What::Changed => self.change(range, came),
            // Only a round has pages of several processes.
            What::Common => Err(io::ErrorKind::InvalidData.into()),
            What::Like(place) => {
                let many = came.page(place).repeat((range.pages as usize).min(CONTENTS / PAGE));
                let end = range.addr + range.len() as u64;
                (range.addr..end).step_by(many.len()).try_for_each(|at| {
                    let length = many.len().min((end - at) as usize);
                    self.data(at, &many[..length])
                })
            }
        }
    }
}

fn told(error: RestoreError) -> io::Error {
    io::Error::other(error.to_string())
}

/// A frame that has come.
struct Came {
    pages: Pages,
    wire_bytes: u64,
}

#[derive(Default)]
struct State {
    /// By PIDs at home: the round to which the mappings of the process belong, and where its pages go.
    places: BTreeMap<i32, (u32, Place)>,
    /// How many page streams have told the end of each round.
    ends: BTreeMap<u32, usize>,
    sockets: Vec<TcpStream>,
    ended: Option<String>,
}

/// The page streams of one move that bring pages here.
#[derive(Default)]
pub struct Inbound {
    state: Mutex<State>,
    changed: Condvar,
    /// Bytes that have come for processes that run.
    late_bytes: Arc<AtomicU64>,
    /// Counts all memory of the move, also that which comes in other ways.
    pub intake: Intake,
}

impl Inbound {
    /// The number of bytes that have come for processes that run. It goes on counting.
    pub fn late_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.late_bytes)
    }

    /// Takes one more page stream, and places what comes by it.
    pub fn add(self: &Arc<Inbound>, page_stream: TlsStream) -> io::Result<()> {
        let socket = page_stream.socket()?;
        {
            let mut state = self.state.lock();
            if let Some(why) = &state.ended {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone()));
            }
            state.sockets.push(socket);
        }
        let inbound = Arc::clone(self);
        linux::threads::spawn("pages-in", move || {
            if let Err(error) = inbound.receive(page_stream) {
                tracing::debug!(%error, "a page stream has ended");
                inbound.end(&error.to_string());
            }
        })?;
        Ok(())
    }

    /// Lets the pages of a process come, as its mappings are those of this round.
    pub fn open(&self, pid: i32, round: u32, place: Place) {
        self.state.lock().places.insert(pid, (round, place));
        self.changed.notify_all();
    }

    /// Lets go of shared memory, whose pages have all come. It is freed when its processes are done with it.
    pub fn close_shared(&self) {
        self.state.lock().places.retain(|_, (_, place)| !matches!(place, Place::Shared(_)));
    }

    /// Whether so many page streams have placed all pages of a round.
    pub fn is_through(&self, round: u32, page_streams: usize) -> io::Result<bool> {
        let state = self.state.lock();
        match &state.ended {
            _ if state.ends.get(&round).is_some_and(|&ends| ends >= page_streams) => Ok(true),
            Some(why) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone())),
            None => Ok(false),
        }
    }

    /// Waits until all pages of a round have been placed.
    pub fn await_end(&self, round: u32, page_streams: usize, limit: Duration) -> io::Result<()> {
        let deadline = Instant::now() + limit;
        while !self.is_through(round, page_streams)? {
            if Instant::now() >= deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the pages of a round do not come"));
            }
            let mut state = self.state.lock();
            if state.ended.is_none() && state.ends.get(&round).is_none_or(|&ends| ends < page_streams) {
                self.changed.wait_for(&mut state, Duration::from_millis(20));
            }
        }
        Ok(())
    }

    /// Ends the page streams: nothing is placed any more.
    pub fn end(&self, why: &str) {
        let mut state = self.state.lock();
        state.ended.get_or_insert_with(|| why.to_string());
        state.places.clear();
        for socket in state.sockets.drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        drop(state);
        self.changed.notify_all();
    }

    fn receive(&self, mut page_stream: TlsStream) -> io::Result<()> {
        let mut reader = Reader::new()?;
        let mut early: VecDeque<Came> = VecDeque::new();
        let mut behind = false;
        while let Some(frame) = reader.next(&mut page_stream)? {
            if frame == Frame::Pages {
                let wire_bytes = std::mem::take(&mut reader.wire_bytes);
                early.push_back(Came { pages: std::mem::take(&mut reader.pages), wire_bytes });
            }
            // While mappings are being made, frames for them are taken all the same, and placed later. A
            // round ends when all of it has been placed.
            while let Some(came) = early.front()
                && (frame != Frame::Pages || early.len() > EARLY || self.has_place(&came.pages))
            {
                let is_late = self.place(came)?;
                if is_late && !behind {
                    // The process runs, and must not wait for a CPU because of pages that it may not need.
                    priority::step_back();
                    behind = true;
                }
                // The frame's buffers are used again.
                reader.pages = early.pop_front().map(|came| came.pages).unwrap_or_default();
            }
            if let Frame::End(round) = frame {
                *self.state.lock().ends.entry(round).or_default() += 1;
                self.changed.notify_all();
            }
        }
        Ok(())
    }

    /// Whether the first of these pages need not wait for its mapping.
    fn has_place(&self, pages: &Pages) -> bool {
        let state = self.state.lock();
        let open = pages.ranges.first().and_then(|range| state.places.get(&range.pid));
        open.is_some_and(|(open, _)| *open >= pages.round)
    }

    /// Places the pages of a frame. Returns whether they are of a process that runs.
    fn place(&self, Came { pages, wire_bytes }: &Came) -> io::Result<bool> {
        let (mut contents, mut is_late) = (pages.to_place(), false);
        for range in &pages.ranges {
            let place = self.place_of(range.pid, pages.round)?;
            if matches!(place, Place::Running(_)) && !is_late {
                // The bytes are counted before they are placed: whoever has all pages asks for the sum.
                self.late_bytes.fetch_add(*wire_bytes, Ordering::Relaxed);
                is_late = true;
            }
            match range.what {
                What::Common => {
                    place.copy(range, &self.place_of(contents.other()?, pages.round)?, &self.intake)?
                }
                What::Contents | What::Like(_) if !is_late => {
                    self.intake.take(range.len() as u64)?;
                    place.pages(range, &mut contents)?;
                }
                _ => place.pages(range, &mut contents)?,
            }
        }
        Ok(is_late)
    }

    /// Where the pages of a process go. Waits until the mappings of the process are those of the pages' round.
    fn place_of(&self, pid: i32, round: u32) -> io::Result<Place> {
        let mut state = self.state.lock();
        let is_late = |state: &mut State| {
            state.ended.is_none() && state.places.get(&pid).is_none_or(|(open, _)| *open < round)
        };
        self.changed.wait_while_for(&mut state, is_late, MAPPING_LIMIT);
        let place = state.places.get(&pid).filter(|(open, _)| *open >= round);
        match (&state.ended, place) {
            (None, Some((_, place))) => Ok(place.clone()),
            (Some(why), _) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone())),
            (None, None) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "pages of a process without mappings"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page_streams::outbound::{Outbound, Pace};
    use crate::page_streams::tls::tests::pair;
    use checkpoint::live::Contents;

    #[test]
    fn pages_wait_for_mappings_and_an_end_ends_all() {
        let (dialled, accepted) = pair();
        let inbound = Arc::<Inbound>::default();
        inbound.add(accepted).expect("a thread");
        let mut outbound = Outbound::start(vec![dialled], Pace::new(0)).expect("threads");
        let mut attend = || Ok(());
        outbound.data(7, 0x1000, Contents::Part(&[1; 8192]), &mut attend).expect("taken");
        assert_eq!(outbound.end_round(&mut attend).expect("ends"), 1);
        std::thread::sleep(Duration::from_millis(50));
        assert!(!inbound.is_through(1, 1).expect("goes on"), "its mappings are not there");
        // The process has no mapping, so there is no place for the pages.
        inbound.open(7, 1, Place::Ahead(Prefill::default()));
        let ended = inbound.await_end(1, 1, Duration::from_secs(10));
        assert_eq!(ended.expect_err("it cannot be placed").kind(), io::ErrorKind::ConnectionAborted);
        let deadline = Instant::now() + Duration::from_secs(10);
        while outbound.data(7, 0x1000, Contents::Part(&vec![1; 1 << 20]), &mut attend).is_ok() {
            assert!(Instant::now() < deadline, "the source hears of it");
        }
    }

    #[test]
    fn rounds_without_pages_end_too() {
        let (dialled, accepted) = pair();
        let inbound = Arc::<Inbound>::default();
        inbound.add(accepted).expect("a thread");
        let mut outbound = Outbound::start(vec![dialled], Pace::new(0)).expect("threads");
        for round in 1..4 {
            assert_eq!(outbound.end_round(&mut || Ok(())).expect("ends"), round);
            inbound.await_end(round, 1, Duration::from_secs(10)).expect("comes");
        }
    }
}
