//! Decides how hard a page stream compresses its frames.
//!
//! The time of a write tells little about the link: the kernel takes a frame at once if the one before has left
//! during compression, however slow the link is. But as long as data wait in the kernel's buffer the link is busy,
//! and the bytes that leave meanwhile are its speed.
//!
//! On a fast link the CPU may be the limit, at either end. Compression would then slow the move down. TCP tells the
//! two cases apart: it measures how fast data arrive, a round trip at a time. If that is much faster than all page streams
//! send, the link is not the limit.
//!
//! | what is sent | when |
//! |---|---|
//! | the page as it is | compressing would cost more CPU time at both ends than the link needs for the bytes saved |
//! | compressed by zstd | the link has enough to send meanwhile |
//! | compressed by LZ4, in half the time | the link would wait for zstd |
//! | only changed bytes (`migd/wire/src/page_streams/delta.rs`) | the target has an older version of the page, and the link is slow. A digest of the whole page proves the result |
//!
//! Without pre-copy, as for a placed program, the pages follow the state on the link itself. Each piece of 256 KiB is
//! compressed by zstd if more than one piece has not reached the target yet.

use super::frame::{CONTENTS, Codec};
use checkpoint::image::stream::judge::{Judge, Verdict};
use lz4::block::CompressionMode;
use nix::time::{ClockId, clock_gettime};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Compression levels of zstd(1), from the fastest; on a slow link there is time for better ones. Below the
/// first is LZ4: the levels that zstd(1) calls fast save little time.
const LEVELS: [i32; 7] = [1, 3, 5, 7, 9, 12, 15];

/// A setting of LZ4 that is a tenth faster than its default, for a hundredth more bytes (heaps of `sqlite3`
/// and `python3`).
const LZ4: CompressionMode = CompressionMode::FAST(4);

/// How many frames are needed to judge a level: the kernel lets several pass at once, then none for a while.
const JUDGED: u32 = 8;

/// Where compression did not pay, trying it again takes no more than one part in so many of the time.
const TRYING: u32 = 20;

/// A factor from the cost of compression here to that at both ends: decompression takes a quarter to a half
/// of the time.
const TO_BOTH: (u32, u32) = (3, 2);

/// If a page stream delivers so many times what all of them send, they do not wait for the link.
const FASTER: f64 = 1.5;

/// The weight that earlier frames keep when a new one comes.
const KEPT: f64 = 0.9;

/// How many measurements are needed to tell what a page stream delivers.
const MEASURED: usize = 16;

/// Bytes that have left by all page streams of a move, which share the link.
///
/// A page stream that heeds only itself finds the link fast as soon as another one compresses. It then stops
/// compressing and sends as much as it can: the link is full, and the CPU has nothing to do.
#[derive(Debug)]
pub struct Traffic {
    page_streams: u64,
    bytes: AtomicU64,
}

impl Traffic {
    /// The traffic of so many page streams, which have sent nothing yet.
    pub fn of(page_streams: usize) -> Arc<Traffic> {
        Arc::new(Traffic { page_streams: page_streams.max(1) as u64, bytes: AtomicU64::new(0) })
    }
}

/// The speed of the link, by the bytes that have left and by what TCP has measured.
#[derive(Default)]
struct Link {
    /// Bytes that have left, and the seconds that it took, while there was always something to send. Older
    /// figures weigh less.
    left: (f64, f64),
    /// The latest measurements of what the page stream delivers, bytes a second, the last one at the end.
    delivered: VecDeque<f64>,
}

impl Link {
    /// Notes how much has left by all page streams. Returns the part of the time in which they waited for the link.
    fn waited(&mut self, bytes: u64, took: Duration, delivered: Option<f64>) -> f64 {
        self.left = (self.left.0 * KEPT + bytes as f64, self.left.1 * KEPT + took.as_secs_f64());
        self.delivered.extend(delivered);
        self.delivered.drain(..self.delivered.len().saturating_sub(MEASURED));
        let mut rates: Vec<f64> = self.delivered.iter().copied().collect();
        rates.sort_by(f64::total_cmp);
        let leaves = self.left.0 / self.left.1;
        // Traffic shapers let bursts pass, which look like a fast link. So most measurements must say that
        // the link is fast.
        match rates.get(rates.len() / 2) {
            Some(&delivers) if rates.len() == MEASURED && delivers > leaves * FASTER => leaves / delivers,
            _ => 1.0,
        }
    }
}

/// Experience with the level, from the last frames.
#[derive(Default)]
struct Seen {
    frames: u32,
    /// Frames during which the link had something to do all the time.
    busy: u32,
    coding: Duration,
    all: Duration,
}

