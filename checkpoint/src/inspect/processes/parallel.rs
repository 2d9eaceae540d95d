//! Reads many files of `/proc`, or many sockets, at the same time, as the kernel takes most of the time for each.

use linux::sched;
use std::sync::OnceLock;

/// With fewer items, starting threads costs more than it saves: items of a few files each, and whole processes.
const MANY: usize = 16;
const MANY_PROCESSES: usize = 4;
/// Most threads that are used.
const THREADS: usize = 8;

/// Results of `look` for each item, in their order. Several threads look at many items.
pub fn over<I: Copy + Sync, T: Send>(items: &[I], look: impl Fn(I) -> T + Sync) -> Vec<T> {
    from(MANY, items, look)
}

/// Like [`over`], for looks at all of a process.
pub fn over_processes<I: Copy + Sync, T: Send>(items: &[I], look: impl Fn(I) -> T + Sync) -> Vec<T> {
    from(MANY_PROCESSES, items, look)
}

fn from<I: Copy + Sync, T: Send>(many: usize, items: &[I], look: impl Fn(I) -> T + Sync) -> Vec<T> {
    let threads = if items.len() < many { 1 } else { at_most().min(items.len() / 2) };
    if threads < 2 {
        return items.iter().map(|&item| look(item)).collect();
    }
    std::thread::scope(|scope| {
        let look = &look;
        let of_part = |part: &[I]| part.iter().map(|&item| look(item)).collect::<Vec<T>>();
        let mut parts = items.chunks(items.len().div_ceil(threads));
        // This thread does a part too.
        let first = parts.next().unwrap_or_default();
        let here = sched::current_cpu();
        let elsewhere = move |part| {
            // A new thread may stay for milliseconds on the CPU on which it was made.
            sched::leave(here);
            of_part(part)
        };
        let others: Vec<_> = parts.map(|part| scope.spawn(move || elsewhere(part))).collect();
        let mut all = of_part(first);
        all.extend(others.into_iter().flat_map(|part| part.join().expect("who looks does not panic")));
        all
    })
}

/// Number of threads that pay off. It is determined once, as the quota of a control group is looked up in files.
fn at_most() -> usize {
    static FOUND: OnceLock<usize> = OnceLock::new();
    *FOUND.get_or_init(|| std::thread::available_parallelism().map_or(1, |n| n.get().min(THREADS)))
}

#[cfg(test)]
mod tests {
    use super::over;

    #[test]
    fn the_order_stays() {
        let numbers: Vec<i32> = (1..1000).collect();
        assert_eq!(over(&numbers, |n| n * 2), (2..2000).step_by(2).collect::<Vec<i32>>());
        assert!(over(&[], |n: i32| n).is_empty());
        assert_eq!(over(&[1], |n: i32| n), [1]);
    }
}
