//! Memory that a host retains of a guest that has gone home. If the guest returns, it sends only what has changed.
//!
//! A task that shares the guest's memory is made while the guest is still being built ([`MemoryHolder`]). When the
//! guest has gone, the sandbox remains with that task in it. A guest that returns gets its memory from there,
//! and everything else anew. Home closes the link when the memory is no longer wanted.
//!
//! The memory holder must not outlast the guest's program here: the kernel writes a mapped file when its memory's last user ends.

use super::objects::Known;
use crate::host::Host;
use crate::transfer::commit::{Source, Target};
use anyhow::{Context, bail};
use checkpoint::image::MmImage;
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::restore::memory_holder::{KilledHolder, MemoryHolder};
use machine::process;
use machine::room::Room;
use std::time::{Duration, Instant};
use wire::control::HostEvent;
use wire::sandbox::SandboxEvent;

/// How long PID 1 may take to report the end of a guest.
const END_LIMIT: Duration = Duration::from_secs(5);

/// The memory that is left of a guest.
pub struct RetainedMemory {
    pub memory_holder: MemoryHolder,
    /// The guest's PID at home.
    pub inside: i32,
    pub mm: MmImage,
    /// The size of the memory.
    pub bytes: u64,
}

/// The memory of the one guest that runs here or has gone home.
#[derive(Default)]
pub struct Retained {
    /// Holds the memory of the running guest, for the time after it has gone home.
    pub memory_holder: Option<MemoryHolder>,
    pub dismissed: KilledHolder,
    /// The PID and the status of a guest that has ended, while its memory holder still writes its mapped files.
    pub ending: Option<(i32, i32)>,
    /// The guest's mappings at the time when it left.
    pub mm: MmImage,
    pub kept: Option<RetainedMemory>,
    pub room: Room,
}

impl Retained {
    /// Ends the memory holder; `true`: home has all that was written through its memory.
    pub fn dismiss_holder(&mut self) -> bool {
        if let Some(memory_holder) = self.memory_holder.take() {
            self.dismissed = memory_holder.dismiss();
        }
        self.dismissed.is_gone()
    }
}

/// Ends a guest that runs at home, and retains its memory.
pub fn keep_memory(host: &mut Host) -> anyhow::Result<()> {
    let memory_holder = host.retained.memory_holder.take().context("nobody keeps its memory")?;
    let [guest] = &host.guests.known[..] else { bail!("there are several guests") };
    let inside = guest.inside;
    // The process is no guest any more. Files that it closes are home's affair, as long as home is there.
    host.stay.set_released(false);
    host.apply_patience();
    host.watch_shortage();
    host.stay.guests.lock().clear();
    host.guests.known.clear();
    host.guests.supervisors.clear();
    // The pages are armed anew when the guest comes again.
    host.departing.leaving = None;
    let tree = host.departing.frozen.take().context("it does not stand here")?;
    for mut tracee in tree.into_tracees() {
        // The end of a process marks its robust futexes (`exit_robust_list`, kernel/futex), which must not show in files.
        for vma in host.retained.mm.vmas.iter().filter(|vma| named_and_written(vma).is_some()) {
            tracee.must(
                0,
                "unmapping a file",
                libc::SYS_munmap,
                [vma.start, vma.end - vma.start, 0, 0, 0, 0],
            )?;
        }
        tracee.end().context("ending it here")?;
    }
    await_gone(host, inside)?;
    // Home has closed these, so a guest that returns must not get them.
    host.stay.view.get().inspect(|view| view.give_up_closed());
    host.guests.relations.clear();
    host.origin.objects = Known::default();
    (host.departing.source, host.arrival.target) = (Source::default(), Target::default());
    let bytes = process::usage(memory_holder.pid()).map_or(0, |usage| usage.rss_bytes);
    host.retained.kept =
        Some(RetainedMemory { memory_holder, inside, bytes, mm: std::mem::take(&mut host.retained.mm) });
    host.stay.daemon.send(&HostEvent::Left { bytes });
    Ok(())
}

/// Dismisses the memory holder of a guest that runs another program, and reports an end that has waited for a memory holder.
pub fn attend_holder(host: &mut Host) {
    let has_executed = |inside| host.stay.guests.lock().get(&inside).is_some_and(|&(_, is_local)| is_local);
    if host.guests.known.first().is_some_and(|guest| has_executed(guest.inside)) {
        host.retained.dismiss_holder();
    }
    if let Some((inside, status)) = host.retained.ending.take() {
        host.ended(inside, status);
    }
}

/// The reason why retained memory or a vacant sandbox has to go now, if it has to.
pub fn ends_keeping(host: &mut Host) -> Option<String> {
    (host.retained.kept.is_some() || host.is_vacant()).then_some(())?;
    match host.retained.room.is_gone(|| host.retained.kept.as_ref().map_or(0, |kept| kept.bytes)) {
        true => Some("the memory of a guest that has gone is wanted here".into()),
        false => host.stay.view.get()?.is_in_the_way(),
    }
}

/// Waits until PID 1 has reported the end of the guest. Its PID is free then, and its end cannot be
/// mistaken for that of the next guest.
fn await_gone(host: &mut Host, inside: i32) -> anyhow::Result<()> {
    let sandbox = host.guests.sandbox.as_mut().context("there is no sandbox")?;
    let deadline = Instant::now() + END_LIMIT;
    while Instant::now() < deadline {
        match sandbox.next_event()? {
            Some(SandboxEvent::Ended { pid, .. }) if pid == inside => return Ok(()),
            Some(SandboxEvent::Gone) => bail!("the sandbox is gone"),
            Some(_) => {}
            None => std::thread::sleep(Duration::from_micros(200)),
        }
    }
    bail!("it has not ended")
}