/// Compresses frames where that takes less time than to send the bytes that it saves. Compresses better while
/// there is time for it.
pub struct Compressor {
    /// Judges whether zstd pays at its level.
    zstd: Judge,
    /// Judges whether LZ4 pays.
    lz4: Judge,
    compressor: zstd::bulk::Compressor<'static>,
    buffer: Vec<u8>,
    level: usize,
    /// How long zstd took for the last frame, if zstd compressed it.
    coded: Option<Duration>,
    /// Experience from the last frames that zstd compressed.
    seen: Seen,
    /// When the last frame had been written, and how many bytes waited for the link then.
    last: (Instant, usize),
    /// The last frame was held back by a limit.
    held: bool,
    link: Link,
    traffic: Arc<Traffic>,
    /// The bytes that `traffic` had when the last frame was written.
    all: u64,
    /// When a codec that did not pay may be tried again.
    next_try: Instant,
    clocks: Clocks,
}

/// The time, and the CPU time that the calling thread has used.
#[derive(Clone, Copy)]
struct Clocks {
    now: fn() -> Instant,
    cpu_time: fn() -> io::Result<Duration>,
}

impl Compressor {
    pub fn new(traffic: Arc<Traffic>) -> io::Result<Compressor> {
        let cpu_time = || Ok(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?.into());
        Compressor::with(traffic, Clocks { now: Instant::now, cpu_time })
    }

    fn with(traffic: Arc<Traffic>, clocks: Clocks) -> io::Result<Compressor> {
        let compressor = zstd::bulk::Compressor::new(LEVELS[0])?;
        // A frame that does not become smaller is sent as it is.
        let bound = zstd::zstd_safe::compress_bound(CONTENTS).max(lz4::block::compress_bound(CONTENTS)?);
        let last = ((clocks.now)(), 0);
        Ok(Compressor {
            zstd: Judge::default(),
            lz4: Judge::default(),
            compressor,
            buffer: vec![0; bound],
            level: 0,
            coded: None,
            seen: Seen::default(),
            last,
            held: false,
            link: Link::default(),
            all: traffic.bytes.load(Ordering::Relaxed),
            traffic,
            next_try: last.0,
            clocks,
        })
    }

    /// Compresses the contents of a frame. `None`: they are to be sent as they are. `unsent`: how many bytes
    /// wait for the link.
    pub fn compress(&mut self, contents: &[u8], unsent: usize) -> io::Result<Option<(Codec, &[u8])>> {
        self.coded = None;
        if contents.is_empty() {
            return Ok(None);
        }
        // If the link runs dry meanwhile, it waits for this thread: then the quick codec will do.
        let has_time = self.held || unsent > self.zstd.written_while_coding(contents.len());
        let codec = match has_time && self.is_for(Codec::Zstd) {
            true => Codec::Zstd,
            false if self.is_for(Codec::Lz4) => Codec::Lz4,
            false => return Ok(None),
        };
        // A trial compresses the whole frame too: a short piece takes several times as long for each byte.
        let Clocks { now, cpu_time: own_cpu_time } = self.clocks;
        let (begun, cpu_time) = (now(), own_cpu_time()?);
        let length = match codec {
            Codec::Zstd => self.compressor.compress_to_buffer(contents, self.buffer.as_mut_slice())?,
            Codec::Lz4 => lz4::block::compress_to_buffer(contents, Some(LZ4), false, &mut self.buffer)?,
        };
        // Only CPU time counts. Where others have the CPU meanwhile, frames that are sent as they are go no
        // faster either.
        let cpu_time = own_cpu_time()?.saturating_sub(cpu_time) * TO_BOTH.0 / TO_BOTH.1;
        let took = now() - begun;
        let judge = self.judge(codec);
        let tries = judge.verdict() == Verdict::Sample;
        judge.coded(contents.len(), length, cpu_time);
        if tries {
            self.next_try = now() + took * TRYING;
        }
        self.coded = (codec == Codec::Zstd).then_some(took);
        Ok((length < contents.len() - contents.len() / 20).then(|| (codec, &self.buffer[..length])))
    }

    fn judge(&mut self, codec: Codec) -> &mut Judge {
        match codec {
            Codec::Zstd => &mut self.zstd,
            Codec::Lz4 => &mut self.lz4,
        }
    }

    /// Whether a codec is to have the next frame: it pays, or it is to be found out whether it does.
    fn is_for(&mut self, codec: Codec) -> bool {
        let may_try = (self.clocks.now)() >= self.next_try;
        let judge = self.judge(codec);
        let is_for = match judge.verdict() {
            Verdict::Compress => true,
            Verdict::Sample => may_try,
            Verdict::Plain => false,
        };
        if !is_for {
            judge.left_plain();
        }
        is_for
    }

    /// How much the link takes of this page stream, bytes a second, if that is known.
    pub fn link_per_sec(&self) -> Option<f64> {
        self.zstd.written_per_sec()
    }

