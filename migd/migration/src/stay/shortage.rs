//! Finds out whether the kernel has killed a guest for lack of memory, before home hears of any consequence.
//!
//! The kernel kills the largest process, which in a script or a build is seldom the first one. Its parent takes that for a
//! failure and goes on. A job that can start again must not show anything of that, so each message to home is checked first.
//!
//! The kernel only counts its kills, for each control group, and does so before the victim gets its signal
//! (`__oom_kill_process` in mm/oom_kill.c). So a job is hit if the count has risen and one of its processes has ended.

use super::Stay;
use checkpoint::inspect::tree;
use checkpoint::tracee::goes_on;
use linux::proc::status::Stat;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::time::Duration;

/// The field of `/proc/PID/stat` that grows whenever the process has waited for a child (`cminflt`).
const FAULTS_OF_CHILDREN: usize = 11;

/// A job whose processes cannot be counted in this time is taken for hit.
const CENSUS_LIMIT: Duration = Duration::from_secs(3);

/// The kernel's count of kills in the control groups of a guest.
struct Counter {
    /// The text of `/proc/PID/cgroup`.
    groups: String,
    file: File,
}

impl Counter {
    fn of(groups: String) -> Option<Counter> {
        let file = File::open(machine::count_of_kills(&groups)).ok()?;
        Some(Counter { groups, file })
    }

    fn read(&self) -> Option<u64> {
        let mut text = [0; 8192];
        let length = self.file.read_at(&mut text, 0).ok()?;
        let mut lines = text[..length].split(|&byte| byte == b'\n');
        str::from_utf8(lines.find_map(|line| line.strip_prefix(b"oom_kill "))?).ok()?.parse().ok()
    }
}

/// The processes of a sandbox, each with its [`FAULTS_OF_CHILDREN`]; `None`: it is ending.
#[derive(Debug, Clone)]
struct Census(BTreeMap<i32, Option<u64>>);

impl Census {
    fn of(init: i32) -> Census {
        let faults = |pid| Stat::read(pid).ok()?.number(FAULTS_OF_CHILDREN);
        // Children come first: one that is waited for meanwhile shows in its parent's figure.
        let all = tree::descendants(init).into_iter().rev();
        Census(all.map(|pid| (pid, goes_on(pid).then(|| faults(pid)).flatten())).collect())
    }

    /// Takes a census for a thread that holds up messages to home. The `stat` file of a process in execve(2) cannot be
    /// read until home has closed its files, so this gives up after [`CENSUS_LIMIT`].
    fn in_time(init: i32) -> Option<Census> {
        let (sender, taken) = mpsc::channel();
        linux::threads::spawn("census", move || sender.send(Census::of(init))).ok()?;
        taken.recv_timeout(CENSUS_LIMIT).ok()
    }

    /// Whether a process has ended since an earlier census, be it one that was forked in between.
    fn has_lost_since(&self, earlier: &Census) -> bool {
        let is_new_and_ending =
            |(pid, faults): (&i32, &Option<u64>)| faults.is_none() && !earlier.0.contains_key(pid);
        let has_changed =
            |(pid, faults): (&i32, &Option<u64>)| faults.is_some() && self.0.get(pid) != Some(faults);
        self.0.iter().any(is_new_and_ending) || earlier.0.iter().any(has_changed)
    }
}

/// Watches the guests of a sandbox.
pub struct Shortage {
    /// PID 1 of the sandbox, as this node numbers it.
    init: i32,
    counter: Counter,
    /// The count and the processes at a time when no guest had been killed.
    calm: (Option<u64>, Census),
    /// The count at the last look.
    last: Option<u64>,
}

impl Shortage {
    fn begin(init: i32, groups: String, census: Census) -> Option<Shortage> {
        let counter = Counter::of(groups)?;
        let last = counter.read();
        Some(Shortage { init, counter, calm: (last, census), last })
    }

    /// Whether a guest may have been killed. This costs one small read unless the kernel has killed somebody.
    pub fn has_struck(&self) -> bool {
        self.counter.read() != self.calm.0
            && Census::in_time(self.init).is_none_or(|census| census.has_lost_since(&self.calm.1))
    }

    /// Forgets the processes that have ended by themselves. `false`: a kill is too recent to be judged, or has struck.
    fn renew(&mut self, census: &Census) -> bool {
        let count = self.counter.read();
        // A victim that was counted before the last look has its signal by now.
        let is_old = std::mem::replace(&mut self.last, count) == count;
        let is_calm = count == self.calm.0 || is_old && !census.has_lost_since(&self.calm.1);
        if is_calm {
            self.calm = (count, census.clone());
        }
        is_calm
    }
}

impl Stay {
    /// Watches running guests that can start again, of which `guest` is one. To be called before they run, and once a second.
    pub fn watch_shortage(&self, guest: Option<i32>) {
        let Some(guest) = guest.filter(|_| self.is_released()) else {
            return *self.home.shortage.lock() = None;
        };
        let init = self.process_table.lock().init;
        let groups = linux::proc::text(guest, "cgroup");
        let census = Census::of(init);
        let mut shortage = self.home.shortage.lock();
        if shortage.as_mut().is_none_or(|known| known.renew(&census))
            // The daemon may put guests into other groups.
            && let Ok(groups) = groups
            && shortage.as_ref().is_none_or(|known| known.counter.groups != groups)
        {
            *shortage = Shortage::begin(init, groups, census);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_end_since_the_earlier_census_is_a_loss() {
        let has_lost = |now: &[(i32, Option<u64>)]| {
            let earlier = Census([(1, Some(0)), (2, Some(40)), (3, None)].into());
            Census(now.iter().copied().collect()).has_lost_since(&earlier)
        };
        assert!(!has_lost(&[(1, Some(0)), (2, Some(40)), (3, None), (4, Some(0))]), "one was born");
        assert!(has_lost(&[(1, Some(0)), (2, Some(40)), (4, None)]), "a new one is ending");
        assert!(has_lost(&[(1, Some(0)), (2, Some(90))]), "one has waited for a child");
        assert!(has_lost(&[(1, Some(0)), (2, None)]) && has_lost(&[(1, Some(0))]), "an old one ends");
    }
}
