//! What the queue writes to a job's errors when it has ended the job for good, or has failed to start it.

use crate::link::{Cause, End};
use queue_api::{Dialect, Placement};

/// The lines for a run that has ended. `is_asked`: a user has ended it.
pub fn of(end: &End, placement: &Placement, dialect: Dialect, is_asked: bool) -> Vec<String> {
    let (what, due_to) = match end.cause {
        Cause::Stopped if is_asked => (None, Some("")),
        Cause::TimeLimit if !end.is_saved => (Some("has reached its time limit"), Some(" DUE TO TIME LIMIT")),
        Cause::OutOfMemory => (Some("is out of memory"), None),
        Cause::NotStarted => (Some("was not started"), None),
        _ => (None, None),
    };
    // Tools look for this line to tell why an output ends.
    let of_slurm = due_to.filter(|_| dialect == Dialect::Slurm).map(|due_to| {
        let (job, node, now) =
            (placement.number, &placement.shares[0].node, chrono::Local::now().format("%FT%T"));
        format!("slurmstepd-{node}: error: *** JOB {job} ON {node} CANCELLED AT {now}{due_to} ***")
    });
    let why = end.note.as_ref().map(|note| format!(": {note}")).unwrap_or_default();
    of_slurm.into_iter().chain(what.map(|what| format!("mosq: job {} {what}{why}", placement.task))).collect()
}
