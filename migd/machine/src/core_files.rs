//! Core files of guests (core(5)).
//!
//! The kernel on which a process crashes writes its core, by that kernel's `core_pattern`. A plain name leads into the process'
//! working directory, which is home's. So a process that wants core files leaves only if both nodes have the same plain name.
//! Its deputy then dumps its own core where nobody sees it ([`checkpoint::deputy::Deputy::end`]).
//!
//! A pattern that names a program or a socket gets the memory of every process that crashes, whatever its limit. On such a
//! host, a guest's `coredump_filter` leaves all memory out.

use checkpoint::image::ProcessImage;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// The kind of a blocker that comes from the wish for core files.
pub const KIND: &str = "core";

/// The kernel writes no core file under a smaller limit, bytes.
const LEAST: u64 = 4096;

/// Whether a soft limit allows core files.
pub fn are_allowed_by(limit: u64) -> bool {
    limit >= LEAST
}

/// Whether a process of this node has such a limit.
pub fn are_wanted_by(pid: i32) -> bool {
    linux::proc::limits::of(pid, libc::RLIMIT_CORE).is_some_and(|(soft, _)| are_allowed_by(soft))
}

/// Where a kernel puts core files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorePattern(String);

impl CorePattern {
    /// This node's pattern.
    pub fn here() -> CorePattern {
        let read = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        CorePattern::of(read("core_pattern").trim_end(), read("core_uses_pid").trim() == "1")
    }

    fn of(pattern: &str, uses_pid: bool) -> CorePattern {
        let found = CorePattern(pattern.into());
        let adds_pid = uses_pid && !pattern.contains("%p") && !found.is_handler();
        if adds_pid { CorePattern(format!("{pattern}.%p")) } else { found }
    }

    fn is_handler(&self) -> bool {
        self.0.starts_with(['|', '@'])
    }

    /// The reason why no host can write the core files of this home.
    pub fn needs_home(&self) -> Option<String> {
        // These stand for the numbers of the host's own PID namespace.
        let is_plain = !self.is_handler() && !["/", "%P", "%I"].iter().any(|part| self.0.contains(part));
        let why = "it wants core files (ulimit -c), and only home can write them";
        (!is_plain).then(|| format!("{why} as kernel.core_pattern says: `{}`", self.0))
    }

    /// The reason why a host with the pattern `there` cannot write the core files of this home.
    pub fn mismatch(&self, there: &CorePattern) -> Option<String> {
        let why = "it wants core files (ulimit -c), and kernel.core_pattern differs";
        let differs = || (self != there).then(|| format!("{why}: `{}` at home, `{}` there", self.0, there.0));
        self.needs_home().or_else(differs)
    }
}

/// The values of `coredump_filter` that guests had before their host emptied them.
#[derive(Debug, Default)]
pub struct CoreFilters {
    by_pid: HashMap<i32, u32>,
    /// That of the first guest, which stands for processes that were forked here.
    first: u32,
}

impl CoreFilters {
    /// Empties the filters of processes that arrive, if the kernel would hand their memory to a program.
    pub fn arrive(images: &mut [ProcessImage], here: &CorePattern) -> CoreFilters {
        if !here.is_handler() {
            return CoreFilters::default();
        }
        let first = images.first().map_or(0, |image| image.mm.coredump_filter);
        let take = |image: &mut ProcessImage| (image.pid, std::mem::take(&mut image.mm.coredump_filter));
        CoreFilters { by_pid: images.iter_mut().map(take).collect(), first }
    }

    /// Gives a guest that leaves its filter back, unless it has chosen another one.
    pub fn leave(&self, image: &mut ProcessImage) {
        if image.mm.coredump_filter == 0 {
            image.mm.coredump_filter = self.by_pid.get(&image.pid).copied().unwrap_or(self.first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_nodes_must_have_the_same_plain_name() {
        let fits = |home, host, uses_pid| {
            CorePattern::of(home, false).mismatch(&CorePattern::of(host, uses_pid)).is_none()
        };
        assert!(fits("core", "core", false) && fits("core.%p", "core", true) && fits("%e-%p", "%e-%p", true));
        assert!(!fits("core", "core", true) && !fits("core", "|/bin/crash", false));
        for pattern in ["|crash %p", "@socket", "/var/crash/%e", "cores/%p", "core.%P"] {
            assert!(!fits(pattern, pattern, false), "{pattern}");
        }
    }
}
