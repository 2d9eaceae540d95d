//! Lets several threads write the parts of one stream, which keep their order.

use linux::sched;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::sync::mpsc::{SyncSender, sync_channel};

/// Most threads that write at the same time.
const MOST_THREADS: usize = 4;

/// Writes that a part may be ahead of its turn, and the most bytes of each.
const AHEAD: usize = 64;

const LARGEST: usize = 64 << 10;

/// The writer of one part. It waits if the part is far ahead of its turn.
pub struct Part<A>(SyncSender<Piece<A>>);

enum Piece<A> {
    Bytes(Vec<u8>),
    Aside(A),
}

impl<A> Part<A> {
    /// Hands something on that is not for the stream, behind all that was written so far.
    pub fn put_aside(&self, aside: A) -> io::Result<()> {
        self.send(Piece::Aside(aside))
    }

    fn send(&self, piece: Piece<A>) -> io::Result<()> {
        Ok(self.0.send(piece).map_err(|_| io::ErrorKind::BrokenPipe)?)
    }
}

impl<A> Write for &Part<A> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(LARGEST)];
        self.send(Piece::Bytes(bytes.to_vec()))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Has `write` make a part of each item, and writes the parts to `out` in the order of the items. Returns the results in
/// that order. Parts behind one that has failed are written all the same. `take` gets what the parts put aside.
pub fn write_parts<T: Send, A: Send, R: Send>(
    out: &mut impl Write,
    items: Vec<T>,
    write: impl Fn(T, &Part<A>) -> R + Sync,
    mut take: impl FnMut(A) -> io::Result<()>,
) -> io::Result<Vec<R>> {
    let threads = sched::cpus().min(MOST_THREADS).min(items.len());
    let (parts, readers): (Vec<_>, Vec<_>) = items.iter().map(|_| sync_channel(AHEAD)).unzip();
    // Items are begun in their order, so the part whose turn it is never waits for a thread.
    let left = Mutex::new(items.into_iter().zip(parts).enumerate());
    let next = || left.lock().next();
    let here = sched::current_cpu();
    let work = |number: usize| -> Vec<(usize, R)> {
        // New threads may share one CPU for milliseconds: that on which they were made, or an idle one.
        match number {
            0 if threads > 1 => sched::stay(here),
            0 => {}
            _ => sched::leave(here),
        }
        std::iter::from_fn(next).map(|(at, (item, part))| (at, write(item, &Part(part)))).collect()
    };
    std::thread::scope(|scope| {
        // The readers are dropped on every way out, which lets threads end that wait for their turn.
        let readers = readers;
        let start = |number| {
            std::thread::Builder::new().name("last-look".into()).spawn_scoped(scope, move || work(number))
        };
        let workers = (0..threads).map(start).collect::<io::Result<Vec<_>>>()?;
        for part in readers {
            part.into_iter().try_for_each(|piece| match piece {
                Piece::Bytes(bytes) => out.write_all(&bytes),
                Piece::Aside(aside) => out.flush().and_then(|()| take(aside)),
            })?;
            out.flush()?;
        }
        let mut results = Vec::new();
        for worker in workers {
            results.extend(worker.join().map_err(|_| io::Error::other("a thread has ended"))?);
        }
        results.sort_by_key(|(at, _)| *at);
        Ok(results.into_iter().map(|(_, result)| result).collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part_of(number: u8) -> Vec<u8> {
        vec![number; usize::from(number % 3) * AHEAD * LARGEST + 1]
    }

    #[test]
    fn parts_keep_their_order_however_long_they_are() {
        let (mut out, mut aside) = (Vec::new(), Vec::new());
        let write = |number, mut part: &Part<u8>| {
            part.write_all(&part_of(number)).and(part.put_aside(number)).map(|()| number).expect("written")
        };
        let results = write_parts(&mut out, (0..7).collect(), write, |number| aside.write_all(&[number]));
        assert_eq!([results.expect("written"), aside], [[0, 1, 2, 3, 4, 5, 6]; 2]);
        assert!(out == (0..7).flat_map(part_of).collect::<Vec<u8>>());
    }

    #[test]
    fn a_stream_that_fails_leaves_no_thread_waiting() {
        let write = |number, mut part: &Part<()>| part.write_all(&part_of(number));
        assert!(write_parts(&mut &mut [0; 10][..], (0..7).collect(), write, Ok).is_err());
    }
}
