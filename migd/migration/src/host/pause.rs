//! Pauses the guests while home is silent ([`crate::commit::lease`]), while a process elsewhere uses a file that they have
//! mapped (`home/mapped_files.rs`), and before an installed file that they read from this disk can change.

use super::{Host, SILENCE_LIMIT};
use crate::commit::lease::PAUSE_AFTER;
use crate::messages::session::ToHome;
use crate::syscalls;
use crate::transport::link::Link;
use checkpoint::image::Backing;
use linux::{apart, file_identity, proc};
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the link is looked at while the guests run, and while they are paused.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const LOOK_EVERY_IN_PAUSE: Duration = Duration::from_millis(50);

/// Home's order to pause.
pub(super) enum Order {
    /// Others wait for the files with these inode numbers.
    New(Vec<u64>),
    Answered,
}

impl Host {
    fn is_pause_ordered(&self) -> bool {
        self.released && self.wiring.pause.lock().is_some()
    }

    fn is_overdue(&self) -> bool {
        self.wiring.view.get().is_some_and(|view| view.is_overdue())
    }

    /// Keeps the guests paused for home, and tells it when their pages are there.
    fn obey_pause(&mut self) {
        self.pause.make_firm();
        loop {
            // A freeze waits for the parent of such a child, and the parent for the child's next program.
            let mut pids = self.wiring.all_guests();
            pids.retain(|&pid| !syscalls::holds_its_parent(pid));
            self.wiring.freezing.store(true, Ordering::Release);
            syscalls::pause(&mut self.pause, &pids, self.supervisors.iter());
            self.thawed();
            if !self.pause.is_due()
                && self
                    .wiring
                    .all_guests()
                    .iter()
                    .all(|pid| pids.contains(pid) || syscalls::holds_its_parent(*pid))
            {
                break;
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        // A keeper that ends is writing pages.
        if !self.dismissed.is_gone() {
            return;
        }
        let order = self.wiring.pause.lock().as_mut().map(|order| std::mem::replace(order, Order::Answered));
        let Some(Order::New(inodes)) = order else { return };
        let pids = self.wiring.all_guests().into_iter().chain(self.keeper.iter().map(|keeper| keeper.pid()));
        let users: Vec<_> = pids.map(proc::face).flat_map(|pid| uses_of(pid, &inodes)).collect();
        let mapped: BTreeMap<u64, &String> =
            users.iter().filter_map(|(inode, link)| Some((*inode, link.as_ref()?))).collect();
        // syncfs(2) would not wait for the pages of a FUSE file system.
        let sync = || apart::ask(|| mapped.values().try_for_each(|link| File::open(link)?.sync_data()));
        self.tell(&match self.wiring.view.get().map_or(Ok(()), |view| view.without_disk(sync)) {
            Ok(()) => {
                let is_used = |inode| users.iter().any(|(used, _)| *used == inode);
                ToHome::Paused(inodes.iter().map(|&inode| (inode, is_used(inode))).collect())
            }
            Err(error) => ToHome::Retreat { reason: format!("a mapped file was not written back: {error}") },
        });
    }

    fn silence(&self) -> Duration {
        self.wiring.link.get().map_or(Duration::ZERO, Link::silence)
    }

    /// Has the link wait for home as long as suits what is here.
    pub(super) fn apply_patience(&self) {
        let patience = if self.released { self.patience } else { SILENCE_LIMIT };
        self.wiring.link.get().inspect(|link| link.set_patience(patience));
    }

    /// The time until [`Host::attend_silence`] is due again.
    pub(super) fn next_look(&self) -> Duration {
        PAUSE_AFTER.saturating_sub(self.silence()).clamp(LOOK_EVERY_IN_PAUSE, LOOK_EVERY)
    }

    /// Begins the pause, extends it to threads that could not be held before, or ends it.
    pub(super) fn attend_silence(&mut self) {
        // A thread that waits for a silent home does not stop in time for a freeze.
        checkpoint::tracee::let_late_go();
        if self.is_pause_ordered() {
            return self.obey_pause();
        }
        if !self.released || self.silence() < PAUSE_AFTER && !self.is_overdue() {
            return self.end_pause();
        }
        if self.pause.is_empty() && !self.guests.is_empty() {
            let cause =
                if self.is_overdue() { "an installed file is about to change" } else { "its home is silent" };
            tracing::warn!(pid = self.guests[0].inside, "a guest waits, as {cause}");
        }
        // A thread may make another one until it is held.
        while self.pause.is_due() {
            let natives = self.natives().into_iter().map(|found| found.pid);
            let pids: Vec<i32> = self.guests.iter().map(|guest| guest.pid).chain(natives).collect();
            self.wiring.freezing.store(true, Ordering::Release);
            syscalls::pause(&mut self.pause, &pids, self.supervisors.iter());
            self.thawed();
        }
    }

    pub(super) fn end_pause(&mut self) {
        if !self.pause.is_empty() && !self.is_pause_ordered() && !self.is_overdue() {
            tracing::info!("the guests go on after a pause");
            // Calls that wait at home for a pipe or a terminal end at once, and are made again.
            self.wiring.freezing.store(true, Ordering::Release);
            self.pause.end(syscalls::is_told);
            self.thawed();
        }
    }
}

/// Those of these inode numbers whose files a process has mapped shared, each with a link to the file. Open files follow without
/// one, as an mmap(2) may be under way.
fn uses_of(pid: i32, inodes: &[u64]) -> Vec<(u64, Option<String>)> {
    let vmas = proc::maps::parse(&proc::read(pid, "maps").unwrap_or_default());
    let home = homefs::device_of(pid).ok();
    let mapped = vmas.iter().filter_map(|vma| match &vma.backing {
        Backing::File(file) if vma.shared && Some(file.dev) == home => {
            Some((file.ino, Some(format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end))))
        }
        _ => None,
    });
    let open = |fd| Some((file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()).ok()?.ino, None));
    mapped
        .chain(proc::fds(pid).into_iter().filter_map(open))
        .filter(|(inode, _)| inodes.contains(inode))
        .collect()
}
