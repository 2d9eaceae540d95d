//! Reads the processes of jobs, each as seldom as will do. Most of them wait, or have ended since the last look at all of `/proc`.

use crate::node::processes::Stat;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How often a process is read that is not about to be placed, unless it is younger than that.
const SELDOM: Duration = Duration::from_millis(50);

/// How long a process whose first thread sleeps is taken to be busy in others.
const THREADS_START: Duration = Duration::from_millis(500);

/// The last that was read of each process.
#[derive(Default)]
pub struct Readings {
    /// The processes that live.
    pub found: BTreeMap<i32, Stat>,
    /// When each process was read first, and last.
    times: BTreeMap<i32, (Instant, Instant)>,
}

impl Readings {
    /// Whether a process has just been born, and has no node yet.
    pub fn has_news(&self, now: Instant, is_placed: impl Fn(i32) -> bool) -> bool {
        self.times.iter().any(|(&pid, &(first, _))| now < first + SELDOM && !is_placed(pid))
    }

    /// Reads those of these processes that are due, and forgets all others. `may_go`: whether one is still to be placed.
    pub fn renew<T>(
        &mut self,
        all: &BTreeMap<i32, T>,
        now: Instant,
        may_go: impl Fn(i32) -> bool,
        mut read: impl FnMut(i32) -> Option<Stat>,
    ) {
        self.times.retain(|pid, _| all.contains_key(pid));
        self.found.retain(|pid, _| all.contains_key(pid));
        for &pid in all.keys() {
            let is_due = self.times.get(&pid).is_none_or(|&(first, last)| {
                let is_busy = |stat: &Stat| {
                    may_go(pid)
                        && (stat.state != 'S'
                            || stat.threads > 1 && now < first + THREADS_START
                            || now < first + SELDOM)
                };
                self.found.get(&pid).is_some_and(|stat| is_busy(stat) || now >= last + SELDOM)
            });
            if is_due {
                self.times.entry(pid).or_insert((now, now)).1 = now;
                match read(pid) {
                    Some(stat) => self.found.insert(pid, stat),
                    None => self.found.remove(&pid),
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processes_that_may_go_soon_are_read_each_time() {
        let (runs, sleeps, placed, ended) = (1, 2, 3, 4);
        let all =
            BTreeMap::from([(runs, Some('R')), (sleeps, Some('S')), (placed, Some('R')), (ended, None)]);
        let (mut readings, begun) = (Readings::default(), Instant::now());
        let mut read_at = |ms| {
            let mut read = Vec::new();
            readings.renew(
                &all,
                begun + Duration::from_millis(ms),
                |pid| pid != placed,
                |pid| {
                    read.push(pid);
                    Some(Stat { pid, state: all[&pid]?, ..Stat::default() })
                },
            );
            read
        };
        assert_eq!(read_at(0), [runs, sleeps, placed, ended]);
        assert_eq!(read_at(4), [runs, sleeps]);
        assert_eq!(read_at(100), [runs, sleeps, placed]);
        assert_eq!(read_at(104), [runs]);
    }
}