    /// Notes that a frame has been written. `held`: how long a limit has held it back. `unsent`: how many
    /// bytes waited for the link before it, and wait after it. `delivered`: how much the link takes according
    /// to TCP, bytes a second.
    pub fn wrote(&mut self, bytes: usize, held: Duration, unsent: [usize; 2], delivered: Option<f64>) {
        self.held = !held.is_zero();
        let now = (self.clocks.now)();
        let [before, after] = unsent;
        let (since, waited) = std::mem::replace(&mut self.last, (now, after));
        let took = now - since;
        let left = (waited + bytes).saturating_sub(after) as u64;
        let all = self.traffic.bytes.fetch_add(left, Ordering::Relaxed) + left;
        let by_all = all - std::mem::replace(&mut self.all, all);
        // The link had something to do all the time.
        let mut link_is_busy = before > 0 && after > 0;
        if link_is_busy || self.held {
            let share = (by_all / self.traffic.page_streams) as usize;
            let waited = if self.held { 1.0 } else { self.link.waited(by_all, took, delivered) };
            self.zstd.wrote(share, took.mul_f64(waited));
            self.lz4.wrote(share, took.mul_f64(waited));
            link_is_busy &= waited == 1.0;
        }
        if let Some(coded) = self.coded {
            self.seen.frames += 1;
            self.seen.busy += u32::from(link_is_busy || self.held);
            self.seen.coding += coded;
            self.seen.all += took;
            if self.seen.frames == JUDGED {
                self.judge_level();
            }
        }
    }

    fn judge_level(&mut self) {
        let Seen { busy, coding, all, .. } = std::mem::take(&mut self.seen);
        let link_is_busy = busy * 2 > JUDGED;
        let level = match link_is_busy {
            true if coding * 4 < all => (self.level + 1).min(LEVELS.len() - 1),
            true if coding * 2 < all => self.level,
            // The link waits for this thread, or nearly does.
            _ => self.level.saturating_sub(1),
        };
        if level != self.level && self.compressor.set_compression_level(LEVELS[level]).is_ok() {
            self.level = level;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// The time for compressing a frame, at 300 MB/s.
    const CODING: Duration = Duration::from_micros(CONTENTS as u64 / 300);

    thread_local! {
        /// The beginning of a test's own time, and how much of it has passed.
        static TIME: (Instant, Cell<Duration>) = (Instant::now(), Cell::default());
    }

    /// Lets a test's time pass, and returns all that has passed.
    fn pass(time: Duration) -> Duration {
        TIME.with(|(_, passed)| {
            passed.set(passed.get() + time);
            passed.get()
        })
    }

    fn now() -> Instant {
        TIME.with(|(begun, _)| *begun) + pass(Duration::from_micros(1))
    }

    /// The CPU time is read before and after a frame is compressed.
    fn compressor() -> Compressor {
        Compressor::with(Traffic::of(1), Clocks { now, cpu_time: || Ok(pass(CODING / 2) * 2) }).expect("zstd")
    }

    /// Sends text over a link that takes so many bytes a millisecond. `delivered`: what TCP has measured,
    /// bytes a second, which may be another figure. Returns which part of the last 50 frames was compressed.
    fn compressed(bytes_per_ms: usize, delivered: Option<f64>) -> f64 {
        let text: Vec<u8> =
            (0..).flat_map(|n: u32| format!("{n} and so on\n").into_bytes()).take(CONTENTS).collect();
        let mut compressor = compressor();
        let (mut count, mut unsent) = (0, 0);
        for sent in 0..50 + MEASURED * 2 {
            let begun = now();
            let length = compressor.compress(&text, unsent).expect("compressed").map(|(_, sent)| sent.len());
            count += u32::from(length.is_some() && sent >= MEASURED * 2);
            let length = length.unwrap_or(CONTENTS);
            let leaves = |since: Instant| (now() - since).as_micros() as usize * bytes_per_ms / 1000;
            let before = usize::saturating_sub(unsent, leaves(begun));
            let writing = now();
            let mut after = before + length;
            while after > CONTENTS {
                pass(Duration::from_micros(100));
                after = (before + length).saturating_sub(leaves(writing));
            }
            compressor.wrote(length, Duration::ZERO, [before, after], delivered);
            unsent = after;
        }
        f64::from(count) / 50.0
    }

    #[test]
    fn a_slow_link_gets_less_although_no_write_has_to_wait() {
        assert!(compressed(12_500, None) > 0.5);
        assert!(compressed(12_500, Some(12.5e6)) > 0.5);
        assert_eq!(compressed(usize::MAX >> 40, None), 0.0);
    }

    #[test]
    fn where_all_wait_for_the_cpu_the_link_is_not_taken_for_slow() {
        assert!(compressed(100_000, Some(3e9)) < 0.2);
    }

    #[test]
    fn what_a_limit_holds_back_gets_less_too() {
        let mut compressor = compressor();
        let text = b"and so on\n".repeat(CONTENTS / 10);
        let mut sent = |_| {
            let length =
                compressor.compress(&text, 0).expect("compressed").map_or(text.len(), |(_, sent)| sent.len());
            let held = Duration::from_millis(5);
            pass(held);
            compressor.wrote(length, held, [0, 0], Some(1e9));
            length
        };
        assert!((0..20).map(&mut sent).sum::<usize>() < 5 * CONTENTS);
    }
}
