//! Writes that are answered before home has made them.
//!
//! Home makes them in their order, and before anything that is sent later. It says with each reply how much [`Room`] there is. If a
//! write fails all the same, all later ones wait for home, which refuses them (`server/lost_data.rs`).
//!
//! A lost host takes these writes along. So none is answered early while home lacks one that is older than the *write lag*.

use crate::proto::{Room, Written};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Most bytes that may be on their way.
const MOST: usize = 3 << 20;
/// The bytes for which a write counts beside its own.
const OVERHEAD: usize = 128;
/// The write lag, unless home names another one.
pub const WRITE_LAG: Duration = Duration::from_secs(1);
/// How long the room in a pipe counts. A program that writes less often hardly waits for home, and gets its `SIGPIPE` with the
/// first write after the reader's end.
const PIPE_ROOM_LASTS: Duration = Duration::from_millis(5);

/// A write that home has not confirmed.
pub struct Write {
    pub unique: u64,
    pub node: u64,
    pub handle: u64,
    pub size: u32,
    pub at: Instant,
}

/// A file that is open for writing.
struct Target {
    room: Room,
    told: Instant,
    under_way: u32,
    /// A reply with room may still be on its way.
    has_no_reader: bool,
}

#[derive(Default)]
struct State {
    lag: Option<Duration>,
    writes: VecDeque<Write>,
    bytes: usize,
    targets: HashMap<u64, Target>,
    has_failed: bool,
    /// Only writes to pipes are answered early.
    spares_files: bool,
    is_suspended: bool,
}

impl State {
    fn tell(&mut self, handle: u64, room: Room) {
        self.targets.entry(handle).and_modify(|target| (target.room, target.told) = (room, Instant::now()));
    }
}

#[derive(Default)]
pub struct WriteBehind(Mutex<State>);

impl WriteBehind {
    pub fn set_lag(&self, most: Duration) {
        self.0.lock().lag = Some(most);
    }

    pub fn spare_files(&self) {
        self.0.lock().spares_files = true;
    }

    /// Returns whether home has made all writes.
    pub fn suspend(&self, is_suspended: bool) -> bool {
        let mut state = self.0.lock();
        state.is_suspended = is_suspended;
        state.writes.is_empty()
    }

    pub fn open(&self, handle: u64, room: Room) {
        let target = Target { room, told: Instant::now(), under_way: 0, has_no_reader: false };
        self.0.lock().targets.entry(handle).or_insert(target);
    }

    pub fn close(&self, handle: u64) {
        self.0.lock().targets.remove(&handle);
    }

    /// Counts a write as under way, if it may be answered now. Returns whether a reader at home may be waiting for it.
    pub fn begin(&self, write: Write) -> Option<bool> {
        let state = &mut *self.0.lock();
        let oldest = state.writes.front().map_or(Duration::ZERO, |oldest| write.at - oldest.at);
        let bytes = state.bytes + OVERHEAD + write.size as usize;
        (!state.has_failed
            && !state.is_suspended
            && bytes <= MOST + 4 * OVERHEAD
            && oldest < state.lag.unwrap_or(WRITE_LAG))
        .then_some(())?;
        let target = state.targets.get_mut(&write.handle).filter(|target| !target.has_no_reader)?;
        let is_awaited = match target.room {
            Room::Disk if !state.spares_files => false,
            Room::Pipe(room)
                if target.under_way + write.size <= room && write.at - target.told < PIPE_ROOM_LASTS =>
            {
                target.under_way == 0
            }
            Room::Disk | Room::Pipe(_) | Room::None => return None,
        };
        target.under_way += write.size;
        state.bytes = bytes;
        state.writes.push_back(write);
        Some(is_awaited)
    }

    /// Takes home's reply, if it is to such a write, and returns the node. `written` is `None` after a failure.
    pub fn confirm(&self, unique: u64, written: Option<Written>) -> Option<u64> {
        let state = &mut *self.0.lock();
        let write = state.writes.remove(state.writes.iter().position(|write| write.unique == unique)?)?;
        state.bytes -= OVERHEAD + write.size as usize;
        state.has_failed |= written.is_none();
        state
            .targets
            .entry(write.handle)
            .and_modify(|it| it.under_way = it.under_way.saturating_sub(write.size));
        state.tell(write.handle, written.unwrap_or_default().room);
        Some(write.node)
    }

    /// Notes the room that home has told with the reply to an ordinary write.
    pub fn tell(&self, handle: u64, room: Room) {
        self.0.lock().tell(handle, room);
    }

    pub fn has_no_reader(&self, pipe: u64) {
        self.0.lock().targets.entry(pipe).and_modify(|target| target.has_no_reader = true);
    }

    pub fn has_failed(&self) -> bool {
        self.0.lock().has_failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(all: &WriteBehind, unique: u64, size: u32, at: Instant) -> Option<bool> {
        all.begin(Write { unique, node: 7, handle: 5, size, at })
    }

    fn done(room: Room) -> Option<Written> {
        Some(Written { room, ..Written::default() })
    }

    #[test]
    fn the_oldest_write_that_home_lacks_ends_early_answers() {
        let (all, start) = (WriteBehind::default(), Instant::now());
        all.open(5, Room::Disk);
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!([0, 999, 1000].map(|ms| begin(&all, ms, 10, at(ms))), [Some(false), Some(false), None]);
        assert_eq!(all.confirm(0, done(Room::Disk)), Some(7));
        assert_eq!(begin(&all, 1, 10, at(1000)), Some(false));
        all.set_lag(Duration::ZERO);
        assert_eq!(begin(&all, 2, 10, at(1000)), None);
    }

    #[test]
    fn a_write_needs_room_and_none_follows_a_failure() {
        let (all, now) = (WriteBehind::default(), Instant::now());
        all.open(5, Room::None);
        assert_eq!(begin(&all, 1, 1, now), None);
        all.tell(5, Room::Pipe(10));
        assert_eq!(
            [6, 4, 1].map(|size| begin(&all, size.into(), size, now)),
            [Some(true), Some(false), None]
        );
        all.confirm(6, done(Room::None));
        all.confirm(4, done(Room::Disk));
        assert_eq!(
            [7, 8, 9, 10].map(|unique| begin(&all, unique, 1 << 20, now).is_some()),
            [true, true, true, false]
        );
        all.confirm(7, None);
        all.confirm(8, done(Room::Disk));
        assert_eq!((begin(&all, 11, 1, now), all.has_failed()), (None, true));
    }
}
