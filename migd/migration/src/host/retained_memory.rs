//! Memory that a host retains of a guest that has gone home. If the guest returns, it sends only what has changed.
//!
//! A task that shares the guest's memory is made while the guest is still being built ([`Keeper`]). When the
//! guest has gone, the house remains with that task in it. A guest that returns gets its memory from there,
//! and everything else anew. Home closes the link when the memory is no longer wanted.
//!
//! The keeper must not outlast the guest's program here: the kernel writes a mapped file when its memory's last user ends.

use super::Host;
use super::coming::Coming;
use crate::commit::{Source, Target};
use crate::messages::control::HostEvent;
use crate::preflight;
use crate::sandbox::{GuestHouse, HouseEvent, Kin};
use crate::target::arrivals::Told;
use anyhow::{Context, bail};
use checkpoint::image::{MmImage, Vma};
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::restore::memory_holder::Keeper;
use checkpoint::restore::prefill::{self, Prefill};
use checkpoint::tracee::Tracee;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long PID 1 may take to report the end of a guest.
const END_LIMIT: Duration = Duration::from_secs(5);

/// The memory that is left of a guest.
pub(super) struct Kept {
    keeper: Keeper,
    /// The guest's PID at home.
    inside: i32,
    mm: MmImage,
    /// The size of the memory.
    bytes: u64,
}

impl Host {
    /// Ends a guest that runs at home, and retains its memory.
    pub(super) fn keep_memory(&mut self) -> anyhow::Result<()> {
        let keeper = self.keeper.take().context("nobody keeps its memory")?;
        let [guest] = &self.guests[..] else { bail!("there are several guests") };
        let inside = guest.inside;
        // The process is no guest any more. Files that it closes are home's affair, as long as home is there.
        self.released = false;
        self.wiring.released.store(false, Ordering::Release);
        self.apply_patience();
        self.watch_shortage();
        self.wiring.guests.lock().clear();
        self.guests.clear();
        self.supervisors.clear();
        // The pages are armed anew when the guest comes again.
        self.leaving = None;
        let tree = self.standing.take().context("it does not stand here")?;
        for mut tracee in tree.into_tracees() {
            // The end of a process marks its robust futexes (`exit_robust_list`, kernel/futex), which must not show in files.
            for vma in self.mm.vmas.iter().filter(|vma| named_and_written(vma).is_some()) {
                tracee.must(
                    0,
                    "unmapping a file",
                    libc::SYS_munmap,
                    [vma.start, vma.end - vma.start, 0, 0, 0, 0],
                )?;
            }
            tracee.end().context("ending it here")?;
        }
        self.await_gone(inside)?;
        // Home has closed these, so a guest that returns must not get them.
        self.wiring.view.get().inspect(|view| view.give_up_closed());
        self.relations.clear();
        self.objects = super::objects::Known::default();
        (self.source, self.target) = (Source::default(), Target::default());
        let bytes = preflight::usage(keeper.pid()).map_or(0, |usage| usage.rss_bytes);
        self.kept = Some(Kept { keeper, inside, bytes, mm: std::mem::take(&mut self.mm) });
        self.control.send(&HostEvent::Left { bytes });
        Ok(())
    }

    /// Dismisses the keeper of a guest that runs another program, and reports an end that has waited for a keeper.
    pub(super) fn attend_keeper(&mut self) {
        let has_executed =
            |inside| self.wiring.guests.lock().get(&inside).is_some_and(|&(_, is_native)| is_native);
        if self.guests.first().is_some_and(|guest| has_executed(guest.inside)) {
            self.dismiss_keeper();
        }
        if let Some((inside, status)) = self.ending.take() {
            self.ended(inside, status);
        }
    }

    /// Ends the keeper; `true`: home has all that was written through its memory.
    pub(super) fn dismiss_keeper(&mut self) -> bool {
        if let Some(keeper) = self.keeper.take() {
            self.dismissed = keeper.dismiss();
        }
        self.dismissed.is_gone()
    }

