//! The header of a generation, which is written again and again. It tells a reader whether entries are missing, and when the
//! writer was last alive.

use nix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub(super) const LENGTH: usize = 32;
/// How often a writer shows that it lives, and puts new entries on the disk.
pub(super) const BEAT: Duration = Duration::from_secs(1);
/// A writer without new entries goes to the disk at so many beats.
pub(super) const BEATS_FOR_SYNC: u32 = 5;

/// Unix time in ns, on the clock that the kernel gives to files.
pub fn now() -> i64 {
    clock_gettime(ClockId::CLOCK_REALTIME_COARSE).map_or(0, |now| Duration::from(now).as_nanos() as i64)
}

/// The header as it was found. Times are those of [`now`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Header {
    /// The generation's length, and when it got that.
    pub length: u64,
    pub flushed: i64,
    /// The last sign of life.
    pub beat: i64,
    /// All entries before this time are on the disk.
    pub synced: i64,
}

impl Header {
    pub fn parse(bytes: &[u8]) -> Header {
        let word = |at: usize| i64::from_le_bytes(std::array::from_fn(|byte| bytes[at * 8 + byte]));
        Header { length: word(0) as u64, flushed: word(1), beat: word(2), synced: word(3) }
    }
}

/// The file of a generation that is being written.
pub(super) struct Live {
    pub file: File,
    /// The header's offset.
    at: u64,
    has_news: AtomicBool,
    /// The generation has got its last entry, or was discarded.
    pub is_over: AtomicBool,
}

impl Live {
    pub fn new(file: File, at: u64) -> Arc<Live> {
        Arc::new(Live { file, at, has_news: AtomicBool::new(true), is_over: AtomicBool::new(false) })
    }

    pub fn set_length(&self, length: u64) -> io::Result<()> {
        self.has_news.store(true, SeqCst);
        self.write(0, [length as i64, now()])
    }

    fn write(&self, offset: u64, words: [i64; 2]) -> io::Result<()> {
        self.file.write_all_at(words.map(i64::to_le_bytes).as_flattened(), self.at + offset)
    }

    /// Beats until the generation is over. A beat that fails only makes a reader more careful.
    pub fn beat(live: &Weak<Live>) {
        let mut synced = 0;
        for count in 0.. {
            let Some(live) = live.upgrade() else { return };
            let (begun, is_over) = (now(), live.is_over.load(SeqCst));
            if !is_over {
                let _ = live.write(16, [begun, synced]);
            }
            let is_due = live.has_news.swap(false, SeqCst) || count % BEATS_FOR_SYNC == 0;
            if is_due && live.file.sync_data().is_ok() {
                synced = begun;
            }
            if is_over {
                return;
            }
            drop(live);
            std::thread::sleep(BEAT);
        }
    }
}
