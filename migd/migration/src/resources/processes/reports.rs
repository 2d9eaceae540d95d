//! Tells home how the guests are doing.

use super::cpu_time::CpuTime;
use super::joined::Joined;
use crate::stay::guests::{Guest, Guests};
use crate::stay::process_table::Found;
use crate::syscalls;
use machine::common_pages::{CommonPages, Resident};
use machine::process::{self, Usage, further_runnable, is_fed};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use wire::session::ToHome;

/// How often home hears how the guest is doing.
const STAT_EVERY: Duration = Duration::from_secs(1);

/// What home has been told of the guests' use of this node.
pub struct Reports {
    pub cpu_time: CpuTime,
    /// CPU time that was told of children that have ended, by their parents' PIDs at home, ms.
    told_ms: HashMap<i32, u64>,
    common_pages: CommonPages,
    pub joined: Joined,
    last: Instant,
}

impl Default for Reports {
    fn default() -> Reports {
        let (cpu_time, told_ms, common_pages, joined) = Default::default();
        Reports { cpu_time, told_ms, common_pages, joined, last: Instant::now() }
    }
}

impl Reports {
    /// Whether the next report is due. If so, the time until the one after it begins.
    pub fn take_turn(&mut self) -> bool {
        let is_due = self.last.elapsed() >= STAT_EVERY;
        self.last = if is_due { Instant::now() } else { self.last };
        is_due
    }

    /// Notes that the time of a guest is its parent's from now on.
    pub fn note_end(&mut self, guest: &Guest) {
        *self.told_ms.entry(guest.parent).or_default() += guest.cpu_ms;
    }

    /// Tells home the figures of each guest, and which ones are stopped.
    pub fn tell_usage(&mut self, guests: &mut Guests) {
        let all = self.usage_of_all(guests);
        guests.let_writers_yield(all.iter().map(|(_, here, _)| *here));
        if let Some(view) = guests.stay.view.get().filter(|_| guests.stay.is_released() && !all.is_empty()) {
            let further = all
                .iter()
                .filter(|(.., usage)| usage.threads > 1)
                .map(|(_, here, _)| further_runnable(*here));
            let runnable = all.iter().map(|(.., usage)| usage.runnable).chain(further).sum();
            let fed = all.iter().filter(|(_, here, _)| is_fed(*here)).map(|(pid, ..)| *pid).collect();
            // A reported call costs a guest as much as a request for files that the host answers.
            let requests = view.requests() + syscalls::reported();
            guests.stay.tell(&ToHome::Effort { requests, runnable, fed });
        }
        for (pid, _, Usage { cpu_ms, rss_bytes, common_bytes, state, runnable, .. }) in all {
            guests.stay.tell(&ToHome::Stat { pid, cpu_ms, rss_bytes, common_bytes, state, runnable });
        }
        guests.tell_stops();
    }

    /// The figures of each guest, with those of the local children that descend from it. Before them come its PIDs at home and
    /// here.
    fn usage_of_all(&mut self, guests: &mut Guests) -> Vec<(i32, i32, Usage)> {
        let local_children = guests.local_children();
        let mut all = Vec::with_capacity(guests.known.len());
        for guest in &mut guests.known {
            let Some(mut usage) = process::usage(guest.pid) else { continue };
            guest.parent = Found::of(guest.pid).map_or(0, |found| found.ids.ppid);
            usage.cpu_ms += std::mem::take(&mut usage.children_ms);
            all.push((guest.inside, guest.pid, usage));
        }
        let of_local_children: Vec<_> =
            local_children.iter().filter_map(|found| Some((found, process::usage(found.pid)?))).collect();
        let each = all
            .iter()
            .map(|(_, pid, usage)| (*pid, usage))
            .chain(of_local_children.iter().map(|(found, usage)| (found.pid, usage)));
        let each = each.map(|(pid, &Usage { parent, rss_bytes, stack, .. })| {
            (pid, Resident { parent, bytes: rss_bytes, stack })
        });
        let common = self.common_pages.among(&each.collect());
        let common = |pid| common.get(&pid).copied().unwrap_or(0);
        all.iter_mut().for_each(|(_, pid, usage)| usage.common_bytes = common(*pid));
        for (found, usage) in of_local_children {
            let mut above = found.ids.ppid;
            while let Some(parent) = local_children.iter().find(|other| other.ids.pid == above) {
                above = parent.ids.ppid;
            }
            // An orphan counts for the first guest.
            let at = all.iter().position(|(inside, ..)| *inside == above).unwrap_or(0);
            let Some((.., sum)) = all.get_mut(at) else { continue };
            sum.cpu_ms += usage.cpu_ms + usage.children_ms;
            sum.rss_bytes += usage.rss_bytes - common(found.pid);
            sum.runnable += usage.runnable;
            sum.state = if usage.state == 'R' { 'R' } else { sum.state };
        }
        for (inside, _, usage) in &mut all {
            // The time of a guest that has ended was told as its own, and is its parent's now.
            let told = self.told_ms.get(inside).copied().unwrap_or(0);
            usage.cpu_ms = usage.cpu_ms.saturating_sub(told);
            guests
                .known
                .iter_mut()
                .filter(|guest| guest.inside == *inside)
                .for_each(|guest| guest.cpu_ms = usage.cpu_ms);
        }
        all
    }
}