    /// The reason why retained memory or a vacant house has to go now, if it has to.
    pub(super) fn ends_keeping(&mut self) -> Option<String> {
        (self.kept.is_some() || self.is_vacant()).then_some(())?;
        match self.room.is_gone(|| self.kept.as_ref().map_or(0, |kept| kept.bytes)) {
            true => Some("the memory of a guest that has gone is wanted here".into()),
            false => self.wiring.view.get()?.is_in_the_way(),
        }
    }

    /// Waits until PID 1 has reported the end of the guest. Its PID is free then, and its end cannot be
    /// mistaken for that of the next guest.
    fn await_gone(&mut self, inside: i32) -> anyhow::Result<()> {
        let house = self.house.as_mut().context("there is no house")?;
        let deadline = Instant::now() + END_LIMIT;
        while Instant::now() < deadline {
            match house.next_event()? {
                Some(HouseEvent::Ended { pid, .. }) if pid == inside => return Ok(()),
                Some(HouseEvent::Gone) => bail!("the house is gone"),
                Some(_) => {}
                None => std::thread::sleep(Duration::from_micros(200)),
            }
        }
        bail!("it has not ended")
    }
}

impl Coming {
    /// Makes the task that holds the memory of a guest after it has gone, at the end of the guest's first round.
    pub(super) fn keep(&mut self, house: &mut GuestHouse, pid: i32, told: &Told, keeper_pid: i32) {
        let wanted = self.memory.arms && self.keeper.is_none() && self.tasks.pids.len() == 1;
        if !wanted || !matches!(told, Told::End(_)) {
            return;
        }
        let Some(tracee) = self.tasks.tracees.get_mut(&pid) else { return };
        match Keeper::of(tracee, keeper_pid) {
            Ok(keeper) => {
                if let Err(error) = house.reaps(keeper.pid(), keeper_pid) {
                    tracing::debug!(%error, "the guests see who keeps their memory");
                }
                self.keeper = Some(keeper);
            }
            Err(error) => tracing::debug!(%error, "a guest's memory goes with it"),
        }
    }

    /// Rebuilds a returning guest's task from the memory that is here.
    pub(super) fn take_up(&mut self, house: &mut GuestHouse, kept: Kept, kins: &[Kin]) -> anyhow::Result<()> {
        let Kept { mut keeper, inside, mm, .. } = kept;
        if kins.iter().map(|kin| kin.pid).ne([inside]) {
            bail!("others come than the one whose memory is here");
        }
        let mut tracee = keeper.revive(inside).context("making its process")?;
        prefill::unmap_others(&mut tracee, &mm).context("unmapping its files")?;
        house.adopt(inside, tracee.pid()).context("telling its parent")?;
        let (call, group) = match kins {
            [kin] if kin.sid == kin.pid => (libc::SYS_setsid, 0),
            _ => (libc::SYS_setpgid, kins.first().map_or(0, |kin| kin.pgid)),
        };
        // If the task cannot join its group, home is asked about the group.
        let _ = tracee.syscall(0, call, [0, group as u64, 0, 0, 0, 0]).context("joining its group")?;
        self.tasks.pids.insert(inside, tracee.pid());
        self.tasks.tracees.insert(inside, tracee);
        self.memory.prefills.insert(inside, Arc::new(Mutex::new(Prefill::of_kept(&mm, self.memory.arms))));
        self.keeper = Some(keeper);
        (self.is_back, self.kins) = (true, kins.to_vec());
        Ok(())
    }
}

/// Moves the stub to where the process has nothing, as the stub was placed before the mappings were known.
/// Returns whether the stub was in the way.
pub(super) fn make_way(tracee: &mut Tracee, vmas: &[Vma]) -> anyhow::Result<bool> {
    let wanted: Vec<(u64, u64)> = vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    tracee.make_way(&wanted).context("moving the stub")
}
