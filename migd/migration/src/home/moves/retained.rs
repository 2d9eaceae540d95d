//! Decides how long memory is retained for a second move ([`crate::job::retained`]).

use super::MoveParams;
use crate::job::host_link::HostLink;
use crate::job::retained::LastHost;
use crate::job::{Job, Place};
use crate::transfer::source::candidates::Candidate;
use crate::transfer::source::precopy::Followable;
use checkpoint::inspect::tree;
use checkpoint::live::{self, Identity};
use machine::process;
use machine::room::Room;
use std::collections::BTreeMap;
use std::time::Instant;
use wire::control::TargetNode;

/// Decides whether this node can retain memory.
pub struct RetentionPolicy {
    pub room: Room,
    /// The last move home failed because of retained memory. Another one, which brings all memory, need not fail.
    pub unfit: bool,
}

impl RetentionPolicy {
    /// Observes the limits of this process.
    pub fn of(pid: i32) -> RetentionPolicy {
        RetentionPolicy { room: Room::of(pid), unfit: false }
    }

    /// Gives retained memory back when its time is over, or when memory is short.
    pub fn attend_kept(&mut self, job: &mut Job) {
        let Place::Away(away) = &job.place else { return };
        let Some(until) = away.members.iter().filter_map(|member| member.kept_until).min() else { return };
        let kept = away.members.iter().filter(|member| member.kept_until.is_some());
        let bytes = kept.map(|member| process::usage(member.deputy.pid()).map_or(0, |usage| usage.rss_bytes));
        if Instant::now() >= until || self.room.is_gone(|| bytes.sum()) {
            job.give_back_kept();
        }
    }

    /// Whether the last host can be forgotten: its time is over, the process has ended, or memory is short.
    pub fn attend_last_host(&mut self, job: &Job) -> bool {
        let Some(last_host) = &job.last_host else { return false };
        let is_over = Instant::now() >= last_host.until || !tree::lives(job.top.pid);
        is_over || self.room.is_gone(|| 0)
    }
}

/// The host that retains the process' memory, if the process is to go there and can go as it came.
pub fn goes_back(
    job: &mut Job,
    node: &TargetNode,
    params: MoveParams,
) -> Option<(HostLink, BTreeMap<i32, Followable>)> {
    let pid = job.top.pid;
    let LastHost { host, tracking, program, .. } = job.last_host.take()?;
    let is_same = host.name == node.name
        && !params.dry_run
        && !params.manner.stop
        && params.manner.keep_ms > 0
        && Candidate::at_home(pid).len() == 1
        && Identity::of(pid).is_ok_and(|now| now == program)
        && job.view.as_ref().is_some_and(|view| view.set_deputy(pid).is_ok());
    if is_same {
        return Some((host, BTreeMap::from([(pid, Followable { tracking, is_known: true })])));
    }
    live::disarm(pid, tracking);
    host.link.close();
    job.view = None;
    None
}
