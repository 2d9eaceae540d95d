//! A single process that leaves without pre-copy, as a placed program does.
//!
//! The host makes its task while the process still runs. It maps the task's files while home reads the frozen process. So the
//! freeze has little more than the state and the pages.
//!
//! | home | the host |
//! |---|---|
//! | looks for blockers while the process runs, if the sandbox is vacant | makes the task, and enters its directory |
//! | freezes the process, tells its mappings, and reads its state | maps its files, and installs its filter |
//! | sends the state and the pages | completes the task |
//!
//! If the process has changed its directory or its relations by the freeze, the host fits the task to the state.

use super::MoveParams;
use crate::error::MoveError;
use crate::job::Job;
use crate::job::host_link::HostLink;
use crate::transfer::source::candidates::Candidate;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::inspect::{mappings, tree};
use std::io::Write;
use wire::link::ImageWriter;
use wire::rounds::{self, Outline};
use wire::sandbox::ProcessIds;
use wire::session::ToHost;

/// Has a host make the task of the process as it was welcomed, if that is of use. Returns how the task is related.
pub fn order_task(job: &Job, host: &HostLink, params: MoveParams) -> Option<ProcessIds> {
    let is_of_use = params.manner.stop && !params.is_restless && tree::children(job.top.pid).is_empty();
    let ids = host.welcomed().filter(|_| is_of_use)?;
    host.tell(&ToHost::ComesAlone).ok().map(|()| ProcessIds { ppid: 0, ..ids })
}

/// Has the target ready the task of a single frozen process. `ordered`: the result of [`order_task`].
///
/// A process that has changed since is not announced. The target then fits the task to it when the state has come.
pub fn announce_alone(
    job: &Job,
    out: &mut ImageWriter,
    frozen: &FrozenTree,
    ordered: Option<ProcessIds>,
) -> Result<(), MoveError> {
    let Some(tracee) = frozen.tracees().next().filter(|_| !frozen.has_children()) else { return Ok(()) };
    let Some(&[Candidate { pid, ids, .. }]) = Candidate::all_at_home(tracee.process()).as_deref() else {
        return Ok(());
    };
    match (ordered, tracee.maps_at_freeze(), &job.view) {
        (Some(task), Some(maps), Some(view)) if task == ids && view.works_where_shown(pid) => {
            // A sandbox that has had guests remembers files, of which the process may have seen changes.
            view.tell_changes();
            let vmas = mappings::of_text(pid, maps).map_err(MoveError::failed)?;
            let program = linux::proc::link(pid, "exe").unwrap_or_default();
            rounds::outline(out, ids.pid, &Outline { vmas, program }).map_err(MoveError::failed)?;
        }
        (Some(_), ..) => {}
        (None, maps, _) => {
            rounds::family(out, &[ids]).map_err(MoveError::failed)?;
            if let Some(maps) = maps {
                let vmas = linux::proc::maps::parse(maps);
                let ranges: Vec<_> = vmas.iter().map(|vma| (vma.start, vma.end)).collect();
                rounds::alone(out, ids.pid, &ranges).map_err(MoveError::failed)?;
            }
        }
    }
    out.flush().map_err(MoveError::failed)
}
