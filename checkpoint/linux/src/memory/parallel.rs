//! Looks at a large address range with several threads.

use crate::sched;
use nix::errno::Errno;
use std::sync::atomic::{AtomicU64, Ordering};

/// Ranges from this length on are shared by several threads, bytes.
const SHARED_FROM: u64 = 128 << 20;
/// Largest number of threads. There are never more than CPUs.
const MOST_THREADS: usize = 4;
/// Length of a piece that one thread takes at a time, bytes, and the largest number of pieces.
const PIECE: u64 = 64 << 20;
const MOST_PIECES: u64 = 256;

/// Calls `look` for each piece of a range, and returns the results in rising order. A thread takes the next piece when
/// it has finished one, as it may not have its CPU all the time.
///
/// This is only for a process that stands still. A running process needs the other CPUs, and waiting for a thread there
/// takes longer than its help saves.
pub(crate) fn map_range<T: Send>(
    start: u64,
    end: u64,
    look: impl Fn(u64, u64) -> Result<T, Errno> + Sync,
) -> Result<Vec<T>, Errno> {
    if end.saturating_sub(start) < SHARED_FROM {
        return Ok(vec![look(start, end)?]);
    }
    // A huge range is mostly empty, and each piece costs a call: so the pieces are longer.
    let piece = ((end - start) / MOST_PIECES).max(PIECE).next_multiple_of(PIECE);
    let next = AtomicU64::new(start);
    let some = || -> Result<Vec<(u64, T)>, Errno> {
        let mut found = Vec::new();
        loop {
            let at = next.fetch_add(piece, Ordering::Relaxed);
            if at >= end {
                return Ok(found);
            }
            found.push((at, look(at, end.min(at + piece))?));
        }
    };
    let here = sched::current_cpu();
    let helper = || {
        // A new thread may stay for milliseconds on the CPU on which it was made, while other CPUs are idle.
        sched::leave(here);
        some()
    };
    let mut found = std::thread::scope(|scope| {
        let helpers: Vec<_> = (1..sched::cpus().min(MOST_THREADS)).map(|_| scope.spawn(helper)).collect();
        let mut found = some()?;
        for helper in helpers {
            found.extend(helper.join().map_err(|_| Errno::EIO)??);
        }
        Ok::<_, Errno>(found)
    })?;
    found.sort_unstable_by_key(|(at, _)| *at);
    Ok(found.into_iter().map(|(_, found)| found).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_whole_and_in_order() {
        const PAGE: u64 = 4096;
        for end in [PAGE, SHARED_FROM, SHARED_FROM + PIECE + PAGE, 1 << 46] {
            let pieces = map_range(PAGE, end, |start, end| Ok((start, end))).expect("looked at");
            assert!(
                pieces.len() as u64 <= MOST_PIECES + 1
                    && pieces.array_windows().all(|[one, next]| one.1 == next.0)
            );
            assert_eq!((pieces[0].0, pieces[pieces.len() - 1].1), (PAGE, end));
        }
        let failed = map_range(0, 1 << 30, |start, _| if start > 0 { Err(Errno::EPERM) } else { Ok(()) });
        assert_eq!(failed.map(|_| ()), Err(Errno::EPERM));
    }
}
